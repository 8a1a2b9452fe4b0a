//! Writes the events of a node to `tracing`, with a limit on those that may flood the log.
//!
//! The daemon and the library pass each event to an `EventLogger`, as a `Record`. There are two
//! limits:
//!
//! - Lines that come for all items at once are written a few per second, and the rest only at debug
//!   level.
//! - Lines that repeat, about stalls, refused datagrams, drift and a program's failing handlers,
//!   are written once a minute. Their field `left_out` counts the suppressed ones. A handler's
//!   error that is new is no repeat.

mod handler_errors;
mod limit;
pub(crate) mod queue;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flip_core::Time;
use flip_core::event::{ItemState, Reason, Refusal};
use flip_core::record::{EventLevel, Record};
use tracing::{debug, error, info, warn};

use self::handler_errors::KnownErrors;
use self::limit::LogRateLimiter;

/// Logs a record at a level. This is a macro because `tracing` needs the level and the field names
/// at compile time. Unset fields are omitted.
macro_rules! write_line {
    ($level:ident, $record:ident, $text:ident, $left_out:ident) => {
        $level!(
            server = $record.server.as_deref(),
            system = $record.system.as_deref(),
            item = $record.item.as_deref(),
            check = $record.check.as_deref(),
            from = $record.from.map(|state| state.name()),
            to = $record.to.map(|state| state.name()),
            reason = $record.reason.as_deref(),
            cause = $record.cause.as_deref(),
            generation = $record.generation,
            old_generation = $record.old_generation,
            voters = comma_separated(&$record.voters),
            ballots = $record.ballots,
            quorum = $record.quorum,
            after_ms = $record.after_ms,
            late_ms = $record.late_ms,
            retry_ms = $record.retry_ms,
            address = $record.address.as_deref(),
            expected = $record.expected.as_deref(),
            action = $record.action.as_deref(),
            error = $record.error.as_deref(),
            failures = $record.failures,
            fall = $record.fall,
            by = $record.by.as_deref(),
            mac = $record.mac.as_deref(),
            times = $record.times,
            on = $record.on,
            version = $record.version,
            ended = comma_separated(&$record.ended),
            keys = comma_separated(&$record.keys),
            left_out = $left_out,
            kind = $record.kind.as_ref(),
            "{}",
            $text
        )
    };
}

/// After this many removals or additions of an address in a row, another program is the likely
/// cause.
const REPEATED_DRIFT_THRESHOLD: u64 = 5;
/// Names programs that remove foreign addresses, and the setting that prevents it
/// (systemd.network(5)).
const REPEATED_REMOVAL_HINT: &str = "another program keeps removing the address, and flip restores it each \
    time. The usual cause is the network manager: for systemd-networkd set KeepConfiguration=yes in the \
    interface's .network file. A single removal is normal when NetworkManager activates a connection";

/// How long repeats of a line are suppressed.
const REPEAT_SUPPRESSION_WINDOW: Duration = Duration::from_secs(60);

/// The library gives advice only after this many refusals of one sender. Behind a port mapping, a
/// healthy start has one or two.
const REPEATED_REFUSAL_THRESHOLD: usize = 3;

/// How long after an item's announcement further ones are logged at the level `debug`. One move
/// causes several.
const ANNOUNCEMENT_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Logs records. Those that can occur many times a second are rate limited, with a count of the
/// suppressed ones: a flood of datagrams must not fill the disk.
#[derive(Debug, Default)]
pub struct EventLogger {
    repeats: BTreeMap<RepeatKey, Repeats>,
    /// Limits for items that are announced again, and for those that others confirm. Both happen to
    /// all items at once, for instance when a member comes up.
    announced_limit: LogRateLimiter,
    confirmed_limit: LogRateLimiter,
    /// The systems and items that were announced again since `announced_since`.
    announced: BTreeSet<(Option<String>, Option<String>)>,
    announced_since: Time,
    /// When which address was refused, within [`REPEAT_SUPPRESSION_WINDOW`]. The node reports few
    /// refusals, however many there are.
    recent_refusals: VecDeque<(Time, Option<String>)>,
    /// By system.
    handler_errors: BTreeMap<String, KnownErrors>,
    is_for_library: bool,
}

/// When a kind of record was last logged, and how many were suppressed since.
#[derive(Debug)]
struct Repeats {
    logged_at: Time,
    suppressed: u64,
}

impl Repeats {
    fn is_suppressing(&self, now: Time) -> bool {
        now.since(self.logged_at) < REPEAT_SUPPRESSION_WINDOW
    }
}

