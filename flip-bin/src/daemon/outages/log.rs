//! The record on disk: one line for each change, so that it outlives the daemon. The oldest half
//! goes when the file is full.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use flip_core::outages::{HOST_ONLY_SUBJECT, ObservedSpan, SpanKind};
use serde::{Deserialize, Serialize};

use super::writer::{FILE_NAME, LogWriter};

/// The largest file, in bytes.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// How long the end of the daemon waits for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// A change: from this time on, something is so or not.
#[derive(Debug, Deserialize, Serialize)]
struct OutageLogLine {
    at: u64,
    what: SpanKind,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    item: String,
    is: bool,
}

/// The record, in memory and on disk. Without a disk, it lasts as long as the daemon.
pub(super) struct OutageLog {
    writer: LogWriter,
    size: u64,
    closed: Vec<ObservedSpan>,
    open: BTreeMap<(SpanKind, String), u64>,
}

impl OutageLog {
    /// Reads what an earlier life recorded, and begins the record of this one.
    ///
    /// The host has been up since `booted`. `clock` gives the signs of life their time.
    pub(super) fn open(dir: &Path, booted: u64, now: u64, clock: impl Fn() -> u64 + Send + 'static) -> Self {
        let path = dir.join(FILE_NAME);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let last = fs::metadata(&path).and_then(|found| found.modified()).ok();
        let last =
            last.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map_or(now, |at| at.as_millis() as u64);
        let mut book = Self {
            writer: LogWriter::open(dir, clock),
            size: text.len() as u64,
            closed: Vec::new(),
            open: BTreeMap::new(),
        };
        // A line that was cut off by a full disk is skipped.
        for line in text.lines().filter_map(|line| serde_json::from_str::<OutageLogLine>(line).ok()) {
            book.apply(line.what, &line.item, line.is, line.at);
        }
        let last = last.min(now);
        book.record(SpanKind::Watched, "", false, last);
        if booted < last {
            book.record(SpanKind::Watched, HOST_ONLY_SUBJECT, true, last);
            book.record(SpanKind::Watched, HOST_ONLY_SUBJECT, false, now);
        }
        book.record(SpanKind::Watched, "", true, now);
        book
    }

    /// Takes in a change. Returns false if it was so before.
    fn apply(&mut self, what: SpanKind, item: &str, is: bool, at: u64) -> bool {
        if what == SpanKind::Watched && item.is_empty() && !is {
            // The end of a life ends everything that it saw.
            for ((what, item), from) in std::mem::take(&mut self.open) {
                self.closed.push(ObservedSpan { what, item, from, to: at.max(from) });
            }
            return true;
        }
        let key = (what, item.to_owned());
        if is {
            let known = self.open.contains_key(&key);
            self.open.entry(key).or_insert(at);
            return !known;
        }
        let Some(from) = self.open.remove(&key) else { return false };
        self.closed.push(ObservedSpan { what, item: key.1, from, to: at.max(from) });
        true
    }

    /// Records whether something is so.
    pub(super) fn record(&mut self, what: SpanKind, item: &str, is: bool, at: u64) {
        if self.apply(what, item, is, at) {
            self.write(&OutageLogLine { at, what, item: item.to_owned(), is });
        }
    }

    /// Notes the end of this life as far as it is known. What ended earlier did not end with it.
    pub(super) fn set_end_time(&self, at: u64) {
        self.writer.set_end_time(at);
    }

    /// Records that an item came into the config just now: before, nobody could miss it.
    pub(super) fn record_item_added(&mut self, item: &str, at: u64) {
        let known = self.closed.iter().map(|span| span.from).chain(self.open.values().copied());
        let first = known.min().unwrap_or(at);
        self.record(SpanKind::Blind, item, true, first);
        self.record(SpanKind::Blind, item, false, at);
    }

    /// Records that the process did not run in between.
    pub(super) fn record_stall(&mut self, from: u64, to: u64) {
        if !self.open.contains_key(&(SpanKind::Blind, String::new())) {
            self.record(SpanKind::Blind, "", true, from);
            self.record(SpanKind::Blind, "", false, to);
        }
    }

