//! Computes the report of `flip outages`: for how long each floating IP was unreachable, and for
//! how long two hosts had it.
//!
//! Each server's daemon logs *spans* ([`ObservedSpan`]): intervals in which one thing was true,
//! such as "my kernel had this address". A server's spans are its *record*. The daemon that is
//! asked for a report collects all records, and `FullOutageReport::new` takes these steps:
//!
//! 1. `evidence` decodes the spans, and `inference` adds what no daemon could record.
//! 2. `classify` cuts each item's time into slices in which the evidence does not change, and gives
//!    each slice the kinds in the table below.
//! 3. `merge` joins intervals that are close to each other into one outage.
//! 4. `causes` describes what happened to servers at that time.
//!
//! | kind | when |
//! | --- | --- |
//! | nobody | no probing server gets a response; or, if none probes, each server that may have the address is known to lack it, or to be down |
//! | two | the kernels of two hosts have the address |
//! | partly | one probing server gets a response, and another one does not |
//! | unknown | a server without a record may have had the address, or all servers were partitioned from each other |
//!
//! Real outages rely on kernel state and on responses to pings (*probes*), never on flip's item
//! states. A missing response does not count while the probing server has no quorum.
//!
//! In a trial, the same rules also show which outages there would have been with flip.
//!
//! The time of a server's death is known to within a `gossip_interval`. If only the daemon has
//! died, its host keeps the addresses for a while, so the time until the takeover counts as
//! unknown, for a minute at most. But if the host still has an address when its next daemon starts,
//! it counts as having had the address all along.

mod causes;
mod classify;
mod evidence;
mod inference;
mod merge;
mod reachability;
mod slice;
mod spans;

use serde::{Deserialize, Serialize};

use classify::{ItemEvidence, OutageKind, OutageView};
use evidence::OutageEvidence;
use merge::{MergedOutage, merge_into_outages};
pub use reachability::{ReachabilityChange, ReachabilityTracker};
pub use spans::{HOST_ONLY_SUBJECT, ObservedSpan, PeerObservation, ServerSpans, SpanKind};

/// How long a host keeps its addresses without a daemon, unless `on_daemon_death` says otherwise,
/// in milliseconds. A report needs the records from this long before its start.
pub const ORPHAN_TTL_MS: u64 = 60_000;

/// A cause may be recorded this much before its effect, or after it.
const CORRELATION_WINDOW_MS: u64 = 2_000;

/// The durations of an outage by kind, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Times))]
pub struct OutageDurations {
    /// Nobody reached the address.
    pub nobody_ms: u64,
    /// Two servers had it.
    pub two_ms: u64,
    /// Some servers reached it, and others did not. Known only in a trial.
    pub partly_ms: u64,
}

/// One outage of an item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Outage {
    /// The item as `system/name`.
    pub item: String,
    /// Its start, in milliseconds since 1970.
    pub from_ms: u64,
    /// The outage that clients experienced.
    pub had: OutageDurations,
    /// The outage that they would have experienced with flip, if the item is in a trial.
    pub flip: Option<OutageDurations>,
    /// What happened to servers at that time, one entry each.
    pub saw: Vec<String>,
}

/// The outages in a period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Report))]
pub struct OutageReport {
    /// Start of the earliest record, in milliseconds since 1970.
    pub from_ms: u64,
    /// The time of the report.
    pub to_ms: u64,
    /// Ids of the servers whose records it contains.
    pub servers: Vec<String>,
    /// The servers whose records are missing, each with the reason.
    pub missing: Vec<String>,
    /// The outages, oldest first.
    pub outages: Vec<Outage>,
}

/// An interval for which the records do not show whether clients reached an item. It does not count
/// as an outage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = UnknownTime))]
#[non_exhaustive]
pub struct EvidenceGap {
    /// The item as `system/name`.
    pub item: String,
    /// Its start, in milliseconds since 1970.
    pub from_ms: u64,
    /// Its end.
    pub to_ms: u64,
}

/// A report, and the times for which it has no evidence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = FullReport))]
#[non_exhaustive]
pub struct FullOutageReport {
    /// The outages.
    #[serde(flatten)]
    pub report: OutageReport,
    /// The times without evidence, oldest first.
    #[serde(default)]
    pub unknown: Vec<EvidenceGap>,
}

