//! The last events as numbered records, for readers that start at a given number and then follow
//! new ones.
//!
//! The history is bounded by number and by size. A reader has no queue of its own: it reads from
//! the ring at its own pace, and costs nothing while it waits. If it was too slow or started too
//! late, it learns how many records it missed.

use std::collections::VecDeque;
use std::sync::Arc;

use flip_core::record::Record;
use tokio::sync::watch;

/// The maximum number of records that are kept.
pub const MAX_HISTORY_RECORDS: usize = 4096;
/// The maximum size of the records in bytes, including their texts.
pub const MAX_HISTORY_BYTES: usize = 4 << 20;

/// The next entry for a reader.
#[derive(Clone, Debug, PartialEq)]
pub enum HistoryEntry {
    /// The next record. Numbers are consecutive, unless [`HistoryEntry::Lost`] came in between.
    Record(Arc<Record>),
    /// Records were dropped before they were read.
    Lost {
        /// How many. `None` if the requested first number has not been used yet: then it comes from
        /// before a restart, and it is unknown what happened in between.
        records: Option<u64>,
    },
}

#[derive(Debug, Default)]
struct HistoryRing {
    records: VecDeque<Arc<Record>>,
    bytes: usize,
    /// The number of the newest record; zero if there is none yet.
    newest: u64,
}

impl HistoryRing {
    fn push(&mut self, record: Arc<Record>) {
        self.bytes += record.bytes();
        self.newest = record.seq;
        self.records.push_back(record);

        // The newest record is always kept, whatever its size.
        while self.records.len() > 1 && self.is_over_limit() {
            let Some(oldest) = self.records.pop_front() else { break };
            self.bytes -= oldest.bytes();
        }
    }

    fn is_over_limit(&self) -> bool {
        self.records.len() > MAX_HISTORY_RECORDS || self.bytes > MAX_HISTORY_BYTES
    }

    /// Returns the number of the oldest record that is kept, or of the next one if there is none.
    fn oldest(&self) -> u64 {
        self.newest + 1 - self.records.len() as u64
    }

    /// Returns the record with this number.
    fn get(&self, seq: u64) -> Option<&Arc<Record>> {
        let at = seq.checked_sub(self.oldest())?;
        self.records.get(usize::try_from(at).ok()?)
    }
}

/// The writing end, owned by the event loop. Dropping it ends the readers.
#[derive(Debug)]
pub(super) struct HistoryWriter(watch::Sender<HistoryRing>);

/// Reads the records from some number on, and then new ones.
#[derive(Clone, Debug)]
pub struct HistoryReader {
    ring: watch::Receiver<HistoryRing>,
    next_seq: u64,
    is_first_read: bool,
}

/// Creates an empty history, and a reader from which others are made.
pub(super) fn channel() -> (HistoryWriter, HistoryReader) {
    let (sender, ring) = watch::channel(HistoryRing::default());
    (HistoryWriter(sender), HistoryReader { ring, next_seq: 1, is_first_read: true })
}

impl HistoryWriter {
    /// Returns the number of the next record.
    pub(super) fn next_seq(&self) -> u64 {
        self.0.borrow().newest + 1
    }

    /// Stores a record, whose number is [`HistoryWriter::next_seq`].
    pub(super) fn push(&self, record: Record) {
        self.0.send_modify(|ring| ring.push(Arc::new(record)));
    }
}

impl HistoryReader {
    /// Returns a reader that begins with number `from`; zero and one both mean the first record
    /// since the start.
    pub(super) fn reader_from(&self, from: u64) -> Self {
        Self { ring: self.ring.clone(), next_seq: from.max(1), is_first_read: true }
    }

    /// Returns the number of the newest record; zero before the first.
    pub(super) fn newest(&self) -> u64 {
        self.ring.borrow().newest
    }

    /// Returns the next entry that is already there, without waiting; `None` if everything was
    /// read.
    pub fn ready(&mut self) -> Option<HistoryEntry> {
        // The ring is marked as seen under its lock, so that exactly the later records wake the
        // reader.
        let ring = self.ring.borrow_and_update();
        let oldest = ring.oldest();

        let is_first_read = std::mem::take(&mut self.is_first_read);
        let is_from_before_restart = self.next_seq > ring.newest + 1;
        if is_first_read && is_from_before_restart {
            self.next_seq = oldest;
            return Some(HistoryEntry::Lost { records: None });
        }
        if self.next_seq < oldest {
            let records = Some(oldest - self.next_seq);
            self.next_seq = oldest;
            return Some(HistoryEntry::Lost { records });
        }

        let record = Arc::clone(ring.get(self.next_seq)?);
        self.next_seq += 1;
        Some(HistoryEntry::Record(record))
    }

