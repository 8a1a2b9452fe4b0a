//! Turns the replies of the seeds into a count for the gate (rule V10 in `rules::voters`).
//!
//! An address whose port is closed has no say. A force also goes without the silent addresses of
//! the missing voters, of the servers that it removes, and of those that have left in order.

use std::net::SocketAddr;

use super::ClusterParts;
use super::outage::{MemberReply, Outage, Reply, address_of};
use crate::base::time::Time;
use crate::base::voter_set::Voter;
use crate::node::items::base::LowerLayers;
use crate::rules::voters::gate::{DEAD_SEED_TIMEOUT, Tally, Warrant};

/// How many addresses are asked at once.
const MAX_POLLED_ADDRESSES: usize = 256;

/// A vote on founding the cluster anew.
pub(super) struct Vote<'a, 'p> {
    pub(super) parts: &'a ClusterParts<'p>,
    pub(super) outage: &'a Outage,
    pub(super) missing: &'a [Voter],
    /// The ids of the servers that the operator removes.
    pub(super) removed: &'a [&'a str],
    /// Earlier replies do not count.
    pub(super) since: Time,
}

pub(super) enum Verdict {
    Carried,
    Open(OpenVote),
}

/// The addresses that have not agreed.
#[derive(Default)]
pub(super) struct OpenVote {
    pub(super) silent: Vec<SocketAddr>,
    /// Those of the silent ones that have been so for long.
    pub(super) overdue: Vec<SocketAddr>,
    pub(super) objecting: Vec<SocketAddr>,
}

impl OpenVote {
    /// Returns the addresses to ask again.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.objecting.iter().chain(&self.silent).copied().take(MAX_POLLED_ADDRESSES).collect()
    }
}

impl Vote<'_, '_> {
    pub(super) fn count(&self, warrant: Warrant) -> Verdict {
        let LowerLayers { cx, members, .. } = &*self.parts.base;
        // This member agrees with itself. A force may come from a server that is no seed.
        let is_asked = warrant != Warrant::Force || members.seeds.addresses().contains(&cx.local_addr());
        let mut tally = Tally { asked: is_asked.into(), agreed: is_asked.into(), dead: 0 };
        let mut open = OpenVote::default();

        for addr in self.electorate(warrant) {
            match self.outage.reply_since(addr, self.since) {
                Some(Reply::PortClosed) => continue,
                // It is no member yet and will join whichever cluster results, so it cannot be the
                // second member that a closed port needs.
                Some(Reply::Starting) if warrant == Warrant::PortClosed => continue,
                Some(Reply::Starting) => tally.agreed += 1,
                Some(Reply::Member(member)) if self.objects(warrant, addr, member) => {
                    open.objecting.push(addr)
                }
                Some(Reply::Member(_)) => tally.agreed += 1,
                None if self.is_excused(warrant, addr) => continue,
                None => {
                    open.silent.push(addr);
                    if self.outage.silence_of(addr, cx.now) >= DEAD_SEED_TIMEOUT {
                        open.overdue.push(addr);
                        tally.dead += usize::from(!self.outage.may_have_a_seat(addr));
                    }
                }
            }
            tally.asked += 1;
        }

        if open.objecting.is_empty() && warrant.is_carried(tally) {
            Verdict::Carried
        } else {
            Verdict::Open(open)
        }
    }

    /// Returns the other addresses that may have a say.
    fn electorate(&self, warrant: Warrant) -> Vec<SocketAddr> {
        let LowerLayers { cx, members, .. } = &*self.parts.base;
        let mut addresses = members.seeds.other_addresses(cx);
        // The seeds of such a cluster may all have been replaced.
        if warrant == Warrant::PortClosed {
            let peers = cx.others().filter(|server| members.is_up_and_responsive(*server));
            addresses.extend(peers.map(|server| cx.addr_of(server)));
        }

        addresses.sort_unstable();
        addresses.dedup();
        addresses
    }

    /// Returns whether a member stands against a founding by this one. In a recovery, all must have
    /// found a cause. The one with the newest catalog goes ahead, and the higher address breaks a
    /// tie.
    fn objects(&self, warrant: Warrant, addr: SocketAddr, member: MemberReply) -> bool {
        if warrant == Warrant::Force {
            return member.has_majority;
        }

        let own_rank = (self.parts.replica.catalog_count(), self.parts.base.cx.local_addr());
        !member.has_cause || (member.catalog_count, addr) > own_rank
    }

    /// Returns whether a silent address is known to have no cluster. Only a force relies on that.
    fn is_excused(&self, warrant: Warrant, addr: SocketAddr) -> bool {
        let LowerLayers { cx, members, .. } = &*self.parts.base;
        let is_removed = cx.server_at(addr).is_some_and(|server| {
            let spec = &cx.config.servers[server];
            spec.retired || self.removed.contains(&spec.id.as_str())
        });
        let is_missing_voter = self.missing.iter().any(|voter| address_of(cx, voter) == addr);

        warrant == Warrant::Force && (is_removed || is_missing_voter || members.has_seed_left(cx, addr))
    }
}
