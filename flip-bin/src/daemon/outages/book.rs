//! The record on disk: one line for each change, so that it outlives the daemon. The oldest half
//! goes when the file is full.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use flip_core::outages::{HOST, Seen, Span};
use serde::{Deserialize, Serialize};

use super::paper::Paper;

const NAME: &str = "outages";
/// The largest file, in bytes.
const MOST: u64 = 4 << 20;
/// How long the end of the daemon waits for the disk.
const PATIENCE: Duration = Duration::from_millis(500);

/// A change: from this time on, something is so or not.
#[derive(Debug, Deserialize, Serialize)]
struct BookLine {
    at: u64,
    what: Seen,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    item: String,
    is: bool,
}

/// The record, in memory and on disk. Without a disk, it lasts as long as the daemon.
pub(super) struct Book {
    paper: Paper,
    size: u64,
    closed: Vec<Span>,
    open: BTreeMap<(Seen, String), u64>,
}

impl Book {
    /// Reads what an earlier life recorded, and begins the record of this one.
    ///
    /// The host has been up since `booted`. `clock` gives the signs of life their time.
    pub(super) fn open(dir: &Path, booted: u64, now: u64, clock: impl Fn() -> u64 + Send + 'static) -> Self {
        let path = dir.join(NAME);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let last = fs::metadata(&path).and_then(|found| found.modified()).ok();
        let last =
            last.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map_or(now, |at| at.as_millis() as u64);
        let mut book = Self {
            paper: Paper::open(&path, clock),
            size: text.len() as u64,
            closed: Vec::new(),
            open: BTreeMap::new(),
        };
        // A line that was cut off by a full disk is skipped.
        for line in text.lines().filter_map(|line| serde_json::from_str::<BookLine>(line).ok()) {
            book.take(line.what, &line.item, line.is, line.at);
        }
        let last = last.min(now);
        book.note(Seen::Watched, "", false, last);
        if booted < last {
            book.note(Seen::Watched, HOST, true, last);
            book.note(Seen::Watched, HOST, false, now);
        }
        book.note(Seen::Watched, "", true, now);
        book
    }

    /// Takes in a change. Returns false if it was so before.
    fn take(&mut self, what: Seen, item: &str, is: bool, at: u64) -> bool {
        if what == Seen::Watched && item.is_empty() && !is {
            // The end of a life ends everything that it saw.
            let open = std::mem::take(&mut self.open).into_iter();
            let span =
                |((what, item), from): ((Seen, String), u64)| Span { what, item, from, to: at.max(from) };
            self.closed.extend(open.map(span));
            return true;
        }
        let key = (what, item.to_owned());
        if is {
            let known = self.open.contains_key(&key);
            self.open.entry(key).or_insert(at);
            return !known;
        }
        let Some(from) = self.open.remove(&key) else { return false };
        self.closed.push(Span { what, item: key.1, from, to: at.max(from) });
        true
    }

    /// Records whether something is so.
    pub(super) fn note(&mut self, what: Seen, item: &str, is: bool, at: u64) {
        if self.take(what, item, is, at) {
            self.write(&BookLine { at, what, item: item.to_owned(), is });
        }
    }

    /// Notes the end of this life as far as it is known. What ended earlier did not end with it.
    pub(super) fn lived_until(&self, at: u64) {
        self.paper.end(at);
    }

    /// Records that an item came into the config just now: before, nobody could miss it.
    pub(super) fn added(&mut self, item: &str, at: u64) {
        let known = self.closed.iter().map(|span| span.from).chain(self.open.values().copied());
        let first = known.min().unwrap_or(at);
        self.note(Seen::Blind, item, true, first);
        self.note(Seen::Blind, item, false, at);
    }

    /// Records that the process did not run in between.
    pub(super) fn stood_still(&mut self, from: u64, to: u64) {
        if !self.open.contains_key(&(Seen::Blind, String::new())) {
            self.note(Seen::Blind, "", true, from);
            self.note(Seen::Blind, "", false, to);
        }
    }

