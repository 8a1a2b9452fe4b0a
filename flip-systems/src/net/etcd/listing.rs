//! The content of an etcd pool as both versions of the API list it, and the steps that make the two
//! agree. No request is made here.
//!
//! In etcd, a pool is a folder with one entry for each address. etcd stores the keys of API
//! versions 2 and 3 separately, so an address may be listed in either or in both. The server that
//! holds an address *marks* it, by writing its name to the key `ADDRESS/marked`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::Value;

/// The content of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolListing {
    /// The addresses, each with the name of its holder, if one has marked it.
    pub addresses: BTreeMap<IpAddr, Option<String>>,
    /// The names of entries that are not addresses.
    pub strange: Vec<String>,
    /// The revision at which the pool was read.
    pub at: Revision,
    /// True if holders can mark their addresses: the server has version 2 of the API.
    pub has_marks: bool,
    /// The addresses that version 3 lists. The value is true if flip copied the entry from
    /// version 2.
    pub in_3: BTreeMap<IpAddr, bool>,
    /// The addresses that version 2 lists.
    pub in_2: BTreeSet<IpAddr>,
    /// The folders of version 2 that exist only because a server marked an address whose entry had
    /// just been removed, each with that server.
    pub remains: BTreeMap<IpAddr, String>,
}

/// The revision of an etcd database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Revision {
    /// The id of the cluster. A restored backup may have the same.
    pub cluster: u64,
    /// The number of its last change.
    pub revision: u64,
}

impl Revision {
    /// Returns whether this is the same database as before, with nothing lost since.
    #[must_use]
    pub const fn follows(self, before: Self) -> bool {
        self.cluster == before.cluster && self.revision >= before.revision
    }
}

/// A change that makes the two versions list the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncStep {
    /// Copies an entry of version 2 to version 3.
    Copy,
    /// Removes such a copy, because somebody removed the entry of version 2.
    RemoveCopy,
    /// Removes an entry of version 2, because somebody removed that of version 3.
    RemoveOriginal,
}

impl PoolListing {
    /// Returns the steps that make the two versions list the same addresses. `before` is the
    /// previous listing.
    ///
    /// An address that one version lacks counts as removed only if that version had it in `before`.
    /// Without this proof, the gap may come from a restored backup or from lost data, so nothing is
    /// deleted. An address that somebody created only in version 3 is left alone.
    pub(super) fn sync_steps(&self, before: Option<&Self>) -> Vec<(IpAddr, SyncStep)> {
        let has_version_2 = self.has_marks;
        if !has_version_2 {
            return Vec::new();
        }

        // If the database was restored or has lost changes, the previous listing proves no removal.
        let before = before.filter(|before| self.at.follows(before.at));
        let mut steps = Vec::new();

        for address in self.in_2.iter().filter(|address| !self.in_3.contains_key(*address)) {
            let was_in_3 = before.is_some_and(|before| before.in_3.contains_key(address));
            let step = if was_in_3 { SyncStep::RemoveOriginal } else { SyncStep::Copy };
            steps.push((*address, step));
        }

        for (address, &is_copy) in &self.in_3 {
            let was_in_2 = before.is_some_and(|before| before.in_2.contains(address));
            if is_copy && was_in_2 && !self.in_2.contains(address) {
                steps.push((*address, SyncStep::RemoveCopy));
            }
        }
        steps
    }

    /// Adds an entry of the folder: `10.0.0.9`, or something below it. Returns its address.
    pub(super) fn add_entry(&mut self, path: &str, value: Option<String>) -> Option<IpAddr> {
        let (name, below) = path.split_once('/').unwrap_or((path, ""));
        let Ok(address) = name.parse::<IpAddr>() else {
            if !name.is_empty() && !self.strange.iter().any(|known| known == name) {
                self.strange.push(name.to_owned());
            }
            return None;
        };

        let holder = self.addresses.entry(address).or_default();
        if below == "marked" {
            *holder = value.filter(|value| !value.is_empty());
        }
        Some(address)
    }

    /// Returns the query parameter that makes writing a mark conditional: the address has no mark,
    /// or has the mark of `server`. `None` means that no mark may be written, because another
    /// server has marked the address, or because version 2 has no entry for the address and writing
    /// the mark would create one.
    pub(super) fn mark_condition(&self, address: IpAddr, server: &str) -> Option<String> {
        if !self.in_2.contains(&address) {
            return None;
        }
        match self.addresses.get(&address)? {
            None => Some("prevExist=false".to_owned()),
            Some(holder) => (holder == server).then(|| format!("prevValue={server}")),
        }
    }

    /// Adds an entry of version 2, and all below it.
    pub(super) fn add_v2_tree(&mut self, node: &Value, folder: &str) {
        let children = node["nodes"].as_array().map_or(&[][..], Vec::as_slice);
        if let Some(path) = node["key"].as_str().and_then(|key| key.strip_prefix(folder)) {
            if let Some(server) = creating_mark(node, children)
                && let Ok(address) = path.parse()
            {
                self.remains.insert(address, server.to_owned());
                return;
            }

            if let Some(address) = self.add_entry(path, node["value"].as_str().map(str::to_owned)) {
                self.in_2.insert(address);
            }
        }

        for child in children {
            self.add_v2_tree(child, folder);
        }
    }
}

