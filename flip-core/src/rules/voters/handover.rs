//! Replaces the voters that stop or are down (rule V13 in the parent module). `node::voters`
//! proposes the result of `hand_over`, which has these steps:
//!
//! 1. Each vacant seat goes to a server that is ready and has no seat, if there is one.
//! 2. If the number of voters follows that of the members, unfilled seats above three are given up.
//! 3. If a voter is stopping, all seats of voters that do not stay are given up, provided that this
//!    lowers the quorum.
//! 4. The seats of voters that stop without a state dir, or stopped long ago, are given up in any
//!    case.
//! 5. So are the seats of voters that died long ago, but only if the others have no state dir. Such
//!    voters lose their disk with each crash, and could not be seated again beside an empty seat.
//!    Voters with a state dir come back, and the dead one may be needed when another is down.
//!
//! All these seats change at once, so that a server that stops waits for one lease, however many
//! stop with it. Leases are safe whatever the size of a change, because they need a majority of
//! both the old and the new set (V4).
//!
//! The methods belong to `VoterGoal`, which says who should vote. Its field `voters` has the
//! servers that the config requires to vote, whereas the parameter `current` has those that vote
//! now.

use super::goal::VoterGoal;
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::base::quorum::majority;
use crate::base::voter_set::{Voter, is_majority};

/// Whether a member can be counted on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// Nothing is known against it.
    Staying,
    /// It is stopping, or has shut down cleanly.
    Leaving,
    /// It is stopping without a state dir, so it can never vote as this voter again.
    LeavingForGood,
    /// It shut down cleanly more than `forget_after` ago.
    Left,
    /// It was declared down, and may be back soon.
    Down,
    /// It has been down for `forget_after`.
    Dead,
}

impl Presence {
    pub(crate) const fn is_leaving(self) -> bool {
        matches!(self, Self::Leaving | Self::LeavingForGood)
    }
}

impl VoterGoal {
    /// Returns the voters after a hand-over; none if it changes nothing, or would leave no majority
    /// that is ready and stays. `ready` returns a server as a voter if it could vote at once.
    ///
    /// Without a spare, seats are given up only if that lowers the quorum. So the first of three
    /// voters to stop keeps its seat through a restart, because two voters would still need a
    /// quorum of two. If a second one stops, the third becomes the only voter.
    pub(crate) fn hand_over(
        &self,
        current: &[Voter],
        presence: impl Fn(&str) -> Presence,
        ready: impl Fn(&str) -> Option<Voter>,
        is_stateless: impl Fn(&str) -> bool,
    ) -> Option<Vec<Voter>> {
        let stays = |name: &str| presence(name) == Presence::Staying;

        let mut next = self.replace_absent_voters(current, &presence, &ready);
        if self.is_autoscaled {
            self.drop_unfilled_extra_seats(&mut next, &presence);
        }

        // A voter that is only down keeps its seat, because it may be needed when it is back.
        let is_planned = next.iter().any(|voter| presence(&voter.name).is_leaving());
        if is_planned && majority(count_staying(&next, &presence)) < majority(next.len()) {
            next.retain(|voter| stays(&voter.name));
        }
        next.retain(|voter| !matches!(presence(&voter.name), Presence::LeavingForGood | Presence::Left));
        if next.iter().filter(|voter| stays(&voter.name)).all(|voter| is_stateless(&voter.name)) {
            next.retain(|voter| presence(&voter.name) != Presence::Dead);
        }

        // `is_majority` counts a voter only if the closure returns the disk with which that voter
        // got its seat.
        let is_viable =
            next != current && is_majority(&next, |name| if stays(name) { ready(name)?.disk } else { None });
        is_viable.then_some(next)
    }

    /// Returns the voters after each vacant seat has gone to the best server that is ready. A seat
    /// for which there is no such server keeps its voter.
    fn replace_absent_voters(
        &self,
        current: &[Voter],
        presence: impl Fn(&str) -> Presence,
        ready: impl Fn(&str) -> Option<Voter>,
    ) -> Vec<Voter> {
        let stays = |name: &str| presence(name) == Presence::Staying;

        let mut next = current.to_vec();
        for (seat, voter) in current.iter().enumerate() {
            if !self.needs_replacement(voter, &next, &presence) {
                continue;
            }

            // Spares are ranked so that the voters spread over zones or subnets. Only the voters
            // that stay count for that, so the zone or subnet of a voter that is gone has room
            // again.
            let staying: Vec<_> = next.iter().filter(|voter| stays(&voter.name)).cloned().collect();
            let takes_observer = staying.len() < AUTO_VOTER_TARGET;
            let is_eligible =
                |name: &&str| stays(name) && (takes_observer || !self.observers.contains(*name));
            if let Some(spare) = self.servers_without_seat(&staying).filter(is_eligible).find_map(&ready) {
                next[seat] = spare;
            }
        }
        next
    }

    /// Returns whether the seat of `voter` is vacant. `next` is the new set so far.
    fn needs_replacement(&self, voter: &Voter, next: &[Voter], presence: impl Fn(&str) -> Presence) -> bool {
        // A voter that the config requires gets its vote back when it returns. Each replacement of
        // such a voter would therefore add a seat. So it is not replaced while it is merely down,
        // and when it stops, it is replaced only if fewer than three voters would stay.
        let is_required = self.voters.contains(&voter.name);
        match presence(&voter.name) {
            Presence::Staying => false,
            Presence::Down => !is_required,
            Presence::Leaving if is_required => count_staying(next, &presence) < AUTO_VOTER_TARGET,
            Presence::Leaving | Presence::LeavingForGood | Presence::Left | Presence::Dead => true,
        }
    }

