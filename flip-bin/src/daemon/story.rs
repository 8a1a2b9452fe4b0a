//! The log for people: what happens to servers and items, in sentences and in the terms of
//! docs/concepts.md. `--log json` and the level `debug` have the records instead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flip_core::config::Config;
use flip_core::event::{Event, ItemState, Reason, Refusal};
use flip_core::hint::join_names;
use flip_core::id::ItemId;
use flip_core::internal::NO_DIFFERENCE;
use flip_core::record::{EventLevel, Record};
use flip_core::{HookAction, HookCall, Node, Time};

use crate::shared::durations::format_millis;
use crate::shared::explain::describe_cause;
use crate::shared::printable;

/// How long after a server's death placement has chosen the successors of its items.
const PLACEMENT_DELAY: Duration = Duration::from_millis(300);
/// How long after a server's goodbye its last datagrams may still arrive.
const GOODBYE_PERIOD: Duration = Duration::from_secs(2);

/// Follows the events of a node, and writes those that are part of the story.
#[derive(Default)]
pub struct Story {
    /// For each item that is being taken, the server that has had it.
    former_holders: BTreeMap<ItemId, String>,
    /// The servers that have been up since this daemon's start.
    seen: BTreeSet<String>,
    /// When to say what this server waits for.
    waits_due: Option<Time>,
    /// This server has had a quorum, or has said for whom it waits.
    is_past_start: bool,
    is_leaving: bool,
    /// When a server has last said goodbye.
    last_goodbye: Option<Time>,
}

impl Story {
    /// Writes the sentence for an event, if it has one. Returns false if the event is to be logged
    /// as a record.
    pub fn tell(&mut self, event: &Event, record: &Record, config: &Config, now: Time) -> bool {
        self.schedule_waits(event, now);
        if is_protocol_detail(event) {
            return true;
        }

        // The first servers of each cluster start before the last one. And a server that starts may
        // hear of a death that is long over.
        match (event, &record.server) {
            (Event::MemberUp { .. }, Some(server)) => self.seen.extend([server.clone()]),
            (Event::MemberDown { .. }, Some(server)) if !self.seen.contains(server) => {
                write(EventLevel::Info, &format!("{server} has not been seen yet, and gets no items"));
                return true;
            }
            (Event::MemberLeft { .. }, _) => self.last_goodbye = Some(now),
            // A removed server is no longer in the config when it repeats its goodbye. A stranger
            // keeps sending, and is logged then.
            (Event::Refused { why: Refusal::Sender, .. }, _)
                if self.last_goodbye.is_some_and(|at| now.since(at) < GOODBYE_PERIOD) =>
            {
                return true;
            }
            // At a reboot, the checked service stops together with flip.
            (Event::Health { healthy: false, .. }, _) if self.is_leaving => {
                let check = record.check.as_deref().unwrap_or_default();
                write(EventLevel::Info, &format!("the check {check} fails, while flip shuts down"));
                return true;
            }
            _ => {}
        }

        let sentence = match event {
            Event::Item { item, .. } => {
                let id = config.systems.get(item.system).and_then(|system| system.items.get(item.item));
                id.and_then(|item| self.describe_move(item.id, record, config))
            }
            _ => describe(event, record),
        };
        sentence.inspect(|sentence| write(record.level, sentence)).is_some()
    }

    /// Notes where an item comes from. The node has forgotten that by the end of the hook.
    pub fn on_hook(&mut self, node: &Node, call: &HookCall) {
        if call.action != HookAction::Alive {
            return;
        }

        let config = node.config();
        let id = config.systems[call.item.system].items[call.item.item].id;
        match node.former_holder(call.item) {
            Some(server) => self.former_holders.insert(id, config.servers[server].id.clone()),
            None => self.former_holders.remove(&id),
        };
    }

    pub const fn next_deadline(&self) -> Option<Time> {
        self.waits_due
    }