/// The kinds of records that are logged at most once per [`REPEAT_SUPPRESSION_WINDOW`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RepeatKey {
    Stalled,
    /// Datagrams that were refused for this reason.
    Refused(Cow<'static, str>),
    /// A program's handler for an item of this system has failed.
    HandlerFailed(String),
    /// A program has given up an item of this system.
    GivenUp(Option<String>),
    /// Another program adds or removes this item again and again.
    RepeatedDrift {
        system: Option<String>,
        item: Option<String>,
        is_removal: bool,
    },
}

impl RepeatKey {
    fn drift(record: &Record, is_removal: bool) -> Self {
        Self::RepeatedDrift { system: record.system.clone(), item: record.item.clone(), is_removal }
    }
}

impl EventLogger {
    /// Returns a logger whose advice names the settings of flip-cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn for_library() -> Self {
        Self { is_for_library: true, ..Self::default() }
    }

    /// Returns when [`EventLogger::report_suppressed`] has something to write.
    pub fn next_deadline(&self) -> Option<Time> {
        [self.announced_limit.next_deadline(), self.confirmed_limit.next_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Logs how many lines about announcements were suppressed.
    pub fn report_suppressed(&mut self, now: Time) {
        if let Some(items) = self.announced_limit.take_suppressed(now) {
            info!(items, "announced again: suppressed log messages for further items");
        }
        if let Some(items) = self.confirmed_limit.take_suppressed(now) {
            info!(items, "announcement confirmed: suppressed log messages for further items");
        }
    }

    /// Writes a record, unless there are too many of its kind.
    pub fn record(&mut self, record: &Record, now: Time) {
        self.report_suppressed(now);

        match record.kind.as_ref() {
            "reannounced" => self.write_announcement(record, now),
            "confirmed" => write_limited(record, &mut self.confirmed_limit, now),
            "stalled" => {
                if let Some(left_out) = self.admit_unless_repeated(RepeatKey::Stalled, now) {
                    write_record(record, record.level, &record.text, Some(left_out));
                }
            }
            "refused" => {
                write_record(record, record.level, &record.text, None);
                self.advise_on_refusal(record, now);
            }
            "drift" if record.times.is_some_and(|times| times >= REPEATED_DRIFT_THRESHOLD) => {
                // In a record of drift, `on` says whether the item is present now.
                let is_removal = record.on == Some(false);
                if let Some(left_out) = self.admit_unless_repeated(RepeatKey::drift(record, is_removal), now)
                {
                    let text = if is_removal { REPEATED_REMOVAL_HINT } else { &record.text };
                    write_record(record, record.level, text, Some(left_out));
                }
            }
            // An outage of a database makes all handlers of a system fail, again and again.
            "item" if self.is_for_library && record.to == Some(ItemState::Failing) => {
                match self.admit_unless_repeated(RepeatKey::GivenUp(record.system.clone()), now) {
                    Some(left_out) => write_record(record, record.level, &record.text, Some(left_out)),
                    None => write_record(record, EventLevel::Debug, &record.text, None),
                }
            }
            "item" if self.is_repeated_repair(record, now) => {
                write_record(record, EventLevel::Debug, &record.text, None)
            }
            _ => write_record(record, record.level, &record.text, None),
        }
    }

    /// Writes the failure of a program's handler.
    #[doc(hidden)]
    pub fn handler_failed(&mut self, system: &str, item: &str, error: &str, now: Time) {
        let is_new = self.handler_errors.entry(system.to_owned()).or_default().admit(item, error, now);
        let key = RepeatKey::HandlerFailed(system.to_owned());
        let left_out = if is_new { Some(self.admit(key, now)) } else { self.admit_unless_repeated(key, now) };

        let text = format!("the handler of {system}/{item} {error}");
        match left_out {
            Some(left_out) => warn!(left_out, "{text}"),
            None => debug!("{text}"),
        }
    }

    fn write_announcement(&mut self, record: &Record, now: Time) {
        if now.since(self.announced_since) >= ANNOUNCEMENT_LOG_INTERVAL {
            self.announced.clear();
            self.announced_since = now;
        }

        if self.announced.insert((record.system.clone(), record.item.clone())) {
            write_limited(record, &mut self.announced_limit, now);
        } else {
            write_record(record, EventLevel::Debug, &record.text, None);
        }
    }

    /// Warns, with advice, if the reason for dropping a datagram points to a misconfiguration.
    fn advise_on_refusal(&mut self, record: &Record, now: Time) {
        let why = record.reason.clone().unwrap_or_default();
        let hint = if self.is_for_library { library_refusal_hint(&why) } else { refusal_hint(&why) };
        let Some(hint) = hint else { return };
        if self.is_for_library && self.count_refusal(record, now) < REPEATED_REFUSAL_THRESHOLD {
            return;
        }

        if let Some(left_out) = self.admit_unless_repeated(RepeatKey::Refused(why), now) {
            let text = format!("{}: {hint}", record.text);
            write_record(record, EventLevel::Warning, &text, Some(left_out));
        }
    }

    /// Notes a refusal, and returns how many its sender has had of late.
    fn count_refusal(&mut self, record: &Record, now: Time) -> usize {
        self.recent_refusals.retain(|(at, _)| now.since(*at) < REPEAT_SUPPRESSION_WINDOW);
        self.recent_refusals.push_back((now, record.address.clone()));
        self.recent_refusals.iter().filter(|(_, address)| *address == record.address).count()
    }

    /// Returns whether an item's change of state only undoes a drift whose repeats are being
    /// counted.
    fn is_repeated_repair(&self, record: &Record, now: Time) -> bool {
        if record.cause.as_deref() != Some(Reason::Drift.name()) || record.level != EventLevel::Info {
            return false;
        }

        // An item that becomes active again undoes a removal.
        let is_removal = record.to == Some(ItemState::Active);
        let repeats = self.repeats.get(&RepeatKey::drift(record, is_removal));
        repeats.is_some_and(|repeats| repeats.is_suppressing(now))
    }

    /// Counts a record. Returns `None` if it is to be suppressed, because one of its kind was
    /// logged recently. Otherwise returns how many were suppressed before it.
    fn admit_unless_repeated(&mut self, key: RepeatKey, now: Time) -> Option<u64> {
        if let Some(repeats) = self.repeats.get_mut(&key)
            && repeats.is_suppressing(now)
        {
            repeats.suppressed += 1;
            return None;
        }

        Some(self.admit(key, now))
    }

    /// Notes that a record is logged, and returns how many of its kind were suppressed before it.
    fn admit(&mut self, key: RepeatKey, now: Time) -> u64 {
        let previous = self.repeats.insert(key, Repeats { logged_at: now, suppressed: 0 });
        previous.map_or(0, |repeats| repeats.suppressed)
    }
}

/// Returns advice if the reason for dropping a datagram points to a misconfiguration.
fn refusal_hint(why: &str) -> Option<&'static str> {
    if why == Refusal::Cluster.name() {
        Some("key or cluster_id mismatch; compare \"key\", \"key_file\" and \"cluster_id\" of both configs")
    } else if why == Refusal::Sender.name() {
        Some("the sender is not in this config; compare \"servers\" in the local config with the sender's")
    } else if why == Refusal::Version.name() {
        Some("wire format version mismatch; upgrade the older server")
    } else {
        None
    }
}

