//! Passes on the seats of voters that stop or stay down (rule V13). It applies only with `forget_after`.
//!
//! All such seats change in one step, so that a server that stops waits for one lease, however many
//! stop with it. Leases do not depend on the size of a step (V4).

use super::goal::VoterGoal;
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::base::quorum::majority;
use crate::base::voter_set::{Voter, is_majority};

/// Whether a member can be counted on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// Nothing is known against it.
    Staying,
    /// It is stopping, or has stopped in order.
    Leaving,
    /// It stopped in order more than `forget_after` ago.
    Left,
    /// It was declared down, and may be back soon.
    Down,
    /// It has been down for `forget_after`.
    Dead,
}

impl VoterGoal {
    /// Returns the voters after a hand-over; none if it changes nothing, or would leave no majority
    /// that is `ready` (as in [`Self::step`]) and stays.
    ///
    /// Without a spare, seats are given up only if that lowers the quorum. So one of three keeps its
    /// seat through a restart, and the second one to stop leaves the third as the only voter.
    pub(crate) fn hand_over(
        &self,
        current: &[Voter],
        presence: impl Fn(&str) -> Presence,
        ready: impl Fn(&str) -> Option<Voter>,
    ) -> Option<Vec<Voter>> {
        let stays = |name: &str| presence(name) == Presence::Staying;
        let staying = |voters: &[Voter]| voters.iter().filter(|voter| stays(&voter.name)).count();
        let mut spares = self.unseated(current).filter(|name| stays(name)).filter_map(&ready);
        let mut next = current.to_vec();
        for (seat, voter) in current.iter().enumerate() {
            let is_vacant = match presence(&voter.name) {
                Presence::Staying | Presence::Down => false,
                // It gets its vote back when it returns, so each restart would add a voter.
                Presence::Leaving if self.voters.contains(&voter.name) => staying(&next) < AUTO_VOTER_TARGET,
                Presence::Leaving | Presence::Left | Presence::Dead => true,
            };
            if is_vacant && let Some(spare) = spares.next() {
                next[seat] = spare;
            }
        }
        // Failures alone never shrink the set.
        let is_planned = next.iter().any(|voter| presence(&voter.name) == Presence::Leaving);
        if is_planned && majority(staying(&next)) < majority(next.len()) {
            next.retain(|voter| stays(&voter.name));
        }
        next.retain(|voter| presence(&voter.name) != Presence::Left);
        let answer = |name: &str| ready(name).filter(|_| stays(name))?.disk;
        (next != current && is_majority(&next, answer)).then_some(next)
    }

    /// Returns the servers that may vote and have no seat, the best first.
    pub(crate) fn unseated(&self, current: &[Voter]) -> impl Iterator<Item = &str> {
        let all = self.voters.iter().chain(&self.spares).map(String::as_str);
        all.filter(|name| current.iter().all(|voter| voter.name != *name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::voter_set::tests::voters;

    #[test]
    fn seats_go_to_spares_and_only_a_planned_stop_gives_them_up() {
        // The voters, the spares, who must vote, the presence of a, b, c and so on, the voters afterwards.
        // Presence: staying (.), and not ready (?), leaving (l), left (L), down (d), dead (D).
        let table = [
            ("abc", "d", "", "....", None),
            ("abc", "d", "", "l...", Some("dbc")),
            ("abc", "def", "", "lll...", Some("def")),
            ("abc", "def", "", "l..l?.", Some("fbc")),
            ("abc", "d", "", "lll.", Some("d")),
            ("abc", "d", "", "llll", None),
            ("abc", "", "", "l..", None),
            ("abc", "", "", "ll.", Some("c")),
            ("abc", "", "", "ll?", None),
            ("abc", "", "", "dl.", Some("c")),
            ("abc", "", "", "L..", Some("bc")),
            ("ab", "", "", "l.", Some("b")),
            ("abcd", "", "", "l...", Some("bcd")),
            ("abcde", "", "", "l....", None),
            ("abc", "d", "", "d...", None),
            ("abc", "d", "", "D...", Some("dbc")),
            ("abc", "", "", "D..", None),
            ("abcde", "", "", "DD...", None),
            ("abc", "d", "a", "l...", Some("dbc")),
            ("abcde", "f", "a", "l.....", None),
            ("abcde", "f", "a", "D.....", Some("fbcde")),
        ];
        for (current, spares, wanted, states, next) in table {
            let names = |letters: &str| letters.chars().map(String::from).collect();
            let goal = VoterGoal { voters: names(wanted), spares: names(&format!("{current}{spares}")) };
            let state = |name: &str| states.as_bytes()[usize::from(name.as_bytes()[0] - b'a')];
            let presence = |name: &str| match state(name) {
                b'l' => Presence::Leaving,
                b'L' => Presence::Left,
                b'd' => Presence::Down,
                b'D' => Presence::Dead,
                _ => Presence::Staying,
            };
            let ready = |name: &str| matches!(state(name), b'.' | b'l').then(|| voters(name).remove(0));
            let step = goal.hand_over(&voters(current), presence, ready);
            assert_eq!(step, next.map(voters), "{current}+{spares} with {states}");
        }
    }
}