    /// Waits for the next entry; returns `None` when the node has ended and everything was read.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<HistoryEntry> {
        loop {
            if let Some(entry) = self.ready() {
                return Some(entry);
            }
            // This fails only if the node has ended and no record came since the last read.
            self.ring.changed().await.ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use flip_core::config::{ConfigOverrides, ConfigSource, load};
    use flip_core::event::Event;

    use super::*;

    fn record(seq: u64, text: usize) -> Record {
        let text_of_config = r#"{"servers": {"a": {"ip": "127.0.0.1"}}, "cluster": {"system": {}}}"#;
        let source = ConfigSource { file: "test", text: text_of_config };
        let config =
            load(&source, &ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() }).unwrap().config;
        let mut record = Record::new(&Event::QuorumSeen, &config, seq, 1);
        record.error = Some("x".repeat(text));
        record
    }

    fn seqs(reader: &mut HistoryReader) -> Vec<u64> {
        std::iter::from_fn(|| reader.ready())
            .map(|entry| match entry {
                HistoryEntry::Record(record) => record.seq,
                HistoryEntry::Lost { .. } => panic!("nothing is lost"),
            })
            .collect()
    }

    #[test]
    fn readers_start_at_their_number_and_continue_without_a_gap() {
        let (history, handle) = channel();
        let mut early = handle.reader_from(0);
        assert_eq!(early.ready(), None);
        let one = record(1, 0);
        for seq in 1..=5 {
            assert_eq!(history.next_seq(), seq);
            history.push(Record { seq, ..one.clone() });
        }
        assert_eq!(seqs(&mut early), [1, 2, 3, 4, 5]);
        assert_eq!(seqs(&mut handle.reader_from(4)), [4, 5]);
        let mut next = handle.reader_from(6);
        assert_eq!(next.ready(), None, "the next number is not from before a restart");
        let mut before_restart = handle.reader_from(7);
        assert_eq!(before_restart.ready(), Some(HistoryEntry::Lost { records: None }));
        assert_eq!(seqs(&mut before_restart), [1, 2, 3, 4, 5]);
        history.push(Record { seq: 6, ..one });
        assert_eq!((seqs(&mut early), seqs(&mut next)), (vec![6], vec![6]));
    }

    #[test]
    fn memory_is_bounded_by_count_and_by_bytes_and_what_is_lost_is_counted() {
        let (history, handle) = channel();
        let mut slow = handle.reader_from(1);
        let one = record(1, 0);
        let many = MAX_HISTORY_RECORDS as u64 + 100;
        for seq in 1..=many {
            history.push(Record { seq, ..one.clone() });
        }
        let kept = |handle: &HistoryReader| {
            let ring = handle.ring.borrow();
            (ring.records.len(), ring.bytes)
        };
        let (count, bytes) = kept(&handle);
        assert!(count == MAX_HISTORY_RECORDS && bytes <= MAX_HISTORY_BYTES, "{count} {bytes}");
        assert_eq!(slow.ready(), Some(HistoryEntry::Lost { records: Some(many - count as u64) }));
        assert_eq!(seqs(&mut slow).len(), count);
        // Records of scripts may be long.
        let long = record(1, 100_000);
        for seq in many + 1..=many + 200 {
            history.push(Record { seq, ..long.clone() });
            assert!(kept(&handle).1 <= MAX_HISTORY_BYTES);
        }
        let (count, bytes) = kept(&handle);
        assert!((35..42).contains(&count), "{count} of 100 kB each in {bytes} bytes");
        assert_eq!(handle.ring.borrow().records.iter().map(|record| record.bytes()).sum::<usize>(), bytes);
        // A record above the limit is still kept for the readers.
        history.push(Record { seq: many + 201, ..record(1, MAX_HISTORY_BYTES + 1) });
        assert_eq!((kept(&handle).0, handle.newest()), (1, many + 201));
        assert!(matches!(slow.ready(), Some(HistoryEntry::Lost { records: Some(200) })));
    }

    #[test]
    fn a_waiting_reader_is_woken_by_a_record_and_by_the_end() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let (history, handle) = channel();
            let mut reader = handle.reader_from(0);
            let one = record(1, 0);
            let waits = tokio::spawn(async move {
                let mut seen = Vec::new();
                while let Some(HistoryEntry::Record(record)) = reader.next().await {
                    seen.push(record.seq);
                }
                seen
            });
            tokio::task::yield_now().await;
            history.push(one.clone());
            tokio::task::yield_now().await;
            history.push(Record { seq: 2, ..one.clone() });
            history.push(Record { seq: 3, ..one });
            drop(history);
            assert_eq!(waits.await.unwrap(), [1, 2, 3], "the last records are read before the end");
        });
    }
}
