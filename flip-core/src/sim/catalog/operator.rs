//! Operators who edit, and who repair what needs a person: files that differ, and invalid catalogs.

use std::time::Duration;

use serde_json::json;

use super::SimEdit;
use super::text::{POST_SCRIPT, WrittenConfig, address};
use crate::base::id::ItemId;
use crate::base::time::Time;
use crate::catalog::{Catalog, CatalogEntry, CatalogKey, Edit, ResolvedScript};
use crate::interface::{CommandFailure, FailureKind};
use crate::io::Command;
use crate::sim::world::SimWorld;
use crate::sim::world_event::QueuedInput;

/// How long an operator waits for the answer to an edit.
const EDIT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an operator takes to notice that something needs a person.
const OPERATOR_REACTION_DELAY: Duration = Duration::from_secs(3);
/// The first number of the values that operators make up.
const FIRST_GENERATED_VALUE: u64 = 1_000_000;

/// A request that is not answered yet.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) host: usize,
    /// The run of the daemon that was asked. The connection ends with that run.
    pub(super) run_id: u64,
    pub(super) what: RequestKind,
    pub(super) local: bool,
    pub(super) since: Time,
    /// True once the daemon has received it.
    given: bool,
}

/// The content of a request.
#[derive(Debug)]
pub(super) enum RequestKind {
    Edits {
        keys: Vec<CatalogKey>,
        /// Values that no config has unless this request was granted.
        words: Vec<String>,
        /// The records that it made, once they are being written.
        made: Option<Vec<CatalogEntry>>,
    },
    File {
        version: u64,
    },
}

impl SimWorld {
    /// Requests edits at a host, or at the next one that runs.
    pub(in crate::sim) fn ask_edits(&mut self, at: usize, asks: &[SimEdit], local: bool) {
        let hosts = self.hosts.len();
        let running = |host: &usize| self.hosts[*host].runs(self.now);
        let Some(at) = (0..hosts).map(|n| (at + n) % hosts).find(running) else { return };
        let Some(catalogs) = &mut self.catalogs else { return };
        catalogs.touched = true;
        let (mut edits, mut keys, mut words) = (Vec::new(), Vec::new(), Vec::new());
        for ask in asks {
            let (edit, key) = match ask {
                SimEdit::Set { item, to } => {
                    let (item, thing) = catalogs.pool.thing(*item);
                    self.changes.redefined_items.insert(ItemId::of(thing.system, &thing.name));
                    let value = catalogs.pool.value(item, *to);
                    if *to > 0 {
                        words.push(value.to_string());
                    }
                    let key = CatalogKey::Item(thing.system.into(), thing.name.clone());
                    (Edit::SetItem { system: thing.system.into(), value, new: false }, key)
                }
                SimEdit::Remove { item } => {
                    let (_, thing) = catalogs.pool.thing(*item);
                    let (system, item) = (thing.system.to_owned(), thing.name.clone());
                    let key = CatalogKey::Item(system.clone(), item.clone());
                    (Edit::RemoveItem { system, item }, key)
                }
                SimEdit::Move { item, to } => {
                    let (_, thing) = catalogs.pool.thing(*item);
                    let (system, item) = (thing.system.to_owned(), thing.name.clone());
                    let key = CatalogKey::Home(system.clone(), item.clone());
                    (Edit::MoveItem { system, item, to: format!("n{}", to % hosts) }, key)
                }
                SimEdit::Wrong => {
                    let value = json!({ "name": "wrong", "ip": "10.99.0.1/16", "prefer": "nobody" });
                    let key = CatalogKey::Item("addr".into(), "wrong".into());
                    (Edit::SetItem { system: "addr".into(), value, new: false }, key)
                }
            };
            edits.push(edit);
            keys.push(key);
        }
        keys.sort_unstable();
        keys.dedup();
        let asker = catalogs.next;
        catalogs.next += 1;
        let what = RequestKind::Edits { keys, words, made: None };
        let command = Command::Edit { edits, local, force: false, timeout: EDIT_RESPONSE_TIMEOUT };
        self.ask(at, asker, what, local, command);
    }

    /// Replaces the config file of a host, and has it read again if a daemon runs there.
    pub(in crate::sim) fn ask_file(&mut self, at: usize, version: u64, items: &[(usize, u32)]) {
        let Some(catalogs) = &self.catalogs else { return };
        let mut listed: Vec<(usize, u32)> = Vec::new();
        for (item, to) in items {
            let item = catalogs.pool.address(*item);
            if listed.iter().all(|(other, _)| *other != item) {
                listed.push((item, *to));
            }
        }
        self.reload(at, WrittenConfig { me: at, version, items: listed });
    }

