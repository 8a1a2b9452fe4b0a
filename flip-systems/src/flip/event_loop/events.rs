//! Distributes each event of the node: to the metrics, the items' `notify` programs, the embedding
//! program, the history, and the subscribers of `Handle::events`.
//!
//! An `Event` names servers and items by their positions in the config. Its `Record` has their
//! names instead, with a sequence number and a time, so it stays readable after a config change.

use std::sync::Arc;

use flip_core::Node;
use flip_core::event::Event;
use flip_core::record::Record;

use super::EventLoop;
use crate::flip::handle::NodeEvent;
use crate::linux::clock;

impl EventLoop {
    pub(super) fn emit_event(&mut self, node: &Node, event: Event) {
        if matches!(event, Event::MemberUp { .. } | Event::MemberDown { .. } | Event::MemberLeft { .. }) {
            // The systems, which bring items up and down, keep their own list of live servers.
            self.sync_members(node);
        }

        let now = clock::now();
        let seq = self.inbox.history.next_seq();
        let mut record = Record::new(&event, &self.config, seq, clock::wall_millis());
        // An item moves in two events: its hook starts for some reason, and later finishes.
        // `causes` remembers that reason, and for the second event adds it to the record and
        // returns it.
        let root_cause = self.causes.add(&mut record, &event, &self.config);

        // An event that completes a failover to this server yields the time without a holder.
        let outage = self.metrics.record_event(&event, &record, node, now);
        let since_failure = match event {
            Event::MemberDown { server, .. } => node.failed_at(server).map(|at| now.since(at)),
            _ => outage,
        };
        if let Some(duration) = since_failure {
            record.after_ms = Some((duration.as_secs_f64() * 1000.0).round());
        }

        self.notifier.handle_event(&event, root_cause, outage, &self.config);
        self.program.event(&event, &self.config, now);
        self.program.record(&event, &record, now);
        self.inbox.history.push(record);
        self.broadcast_event(event);
    }

    fn broadcast_event(&self, event: Event) {
        let events = &self.inbox.events;
        if events.receiver_count() > 0 {
            // The last receiver may have gone just now.
            let _ = events.send(NodeEvent { event, config: Arc::clone(&self.config) });
        }
    }
}