    /// Returns everything that lasted until after `from`.
    pub(super) fn spans_since(&self, from: u64, now: u64) -> Vec<ObservedSpan> {
        let open = self.open.iter().map(|((what, item), from)| ObservedSpan {
            what: *what,
            item: item.clone(),
            from: *from,
            to: now.max(*from),
        });
        self.closed.iter().filter(|span| span.to > from).cloned().chain(open).collect()
    }

    /// Waits until everything is on disk, but not for a disk that stands still.
    pub(super) fn flush(&self) {
        self.writer.flush(FLUSH_TIMEOUT);
    }

    fn write(&mut self, line: &OutageLogLine) {
        let text = encode_lines(std::slice::from_ref(line));
        self.size += text.len() as u64;
        self.writer.append(text);
        if self.size > MAX_FILE_BYTES {
            self.drop_older_half();
            self.rewrite();
        }
    }

    /// Lets the record begin later. A life that went on from before would claim to have watched a
    /// time of which the addresses are forgotten.
    fn drop_older_half(&mut self) {
        let horizon = self.closed.drain(..self.closed.len() / 2).map(|span| span.to).max().unwrap_or(0);
        self.closed.retain(|span| span.to > horizon);
        let starts = self.closed.iter_mut().map(|span| &mut span.from).chain(self.open.values_mut());
        for from in starts {
            *from = horizon.max(*from);
        }
    }

    /// Replaces the file by what is left.
    fn rewrite(&mut self) {
        let mut lines: Vec<OutageLogLine> = Vec::new();
        for ObservedSpan { what, item, from, to } in &self.closed {
            let line = |at: u64, is| OutageLogLine { at, what: *what, item: item.clone(), is };
            lines.extend([line(*from, true), line(*to, false)]);
        }
        lines.extend(self.open.iter().map(|((what, item), from)| OutageLogLine {
            at: *from,
            what: *what,
            item: item.clone(),
            is: true,
        }));
        let text = encode_lines(&lines);
        self.size = text.len() as u64;
        self.writer.replace(text);
    }
}

fn encode_lines(lines: &[OutageLogLine]) -> Vec<u8> {
    let line = |line: &OutageLogLine| serde_json::to_vec(line).unwrap_or_default().into_iter().chain([b'\n']);
    lines.iter().flat_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_released_before_an_orderly_end_does_not_end_with_the_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let now = flip_systems::clock::wall_millis();
        let mut book = OutageLog::open(dir.path(), now - 9_000, now - 5_000, move || now);
        for item in ["ip/released", "ip/kept"] {
            book.record(SpanKind::Has, item, true, now - 5_000);
        }
        book.record(SpanKind::Has, "ip/released", false, now - 2_000);
        book.set_end_time(now - 1_999);
        book.flush();
        let spans = OutageLog::open(dir.path(), now - 9_000, now, move || now).spans_since(0, now);
        let end = |what: SpanKind, item: &str| {
            let span = spans.iter().find(|span| span.what == what && span.item == item);
            span.map(|span| now - span.to)
        };
        assert_eq!(end(SpanKind::Has, "ip/released"), Some(2_000));
        assert_eq!(end(SpanKind::Has, "ip/kept"), Some(1_999));
        assert_eq!(end(SpanKind::Watched, ""), Some(1_999));
    }

    #[test]
    fn a_full_record_claims_nothing_about_the_time_that_it_forgot() {
        let dir = tempfile::tempdir().unwrap();
        let mut book = OutageLog::open(dir.path(), 1_000, 1_000, || 0);
        for (from, to) in [(1_000, 5_000), (6_000, 9_000)] {
            book.record(SpanKind::Has, "ip/x", true, from);
            book.record(SpanKind::Has, "ip/x", false, to);
        }
        book.drop_older_half();
        let spans: Vec<_> = book.spans_since(0, 10_000).iter().map(|span| (span.what, span.from)).collect();
        assert_eq!(spans, [(SpanKind::Has, 6_000), (SpanKind::Watched, 5_000)]);
    }
}
