//! The outage log of one server, in memory and in a file that survives a restart. `OutageRecorder`
//! fills it, and `flip outages` compares the logs of all servers.
//!
//! The log consists of spans: periods in which one observation (`what`) held for one subject
//! (`item`). Each line of the file is JSON, and opens or closes one span:
//!
//! ```text
//! {"at":1000,"what":"watched","is":true}                the daemon starts
//! {"at":1200,"what":"has","item":"ip/web","is":true}    the kernel has the address
//! {"at":9000,"what":"watched","is":false}               the run ends, and with it all open spans
//! ```
//!
//! A `Watched` span with an empty item is a run of the daemon; a `Blind` span is a period without
//! observations. The older half of the spans is dropped when the file is full.
//!
//! A daemon that crashes cannot write the line that ends its run. So the writer updates the file's
//! modification time every second (the *heartbeat*), and the next run writes the missing line with
//! that time.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use flip_core::internal::outages::{HOST_ONLY_SUBJECT, ObservedSpan, SpanKind};
use serde::{Deserialize, Serialize};

use super::writer::{FILE_NAME, LogWriter, LogWriterJob};

const MAX_FILE_BYTES: u64 = 4 << 20;
/// How long shutdown waits for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// A change: at time `at`, the span `what` of `item` opens (`is_open`) or closes.
#[derive(Debug, Deserialize, Serialize)]
struct OutageLogLine {
    at: u64,
    what: SpanKind,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    item: String,
    #[serde(rename = "is")]
    is_open: bool,
}

/// The outage log, in memory and on disk. It works in memory alone if the file cannot be written.
pub(super) struct OutageLog {
    writer: LogWriter,
    size: u64,
    closed: Vec<ObservedSpan>,
    /// The start of each open span, by kind and item.
    open: BTreeMap<(SpanKind, String), u64>,
}

impl OutageLog {
    /// Reads the log of earlier runs, and opens the span of this run.
    ///
    /// The host has been up since `booted`. `clock` is for the heartbeat that sets the file's
    /// modification time. All times are milliseconds since 1970.
    pub(super) fn open(dir: &Path, booted: u64, now: u64, clock: impl Fn() -> u64 + Send + 'static) -> Self {
        let path = dir.join(FILE_NAME);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let last_heartbeat = modified_millis(&path).unwrap_or(now);

        let writer = LogWriter::open(dir, clock);
        let mut log = Self { writer, size: text.len() as u64, closed: Vec::new(), open: BTreeMap::new() };
        // A line that was cut off by a full disk is skipped.
        for line in text.lines().filter_map(|line| serde_json::from_str::<OutageLogLine>(line).ok()) {
            log.apply(line.what, &line.item, line.is_open, line.at);
        }

        // The previous run ended at its last heartbeat.
        let last_heartbeat = last_heartbeat.min(now);
        log.close_span(SpanKind::Watched, "", last_heartbeat);
        // If the host has not rebooted since then, record that it was up without a daemon.
        if booted < last_heartbeat {
            log.open_span(SpanKind::Watched, HOST_ONLY_SUBJECT, last_heartbeat);
            log.close_span(SpanKind::Watched, HOST_ONLY_SUBJECT, now);
        }
        log.open_span(SpanKind::Watched, "", now);
        log
    }

    pub(super) fn open_span(&mut self, what: SpanKind, item: &str, at: u64) {
        self.set_span_open(what, item, true, at);
    }

    pub(super) fn close_span(&mut self, what: SpanKind, item: &str, at: u64) {
        self.set_span_open(what, item, false, at);
    }

    /// Opens (`is_open`) or closes a span, and appends the change to the file.
    pub(super) fn set_span_open(&mut self, what: SpanKind, item: &str, is_open: bool, at: u64) {
        if self.apply(what, item, is_open, at) {
            self.write(&OutageLogLine { at, what, item: item.to_owned(), is_open });
        }
    }

    /// Opens or closes a span. Returns false if that changes nothing.
    fn apply(&mut self, what: SpanKind, item: &str, is_open: bool, at: u64) -> bool {
        if what == SpanKind::Watched && item.is_empty() && !is_open {
            // The end of a run closes all its spans.
            for ((what, item), from) in std::mem::take(&mut self.open) {
                self.closed.push(ObservedSpan { what, item, from, to: at.max(from) });
            }
            return true;
        }

        let key = (what, item.to_owned());
        if is_open {
            let was_open = self.open.contains_key(&key);
            self.open.entry(key).or_insert(at);
            return !was_open;
        }

        let Some(from) = self.open.remove(&key) else { return false };
        self.closed.push(ObservedSpan { what, item: key.1, from, to: at.max(from) });
        true
    }

    /// Stops the heartbeat at the time `at`, so that the next run takes that as the end of this
    /// one. Spans that were closed before keep their own end.
    pub(super) fn set_end_time(&self, at: u64) {
        self.writer.submit(LogWriterJob::SetEndTime(at));
    }

