//! Chooses the spares that vote, so that one failure takes as few voters as possible (rule V12 in
//! the parent module). A *failure domain* is a group of servers that may fail together: the zone
//! that a member names, or else its subnet.
//!
//! A free seat goes to a spare that serves items, in the domain that has the fewest seats. Within a
//! domain, the servers are ordered by a hash of their names, not alphabetically. If the set is
//! *autoscaled*, its size follows the number of members that serve. Then `grow_or_rebalance` also
//! grows it to five (`MAX_AUTO_VOTERS`), and moves seats away from observers and crowded domains.
//!
//! Throughout, `current` is the present voter set, which may include spares. `VoterGoal::voters`
//! are the servers that must vote, so their seats never move.

use std::net::IpAddr;

use super::goal::VoterGoal;
use crate::base::hash::shuffle_key;
use crate::base::limits::MAX_AUTO_VOTERS;
use crate::base::voter_set::{Voter, is_majority};

/// The key under which a member publishes the name of its zone. A program that embeds flip sets it
/// as a tag.
pub const ZONE_FACT: &str = "zone";

/// Servers that may fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureDomain {
    /// The /24 or /64 of an address, which is what Kubernetes gives a node by default.
    Subnet(u64),
    /// The hash of a zone's name.
    Zone(u64),
}

impl FailureDomain {
    pub(crate) fn of_address(ip: IpAddr) -> Self {
        match ip.to_canonical() {
            IpAddr::V4(ip) => Self::Subnet((ip.to_bits() >> 8).into()),
            IpAddr::V6(ip) => Self::Subnet((ip.to_bits() >> 64) as u64),
        }
    }

    pub(crate) fn of_zone(name: &str) -> Self {
        Self::Zone(shuffle_key(name))
    }
}

impl VoterGoal {
    /// Returns the spares without a seat, the best first. Observers come last.
    pub(super) fn ranked_spares(&self, current: &[Voter]) -> Vec<&str> {
        self.ranked_spares_where(current, |_, _| true)
    }

    /// Like [`Self::ranked_spares`], but without the observers.
    fn serving_spares(&self, current: &[Voter]) -> Vec<&str> {
        self.ranked_spares_where(current, |name, _| !self.observers.contains(name))
    }

    fn ranked_spares_where(
        &self,
        current: &[Voter],
        is_wanted: impl Fn(&str, FailureDomain) -> bool,
    ) -> Vec<&str> {
        let mut ranked = Vec::new();
        let voter_domains = self.domains_of(current);
        for (name, domain) in &self.spares {
            let has_seat = current.iter().any(|voter| voter.name == *name);
            if is_wanted(name, *domain) && !has_seat && !self.abstainers.contains(name) {
                let seats = seats_in_domain(&voter_domains, *domain);
                ranked.push((self.observers.contains(name), seats, shuffle_key(name), name.as_str()));
            }
        }

        ranked.sort_unstable();
        ranked.into_iter().map(|(.., name)| name).collect()
    }

    /// Returns the spares with which the set would be better, the best first. If an observer has a
    /// seat, or the set can grow to five, these are all that serve. Otherwise they are the spares
    /// that would improve the spread.
    pub(crate) fn useful_spares(&self, current: &[Voter]) -> Vec<&str> {
        if !self.is_autoscaled {
            return Vec::new();
        }

        let unwilling = self.observers.union(&self.abstainers);
        let can_grow = current.len() < MAX_AUTO_VOTERS
            && self.voters.len() + self.spares.len() >= MAX_AUTO_VOTERS + unwilling.count();
        if can_grow || self.seat_of_observer(current).is_some() {
            return self.serving_spares(current);
        }
        self.seat_in_fullest_domain(current).map_or_else(Vec::new, |seat| self.replacements(current, seat))
    }

    fn seat_of_observer(&self, current: &[Voter]) -> Option<usize> {
        current.iter().position(|voter| self.observers.contains(&voter.name))
    }

