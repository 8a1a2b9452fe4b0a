//! P9: an acknowledged edit is on the disks of a majority at that moment, and everywhere in the
//! end.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::quorum;
use crate::base::time::Time;
use crate::catalog::{self, Catalog, CatalogDigest, CatalogEntry, CatalogKey, CatalogRecord};
use crate::node::Node;
use crate::sim::world::SimWorld;

/// An edit that was acknowledged.
#[derive(Debug)]
pub(super) struct AcknowledgedEdit {
    key: CatalogKey,
    record: CatalogRecord,
    /// The host that acknowledged it.
    host: usize,
    /// True if it is on no majority: the request was for this host's disk only, or `quorum` is
    /// less.
    local: bool,
    /// When it was requested, and when it was acknowledged.
    since: Time,
    at: Time,
    /// True if nothing is promised about it, because no disk of the servers that continue has it.
    excused: bool,
}

/// Returns whether a catalog has this record of a key, or a later one. A removal may be forgotten.
fn has(catalog: &Catalog, key: &CatalogKey, acked: &CatalogRecord) -> bool {
    if acked.bound.is_some_and(|version| version < catalog.file().version) {
        return true;
    }
    match catalog.get(key) {
        Some(known) => known == acked || known.beats(acked, key.hash()),
        None => acked.value.is_none() && acked.bound.is_none() && acked.stamp.count <= catalog.floor(),
    }
}

/// The same, but the catalog may also have a record that was made later: an item that was set and
/// then removed is forgotten as well.
fn has_or_later(
    catalog: &Catalog,
    acked: (&CatalogKey, &CatalogRecord),
    made: &BTreeMap<CatalogKey, Vec<CatalogRecord>>,
) -> bool {
    let (key, record) = acked;
    let mut later = made.get(key).into_iter().flatten().filter(|other| other.beats(record, key.hash()));
    has(catalog, key, record) || later.any(|later| has(catalog, key, later))
}

impl SimWorld {
    /// Checks that everything that a daemon counted with was on its disk, or in its own config
    /// file.
    pub(super) fn check_kept(&mut self, index: usize, counted: &Catalog, read: Option<&Catalog>, own: u64) {
        let nothing = Catalog::default();
        let read = read.unwrap_or(&nothing);
        let missing = counted.records().find(|(key, record)| !has(read, key, record));
        let what = if let Some((key, record)) = missing {
            format!(
                "n{index} counted with {record:?} of {key}, which is not on its disk: {:?}",
                read.get(key)
            )
        } else if read.file().version.max(own) < counted.file().version {
            format!(
                "n{index} counted with a file of version {}, which is not on its disk",
                counted.file().version
            )
        } else {
            return;
        };
        self.broken("P9", what);
    }

    /// Returns the hosts whose disks were lost since then.
    fn lost_since(&self, since: Time) -> BTreeSet<usize> {
        let lost = self.catalogs.iter().flat_map(|catalogs| &catalogs.lost);
        lost.filter(|(_, at)| *at >= since).map(|(host, _)| *host).collect()
    }