impl FullOutageReport {
    /// Builds the report for these items between two times. Each item is `system/name`, with
    /// whether it is in a trial. A server whose record is missing has one without spans. The caller
    /// fills in [`OutageReport::servers`] and [`OutageReport::missing`].
    #[must_use]
    pub fn new(records: &[ServerSpans], items: &[(String, bool)], from_ms: u64, to_ms: u64) -> Self {
        let evidence = OutageEvidence::new(records);
        let mut outages = Vec::new();
        let mut unknown = Vec::new();

        for (item, is_trial) in items {
            let item_spans = evidence.item_spans.get(item.as_str()).map_or(&[][..], Vec::as_slice);
            let item_evidence = ItemEvidence { evidence: &evidence, item_spans, is_trial: *is_trial };
            let intervals = item_evidence.intervals(from_ms, to_ms);

            for interval in &intervals {
                if interval.view == OutageView::Actual && interval.kind == OutageKind::Unknown {
                    unknown.push(EvidenceGap {
                        item: item.clone(),
                        from_ms: interval.from,
                        to_ms: interval.to,
                    });
                }
            }
            for MergedOutage { outage, to_ms: end } in merge_into_outages(item, *is_trial, &intervals) {
                let saw = causes::describe(&evidence, outage.from_ms, end, to_ms);
                outages.push(Outage { saw, ..outage });
            }
        }

        outages.sort_by(|a, b| (a.from_ms, &a.item).cmp(&(b.from_ms, &b.item)));
        unknown.sort_by_key(|gap| gap.from_ms);
        Self { report: OutageReport { from_ms, to_ms, outages, ..OutageReport::default() }, unknown }
    }
}

