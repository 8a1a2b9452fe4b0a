//! The file of a catalog on a host's disk. A write takes time. If the daemon dies meanwhile, all of
//! it, a part or nothing is on the disk.

use std::collections::BTreeMap;

use rand::RngExt;

use super::text::WrittenConfig;
use crate::catalog::{self, Catalog, CatalogEntry, CatalogKey, CatalogRecord};
use crate::config::ResolvedHosts;
use crate::lifecycle::{Server, StoredMembership};
use crate::sim::fault::DiskAfterCrash;
use crate::sim::world::SimWorld;
use crate::sim::world_event::{QueuedInput, WorldEvent};

/// The first line of the file. With it in front, a single frame can be read like a file.
const MAGIC: &[u8] = b"flip catalog 1\n";

/// A write in progress.
#[derive(Debug)]
struct PendingCatalogWrite {
    id: u64,
    bytes: Vec<u8>,
    whole: bool,
    /// Records that this host makes for the first time.
    own: Vec<CatalogEntry>,
}

/// The files of one host.
pub(super) struct SimCatalogFiles {
    /// Its config file.
    pub(super) written: WrittenConfig,
    /// The file of the catalog, if there is one.
    bytes: Option<Vec<u8>>,
    writing: Option<PendingCatalogWrite>,
    /// The catalog of the last daemon when it ended. None if the disk was lost since.
    counted: Option<Catalog>,
    /// True if the disk lost its catalog, and the host has not got it back from the others.
    pub(super) bereft: bool,
    /// The version of the config file that the last daemon began with.
    pub(super) began_with: u64,
}

impl SimCatalogFiles {
    pub(super) const fn new(written: WrittenConfig) -> Self {
        Self { written, bytes: None, writing: None, counted: None, bereft: false, began_with: 0 }
    }

    /// Returns the catalog on the disk, or an empty one if there is none that can be read.
    pub(super) fn read(&self) -> Catalog {
        let read = self.bytes.as_ref().and_then(|bytes| catalog::disk::read(bytes).ok());
        read.map(|(catalog, _)| catalog).unwrap_or_default()
    }
}

/// Forgets the records that a failed write would have made, except those that are on the disk
/// anyway. The host may make them again.
fn unsay(made: &mut BTreeMap<CatalogKey, Vec<CatalogRecord>>, own: &[CatalogEntry], disk: &Catalog) {
    for (key, record) in own.iter().filter(|(key, record)| disk.get(key) != Some(record)) {
        if let Some(made) = made.get_mut(key) {
            made.retain(|other| other != record);
        }
    }
}

/// Reads the bytes of one write as a catalog of its own.
fn parsed(bytes: &[u8], whole: bool) -> Option<Catalog> {
    let read = if whole { catalog::disk::read(bytes) } else { catalog::disk::read(&[MAGIC, bytes].concat()) };
    read.ok().filter(|(_, torn)| !torn).map(|(catalog, _)| catalog)
}

impl SimWorld {
    /// Reads the config file and the stored catalog for a daemon that starts. None without
    /// catalogs.
    pub(in crate::sim) fn load_server(&mut self, index: usize, hosts: ResolvedHosts) -> Option<Server> {
        let catalogs = self.catalogs.as_mut()?;
        let file = catalogs.server_file(index, &self.hosts[index].config.key);
        let shelf = &mut catalogs.shelves[index];
        let stored = shelf.bytes.as_ref().map(|bytes| catalog::disk::read(bytes));
        let counted = shelf.counted.take();
        let stored = match stored {
            Some(Ok((catalog, torn))) => {
                if torn {
                    crate::sim::reached!("catalog: a torn write was discarded");
                }
                Some(catalog)
            }
            Some(Err(_)) => {
                crate::sim::reached!("catalog: a corrupt file was moved aside");
                shelf.bytes = None;
                None
            }
            None => None,
        };
        // Before the first change, only the config file has its version, and somebody may have
        // replaced it.
        let own = file.layer.version.max(std::mem::replace(&mut shelf.began_with, file.layer.version));
        if let Some(counted) = &counted {
            self.check_kept(index, counted, stored.as_ref(), own);
        }

        self.note(Some(index), || format!("its stored catalog: {:?}", stored.as_ref().map(Catalog::digest)));
        let address = Some(self.hosts[index].addr);
        Some(Server::new(file, StoredMembership { catalog: stored, address, hosts, ..Default::default() }))
    }

    /// Begins to write a catalog for a daemon.
    pub(in crate::sim) fn store_catalog(&mut self, index: usize, id: u64, bytes: Vec<u8>, whole: bool) {
        self.trace.bytes(&bytes);
        let Some(catalogs) = &mut self.catalogs else { return };
        let (from, to) = catalogs.write;
        let after = self.rng.random_range(from..=to);
        let Some(written) = parsed(&bytes, whole) else {
            self.broken("P9", format!("n{index} stores what cannot be read"));
            return;
        };
        let own = self.check_write(index, &written);
        let Some(catalogs) = &mut self.catalogs else { return };
        if catalogs.shelves[index].writing.replace(PendingCatalogWrite { id, bytes, whole, own }).is_some() {
            self.broken("P9", format!("n{index} stores twice at the same time"));
        }
        let run_id = self.hosts[index].run_id;
        self.queue.push(self.now + after, WorldEvent::Stored { host: index, run_id, id });
    }