    fn reload(&mut self, at: usize, written: WrittenConfig) {
        let version = written.version;
        let Some(text) = self.write_file(at, written) else { return };
        self.note(Some(at), || format!("its config file has version {version} now"));
        let Some(catalogs) = &mut self.catalogs else { return };
        let asker = catalogs.next;
        catalogs.next += 1;
        if self.hosts[at].runs(self.now) {
            self.ask(
                at,
                asker,
                RequestKind::File { version },
                true,
                Command::File { text, scripts: vec![ResolvedScript::of(&POST_SCRIPT)] },
            );
        }
    }

    fn ask(&mut self, at: usize, asker: u64, what: RequestKind, local: bool, command: Command) {
        self.note(Some(at), || format!("asker {asker}: {command:?}"));
        let asked = OpenRequest {
            host: at,
            run_id: self.hosts[at].run_id,
            what,
            local,
            since: self.now,
            given: false,
        };
        if let Some(catalogs) = &mut self.catalogs {
            catalogs.asked.insert(asker, asked);
        }
        self.mail(at, QueuedInput::Command { asker, command });
    }

    /// Notes that a daemon has received a request.
    pub(in crate::sim) fn given(&mut self, asker: u64) {
        if let Some(asked) = self.catalogs.as_mut().and_then(|catalogs| catalogs.asked.get_mut(&asker)) {
            asked.given = true;
        }
    }

    /// Checks a catalog that is being written: which requests it grants, and whether its records
    /// were made by their writers. Returns the records that this host makes for the first time.
    pub(super) fn check_write(&mut self, index: usize, written: &Catalog) -> Vec<CatalogEntry> {
        let Some(node) = &self.hosts[index].node else { return Vec::new() };
        let me = node.config().my().short.0;
        let Some(catalogs) = &mut self.catalogs else { return Vec::new() };
        let run_id = self.hosts[index].run_id;
        let mut own = Vec::new();
        let mut wrong = Vec::new();
        for (key, record) in written.records() {
            let made = catalogs.made.entry(key.clone()).or_default();
            if made.contains(record) {
                continue;
            }
            if record.stamp.writer == me {
                own.push((key.clone(), record.clone()));
            } else {
                wrong.push(format!("n{index} stores of {key} what nobody has said: {record:?}"));
            }
            made.push(record.clone());
            if let Some(value) = record.value.as_ref().filter(|value| catalogs.refused.contains(&***value)) {
                wrong.push(format!("n{index} makes an edit that was refused: {value}"));
            }
        }
        for asked in catalogs
            .asked
            .values_mut()
            .filter(|asked| asked.host == index && asked.run_id == run_id && asked.given)
        {
            if let RequestKind::Edits { keys, made: made @ None, .. } = &mut asked.what {
                let entries = own.iter().filter(|(key, _)| keys.contains(key)).cloned();
                let entries: Vec<_> = entries.collect();
                if entries.len() == keys.len() {
                    *made = Some(entries);
                }
            }
        }
        for what in wrong {
            self.broken("P9", what);
        }
        own
    }

    /// Judges the answer to a request.
    pub(in crate::sim) fn answered(
        &mut self,
        index: usize,
        asker: u64,
        result: &Result<String, CommandFailure>,
    ) {
        if asker < super::FIRST_EDIT_REQUEST_ID {
            return;
        }
        let Some(catalogs) = &mut self.catalogs else { return };
        let Some(asked) = catalogs.asked.remove(&asker) else {
            return self
                .broken("P9", format!("n{index} answers asker {asker}, who has an answer or is gone"));
        };
        match (asked.what, result) {
            (RequestKind::File { version }, Ok(_)) => catalogs.files.push((index, version, self.now)),
            (RequestKind::File { .. }, Err(_)) => {
                crate::sim::reached!("catalog: an outdated config file was rejected")
            }
            (RequestKind::Edits { made: Some(made), .. }, Ok(_)) => {
                self.acknowledged(index, made, asked.local, asked.since);
            }
            (RequestKind::Edits { made: None, keys, .. }, Ok(_)) => {
                // A server that lost its disk may make the same record again, as if for the first
                // time.
                let disk = catalogs.shelves[index].read();
                let lost = catalogs.lost.iter().any(|(host, _)| *host == index);
                let there = |key: &CatalogKey| Some((key.clone(), disk.get(key).filter(|_| lost)?.clone()));
                if let Some(made) = keys.iter().map(there).collect() {
                    return self.acknowledged(index, made, asked.local, asked.since);
                }
                let what = format!("n{index} acknowledges {keys:?}, which it has not put on its disk");
                self.broken("P9", what);
            }
            (RequestKind::Edits { made: None, words, keys }, Err(why)) => {
                let lost = why.kind == FailureKind::CatalogIncomplete;
                if lost {
                    crate::sim::reached!("catalog: an edit was rejected after data loss");
                }
                if !lost && keys.len() > 1 {
                    crate::sim::reached!("catalog: a batch of edits was rejected");
                }
                catalogs.refused.extend(words);
            }
            (RequestKind::Edits { made: Some(_), .. }, Err(why)) => {
                if why.kind == FailureKind::Overwritten {
                    crate::sim::reached!("catalog: an edit was overwritten by a concurrent edit");
                }
            }
        }
    }