    /// Returns voters with an observer fewer, or five voters in place of fewer, or else voters that
    /// are spread better; none if too few servers are ready for that. `ready` returns a server as a
    /// voter if it could vote at once, and `proposer` is this server.
    ///
    /// Voters may disagree about an address or a zone, and would then undo each other's spreading
    /// forever. So only the first voter by name proposes a better spread, and it keeps its own
    /// seat.
    pub(crate) fn grow_or_rebalance(
        &self,
        current: &[Voter],
        proposer: &str,
        ready: impl Fn(&str) -> Option<Voter>,
    ) -> Option<Vec<Voter>> {
        // A set that is full and well spread has no useful spares, so nearly every call ends here.
        if !self.useful_spares(current).into_iter().any(|name| ready(name).is_some()) {
            return None;
        }

        let mut next =
            self.replace_observer(current, &ready).or_else(|| self.grow_to_maximum(current, &ready));
        if next.is_none() && lowest_name(current) == Some(proposer) {
            next = self.rebalance(current, &ready);
        }
        // The new set must be able to work at once: a majority of it has to be ready, each voter
        // with the disk that the set names for it.
        next.filter(|next| is_majority(next, |name| ready(name)?.disk))
    }

    fn replace_observer(
        &self,
        current: &[Voter],
        ready: impl Fn(&str) -> Option<Voter>,
    ) -> Option<Vec<Voter>> {
        let mut next = current.to_vec();
        next.remove(self.seat_of_observer(current)?);
        next.push(self.serving_spares(&next).into_iter().find_map(ready)?);
        Some(next)
    }

    /// Goes to five voters in one step, because four tolerate no more failures than three.
    fn grow_to_maximum(
        &self,
        current: &[Voter],
        ready: impl Fn(&str) -> Option<Voter>,
    ) -> Option<Vec<Voter>> {
        let mut next = current.to_vec();
        while next.len() < MAX_AUTO_VOTERS {
            let spare = self.serving_spares(&next).into_iter().find_map(&ready)?;
            next.push(spare);
        }

        // A voter that is down would come back into a set that has dropped it.
        let are_all_ready = next.iter().all(|voter| ready(&voter.name).is_some());
        (are_all_ready && next.len() > current.len()).then_some(next)
    }

    /// Moves one seat from the domain with the most seats to a spare in an emptier domain.
    fn rebalance(&self, current: &[Voter], ready: impl Fn(&str) -> Option<Voter>) -> Option<Vec<Voter>> {
        let seat = self.seat_in_fullest_domain(current)?;
        let spare = self.replacements(current, seat).into_iter().find_map(ready)?;

        let mut next = current.to_vec();
        next[seat] = spare;
        Some(next)
    }

    /// Returns the seat of a spare in the domain with the most seats.
    fn seat_in_fullest_domain(&self, current: &[Voter]) -> Option<usize> {
        let voter_domains = self.domains_of(current);
        let movable = (0..current.len()).filter(|seat| {
            let name = &current[*seat].name;
            // The first voter proposes the change, and keeps its own seat.
            self.spares.contains_key(name) && lowest_name(current) != Some(name)
        });
        movable.max_by_key(|seat| seats_in_domain(&voter_domains, voter_domains[*seat]))
    }

    /// Returns the spares that would spread the seats more evenly if they took over `seat`. Their
    /// domain must have at least two seats fewer, or the move would only shift the imbalance.
    fn replacements(&self, current: &[Voter], seat: usize) -> Vec<&str> {
        let voter_domains = self.domains_of(current);
        let seats = seats_in_domain(&voter_domains, voter_domains[seat]);
        self.ranked_spares_where(current, |name, domain| {
            !self.observers.contains(name) && seats_in_domain(&voter_domains, domain) + 2 <= seats
        })
    }

    fn domains_of(&self, voters: &[Voter]) -> Vec<FailureDomain> {
        voters.iter().map(|voter| self.domain_of(voter)).collect()
    }

    fn domain_of(&self, voter: &Voter) -> FailureDomain {
        self.spares.get(&voter.name).copied().unwrap_or_else(|| FailureDomain::of_address(voter.addr.ip()))
    }
}

fn lowest_name(voters: &[Voter]) -> Option<&str> {
    voters.iter().map(|voter| voter.name.as_str()).min()
}