    /// Returns everything that lasted until after `from`.
    pub(super) fn since(&self, from: u64, now: u64) -> Vec<Span> {
        let open = self.open.iter().map(|((what, item), from)| Span {
            what: *what,
            item: item.clone(),
            from: *from,
            to: now.max(*from),
        });
        self.closed.iter().filter(|span| span.to > from).cloned().chain(open).collect()
    }

    /// Waits until everything is on disk, but not for a disk that stands still.
    pub(super) fn finish(&self) {
        self.paper.finish(PATIENCE);
    }

    fn write(&mut self, line: &BookLine) {
        let text = text_of(std::slice::from_ref(line));
        self.size += text.len() as u64;
        self.paper.append(text);
        if self.size > MOST {
            self.forget_older_half();
            self.rewrite();
        }
    }

    /// Lets the record begin later. A life that went on from before would claim to have watched a
    /// time of which the addresses are forgotten.
    fn forget_older_half(&mut self) {
        let horizon = self.closed.drain(..self.closed.len() / 2).map(|span| span.to).max().unwrap_or(0);
        self.closed.retain(|span| span.to > horizon);
        let starts = self.closed.iter_mut().map(|span| &mut span.from).chain(self.open.values_mut());
        starts.for_each(|from| *from = horizon.max(*from));
    }

    /// Replaces the file by what is left.
    fn rewrite(&mut self) {
        let mut lines: Vec<BookLine> = Vec::new();
        for Span { what, item, from, to } in &self.closed {
            let line = |at: u64, is| BookLine { at, what: *what, item: item.clone(), is };
            lines.extend([line(*from, true), line(*to, false)]);
        }
        lines.extend(self.open.iter().map(|((what, item), from)| BookLine {
            at: *from,
            what: *what,
            item: item.clone(),
            is: true,
        }));
        let text = text_of(&lines);
        self.size = text.len() as u64;
        self.paper.replace(text);
    }
}

fn text_of(lines: &[BookLine]) -> Vec<u8> {
    let line = |line: &BookLine| serde_json::to_vec(line).unwrap_or_default().into_iter().chain([b'\n']);
    lines.iter().flat_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_released_before_an_orderly_end_does_not_end_with_the_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let now = flip_systems::clock::wall_millis();
        let mut book = Book::open(dir.path(), now - 9_000, now - 5_000, move || now);
        for item in ["ip/released", "ip/kept"] {
            book.note(Seen::Has, item, true, now - 5_000);
        }
        book.note(Seen::Has, "ip/released", false, now - 2_000);
        book.lived_until(now - 1_999);
        book.finish();
        let spans = Book::open(dir.path(), now - 9_000, now, move || now).since(0, now);
        let end = |what: Seen, item: &str| {
            let span = spans.iter().find(|span| span.what == what && span.item == item);
            span.map(|span| now - span.to)
        };
        assert_eq!(end(Seen::Has, "ip/released"), Some(2_000));
        assert_eq!(end(Seen::Has, "ip/kept"), Some(1_999));
        assert_eq!(end(Seen::Watched, ""), Some(1_999));
    }

    #[test]
    fn a_full_record_claims_nothing_about_the_time_that_it_forgot() {
        let dir = tempfile::tempdir().unwrap();
        let mut book = Book::open(dir.path(), 1_000, 1_000, || 0);
        for (from, to) in [(1_000, 5_000), (6_000, 9_000)] {
            book.note(Seen::Has, "ip/x", true, from);
            book.note(Seen::Has, "ip/x", false, to);
        }
        book.forget_older_half();
        let spans: Vec<_> = book.since(0, 10_000).iter().map(|span| (span.what, span.from)).collect();
        assert_eq!(spans, [(Seen::Has, 6_000), (Seen::Watched, 5_000)]);
    }
}
