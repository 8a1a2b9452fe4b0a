//! What this node remembers of each other server, beside its life in the [`view`](crate::rules::view).

use std::collections::{BTreeMap, BTreeSet};

use crate::base::time::Time;
use crate::config::translation::Translation;

/// One record for each server of which there is something to remember.
#[derive(Debug, Default)]
pub(crate) struct ServerRecords(BTreeMap<usize, ServerRecord>);

/// The memory of this node of one server.
#[derive(Debug)]
pub(crate) struct ServerRecord {
    /// When it was last heard.
    pub(super) heard: Option<Time>,
    /// When it was heard again after a silence.
    pub(super) back: Option<Time>,
    /// When the newest ping that it answered was sent.
    pub(super) proven: Option<Time>,
    /// When it was last pinged because of the items that it holds.
    pub(super) asked: Option<Time>,
    /// How new it is, once it has stated that.
    pub(super) level: Option<u16>,
    /// The recent verdicts on it, by generation.
    pub(super) flaps: BTreeMap<u64, Time>,
    /// The newest verdict on it, while voters have not acknowledged that.
    pub(super) spreading: Option<SpreadingVerdict>,
    pub(super) config: StatedConfig,
}

/// How far a verdict has spread.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct SpreadingVerdict {
    /// The voters that have not acknowledged it.
    pub(super) waiting: BTreeSet<usize>,
    /// How often it was sent.
    pub(super) tries: u32,
}

/// The config that a server works with, as far as it is known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StatedConfig {
    /// The digest that it stated last.
    pub(super) digest: Option<u32>,
    /// The `voters_hash` and the `content_hash` that it stated last.
    pub(super) content: Option<(u32, u64)>,
    /// The same, if they differed from this node's since it last changed its config. The server is
    /// reported when it states the same difference again.
    pub(super) doubted: Option<(u32, u64)>,
    /// True if it was reported to the operator because of its config.
    pub(super) is_reported: bool,
}

impl ServerRecord {
    const fn new() -> Self {
        Self {
            heard: None,
            back: None,
            proven: None,
            asked: None,
            level: None,
            flaps: BTreeMap::new(),
            spreading: None,
            config: StatedConfig { digest: None, content: None, doubted: None, is_reported: false },
        }
    }
}

impl ServerRecords {
    /// Returns the record of a server, which is empty if there is nothing to remember.
    pub(super) fn of(&self, server: usize) -> &ServerRecord {
        static EMPTY: ServerRecord = ServerRecord::new();
        self.0.get(&server).unwrap_or(&EMPTY)
    }

    /// Returns the record of a server to write into it.
    pub(super) fn at(&mut self, server: usize) -> &mut ServerRecord {
        self.0.entry(server).or_insert_with(ServerRecord::new)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (usize, &ServerRecord)> {
        self.0.iter().map(|(server, record)| (*server, record))
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut ServerRecord> {
        self.0.values_mut()
    }

    /// Continues with another config. Whether that of a server still differs is to be found out
    /// anew.
    pub(super) fn translate(&mut self, to: &Translation) {
        to.by_server(&mut self.0);
        for record in self.0.values_mut() {
            if let Some(verdict) = &mut record.spreading {
                to.set_of_servers(&mut verdict.waiting);
            }
            record.config = StatedConfig { doubted: None, is_reported: false, ..record.config };
        }
    }
}

#[cfg(any(test, feature = "sim"))]
impl crate::node::membership::Membership {
    /// Returns what each datagram and verdict changes.
    pub(crate) fn voices_and_verdicts(&self) -> Vec<(usize, Option<Time>, &Option<SpreadingVerdict>)> {
        self.records.all().map(|(server, record)| (server, record.heard, &record.spreading)).collect()
    }

    pub(crate) const fn ballots(&self) -> &crate::rules::ballot::Ballots {
        &self.ballots
    }
}