/// Returns the server whose mark created a folder of version 2, if a mark did. etcd creates a
/// missing folder together with a key in it, so both then have the same `createdIndex`. Such a
/// folder does not count as an entry of the pool.
fn creating_mark<'a>(folder: &Value, children: &'a [Value]) -> Option<&'a str> {
    let created_index = &folder["createdIndex"];
    let mark =
        children.iter().find(|mark| created_index.is_u64() && mark["createdIndex"] == *created_index)?;
    mark["value"].as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn entries_of_both_versions_are_addresses_with_their_holders() {
        let folder = "/yaim_service/ips/";
        let mut listing = PoolListing { has_marks: true, ..PoolListing::default() };
        for (path, value) in
            [("10.0.0.1", ""), ("10.0.0.2/marked", "db1"), ("web", "x"), ("web/marked", "x"), ("", "")]
        {
            listing.add_entry(path, Some(value.to_owned()));
        }
        let node = json!({"key": "/yaim_service/ips", "dir": true, "nodes": [
            {"key": "/yaim_service/ips/10.0.0.3", "dir": true, "nodes": [
                {"key": "/yaim_service/ips/10.0.0.3/marked", "value": "db2", "ttl": 5},
            ]},
            {"key": "/yaim_service/ips/fd00::4", "dir": true},
        ]});
        listing.add_v2_tree(&node, folder);
        let found: Vec<_> = listing
            .addresses
            .iter()
            .map(|(address, holder)| (address.to_string(), holder.as_deref().unwrap_or("-")))
            .map(|(address, holder)| format!("{address} {holder}"))
            .collect();
        assert_eq!(found, ["10.0.0.1 -", "10.0.0.2 db1", "10.0.0.3 db2", "fd00::4 -"]);
        assert_eq!(listing.strange, ["web"]);
        let may_mark = |address: &str| listing.mark_condition(address.parse().unwrap(), "db1");
        assert_eq!(may_mark("10.0.0.1"), None, "version 2 does not list it, and the mark would stay there");
        assert_eq!(may_mark("fd00::4").as_deref(), Some("prevExist=false"));
        assert_eq!(may_mark("10.0.0.3"), None, "it is another's");
        assert_eq!(may_mark("10.0.0.9"), None, "its entry was removed");
        listing.in_2.insert("10.0.0.2".parse().unwrap());
        assert_eq!(
            listing.mark_condition("10.0.0.2".parse().unwrap(), "db1").as_deref(),
            Some("prevValue=db1")
        );
    }

    #[test]
    fn a_folder_that_a_mark_made_is_not_an_entry() {
        let folder = |created_index: u64, marked: u64| {
            let mark = json!({"key": "/s/ips/10.0.0.9/marked", "value": "db1", "createdIndex": marked});
            let node = json!({"key": "/s/ips/10.0.0.9", "dir": true, "createdIndex": created_index, "nodes": [mark]});
            let mut listing = PoolListing::default();
            listing.add_v2_tree(&node, "/s/ips/");
            (listing.addresses.len(), listing.in_2.len(), listing.remains.len())
        };
        assert_eq!(folder(4, 5), (1, 1, 0));
        assert_eq!(folder(5, 5), (0, 0, 1));
    }

    #[test]
    fn what_one_version_lists_or_loses_counts_for_both() {
        let address = "10.0.0.9".parse().unwrap();
        // Each version lists an entry of its own, a copy, or nothing.
        let listing = |in_3: &str, in_2: &str, revision| PoolListing {
            at: Revision { cluster: 1, revision },
            has_marks: in_2 != "missing",
            in_3: (in_3 != "-").then_some((address, in_3 == "copy")).into_iter().collect(),
            in_2: (in_2 == "entry").then_some(address).into_iter().collect(),
            ..PoolListing::default()
        };
        for (before, now, step) in [
            (None, ("-", "entry", 5), Some(SyncStep::Copy)),
            (None, ("copy", "entry", 5), None),
            (None, ("copy", "missing", 5), None),
            (Some(("copy", "entry")), ("copy", "-", 6), Some(SyncStep::RemoveCopy)),
            (Some(("entry", "entry")), ("entry", "-", 6), None),
            (Some(("copy", "entry")), ("-", "entry", 6), Some(SyncStep::RemoveOriginal)),
            (Some(("entry", "entry")), ("-", "entry", 6), Some(SyncStep::RemoveOriginal)),
            // An old backup, and a server that nobody has seen before.
            (Some(("copy", "entry")), ("-", "entry", 1), Some(SyncStep::Copy)),
            (None, ("copy", "-", 5), None),
        ] {
            let before = before.map(|(in_3, in_2)| listing(in_3, in_2, 5));
            let steps = listing(now.0, now.1, now.2).sync_steps(before.as_ref());
            assert_eq!(steps, step.map(|step| (address, step)).into_iter().collect::<Vec<_>>(), "{now:?}");
        }
    }

    #[test]
    fn a_database_that_was_restored_does_not_follow() {
        let at = |cluster, revision| Revision { cluster, revision };
        assert!(at(1, 7).follows(at(1, 7)) && at(1, 8).follows(at(1, 7)));
        assert!(!at(1, 6).follows(at(1, 7)) && !at(2, 8).follows(at(1, 7)));
    }
}