    /// Notes the records that a second daemon writes under the id of `server`, such as its address.
    /// They reach the servers that take it for the first one (X8).
    pub(in crate::sim) fn note_records_of_second(&mut self, server: usize, bytes: &[u8], whole: bool) {
        let writer = self.hosts[server].config.my().short.0;
        let (Some(catalogs), Some(written)) = (&mut self.catalogs, parsed(bytes, whole)) else { return };

        for (key, record) in written.records().filter(|(_, record)| record.stamp.writer == writer) {
            let made = catalogs.made.entry(key.clone()).or_default();
            if !made.contains(record) {
                made.push(record.clone());
            }
        }
    }

    /// Ends a write.
    pub(in crate::sim) fn stored(&mut self, index: usize, run_id: u64, id: u64) {
        let host = &self.hosts[index];
        let (same, full) = (host.run_id == run_id, host.disk_full);
        let Some(catalogs) = self.catalogs.as_mut().filter(|_| same) else { return };
        let shelf = &mut catalogs.shelves[index];
        let Some(PendingCatalogWrite { bytes, whole, own, .. }) =
            shelf.writing.take_if(|writing| writing.id == id)
        else {
            return;
        };
        let result = if full {
            crate::sim::reached!("catalog: the disk was full");
            // A part of it fits.
            if let Some(file) = shelf.bytes.as_mut().filter(|_| !whole) {
                file.extend(&bytes[..bytes.len() / 2]);
            }
            unsay(&mut catalogs.made, &own, &Catalog::default());
            Err("no space left on device")
        } else {
            match &mut shelf.bytes {
                Some(file) if !whole => file.extend(bytes),
                file => *file = Some(bytes),
            }
            Ok(())
        };
        self.mail(index, QueuedInput::Stored { id, result });
    }

    /// Interrupts the write of a daemon that ended or lost power. A part of an append is on the
    /// disk, but a new file is there completely or not at all.
    pub(in crate::sim) fn cut_off(&mut self, index: usize) {
        let Some(catalogs) = &mut self.catalogs else { return };
        let shelf = &mut catalogs.shelves[index];
        shelf.counted = self.hosts[index].node.as_ref().and_then(|node| node.catalog().cloned());
        let Some(PendingCatalogWrite { bytes, whole, own, .. }) = shelf.writing.take() else { return };
        if whole {
            if self.rng.random_bool(0.5) {
                shelf.bytes = Some(bytes);
            }
        } else if let Some(file) = &mut shelf.bytes {
            let len = self.rng.random_range(0..=bytes.len());
            file.extend(&bytes[..len]);
            // The file system may have made room for all of it.
            if self.rng.random_bool(0.3) {
                file.resize(file.len() + bytes.len() - len, 0);
            }
        }
        unsay(&mut catalogs.made, &own, &shelf.read());
    }

    /// Damages or removes the file in a crash. Nothing else can be lost: whatever was reported as
    /// stored is on the disk.
    pub(in crate::sim) fn lose_catalog(&mut self, index: usize, disk: DiskAfterCrash) {
        let Some(catalogs) =
            self.catalogs.as_mut().filter(|_| matches!(disk, DiskAfterCrash::Torn | DiskAfterCrash::Gone))
        else {
            return;
        };
        let shelf = &mut catalogs.shelves[index];
        let Some(bytes) = shelf.bytes.as_mut() else { return };
        if disk == DiskAfterCrash::Torn {
            // This is in the middle of the first frame, so it does not pass for a torn end.
            let at = MAGIC.len() + 30;
            bytes[at] ^= 0x55;
        } else {
            shelf.bytes = None;
        }
        shelf.counted = None;
        shelf.bereft = true;
        catalogs.lost.push((index, self.now));
        if self.hosts.len() == 1 {
            // Nobody remembers the records, so the same may be made again.
            catalogs.made.clear();
        }
        self.note(Some(index), || "its catalog is lost".into());
    }

    /// Replaces the config file of a host, and returns its text.
    pub(super) fn write_file(&mut self, index: usize, written: WrittenConfig) -> Option<String> {
        let catalogs = self.catalogs.as_mut()?;
        catalogs.touched = true;
        // A file ends the edits of its predecessor, so it may change any item.
        self.changes.redefined_items.extend(self.things.iter().map(|thing| thing.id));
        catalogs.version = catalogs.version.max(written.version);
        let text = written.text(&catalogs.pool, &catalogs.plan);
        catalogs.shelves[index].written = written;
        Some(text)
    }
}