    /// Checks an acknowledged edit, and remembers it.
    pub(super) fn acknowledged(&mut self, index: usize, made: Vec<CatalogEntry>, local: bool, since: Time) {
        let lost = self.lost_since(since);
        let (voters, quorum) = self.voter_set(index);
        let ever = self.lost_since(Time::ZERO);
        let ever = voters.iter().filter(|voter| ever.contains(voter)).count();
        let Some(catalogs) = &mut self.catalogs else { return };
        let disks: Vec<_> = catalogs.shelves.iter().map(super::SimCatalogFiles::read).collect();
        let mut wrong = Vec::new();
        // A home follows from the other records. If the home of another edit counts, the rest still
        // stands.
        let alone = made.iter().all(|(key, _)| matches!(key, CatalogKey::Home(..)));
        let made = made.into_iter().filter(|(key, _)| alone || !matches!(key, CatalogKey::Home(..)));
        for (key, record) in made {
            if local {
                crate::sim::reached!("catalog: an edit was acknowledged after a local write only");
            }
            if !local {
                crate::sim::reached!("catalog: an edit was acknowledged");
            }
            let made = &catalogs.made;
            let kept = |host: &usize| has_or_later(&disks[*host], (&key, &record), made);
            let kept: Vec<_> = (0..disks.len()).filter(kept).collect();
            let there = |host: &usize| kept.contains(host) || lost.contains(host);
            let copies = voters.iter().filter(|host| there(host)).count();
            if !there(&index) || !local && copies < quorum {
                wrong.push(format!(
                    "n{index} acknowledges {record:?} of {key}, which is on the disks of n{kept:?} only"
                ));
            }
            // Two majorities share a server, which would have reported that the other record
            // counts. Two halves of a pair with `"quorum": 1` do not.
            let local = local || copies < quorum::majority(voters.len());
            // A record that has lost to another request for the same value undoes nothing any more.
            let is_overridden = |acked: &AcknowledgedEdit| {
                catalogs.acknowledged.iter().any(|later| {
                    later.key == key
                        && later.record.value == record.value
                        && later.record.beats(&acked.record, key.hash())
                })
            };
            let before = catalogs.acknowledged.iter().find(|acked| {
                !local
                    && !acked.local
                    && !alone
                    && acked.key == key
                    && acked.at <= since
                    && acked.record.value != record.value
                    && acked.record.beats(&record, key.hash())
                    && !is_overridden(acked)
            });
            if let Some(before) = before.filter(|_| ever < quorum::majority(voters.len())) {
                let before = &before.record;
                wrong.push(format!(
                    "n{index} acknowledges {record:?} of {key}, which {before:?} of before undoes"
                ));
            }
            let (at, excused) = (self.now, false);
            catalogs.acknowledged.push(AcknowledgedEdit {
                key,
                record,
                host: index,
                local,
                since,
                at,
                excused,
            });
        }
        for what in wrong {
            self.broken("P9", what);
        }
    }

    /// Excuses edits that are on no disk of these hosts because disks were lost. These hosts are
    /// about to be healed, and P9 does not cover such edits.
    pub(in crate::sim) fn excuse_lost(&mut self, core: &[usize]) {
        let Some(catalogs) = self.catalogs.take() else { return };
        let mut catalogs = catalogs;
        let disks: Vec<_> = core.iter().map(|host| catalogs.shelves[*host].read()).collect();
        for acked in &mut catalogs.acknowledged {
            let lost = catalogs
                .lost
                .iter()
                .any(|(host, at)| *at >= acked.since && (!acked.local || *host == acked.host));
            let away = acked.local && !core.contains(&acked.host);
            let mut disks = disks.iter();
            let anywhere = disks.any(|disk| has_or_later(disk, (&acked.key, &acked.record), &catalogs.made));
            if !anywhere && (lost || away) {
                crate::sim::reached!("catalog: all copies of an edit were lost");
                acked.excused = true;
            }
        }
        self.catalogs = Some(catalogs);
    }

    /// Describes why the catalogs are not at rest. At rest, every request is answered, all catalogs
    /// are equal and complete, and every server runs its catalog.
    pub(in crate::sim) fn unsettled_catalogs(&self, core: &[usize]) -> Option<String> {
        let catalogs = self.catalogs.as_ref()?;
        let waits = catalogs.asked.iter().find(|(_, asked)| {
            let host = &self.hosts[asked.host];
            core.contains(&asked.host) && host.run_id == asked.run_id && host.node.is_some()
        });
        if let Some((asker, asked)) = waits {
            return Some(format!("n{} has not answered asker {asker}: {asked:?}", asked.host));
        }
        // Shortly after a change, a leaving server waits for its successors for longer than views
        // need to become equal.
        if let Some(host) = core.iter().find(|host| self.hosts[**host].leaving) {
            return Some(format!("n{host} has not left yet"));
        }
        let nodes = || core.iter().filter_map(|host| Some((*host, self.hosts[*host].node.as_ref()?)));
        let briefs: Vec<_> =
            nodes().filter_map(|(host, node)| Some((host, node.catalog()?.digest()))).collect();
        // A server that lost its disk may have to wait for others than these.
        let (whole, bereft): (Vec<_>, Vec<_>) = briefs.iter().partition(|(_, brief)| brief.complete);
        let voters = self.voter_set(*core.first()?).0;
        let heard = whole.iter().filter(|(host, _)| voters.contains(host)).count();
        if !bereft.is_empty()
            && self.hosts.len() > 1
            && (heard > voters.len() - quorum::majority(voters.len()) || 2 * bereft.len() > self.hosts.len())
        {
            return Some(format!("nobody knows whether something is missing in the catalogs of {bereft:?}"));
        }
        if let Some((host, _)) = whole.iter().find(|(host, _)| !catalogs.shelves[*host].read().is_complete())
        {
            return Some(format!("after a restart, the catalog of n{host} would look lost"));
        }
        // Its catalog may also remember records that the others have forgotten, or the reverse.
        let same = |one: &CatalogDigest, other: &CatalogDigest| match one.complete && other.complete {
            true => one == other,
            false => (one.version, one.file) == (other.version, other.file),
        };
        let (first, brief) = *whole.first().or(bereft.first())?;
        if let Some((host, other)) = briefs.iter().find(|(_, other)| !same(&brief, other)) {
            let catalog = |host: usize| self.hosts[host].node.as_ref().and_then(|node| node.catalog());
            let only = |one: usize, other: usize| -> Vec<String> {
                let (Some(one), Some(other)) = (catalog(one), catalog(other)) else { return Vec::new() };
                let records = one.records().filter(|(key, record)| other.get(key) != Some(record));
                records.map(|(key, record)| format!("{key}: {record:?}")).take(3).collect()
            };
            return Some(format!(
                "catalogs differ: n{first} {brief:?} has {:?}, n{host} {other:?} has {:?}",
                only(first, *host),
                only(*host, first)
            ));
        }
        let invalid = |node: &Node| node.catalog_status().is_some_and(|status| status.invalid.is_some());
        if let Some((host, _)) = nodes().find(|(_, node)| invalid(node)) {
            return Some(format!("the catalog of n{host} makes no config"));
        }
        if let Some((host, _)) = nodes().find(|(_, node)| node.parts.is_adopting()) {
            return Some(format!("n{host} still keeps what its catalog does not have"));
        }
        let mut contents = nodes().map(|(_, node)| node.config().content_hash());
        let content = contents.next();
        if contents.any(|other| Some(other) != content) {
            return Some("catalogs are equal, and configs differ".into());
        }
        None
    }

