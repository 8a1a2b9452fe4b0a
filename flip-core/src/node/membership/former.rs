//! Remembers the addresses of servers that the config no longer has.
//!
//! - One that was removed while it was down may only have been cut off, and may have formed a
//!   second cluster. So it keeps being greeted (rule V18 in `rules::voters`).
//! - A seed that has left in order is in no cluster, so a force does not wait for it (V10).

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;

/// How many lost members are remembered.
const MAX_LOST_MEMBERS: usize = 16;
/// How often each of them is greeted, so that two clusters merge within the 10 s of promise P15.
const GREETING_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct FormerMembers {
    /// Those that had not left in order, the oldest first, each with the time of its next greeting.
    lost: VecDeque<(SocketAddr, Time)>,
    seeds_that_left: BTreeSet<SocketAddr>,
}

impl FormerMembers {
    /// Returns the lost members that are to be greeted now.
    pub(crate) fn take_due_greetings(&mut self, now: Time) -> Vec<SocketAddr> {
        let mut due = Vec::new();
        for (addr, greet_at) in self.lost.iter_mut().filter(|(_, greet_at)| *greet_at <= now) {
            *greet_at = now + GREETING_INTERVAL;
            due.push(*addr);
        }
        due
    }
}

impl Membership {
    /// Records the servers of the config `old` that the new one lacks. The view must still have
    /// their old positions.
    pub(crate) fn note_former_members(&mut self, cx: &Ctx, old: &Config, to: &IndexMap) {
        let dropped: Vec<_> = (0..old.servers.len()).filter(|server| to.server(*server).is_none()).collect();
        for server in &dropped {
            let addr = old.servers[*server].addr;
            if self.has_left(*server) {
                self.former.seeds_that_left.insert(addr);
            } else if old.forget_after.is_some() {
                // A server that an operator has removed still lists this one, and greets it.
                self.former.lost.retain(|(known, _)| *known != addr);
                self.former.lost.push_back((addr, cx.now));
            }
        }

        let FormerMembers { lost, seeds_that_left } = &mut self.former;
        let is_vacant = |addr: &SocketAddr| cx.config.servers.with_addr(*addr).is_none();
        lost.retain(|(addr, _)| is_vacant(addr));
        lost.drain(..lost.len().saturating_sub(MAX_LOST_MEMBERS));
        seeds_that_left.retain(is_vacant);
        if !dropped.is_empty() {
            let seeds = self.seeds.addresses();
            seeds_that_left.retain(|addr| seeds.contains(addr));
        }
    }

    /// Returns whether the last server that this node has known at a seed's address has left in
    /// order.
    pub(crate) fn has_seed_left(&self, cx: &Ctx, addr: SocketAddr) -> bool {
        match cx.server_at(addr) {
            Some(server) => self.has_left(server),
            None => self.former.seeds_that_left.contains(&addr),
        }
    }
}