/// Like [`refusal_hint`], in the terms of flip-cluster.
fn library_refusal_hint(why: &str) -> Option<&'static str> {
    if why == Refusal::Cluster.name() {
        Some(
            "it is for another name, secret or address than this member's; behind a port mapping set \
             `advertise`, and to change the secret see `Builder::also_accept`",
        )
    } else if why == Refusal::Sender.name() {
        // An unknown sender needs no advice: it has just joined, or is about to join again.
        None
    } else {
        refusal_hint(why)
    }
}

/// Writes a record at its own level while the limit allows it, and for debugging beyond that.
fn write_limited(record: &Record, limit: &mut LogRateLimiter, now: Time) {
    let level = if limit.try_acquire(now) { record.level } else { EventLevel::Debug };
    write_record(record, level, &record.text, None);
}

/// Writes one line with all fields of the record.
fn write_record(record: &Record, level: EventLevel, text: &str, left_out: Option<u64>) {
    match level {
        EventLevel::Debug => write_line!(debug, record, text, left_out),
        EventLevel::Info => write_line!(info, record, text, left_out),
        EventLevel::Warning => write_line!(warn, record, text, left_out),
        EventLevel::Error => write_line!(error, record, text, left_out),
    }
}

fn comma_separated(list: &[String]) -> Option<String> {
    (!list.is_empty()).then(|| list.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_records_are_rate_limited() {
        let mut log = EventLogger::default();
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let table = [(0, Some(0)), (1, None), (59, None), (60, Some(2)), (119, None), (500, Some(1))];
        for (seconds, left_out) in table {
            assert_eq!(
                log.admit_unless_repeated(RepeatKey::Refused("cluster".into()), at(seconds)),
                left_out,
                "{seconds}"
            );
        }
        assert_eq!(log.admit_unless_repeated(RepeatKey::Stalled, at(500)), Some(0), "each for itself");
    }
}