    /// Returns whether a majority of the disks was lost beside edits. A server may then start as if
    /// it were new, and the others may take its records for removed ones for good (not covered by
    /// P9).
    pub(in crate::sim) fn is_beyond_p9(&self) -> bool {
        self.has_edited() && self.lost_since(Time::ZERO).len() > self.hosts.len() / 2
    }

    /// Judges P9 at rest.
    pub(in crate::sim) fn judge_catalogs(&mut self, core: &[usize]) {
        let beyond = self.is_beyond_p9();
        let Some(catalogs) = self.catalogs.take() else { return };
        let mut catalogs = catalogs;
        let mut wrong = Vec::new();
        let mut is_edit_excused = catalogs.acknowledged.iter().any(|acked| acked.excused);
        for host in core.iter().copied() {
            let Some(node) = &self.hosts[host].node else { continue };
            let Some(catalog) = node.catalog() else { continue };
            let missing = catalogs.acknowledged.iter().find(|acked| {
                !acked.excused && !has_or_later(catalog, (&acked.key, &acked.record), &catalogs.made)
            });
            is_edit_excused |= missing.is_some() && beyond;
            if let Some(acked) = missing.filter(|_| !beyond) {
                let there = catalog.get(&acked.key);
                wrong.push(format!(
                    "n{host} has {there:?} of {}, and n{} had acknowledged {:?}",
                    acked.key, acked.host, acked.record
                ));
            }
            let files = catalogs.files.iter().filter(|(at, _, since)| {
                core.contains(at) && catalogs.lost.iter().all(|(lost, when)| lost != at || when < since)
            });
            let version = files.map(|(_, version, _)| *version).max().unwrap_or_default();
            let here = catalog.highest_version();
            if here < version {
                wrong.push(format!("n{host} has a file of version {here}, and one of {version} was taken"));
            }
            let shelf = &mut catalogs.shelves[host];
            if std::mem::take(&mut shelf.bereft) && !catalog.is_empty() {
                crate::sim::reached!("catalog: restored from peers after data loss");
            }
            if catalog.floor() > 0 {
                crate::sim::reached!("catalog: tombstones were purged");
            }
            let local = catalogs.server_file(host, &node.config().key).local;
            match catalog::config(catalog, &local) {
                Ok(config) if config.content_hash() == node.config().content_hash() => {}
                Ok(_) => wrong.push(format!("n{host} runs another config than its catalog says")),
                Err(invalid) => wrong.push(format!("the catalog of n{host} makes no config: {invalid}")),
            }
        }
        self.catalogs = Some(catalogs);
        if is_edit_excused {
            self.note_excuse("A7 (an edit was lost with its disks)");
        }
        for what in wrong {
            self.broken("P9", what);
        }
    }
}
