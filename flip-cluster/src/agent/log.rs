//! Logs the node's events in the library's words. The daemon's texts speak of its config file and
//! its commands, which a program has only with `Cluster::from_file`.

use flip_core::Node;
use flip_core::config::Config;
use flip_core::event::{Event, ItemState, Transport};
use flip_core::id::ItemRef;
use flip_core::internal::JOIN_ACTION;
use flip_core::record::{EventLevel, Record};

use super::Agent;
use super::hooks::item_id;

impl Agent {
    pub(super) fn log_event(&mut self, node: &Node, config: &Config, event: &Event) {
        let is_handler = |item: &ItemRef| config.systems[item.system].is_embedded() || self.host.is_none();
        match event {
            // `report_failure` logs the failure of a handler, with its cause. A handler has no
            // addresses to announce.
            Event::HookFailed { item, .. } | Event::Reannounced { item } if is_handler(item) => return,
            // In a program, these come for all items of a system at once, and the cause has a line of
            // its own.
            Event::Usable { item, .. } | Event::Returning { item, .. } if is_handler(item) => return,
            // The same goes for this one, unless the item's handler has failed.
            Event::Item { item, from: ItemState::Failing, to: ItemState::Standby, .. }
                if is_handler(item) && !self.failing.contains(&item_id(config, *item)) =>
            {
                return;
            }
            Event::Item { item, to: ItemState::Failing, .. }
                if self.resigned.contains(&item_id(config, *item)) =>
            {
                let system = &config.systems[item.system];
                let name = &system.items[item.item].name;
                tracing::info!("the handler of {}/{name} has resigned", system.name);
                return;
            }
            Event::Started { .. } | Event::KeysChanged { .. }
                if node.has_foreign_key() && self.host.is_none() =>
            {
                tracing::warn!(
                    "this member also accepts a secret from its `state_dir`, or from `flip key`; to get rid of an \
                 old secret, rotate it with `Builder::also_accept`, or with `flip key` if that has added it"
                )
            }
            _ => {}
        }

        // The record is only logged, so its sequence number and its wall-clock time are left at
        // zero.
        let mut record = Record::new(event, config, 0, 0);
        if let Some((level, text)) = library_wording(event).filter(|_| self.file_config.get().is_none()) {
            record.level = level;
            record.text = text.into();
        }
        if is_harmless(event, config) {
            record.level = EventLevel::Info;
        }
        self.log.record(&record, self.env.now());
    }

    /// Logs the systems that begin or cease to wait for another version.
    pub(super) fn log_waiting_versions(&mut self, node: &Node) {
        for (position, system) in node.config().systems.iter().enumerate() {
            let Some(declared) = self.systems.get_mut(&system.name) else { continue };
            let is_waiting = declared.handler.is_some() && node.waits_for_other_version(position);
            if is_waiting == declared.waits_for_other_version {
                continue;
            }
            declared.waits_for_other_version = is_waiting;

            let name = &system.name;
            if is_waiting {
                tracing::info!("{name} waits until no member runs another version of it");
            } else {
                tracing::info!("{name} begins: no member runs another version of it");
            }
        }
    }
}

/// Returns whether an event, which is a warning in the daemon, also occurs in a healthy program.
fn is_harmless(event: &Event, config: &Config) -> bool {
    match event {
        // The member that asks warns if the refusals last.
        Event::Asked { what, result: Err(_), .. } => what == JOIN_ACTION,
        // It was never seen: a seed that starts later than the others.
        Event::MemberDown { generation, .. } => *generation == 0,
        // A CPU limit pauses a process many times a second.
        Event::Stalled { late } => *late < config.lease / 2,
        _ => false,
    }
}

/// Returns the level and the text for an event whose text in the daemon would mislead a program's
/// operator.
fn library_wording(event: &Event) -> Option<(EventLevel, &'static str)> {
    use EventLevel::{Debug, Error, Info, Warning};

    Some(match event {
        // Under a CPU limit this is common, and brief. If it lasts, `Alert::NoQuorum` follows.
        Event::Isolated => (Info, "sees no quorum: if that lasts, this member's leases end"),
        Event::DuplicateId { .. } => {
            (Error, "two processes have this id; give each its own with `Builder::id`")
        }
        Event::ConfigDiffers { .. } => {
            (Error, "member lacks recent changes of the members or systems; check its log for write errors")
        }
        // A process that waits to join does the same. If UDP is blocked, `Transport::Udp` follows.
        Event::Transport { transport: Transport::UdpOrRefused, blocked: true, .. } => {
            (Info, "member accepts connections but does not answer; if that lasts, see its log")
        }
        Event::Outcast | Event::Outside => (Warning, "the cluster has removed this member: its leases end"),
        // Two clusters were started separately and have met. Their members merge them by
        // themselves, so these two events are only for debugging.
        Event::CatalogConflict { .. } => (Debug, "member was part of another bootstrap"),
        Event::CatalogFile { .. } => (Debug, "continuing with the initial voters of another bootstrap"),
        // The new config has a line of its own.
        Event::Asked { what, result: Ok(_), .. } if what == JOIN_ACTION => (Debug, "admitted a member"),
        _ => return None,
    })
}
