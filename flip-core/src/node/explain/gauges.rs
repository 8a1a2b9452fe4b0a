//! Counts for metrics. They are cheap, because metrics are collected often.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::node::explain::Observer;
use crate::node::explain::census::Census;
use crate::node::items::base::LowerLayers;
use crate::node::membership::cases::Case;
use crate::report::status::{ExposureCause, HealthLevel, MemberState};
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
    /// Number of items without a holder, according to the servers that are up. Items that are
    /// stopped, or that a host has outside of flip, do not count. Items in a trial count neither
    /// here nor in the next two fields.
    pub unheld: usize,
    /// Number of items that more than one server holds, though only one should.
    pub held_twice: usize,
    /// Number of items that are unclean on a server.
    pub unclean: usize,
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

/// The gauges with the cluster's health, which takes longer to find.
#[derive(Debug)]
pub struct HealthGauges {
    /// The counts.
    pub gauges: Gauges,
    /// Number of items that no server could take if their holder died, by cause.
    pub exposed: BTreeMap<ExposureCause, usize>,
    /// As `Status::level`.
    pub level: HealthLevel,
    /// The systems whose pool's script keeps failing.
    pub failing_pools: Vec<String>,
}

impl Observer<'_> {
    pub(crate) fn health_gauges(&self, now: Time) -> HealthGauges {
        let census = self.census();
        let status = self.abridged_status(&census, now);

        let mut exposed = BTreeMap::new();
        for group in status.exposed.iter().flatten() {
            *exposed.entry(group.by).or_default() += group.items.len();
        }
        HealthGauges {
            gauges: self.count(&census, now),
            exposed,
            level: status.level(),
            failing_pools: status.failing_pools().map(|(system, _)| system.to_owned()).collect(),
        }
    }

    pub(crate) fn gauges(&self, now: Time) -> Gauges {
        self.count(&self.census(), now)
    }

    fn count(&self, census: &Census, now: Time) -> Gauges {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let servers = 0..cx.config.servers.len();
        let draining = gossip.draining_connections.values().flatten();
        let draining_here = draining.filter(|(server, ..)| *server == cx.own_hash());

        let mut gauges = Gauges {
            members: servers.clone().map(|server| self.member_state(server)).collect(),
            items: vec![BTreeMap::new(); servers.len()],
            all_items: cx.config.item_count(),
            cases: members.cases.len(),
            ballots: members.cases.keys().map(|server| members.down_ballots(cx, *server, now).len()).sum(),
            drained: servers.filter(|server| gossip.is_drained(cx, *server)).count(),
            config_differs: members.servers_with_reported_skew().count(),
            leases: self.base.leases.held_count(),
            older_connections: draining_here.map(|(_, connections, _)| connections).sum(),
            ..Gauges::default()
        };

        for at in census.examined() {
            self.count_item(*at, census.weight(*at), &mut gauges);
        }
        gauges
    }

    /// Counts an item `weight` times, by its states on this server and on those that are up.
    fn count_item(&self, at: ItemRef, weight: usize, gauges: &mut Gauges) {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let others = self.base.other_reporters(at).filter(|server| members.view.is_up(*server));
        let mut holders = 0;
        for server in others.chain([cx.config.me]) {
            let state = self.items.table.state_on(self.base, server, at);
            if state != ItemState::Standby {
                *gauges.items[server].entry(state).or_default() += weight;
            }
            holders += usize::from(state == ItemState::Active);
        }

        let system = &cx.config.systems[at.system];
        if system.trial {
            return;
        }
        // A program's item is allowed on no server while no member serves its system. Nobody has
        // asked for that.
        let needs_holder =
            cx.config.needs_holder(at) || (system.is_embedded() && cx.has_no_eligible_server(at));
        if holders == 0 && needs_holder && self.items.external_owner(self.base, at).is_none() {
            gauges.unheld += weight;
        }
        if holders > 1 && system.kind != SystemKind::Replicate {
            gauges.held_twice += weight;
        }
        if gossip.failed_stop_on(cx, &self.base.members, cx.item_id(at)).is_some() {
            gauges.unclean += weight;
        }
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