    /// Records that an item was just added to the config. The item gets a `Blind` span from the
    /// start of the log until now, so that its earlier absence does not count as an outage.
    pub(super) fn record_item_added(&mut self, item: &str, at: u64) {
        let starts = self.closed.iter().map(|span| span.from).chain(self.open.values().copied());
        let first = starts.min().unwrap_or(at);
        self.open_span(SpanKind::Blind, item, first);
        self.close_span(SpanKind::Blind, item, at);
    }

    /// Records that the process was stalled, and observed nothing in this period.
    pub(super) fn record_stall(&mut self, from: u64, to: u64) {
        // A `Blind` span that is open already covers the stall, and must not be closed here.
        if !self.open.contains_key(&(SpanKind::Blind, String::new())) {
            self.open_span(SpanKind::Blind, "", from);
            self.close_span(SpanKind::Blind, "", to);
        }
    }

    /// Returns all spans that end after `from`. Open spans end at `now`.
    pub(super) fn spans_since(&self, from: u64, now: u64) -> Vec<ObservedSpan> {
        let closed = self.closed.iter().filter(|span| span.to > from).cloned();
        let open = self.open.iter().map(|((what, item), start)| ObservedSpan {
            what: *what,
            item: item.clone(),
            from: *start,
            to: now.max(*start),
        });
        closed.chain(open).collect()
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for pending writes.
    pub(super) fn flush(&self) {
        self.writer.flush(FLUSH_TIMEOUT);
    }

    fn write(&mut self, line: &OutageLogLine) {
        let text = encode_lines(std::slice::from_ref(line));
        self.size += text.len() as u64;
        self.writer.submit(LogWriterJob::Append(text));
        if self.size > MAX_FILE_BYTES {
            self.drop_older_half();
            self.rewrite();
        }
    }

    /// Drops the older half of the closed spans, and cuts the remaining spans so that none starts
    /// before the dropped ones end. Otherwise the span of a long run would cover a period whose
    /// address spans are gone, and that period would look like an outage.
    fn drop_older_half(&mut self) {
        let horizon = self.closed.drain(..self.closed.len() / 2).map(|span| span.to).max().unwrap_or(0);
        self.closed.retain(|span| span.to > horizon);
        let starts = self.closed.iter_mut().map(|span| &mut span.from).chain(self.open.values_mut());
        for from in starts {
            *from = horizon.max(*from);
        }
    }

    /// Replaces the file with the remaining spans.
    fn rewrite(&mut self) {
        let mut lines = Vec::new();
        for ObservedSpan { what, item, from, to } in &self.closed {
            lines.push(OutageLogLine { at: *from, what: *what, item: item.clone(), is_open: true });
            lines.push(OutageLogLine { at: *to, what: *what, item: item.clone(), is_open: false });
        }
        for ((what, item), from) in &self.open {
            lines.push(OutageLogLine { at: *from, what: *what, item: item.clone(), is_open: true });
        }

        let text = encode_lines(&lines);
        self.size = text.len() as u64;
        self.writer.submit(LogWriterJob::Replace(text));
    }
}

/// Returns the modification time of a file, in milliseconds since 1970.
fn modified_millis(path: &Path) -> Option<u64> {
    let modified = fs::metadata(path).ok()?.modified().ok()?;
    Some(modified.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
}

fn encode_lines(lines: &[OutageLogLine]) -> Vec<u8> {
    let mut text = Vec::new();
    for line in lines {
        text.extend(serde_json::to_vec(line).unwrap_or_default());
        text.push(b'\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_released_before_a_clean_shutdown_keeps_its_own_end_time() {
        let dir = tempfile::tempdir().unwrap();
        let now = flip_systems::internal::clock::wall_millis();
        let mut log = OutageLog::open(dir.path(), now - 9_000, now - 5_000, move || now);
        for item in ["ip/released", "ip/kept"] {
            log.open_span(SpanKind::Has, item, now - 5_000);
        }
        log.close_span(SpanKind::Has, "ip/released", now - 2_000);
        log.set_end_time(now - 1_999);
        log.flush();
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
    fn a_full_log_claims_nothing_about_the_dropped_period() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = OutageLog::open(dir.path(), 1_000, 1_000, || 0);
        for (from, to) in [(1_000, 5_000), (6_000, 9_000)] {
            log.open_span(SpanKind::Has, "ip/x", from);
            log.close_span(SpanKind::Has, "ip/x", to);
        }
        log.drop_older_half();
        let spans: Vec<_> = log.spans_since(0, 10_000).iter().map(|span| (span.what, span.from)).collect();
        assert_eq!(spans, [(SpanKind::Has, 6_000), (SpanKind::Watched, 5_000)]);
    }
}
