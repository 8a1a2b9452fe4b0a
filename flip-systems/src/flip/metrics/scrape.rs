//! Answers a scrape of Prometheus: copies the node's own counters and its current state into the
//! metrics, and encodes them all as text.
//!
//! The parent module declares each metric with its help text, and counts events as they happen.

use std::sync::atomic::Ordering;

use flip_core::config::Config;
use flip_core::event::{ItemState, Refusal};
use flip_core::internal::HealthGauges;
use flip_core::node::Gauges;
use flip_core::status::{ExposureCause, HealthLevel, MemberState};
use flip_core::{Node, Time};
use prometheus_client::encoding::text;
use prometheus_client::metrics::gauge::Gauge;

use super::{CounterFamily, GaugeFamily, Metrics, labels};

const MEMBER_STATES: [(MemberState, &str); 5] = [
    (MemberState::Unknown, "unknown"),
    (MemberState::Up, "up"),
    (MemberState::Suspect, "suspect"),
    (MemberState::Down, "down"),
    (MemberState::Left, "left"),
];

const ITEM_STATES: [ItemState; 5] =
    [ItemState::Acquiring, ItemState::Active, ItemState::Releasing, ItemState::Failing, ItemState::Unclean];

impl Metrics {
    /// Returns the text of all metrics at this moment. `requests` from handles and `completions` of
    /// hooks and checks are the lengths of the queues outside of the node.
    pub(in crate::flip) fn encode(
        &self,
        node: &Node,
        requests: usize,
        completions: usize,
        now: Time,
    ) -> String {
        self.collect_counters(node);
        self.collect_gauges(node, now);

        let depths = node.depths();
        let queues = [
            ("hooks", depths.hooks),
            ("items", depths.items),
            ("checks", depths.checks),
            ("asks", requests),
            ("ends", completions),
        ];
        for (queue, depth) in queues {
            set_labeled_gauge(&self.series.queue_depth, &[("queue", queue)], depth);
        }

        self.uptime.set(now.since(self.started).as_secs_f64());

        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = text::encode(&mut text, &self.registry);
        text
    }

    fn collect_counters(&self, node: &Node) {
        let counters = node.counters();
        for (direction, kinds) in [("sent", &counters.sent), ("received", &counters.received)] {
            for (kind, traffic) in kinds.iter() {
                let by = [("kind", kind), ("direction", direction)];
                set_counter(&self.series.messages, &by, traffic.count);
                set_counter(&self.series.message_bytes, &by, traffic.bytes);
            }
        }

        let (sent, bytes) = node.sent();
        set_counter(&self.series.datagrams, &[("direction", "sent")], sent);
        set_counter(&self.series.datagram_bytes, &[("direction", "sent")], bytes);
        set_counter(&self.series.datagrams, &[("direction", "received")], counters.datagrams.count);
        set_counter(&self.series.datagram_bytes, &[("direction", "received")], counters.datagrams.bytes);

        for (why, refused) in Refusal::ALL.iter().zip(node.refused_by_reason()) {
            set_counter(&self.series.datagrams_refused, &[("reason", why.name())], refused);
        }
        for (side, what, count) in counters.leases.by_side_and_result() {
            set_counter(&self.series.leases, &[("side", side), ("result", what)], count);
        }

        self.round_trips.set(&counters.round_trips);
    }

    fn collect_gauges(&self, node: &Node, now: Time) {
        let HealthGauges { gauges, exposed, level, failing_pools } = node.health_gauges(now);
        self.collect_members(node, &gauges, now);
        self.collect_items(node.config(), &gauges);
        for cause in ExposureCause::ALL {
            let count = exposed.get(&cause).copied().unwrap_or_default();
            set_labeled_gauge(&self.series.items_exposed, &[("by", cause.name())], count);
        }
        self.collect_health(node, level, &failing_pools);
        self.collect_config(node);
    }

    fn collect_members(&self, node: &Node, gauges: &Gauges, now: Time) {
        let config = node.config();
        for (state, name) in MEMBER_STATES {
            let count = gauges.members.iter().filter(|member| **member == state).count();
            set_labeled_gauge(&self.series.members, &[("state", name)], count);
        }

        // The config may have changed, so the series of removed servers must go.
        self.series.member_up.clear();
        for (server, state) in gauges.members.iter().enumerate() {
            let id = config.servers[server].id.as_str();
            set_labeled_gauge(&self.series.member_up, &[("server", id)], usize::from(state.is_up()));
        }

        set_gauge(&self.series.quorum, usize::from(node.has_quorum()));
        set_gauge(&self.series.voters_needed, config.quorum);
        set_gauge(&self.series.cases_open, gauges.cases);
        set_gauge(&self.series.ballots_standing, gauges.ballots);
        set_gauge(&self.series.drained, gauges.drained);
        set_gauge(&self.series.config_differs, gauges.config_differs);
        self.view_divergence.set(node.diverged_for(now).as_secs_f64());
    }

    fn collect_items(&self, config: &Config, gauges: &Gauges) {
        // The config may have changed, so the series of removed servers must go.
        self.series.items.clear();
        for server in 0..gauges.members.len() {
            let id = config.servers[server].id.as_str();
            for state in ITEM_STATES {
                let count = gauges.items[server].get(&state).copied().unwrap_or_default();
                set_labeled_gauge(&self.series.items, &[("state", state.name()), ("server", id)], count);
            }
        }

        set_labeled_gauge(&self.series.items_wrong, &[("what", "unheld")], gauges.unheld);
        set_labeled_gauge(&self.series.items_wrong, &[("what", "held_twice")], gauges.held_twice);
        set_labeled_gauge(&self.series.items_wrong, &[("what", "unclean")], gauges.unclean);

        set_gauge(&self.series.held_leases, gauges.leases);
        set_gauge(&self.series.draining_connections, gauges.older_connections as usize);
    }

    fn collect_health(&self, node: &Node, level: HealthLevel, failing_pools: &[String]) {
        self.series.health_level.set(level.code().into());

        self.series.pool_failing.clear();
        for system in node.config().systems.iter().filter(|system| system.hooks.pool.is_some()) {
            let is_failing = failing_pools.contains(&system.name);
            set_labeled_gauge(&self.series.pool_failing, &[("system", &system.name)], is_failing.into());
        }
    }

    fn collect_config(&self, node: &Node) {
        let hash = format!("{:016x}", node.portable_content_hash());
        self.series.config_info.clear();
        set_labeled_gauge(&self.series.config_info, &[("hash", &hash)], 1);

        let catalog = node.catalog_status().unwrap_or_default();
        self.series.catalog_version.set(i64::try_from(catalog.version).unwrap_or(i64::MAX));
        self.series.catalog_invalid.set(catalog.invalid.is_some().into());
        set_gauge(&self.series.catalog_edits, catalog.edits);
        set_gauge(&self.series.catalog_conflicts, catalog.conflicts.len());
        set_gauge(&self.series.catalog_pushes, catalog.pushes);
        self.series.catalog_conflicts_met.inner().store(node.catalog_conflicts(), Ordering::Relaxed);
    }
}

/// Stores a value that the node counted itself. It only grows.
fn set_counter(family: &CounterFamily, by: &[(&'static str, &str)], value: u64) {
    family.get_or_create(&labels(by)).inner().store(value, Ordering::Relaxed);
}

fn set_labeled_gauge(family: &GaugeFamily, by: &[(&'static str, &str)], value: usize) {
    set_gauge(&family.get_or_create(&labels(by)), value);
}

fn set_gauge(gauge: &Gauge, value: usize) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}