    /// Notes that a request was answered with how far the edit came in time.
    pub(in crate::sim) fn answered_late(&mut self, index: usize, asker: u64) {
        let Some(catalogs) = &mut self.catalogs else { return };
        if catalogs.asked.remove(&asker).is_none() {
            return self
                .broken("P9", format!("n{index} answers asker {asker}, who has an answer or is gone"));
        }
        crate::sim::reached!("catalog: an edit was not acknowledged in time");
    }

    /// Repairs what needs a person, one thing at a time: a file that a start has refused, and
    /// edits that together make no valid config.
    pub(in crate::sim) fn look_after_catalogs(&mut self) {
        if self.catalogs.is_none() {
            return;
        }
        if self.configs_differ() {
            self.changes_now();
        }
        let mut troubled = None;
        for index in 0..self.hosts.len() {
            let status = self.hosts[index].node.as_ref().filter(|_| self.hosts[index].runs(self.now));
            let has_invalid_edits = status.is_some_and(|node| node.parts.replica.config_error().is_some());
            // A server that lost its catalog refuses every edit and refers to others.
            let status = status.and_then(|node| node.catalog_status()).filter(|status| status.complete);
            let Some(catalogs) = &mut self.catalogs else { return };
            match status {
                Some(status) if status.invalid.is_some() => {
                    let since = *catalogs.problem_since.entry(index).or_insert(self.now);
                    if self.now.since(since) >= OPERATOR_REACTION_DELAY
                        && (troubled.is_none() || has_invalid_edits)
                    {
                        // An invalid catalog comes first, because it accepts no file either.
                        troubled = Some(index);
                    }
                }
                _ => drop(catalogs.problem_since.remove(&index)),
            }
        }
        let Some(index) = troubled else { return };
        if let Some(catalogs) = &mut self.catalogs {
            // A repair takes a while to show.
            catalogs.problem_since.clear();
        }
        let Some(node) = &self.hosts[index].node else { return };
        if node.parts.replica.config_error().is_some() {
            return self.repair_catalog(index);
        }
        crate::sim::reached!("catalog: the file of a start was refused");
        let highest = node.catalog().map_or(0, |catalog| catalog.highest_version());
        let Some(catalogs) = &self.catalogs else { return };
        let version = catalogs.version.max(highest) + 1;
        let written = WrittenConfig { version, ..catalogs.shelves[index].written.clone() };
        self.reload(index, written);
    }

    /// Gives new addresses to all but one of the items that share one. They change in a single
    /// request, because an edit is refused if the catalog is still invalid after it.
    fn repair_catalog(&mut self, index: usize) {
        crate::sim::reached!("catalog: concurrent edits produced an invalid config");
        let Some(catalogs) = &mut self.catalogs else { return };
        let clash = address(0);
        let items = 0..catalogs.pool.len();
        let node = self.hosts[index].node.as_ref();
        let Some(catalog) = node.and_then(|node| node.catalog()) else { return };
        let same = items.filter(|item| {
            let (_, thing) = catalogs.pool.thing(*item);
            let value = catalog.value(&CatalogKey::Item(thing.system.into(), thing.name.clone()));
            value.is_some_and(|value| value.contains(&clash))
        });
        let first = u32::try_from(FIRST_GENERATED_VALUE + catalogs.next * 100).unwrap_or(u32::MAX);
        let others: Vec<_> = same.skip(1).zip(first..).map(|(item, to)| SimEdit::Set { item, to }).collect();
        self.ask_edits(index, &others, false);
    }
}
