//! The daemon's metrics that matter to a program, in the text format of Prometheus.
//!
//! No label names another member: each of 1,000 members would export a series for each of the
//! others.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use flip_core::event::{Event, ItemState, Reason, Refusal};
use flip_core::status::MemberState;
use flip_core::{Node, Time};

const MEMBER_STATES: [(MemberState, &str); 5] = [
    (MemberState::Unknown, "unknown"),
    (MemberState::Up, "up"),
    (MemberState::Suspect, "suspect"),
    (MemberState::Down, "down"),
    (MemberState::Left, "left"),
];
const ITEM_STATES: [ItemState; 4] =
    [ItemState::Acquiring, ItemState::Active, ItemState::Releasing, ItemState::Failing];

/// The counters that the node does not keep itself.
#[derive(Default)]
pub(super) struct Metrics {
    /// By direction and cause.
    moves: BTreeMap<(&'static str, &'static str), u64>,
    /// Of handlers, by system.
    failures: BTreeMap<String, u64>,
    stalls: u64,
    view_changes: u64,
}

impl Metrics {
    pub(super) fn count_event(&mut self, event: &Event) {
        match event {
            Event::Item { to: ItemState::Acquiring, reason, .. } => self.count_move("in", *reason),
            Event::Item { to: ItemState::Releasing, reason, .. } => self.count_move("out", *reason),
            Event::Stalled { .. } | Event::Suspended { .. } => self.stalls += 1,
            Event::MemberUp { .. } | Event::MemberLeft { .. } | Event::MemberDown { .. } => {
                self.view_changes += 1;
            }
            _ => {}
        }
    }

    pub(super) fn count_failure(&mut self, system: &str) {
        *self.failures.entry(system.to_owned()).or_default() += 1;
    }

    fn count_move(&mut self, direction: &'static str, cause: Reason) {
        *self.moves.entry((direction, cause.name())).or_default() += 1;
    }

    pub(super) fn encode(&self, node: &Node, now: Time) -> String {
        let mut text = Exposition::default();
        encode_gauges(&mut text, node, now);
        encode_node_counters(&mut text, node);

        text.begin("flip_moves_total", "counter");
        for direction in ["in", "out"] {
            for cause in Reason::ALL.map(Reason::name) {
                let count = self.moves.get(&(direction, cause)).copied().unwrap_or_default();
                text.sample(&[("direction", direction), ("cause", cause)], count);
            }
        }

        text.begin("flip_hook_failures_total", "counter");
        for system in &node.config().systems {
            let count = self.failures.get(&system.name).copied().unwrap_or_default();
            text.sample(&[("system", &system.name), ("action", "alive")], count);
        }

        text.begin("flip_stalls_total", "counter").sample(&[], self.stalls);
        text.begin("flip_view_changes_total", "counter").sample(&[], self.view_changes);
        text.text
    }
}

fn encode_gauges(text: &mut Exposition, node: &Node, now: Time) {
    let config = node.config();
    // No metric of the library counts exposed items.
    let gauges = node.gauges(now);
    text.begin("flip_quorum_seen", "gauge").sample(&[], node.has_quorum().into());
    text.begin("flip_quorum_size", "gauge").sample(&[], config.quorum as u64);
    text.begin("flip_leases_held", "gauge").sample(&[], gauges.leases as u64);

    text.begin("flip_members", "gauge");
    for (state, name) in MEMBER_STATES {
        let count = gauges.members.iter().filter(|member| **member == state).count();
        text.sample(&[("state", name)], count as u64);
    }

    text.begin("flip_items", "gauge");
    for state in ITEM_STATES {
        let count = gauges.items[config.me].get(&state).copied().unwrap_or_default();
        text.sample(&[("state", state.name()), ("server", &config.my().id)], count as u64);
    }

    text.begin("flip_items_wrong", "gauge");
    text.sample(&[("what", "unheld")], gauges.unheld as u64);
    text.sample(&[("what", "held_twice")], gauges.held_twice as u64);
}

fn encode_node_counters(text: &mut Exposition, node: &Node) {
    let (sent, sent_bytes) = node.sent();
    let counters = node.counters();

    text.begin("flip_datagrams_total", "counter");
    text.sample(&[("direction", "sent")], sent);
    text.sample(&[("direction", "received")], counters.datagrams.count);

    text.begin("flip_datagram_bytes_total", "counter");
    text.sample(&[("direction", "sent")], sent_bytes);
    text.sample(&[("direction", "received")], counters.datagrams.bytes);

    text.begin("flip_datagrams_refused_total", "counter");
    for (reason, count) in Refusal::ALL.iter().zip(node.refused_by_reason()) {
        text.sample(&[("reason", reason.name())], count);
    }

    text.begin("flip_leases_total", "counter");
    for (side, result, count) in counters.leases.by_side_and_result() {
        text.sample(&[("side", side), ("result", result)], count);
    }
}

/// The text so far, and the metric to which the next sample belongs.
#[derive(Default)]
struct Exposition {
    text: String,
    name: &'static str,
}

impl Exposition {
    fn begin(&mut self, name: &'static str, kind: &str) -> &mut Self {
        self.name = name;
        // Writing to a string does not fail.
        let _ = writeln!(self.text, "# TYPE {name} {kind}");
        self
    }

    /// The values of labels are ids and names, which have no character that needs an escape.
    fn sample(&mut self, labels: &[(&str, &str)], value: u64) {
        let labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}=\"{value}\"")).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let _ = writeln!(self.text, "{}{labels} {value}", self.name);
    }
}