/// Returns the outages of these items, oldest first. Each item is `system/name`, with whether it is
/// in a trial.
#[must_use]
pub fn outages(records: &[ServerSpans], items: &[(String, bool)], from: u64, to: u64) -> Vec<Outage> {
    FullOutageReport::new(records, items, from, to).report.outages
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::base::sorted_map::SortedMap;

    /// Reads one record per line: `a: watched 0-100, has 0-50, left b 20-30`. Times are in tenths
    /// of a second. `lost` is about a, unless it names a server, and `members ab` about both.
    fn records(text: &str) -> Vec<ServerSpans> {
        let words: SortedMap<_, _> = [
            ("watched", SpanKind::Watched),
            ("host", SpanKind::Watched),
            ("blind", SpanKind::Blind),
            ("unknown", SpanKind::Blind),
            ("lost", SpanKind::Lost),
            ("has", SpanKind::Has),
            ("asks", SpanKind::Asks),
            ("silent", SpanKind::Silent),
            ("flip", SpanKind::Flip),
        ]
        .into();
        let span = |text: &str| {
            let (word, times) = text.trim().rsplit_once(' ').expect("what, when");
            let (from, to) = times.split_once('-').expect("from, to");
            let at = |text: &str| text.parse::<u64>().expect("a number") * 100;
            let span =
                |what, item: &str| ObservedSpan { what, item: item.to_owned(), from: at(from), to: at(to) };
            let what = match word.split_once(' ') {
                Some(("members", ids)) => {
                    return ids
                        .chars()
                        .map(|id| {
                            span(SpanKind::Watched, &PeerObservation::Member.subject_for(&id.to_string()))
                        })
                        .collect();
                }
                Some(("lost", server)) => return vec![span(SpanKind::Lost, server)],
                Some(_) => return vec![span(SpanKind::Watched, word)],
                None => words[word],
            };
            let item = match what {
                SpanKind::Watched if word == "host" => HOST_ONLY_SUBJECT,
                SpanKind::Blind if word == "unknown" => "ip/x",
                SpanKind::Watched | SpanKind::Blind => "",
                SpanKind::Lost => "a",
                _ => "ip/x",
            };
            vec![span(what, item)]
        };
        let record = |line: &str| {
            let (server, spans) = line.trim().split_once(':').expect("a server");
            ServerSpans {
                server: server.to_owned(),
                spans: spans.split_terminator(", ").flat_map(span).collect(),
            }
        };
        text.lines().filter(|line| !line.trim().is_empty()).map(record).collect()
    }

    fn times(nobody: u64, two: u64, partly: u64) -> OutageDurations {
        OutageDurations { nobody_ms: nobody * 100, two_ms: two * 100, partly_ms: partly * 100 }
    }

    fn judged(text: &str, trial: bool) -> Vec<(u64, OutageDurations, Option<OutageDurations>)> {
        let all = outages(&records(text), &[("ip/x".to_owned(), trial)], 0, 100_000);
        all.into_iter().map(|one| (one.from_ms / 100, one.had, one.flip)).collect()
    }

    #[test]
    fn kernels_tell_how_long_nobody_had_an_address_and_how_long_two_did() {
        let all_well = "a: watched 0-1000, has 0-1000\n b: watched 0-1000";
        assert_eq!(judged(all_well, false), []);
        // The host of a dies at 100. b misses it, and takes over at 106.
        let dies = "a: watched 0-100, has 0-100\n b: watched 0-1000, lost 100-300, has 106-1000";
        assert_eq!(judged(dies, false), [(100, times(6, 0, 0), None)]);
        // a is cut off and keeps the address. Its own record counts when it is back.
        let cut = "a: watched 0-1000, blind 100-180, has 0-185\n \
                   b: watched 0-1000, lost 105-180, has 106-1000";
        assert_eq!(judged(cut, false), [(100, times(6, 79, 0), None)]);
        // A planned move: two have it for a moment.
        let moved = "a: watched 0-1000, has 0-102\n b: watched 0-1000, has 100-1000";
        assert_eq!(judged(moved, false), []);
        assert_eq!(judged("a: watched 0-100, has 0-100, blind 50-100", false), [], "nobody can tell");
    }

    #[test]
    fn nobody_misses_an_address_before_it_is_in_the_config() {
        let added = "a: watched 0-1000, unknown 0-500, has 501-1000\n b: watched 0-1000, unknown 0-502";
        assert_eq!(judged(added, false), []);
        let late = "a: watched 0-1000, unknown 0-500, has 520-1000\n b: watched 0-1000, unknown 0-500";
        assert_eq!(judged(late, false), [(500, times(20, 0, 0), None)]);
        assert_eq!(outages(&records(late), &[("ip/x".to_owned(), false)], 0, 100_000)[0].saw, [""; 0]);
        // b was away when the address was added. What a knows of the time before counts.
        let missed = "a: watched 0-1000, has 0-100, has 110-1000\n b: watched 0-1000, unknown 0-500";
        assert_eq!(judged(missed, false), [(100, times(10, 0, 0), None)]);
    }

    #[test]
    fn a_dead_daemon_does_not_end_what_its_host_has() {
        // The daemon of a is killed at 100, and back at 180. Both have the address from 113 on.
        let killed = "a: watched 0-100, host 100-180, watched 180-1000, has 0-100, has 182-185\n \
                      b: watched 0-1000, lost 105-183, has 113-1000";
        assert_eq!(judged(killed, false), [(113, times(0, 67, 0), None)]);
        // It has lost the address, and takes it again as soon as it has a quorum.
        let retaken = "a: watched 0-100, host 100-120, watched 120-1000, blind 120-121, has 0-100, has 122-1000\n \
                       b: watched 0-1000, lost 100-121, has 106-123";
        assert_eq!(judged(retaken, false), [(100, times(6, 0, 0), None)]);
        // It is shut down gracefully, and the last look at the kernel was a little earlier.
        let stopped = "a: watched 0-100, host 100-180, watched 180-1000, has 0-100\n \
                       b: watched 0-1000, has 101-1000";
        assert_eq!(judged(stopped, false), []);
        let saw = &outages(&records(killed), &[("ip/x".to_owned(), false)], 0, 100_000)[0].saw;
        assert_eq!(saw, &["the daemon on a was not running for 8 s"]);
        // The daemon of a has no processor time for a moment.
        let busy = "a: watched 0-1000, has 0-1000, blind 100-105\n b: watched 0-1000";
        assert_eq!(judged(busy, false), []);
        // The host loses its power at 100. The last three seconds were not on its disk.
        let dies = "a: watched 0-70, watched 400-1000, has 0-70\n \
                    b: watched 0-1000, lost 100-400, has 106-1000";
        assert_eq!(judged(dies, false), [(100, times(6, 0, 0), None)]);
    }

    #[test]
    fn answers_count_more_than_kernels() {
        // a has the address, and b and c get no answer: first both, then only b.
        let text = "a: watched 0-1000, has 0-1000\n \
                    b: watched 0-1000, asks 0-1000, silent 100-130\n \
                    c: watched 0-1000, asks 0-1000, silent 100-110";
        assert_eq!(judged(text, true)[0].1, times(10, 0, 20));
        // Only c asks, and b has it too.
        let text = "a: watched 0-1000, has 0-1000\n b: watched 0-1000, has 100-120, asks 0-1000, silent \
                    90-120\n c: watched 0-1000, asks 0-1000";
        assert_eq!(judged(text, true)[0].1, times(0, 20, 10));
    }

    #[test]
    fn a_trial_says_what_flip_would_have_had() {
        let text = "a: watched 0-100, has 0-100, flip 0-100\n \
                    b: watched 0-1000, lost 100-900, asks 0-1000, silent 100-130, has 131-1000, flip 106-1000\n \
                    c: watched 0-1000, asks 0-1000, silent 100-130";
        assert_eq!(judged(text, true), [(100, times(30, 0, 0), Some(times(6, 0, 0)))]);
        let saw = &outages(&records(text), &[("ip/x".to_owned(), true)], 0, 100_000)[0].saw;
        assert_eq!(saw, &["a stopped recording"]);
    }

    /// Returns a report in words, with times in tenths of a second.
    fn report_text(text: &str, trial: bool) -> String {
        let full = FullOutageReport::new(&records(text), &[("ip/x".to_owned(), trial)], 0, 100_000);
        let mut words = Vec::new();
        for outage in &full.report.outages {
            let (had, flip) = (outage.had, outage.flip.unwrap_or_default());
            let parts = [
                ("nobody", had.nobody_ms),
                ("two", had.two_ms),
                ("partly", had.partly_ms),
                ("flip", flip.nobody_ms),
            ];
            words.extend(
                parts.iter().filter(|(_, ms)| *ms > 0).map(|(word, ms)| format!("{word} {}", ms / 100)),
            );
            words.push(format!("({})", outage.saw.join("; ")));
        }
        words.extend(
            full.unknown.iter().map(|gap| format!("unknown {}-{}", gap.from_ms / 100, gap.to_ms / 100)),
        );
        words.join(" ")
    }

    #[test]
    fn time_without_evidence_is_unknown_and_a_failover_is_an_outage() {
        let failover = "nobody 7 (a was declared down) unknown 0-500";
        for (name, text, expected) in [
            ("dead", "a:\n b: watched 0-1000, members ab 0-1000, lost 500-1000, has 507-1000", failover),
            (
                "removed",
                "b: watched 0-1000, members b 0-1000, members a 0-600, lost 500-1000, has 507-1000",
                failover,
            ),
            ("removed, in a record of 0.1.0", "b: watched 0-1000, lost 500-1000, has 507-1000", failover),
            (
                "back without its state dir",
                "a: watched 700-1000, members ab 700-1000\n b: watched 0-1000, members ab 0-1000, lost 500-701, has 507-1000",
                failover,
            ),
            (
                "back with it",
                "a: watched 0-495, has 0-495, watched 700-1000\n b: watched 0-1000, lost 500-701, has 507-1000",
                "nobody 7 (a recorded nothing for 20 s)",
            ),
            (
                "a fast profile",
                "b: watched 0-1000, members ab 0-1000, lost 500-1000, has 502-1000",
                "nobody 2 (a was declared down) unknown 0-500",
            ),
            (
                "nobody takes over",
                "b: watched 0-1000, members ab 0-1000, lost 500-1000",
                "nobody 500 (a was declared down) unknown 0-500",
            ),
            (
                "only its daemon is dead",
                "b: watched 0-1000, members ab 0-1000, lost 500-1000, host_answers a 500-1000, has 507-1000",
                "unknown 0-507",
            ),
            ("it is up and gives no record", "a:\n b: watched 0-1000, members ab 0-1000", "unknown 0-1000"),
            ("the same, in a record of 0.1.0", "a:\n b: watched 0-1000", "unknown 0-1000"),
            (
                "drained, stopped and removed",
                "b: watched 0-1000, members b 0-1000, members a 0-700, has 500-1000, left a 600-1000",
                "unknown 0-500",
            ),
            (
                "upgraded from a release without records",
                "a: watched 520-1000, members ab 520-1000, has 600-1000\n \
                 b: watched 0-1000, members ab 0-1000, has 500-601, left a 501-521",
                "unknown 0-500",
            ),
            (
                "a missing arbiter hides no outage",
                "b: watched 0-1000, members b 0-1000, has 0-100, has 200-1000, lost 50-1000",
                "nobody 100 (a was declared down)",
            ),
            (
                "a stopped server hides none",
                "b: watched 0-1000, members ab 0-1000, has 0-100, has 200-1000, left a 50-1000",
                "nobody 100 (a was stopped)",
            ),
            (
                "no daemon runs",
                "a: watched 0-100, has 0-100, watched 400-1000, has 400-1000",
                "unknown 100-400",
            ),
            (
                "daemons of one host",
                "a: watched 0-1000, has 0-1000\n b: watched 0-1000, has 0-1000, same_host a 0-1000",
                "",
            ),
        ] {
            assert_eq!(report_text(text, false), expected, "{name}");
        }
    }

    #[test]
    fn a_first_start_is_no_outage() {
        let late = "a: watched 0-1000, members abc 0-1000, blind 0-82, never_seen c 90-1000, has 110-1000\n \
                    b: watched 80-1000, members abc 80-1000, blind 80-82";
        assert_eq!(report_text(late, false), "unknown 0-90");
        assert_eq!(report_text("a: watched 0-1000, has 30-1000\n b: watched 0-1000", false), "");
        assert_eq!(
            report_text("a: watched 0-1000\n b: watched 0-1000", false),
            "nobody 1000 ()",
            "it never comes"
        );
    }

    #[test]
    fn a_pair_knows_only_what_both_kernels_show() {
        let both = |ms: &str| {
            format!("(a had no quorum or was stalled for {ms}; b had no quorum or was stalled for {ms})")
        };
        // The cable of the master is out, and keepalived gives up the address.
        let master = "a: watched 0-1000, has 0-100, flip 0-100, blind 100-350, asks 0-1000, silent 100-350\n \
                      b: watched 0-1000, blind 100-350, asks 0-1000, silent 100-130, has 130-1000, flip 106-1000";
        assert_eq!(report_text(master, true), format!("nobody 30 flip 6 {} unknown 130-350", both("25 s")));
        let standby = "a: watched 0-1000, has 0-1000, flip 0-1000, blind 100-350\n \
                       b: watched 0-1000, blind 100-350, asks 0-1000, silent 100-350";
        assert_eq!(report_text(standby, true), "unknown 100-350");
        // With `quorum: 1`, each declares the other down.
        let mutual =
            "a: watched 0-1000, has 0-1000, lost b 101-350\n b: watched 0-1000, lost 100-350, has 106-351";
        assert_eq!(
            report_text(mutual, false),
            "two 245 (a was declared down; b was declared down) unknown 101-350"
        );
        let dead = "a:\n b: watched 0-1000, members ab 0-1000, blind 500-1000";
        assert_eq!(report_text(dead, false), "unknown 0-1000", "b may be the one that is cut off");
        assert_eq!(
            report_text(&format!("{dead}, has 507-1000"), false),
            "nobody 7 (a has no records for that period; b had no quorum or was stalled for 50 s) unknown \
             0-500"
        );
        let rebooted =
            "a: watched 0-500, has 0-500, watched 800-1000, has 810-1000\n b: watched 0-1000, blind 500-802";
        assert!(report_text(rebooted, false).starts_with("nobody 310 ("), "{}", report_text(rebooted, false));
    }

    #[test]
    fn older_releases_read_a_full_report_and_the_other_way_round() {
        let text = "b: watched 0-1000, lost 500-1000, has 507-1000";
        let full = FullOutageReport::new(&records(text), &[("ip/x".to_owned(), false)], 0, 100_000);
        let old: OutageReport = serde_json::from_value(serde_json::to_value(&full).unwrap()).unwrap();
        assert_eq!(old, full.report);
        let new: FullOutageReport = serde_json::from_value(serde_json::to_value(&old).unwrap()).unwrap();
        assert_eq!(new, FullOutageReport { unknown: Vec::new(), ..full });
    }

    #[test]
    fn one_lost_probe_is_not_an_outage() {
        let mut tracker = ReachabilityTracker::default();
        assert_eq!(tracker.take(false, 1), None, "perhaps pings are filtered");
        assert_eq!(tracker.take(true, 2), Some(ReachabilityChange::First(2)));
        assert_eq!((tracker.take(false, 3), tracker.is_in_doubt()), (None, true));
        assert_eq!(tracker.take(false, 4), Some(ReachabilityChange::Silent(3)));
        assert_eq!(tracker.take(false, 5), None);
        assert_eq!(tracker.take(true, 6), Some(ReachabilityChange::Again(6)));
        // Every second answer is lost for a while: now more silence is needed.
        let changes = (0..200).filter_map(|at| tracker.take(at % 2 == 0, at)).count();
        assert_eq!(changes, 0);
        let missed = (0..50).position(|at| tracker.take(false, at).is_some()).expect("at last");
        assert!(missed > 4, "{missed}");
    }

    #[test]
    fn intervals_close_together_are_one_outage() {
        let text = "a: watched 0-1000, has 0-100, has 110-200, has 300-1000\n b: watched 0-1000";
        assert_eq!(judged(text, false), [(100, times(10, 0, 0), None), (200, times(100, 0, 0), None)]);
    }
}