fn seats_in_domain(voter_domains: &[FailureDomain], domain: FailureDomain) -> usize {
    voter_domains.iter().filter(|other| **other == domain).count()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::base::voter_set::DiskId;

    /// Returns the server of a name such as `a1`, which is in subnet `a`.
    fn server(name: &str) -> Voter {
        let [subnet, host] = *name.as_bytes() else { panic!("{name} has not two bytes") };
        Voter {
            name: name.into(),
            addr: SocketAddr::from(([10, 0, subnet, host], 2200)),
            disk: Some(DiskId(1)),
        }
    }

    /// Improves a set until it stays, and returns the subnets of its voters.
    fn improved(current: &str, spares: &str, down: &str) -> String {
        let all = current.split(' ').chain(spares.split(' ')).map(server);
        let spares = all.map(|server| (server.name, FailureDomain::of_address(server.addr.ip()))).collect();
        let goal = VoterGoal { spares, is_autoscaled: true, ..VoterGoal::default() };
        let ready = |name: &str| (!down.contains(name)).then(|| server(name));

        let first: Vec<_> = current.split(' ').map(server).collect();
        let sets: Vec<_> =
            std::iter::successors(Some(first), |set| goal.grow_or_rebalance(set, lowest_name(set)?, ready))
                .take(9)
                .collect();
        assert!(sets.len() < 9, "the steps must end");

        let mut subnets: Vec<_> = sets.last().unwrap().iter().map(|voter| &voter.name[..1]).collect();
        subnets.sort_unstable();
        subnets.concat()
    }

    #[test]
    fn five_vote_from_five_members_on() {
        assert_eq!(improved("a1 a2 a3", "a4", ""), "aaa");
        assert_eq!(improved("a1 a2 a3", "a4 a5", "a5"), "aaa");
        assert_eq!(improved("a1 a2 a3", "a4 a5", ""), "aaaaa");
        assert_eq!(improved("a1 a2 a3", "a4 a5 a6 a7", ""), "aaaaa");
    }

    #[test]
    fn an_observer_yields_its_seat_and_gets_none_to_grow_or_spread_the_set() {
        let members = ["a1", "a2", "a3", "b1", "c1", "d1"].map(server);
        let spares = members.map(|member| (member.name, FailureDomain::of_address(member.addr.ip()))).into();
        let observers = ["b1", "c1", "d1"].map(String::from).into();
        let goal = VoterGoal { spares, observers, is_autoscaled: true, ..VoterGoal::default() };
        let next = |current: [&str; 3]| {
            goal.grow_or_rebalance(&current.map(server), "a1", |name| Some(server(name)))
        };

        assert_eq!(next(["a1", "b1", "a2"]), Some(["a1", "a2", "a3"].map(server).into()));
        assert_eq!(next(["a1", "a2", "a3"]), None);
    }

    #[test]
    fn a_zone_counts_in_place_of_the_subnet() {
        let zones = [("a1", "east"), ("b1", "east"), ("c1", "east"), ("a2", "west")];
        let spares = zones.map(|(name, zone)| (name.to_owned(), FailureDomain::of_zone(zone))).into();
        let goal = VoterGoal { spares, is_autoscaled: true, ..VoterGoal::default() };

        let next = goal.grow_or_rebalance(&["a1", "b1", "c1"].map(server), "a1", |name| Some(server(name)));
        assert_eq!(next, Some(["a1", "b1", "a2"].map(server).into()));
    }

    #[test]
    fn voters_that_disagree_about_zones_do_not_swap_seats_for_good() {
        // Each takes all servers for neighbours but the one that the other does not.
        let goal = |alone: &str| {
            let domain = |name: &str| FailureDomain::of_zone(if name == alone { "west" } else { "east" });
            let spares = ["a1", "b1", "c1", "d1"].map(|name| (name.to_owned(), domain(name))).into();
            VoterGoal { spares, is_autoscaled: true, ..VoterGoal::default() }
        };
        let ready = |name: &str| Some(server(name));

        let next = goal("d1").grow_or_rebalance(&["a1", "b1", "c1"].map(server), "a1", ready).unwrap();
        assert_eq!(next, ["a1", "b1", "d1"].map(server));
        assert_eq!(goal("c1").grow_or_rebalance(&next, "b1", ready), None);
    }

    #[test]
    fn seats_are_spread_over_subnets() {
        assert_eq!(improved("a1 a2 a3", "b1", ""), "aab");
        assert_eq!(improved("a1 a2 a3", "a4 a5 a6 b1 b2 c1", ""), "aabbc");
        assert_eq!(improved("a1 a2 a3 a4 a5", "b1 c1 d1 e1", "e1"), "aabcd");
    }
}
