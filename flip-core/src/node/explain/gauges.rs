//! Counts for metrics. They are cheap, because metrics are collected often.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemId;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::node::membership::cases::Case;
use crate::report::status::{ExposureCause, ExposureStatus, MemberState};
use crate::rules::view::Liveness;

/// Current counts of members, items and leases, as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// The state of each server, in listed order.
    pub members: Vec<MemberState>,
    /// For each server, in listed order: the number of items in each state there, except for
    /// standby.
    pub items: Vec<BTreeMap<ItemState, usize>>,
    /// Number of items in the config.
    pub all_items: usize,
    /// Number of items without a holder, according to the servers that are up. Items that a host
    /// has outside of flip do not count. Items in a trial count neither here nor in the next two
    /// fields.
    pub unheld: usize,
    /// Number of items that more than one server holds, though only one should.
    pub held_twice: usize,
    /// Number of items that are unclean on a server.
    pub unclean: usize,
    /// Number of items that no server could take if their holder died, by cause.
    pub exposed: BTreeMap<ExposureCause, usize>,
    /// Number of open cases: suspicions that a server is down, which the voters are examining.
    pub cases: usize,
    /// Number of votes for "down" that count in those cases.
    pub ballots: usize,
    /// Number of servers that are drained.
    pub drained: usize,
    /// Number of members that run another config.
    pub config_differs: usize,
    /// Number of leases that this node holds.
    pub leases: usize,
    /// Number of connections that this node is still draining for items that have moved.
    pub older_connections: u32,
}

impl Observer<'_> {
    /// Returns the gauges for these exposed items, which take much longer to find than the rest.
    pub(crate) fn gauges(&self, exposed: &[ExposureStatus], now: Time) -> Gauges {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let servers = 0..cx.config.servers.len();
        let ItemCensus { states, active } = self.item_census();
        let draining = gossip.draining_connections.values().flatten();
        let draining_here = draining.filter(|(server, ..)| *server == cx.own_hash());

        let mut gauges = Gauges {
            members: servers.clone().map(|server| self.member_state(server)).collect(),
            items: states,
            cases: members.cases.len(),
            ballots: members.cases.keys().map(|server| members.down_ballots(cx, *server, now).len()).sum(),
            drained: servers.filter(|server| gossip.is_drained(cx, *server)).count(),
            config_differs: members.servers_with_reported_skew().count(),
            leases: self.base.leases.held_count(),
            older_connections: draining_here.map(|(_, connections, _)| connections).sum(),
            ..Gauges::default()
        };

        for exposed in exposed {
            *gauges.exposed.entry(exposed.by).or_default() += exposed.items.len();
        }

        for at in cx.item_refs() {
            gauges.all_items += 1;
            let system = &cx.config.systems[at.system];
            if system.trial {
                continue;
            }

            let item = cx.item_id(at);
            let holders = count_in_sorted(&active, item);
            if holders == 0 && self.items.external_owner(self.base, at).is_none() {
                gauges.unheld += 1;
            }
            if holders > 1 && system.kind != SystemKind::Replicate {
                gauges.held_twice += 1;
            }
            if gossip.unclean_on(cx, item).is_some() {
                gauges.unclean += 1;
            }
        }
        gauges
    }

    fn item_census(&self) -> ItemCensus {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut census = ItemCensus::default();
        for server in 0..cx.config.servers.len() {
            if server == cx.config.me {
                census.add_server(&self.items.table.held(&cx.config));
            } else if members.view.is_up(server)
                && let Some(facts) = gossip.current_facts(members, server)
            {
                census.add_server(&facts.held);
            } else {
                census.add_server(&BTreeMap::new());
            }
        }

        // The items of each server are in order, so it is fast to sort them all.
        census.active.sort();
        census
    }

    /// Returns for how long the state digest of some member that is up has differed from this
    /// node's; zero if all agree.
    pub(crate) fn diverged_for(&self, now: Time) -> Duration {
        let LowerLayers { cx, members, .. } = self.base;
        let mut longest = Duration::ZERO;
        for (server, since) in &cx.history.diverged {
            if cx.server_with(*server).is_some_and(|server| members.view.is_up(server)) {
                longest = longest.max(now.since(*since));
            }
        }
        longest
    }

    /// Returns the state of a server in the view of this node.
    pub(crate) fn member_state(&self, server: usize) -> MemberState {
        match self.base.members.view.get(server).life {
            Liveness::Unknown => MemberState::Unknown,
            // A server is suspect after a whole window without an answer, not after one lost ping.
            Liveness::Up if self.base.members.cases.get(&server).is_some_and(Case::is_silent) => {
                MemberState::Suspect
            }
            Liveness::Up => MemberState::Up,
            Liveness::Down => MemberState::Down,
            Liveness::Left => MemberState::Left,
        }
    }
}

/// The items on this server and on those that are up.
#[derive(Default)]
struct ItemCensus {
    /// For each server, the number of items in each state.
    states: Vec<BTreeMap<ItemState, usize>>,
    /// The active items, sorted, once for each holder.
    active: Vec<ItemId>,
}

impl ItemCensus {
    fn add_server(&mut self, held: &BTreeMap<ItemId, (ItemState, Time)>) {
        let mut counts = BTreeMap::new();
        for (item, (state, _)) in held {
            *counts.entry(*state).or_default() += 1;
            if *state == ItemState::Active {
                self.active.push(*item);
            }
        }
        self.states.push(counts);
    }
}

fn count_in_sorted(items: &[ItemId], item: ItemId) -> usize {
    let first = items.partition_point(|other| *other < item);
    items[first..].iter().take_while(|other| **other == item).count()
}