    /// Says what this server waits for, if that is due.
    pub fn tick(&mut self, node: &Node, now: Time) {
        self.is_leaving = node.is_leaving();
        if self.waits_due.take_if(|due| *due <= now).is_some() {
            for wait in node.normal_waits(now) {
                write(EventLevel::Info, &wait.to_string());
            }
        }
    }

    fn schedule_waits(&mut self, event: &Event, now: Time) {
        match event {
            Event::MemberDown { .. } => self.waits_due = Some(now + PLACEMENT_DELAY),
            Event::Abstained { .. } if !self.is_past_start => {
                self.is_past_start = true;
                self.waits_due = Some(now);
            }
            Event::QuorumSeen => self.is_past_start = true,
            _ => {}
        }
    }

    /// Describes an item that has come or gone; none for its other changes.
    fn describe_move(&mut self, id: ItemId, record: &Record, config: &Config) -> Option<String> {
        let (me, cause) = (record.server.as_deref()?, record.cause.as_deref()?);
        let item = match (record.system.as_deref()?, record.item.as_deref()?) {
            (system, item) if config.systems.len() > 1 => format!("{system}/{item}"),
            (_, item) => item.to_owned(),
        };
        // A repair is no move, and its repeats are limited.
        if cause == Reason::Drift.name() {
            return None;
        }

        let why = match record.after_ms {
            Some(ms) => format!(", after {}", format_millis(ms as u64)),
            None if cause == Reason::Home.name() => String::new(),
            None => format!(" ({})", describe_cause(cause)),
        };
        match (record.from?, record.to?) {
            (_, ItemState::Active) => {
                let from = self.former_holders.remove(&id).map(|server| format!(" from {server}"));
                Some(format!("{me} has taken {item}{}{why}", from.unwrap_or_default()))
            }
            (ItemState::Releasing, ItemState::Standby) => Some(format!("{me} has released {item}{why}")),
            _ => None,
        }
    }
}

/// Returns whether an event is only a step towards something that has a sentence of its own.
fn is_protocol_detail(event: &Event) -> bool {
    match event {
        Event::BallotCast { .. }
        | Event::Abstained { .. }
        | Event::Confirmed { .. }
        | Event::Reannounced { .. } => true,
        Event::ConfigChanged { what } => what == NO_DIFFERENCE,
        _ => false,
    }
}

fn describe(event: &Event, record: &Record) -> Option<String> {
    let server = record.server.as_deref().unwrap_or_default();
    Some(match event {
        Event::Started { .. } => format!("flip has started on {server}"),
        Event::MemberUp { .. } => format!("{server} is up"),
        Event::MemberLeft { .. } => format!("flip was stopped on {server}"),
        Event::MemberDown { .. } if record.voters.is_empty() => format!("{server} is down"),
        Event::MemberDown { .. } => {
            format!("{server} is down: it does not answer {}", join_names(&record.voters))
        }
        Event::DeclaredDown { .. } => format!("the others have declared {server} down; it joins them again"),
        Event::QuorumSeen | Event::Isolated => format!("{server} {}", record.text),
        Event::Drained { drained: true, .. } => format!("{server} is drained until `flip undrain {server}`"),
        Event::Drained { drained: false, .. } => format!("{server} is no longer drained"),
        Event::Health { healthy: true, .. } => format!("the check {} passes", record.check.as_deref()?),
        Event::ConfigChanged { .. } | Event::Reloaded { .. } => record.text.to_string(),
        Event::Asked { by, from, what, .. } => format!("{} ({what} by {by}, from {from})", record.text),
        _ => return None,
    })
}

/// Writes a sentence, which may quote the names of a config.
pub fn write(level: EventLevel, sentence: &str) {
    let sentence = printable(sentence);
    match level {
        EventLevel::Debug => tracing::debug!("{sentence}"),
        EventLevel::Info => tracing::info!("{sentence}"),
        EventLevel::Warning => tracing::warn!("{sentence}"),
        EventLevel::Error => tracing::error!("{sentence}"),
    }
}