    /// Gives up the seats above three that no spare has filled: at once if that lowers the quorum,
    /// or else once their voters are gone.
    fn drop_unfilled_extra_seats(&self, next: &mut Vec<Voter>, presence: impl Fn(&str) -> Presence) {
        let remaining = count_staying(next, &presence).max(AUTO_VOTER_TARGET);
        let lowers_quorum = majority(remaining) < majority(next.len());

        let may_go = |voter: &Voter| match presence(&voter.name) {
            Presence::Staying => false,
            Presence::Leaving | Presence::Down => lowers_quorum && !self.voters.contains(&voter.name),
            Presence::LeavingForGood | Presence::Left | Presence::Dead => true,
        };
        while next.len() > AUTO_VOTER_TARGET
            && let Some(seat) = next.iter().position(may_go)
        {
            next.remove(seat);
        }
    }

    /// Returns the servers that may vote and have no seat, the best first.
    pub(crate) fn servers_without_seat(&self, current: &[Voter]) -> impl Iterator<Item = &str> {
        self.unseated_voters(current).chain(self.ranked_spares(current))
    }

    /// Returns whether a server may get a seat although no voter leaves.
    pub(crate) fn may_seat(&self, current: &[Voter], name: &str) -> bool {
        let fills_set = current.len() < AUTO_VOTER_TARGET && self.spares.contains_key(name);
        fills_set || self.unseated_voters(current).chain(self.useful_spares(current)).any(|it| it == name)
    }
}

fn count_staying(voters: &[Voter], presence: impl Fn(&str) -> Presence) -> usize {
    voters.iter().filter(|voter| presence(&voter.name) == Presence::Staying).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::voter_set::tests::voters;
    use crate::rules::voters::goal::tests::goal;

    #[test]
    fn seats_go_to_spares_and_are_given_up_after_a_planned_stop_or_a_long_absence() {
        // The voters, the spares, who must vote, the presence of a, b, c and so on, the voters
        // afterwards. Presence: staying (.), and not ready (?), and without a state dir (s),
        // leaving (l), for good (g), left (L), down (d), dead (D).
        let table = [
            ("abc", "d", "", "....", None),
            ("abc", "d", "", "l...", Some("dbc")),
            ("abc", "def", "", "lll...", Some("efd")),
            ("abc", "def", "", "l..l?.", Some("fbc")),
            ("abc", "d", "", "lll.", Some("d")),
            ("abc", "d", "", "llll", None),
            ("abc", "", "", "l..", None),
            ("abc", "", "", "g..", Some("bc")),
            ("abc", "d", "", "g...", Some("dbc")),
            ("abc", "", "", "dg.", Some("c")),
            ("a", "", "", "g", None),
            ("abc", "", "", "ll.", Some("c")),
            ("abc", "", "", "ll?", None),
            ("abc", "", "", "dl.", Some("c")),
            ("ab", "", "", "l.", Some("b")),
            ("abcd", "", "", "l...", Some("bcd")),
            ("abcde", "", "", "l....", None),
            ("abc", "d", "", "d...", Some("dbc")),
            ("abc", "d", "a", "d...", None),
            ("abc", "", "", "d..", None),
            ("abc", "d", "", "D...", Some("dbc")),
            ("abc", "", "", "L..", Some("bc")),
            ("abc", "", "", "D..", None),
            ("abc", "", "", "Ds.", None),
            ("abc", "", "", "Dss", Some("bc")),
            ("abc", "", "", "dss", None),
            ("abcde", "", "", "DD...", None),
            ("abcde", "", "", "DDsss", Some("cde")),
            ("abc", "d", "a", "l...", Some("dbc")),
            ("abcde", "f", "a", "l.....", None),
            ("abcde", "f", "a", "D.....", Some("fbcde")),
        ];
        for (current, spares, wanted, states, next) in table {
            let goal = goal(wanted, &format!("{current}{spares}"));
            let step = hand_over(&goal, current, states);
            assert_eq!(step, next.map(String::from), "{current}+{spares} with {states}");
        }
    }

    #[test]
    fn five_voters_become_fewer_when_no_spare_is_left() {
        let goal = VoterGoal { is_autoscaled: true, ..goal("", "abcde") };
        let table = [
            ("abcde", "d....", None),
            ("abcde", "D....", Some("bcde")),
            ("abcde", "dd...", Some("cde")),
            ("abcde", "ddd..", Some("cde")),
            ("bcde", "Dd...", Some("cde")),
            ("cde", "DDD..", None),
            ("cde", "DDDss", Some("de")),
        ];
        for (current, states, next) in table {
            assert_eq!(hand_over(&goal, current, states), next.map(String::from), "{current} with {states}");
        }
    }

    /// Returns the names of the voters after a hand-over, seat by seat.
    fn hand_over(goal: &VoterGoal, current: &str, states: &str) -> Option<String> {
        let state = |name: &str| states.as_bytes()[usize::from(name.as_bytes()[0] - b'a')];
        let presence = |name: &str| match state(name) {
            b'l' => Presence::Leaving,
            b'g' => Presence::LeavingForGood,
            b'd' => Presence::Down,
            b'L' => Presence::Left,
            b'D' => Presence::Dead,
            _ => Presence::Staying,
        };
        let ready = |name: &str| matches!(state(name), b'.' | b's' | b'l').then(|| voters(name).remove(0));

        let next = goal.hand_over(&voters(current), presence, ready, |name| state(name) == b's')?;
        Some(next.into_iter().map(|voter| voter.name).collect())
    }
}
