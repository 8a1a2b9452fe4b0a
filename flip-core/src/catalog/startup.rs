//! Determines the catalog and config with which a server starts, by merging its own config file
//! with the catalog that its previous run stored on disk.
//!
//! `load_at_start` has these steps:
//!
//! 1. A file with `"reload": "replace"` becomes the file layer, unless the stored layer has a
//!    higher version, or the file conflicts with the stored edits. A file with `"reload": "merge"`
//!    becomes the layer only if there is none yet, and is put aside for the running node to merge.
//! 2. The config is composed from the catalog. The start fails if the config does not name this
//!    server.
//! 3. If the config is invalid, the server starts with as many of the edits as make a valid config.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::change::CatalogTransaction;
use super::compose::{self, InvalidCatalog};
use super::entry::CatalogKey;
use super::file::FileLayer;
use super::local::LocalSettings;
use super::store::Catalog;
use super::votes::VoterSnapshot;
use crate::base::id::ShortId;
use crate::config::{Config, IsolationPolicy};

/// Limits the time that a start spends on finding the invalid edits of a catalog.
const MAX_BISECTION_STEPS: usize = 1024;

/// Everything that a server starts with.
#[derive(Clone, Debug)]
pub struct StartupState {
    /// The catalog, for `Node::set_catalog`.
    pub catalog: Catalog,
    /// The config to run.
    pub config: Config,
    /// Notes for the operator, one line each.
    pub notes: Vec<String>,
}

/// Merges the server's own file with the stored catalog. The file layer with the higher version
/// wins. If the versions are equal, the server's own file wins, because an operator may just have
/// changed it. A file that conflicts with the stored edits is rejected, and the last config stays.
///
/// A file with `"reload": "merge"` only fills an empty catalog here. The node merges it once it has
/// the latest edits.
///
/// # Errors
/// If neither the catalog nor the file alone makes a valid config for this server.
pub fn load_at_start(
    file: &FileLayer,
    local: &LocalSettings,
    stored: Option<Catalog>,
) -> Result<StartupState, InvalidCatalog> {
    let mut notes = Vec::new();
    let mut catalog = stored.unwrap_or_default();
    // A stored layer omits the items with the key `global`, which belong to a federation of
    // clusters. Without a federation, that key can be a plain setting of a script, so `localized`
    // puts such items back. It is still the same file, so this uses the setter that leaves the rest
    // of the catalog alone.
    catalog.set_file_tentatively(catalog.file().localized(local));
    // A file with `bootstrap_expect` gives its settings only to a new cluster, so the operator is
    // warned if the existing cluster has other settings.
    if let Some(warning) = local.bootstrap().and_then(|own| own.mismatch(catalog.file())) {
        notes.push(warning);
    }

    if local.merges {
        defer_merge(&mut catalog, file);
    } else if !file.is_empty() && file.rank() < catalog.file().rank() {
        // The rank of a layer is its version, and at equal versions any file outranks none.
        notes.push(format!(
            "ignoring the config file: its version {} is older than the cluster's version {}",
            file.version,
            catalog.file().version
        ));
    }

    let mut composed = compose::config(&catalog, local);
    // This flag allows the running node to force a change of the voters. It may be true only if the
    // file deletes voters at this very start, which `replace_file_or_keep_last` finds out.
    catalog.has_deleted_voters = false;
    if !local.merges && replaces_file(file, &catalog) {
        composed = replace_file_or_keep_last(&mut catalog, file, local, composed, &mut notes);
    }

    match composed {
        Ok(config) if lists_this_server(&config) => Ok(StartupState { catalog, config, notes }),
        Ok(_) => {
            let why = format!(
                "server {id} was removed from the cluster; to add it back, run `flip server add {id} \
                 ADDRESS` on another server, or delete its state dir and join again",
                id = local.id
            );
            Err(InvalidCatalog(vec![why]))
        }
        Err(invalid) => {
            let Some(config) = without_invalid_edits(&catalog, file, local) else { return Err(invalid) };
            notes.push(format!("leaving out the invalid parts of the stored cluster config: {invalid}"));
            Ok(StartupState { catalog, config, notes })
        }
    }
}

/// Puts a file with `"reload": "merge"` aside for the running node, unless it was merged before.
fn defer_merge(catalog: &mut Catalog, file: &FileLayer) {
    if catalog.file().is_empty() {
        // This server may be about to meet a cluster. With its version, the file would replace that
        // cluster's file layer instead of being merged into it.
        catalog.set_file(file.without_version());
    }
    catalog.own_files.unmerged = if catalog.has_loaded(file) { None } else { Some(file.clone()) };
}

/// Makes a file the catalog's file layer, and returns the resulting config. But if that config is
/// invalid and `last`, the config without the file, can run, the file is rejected and `last` stays.
fn replace_file_or_keep_last(
    catalog: &mut Catalog,
    file: &FileLayer,
    local: &LocalSettings,
    last: Result<Config, InvalidCatalog>,
    notes: &mut Vec<String>,
) -> Result<Config, InvalidCatalog> {
    let mut with_file = catalog.clone();
    let new = replace_file_layer(&mut with_file, file, local);

    match (&new, &last) {
        // The file stays out of the catalog, from where it would spread to the other servers.
        (Err(invalid), Ok(last_config)) if lists_this_server(last_config) => {
            let why = format!("the config file conflicts with changes made by commands: {invalid}");
            notes.push(format!("{why}; still running the previous config"));
            catalog.file_rejection = Some(why);
            return last;
        }
        (Ok(new_config), Ok(last_config)) => {
            with_file.has_deleted_voters = new_config.voters.len() < last_config.voters.len();
            notes.extend(multi_voter_change_warning(last_config, new_config));
        }
        _ => {}
    }

    *catalog = with_file;
    new
}

fn lists_this_server(config: &Config) -> bool {
    // For a removed server, `me` is past the end of the list.
    config.me < config.servers.len()
}

fn replaces_file(file: &FileLayer, catalog: &Catalog) -> bool {
    !file.is_empty() && file.rank() >= catalog.file().rank() && file != catalog.file()
}

/// Replaces the file layer under the edits of a catalog, and returns the config of both.
fn replace_file_layer(
    catalog: &mut Catalog,
    file: &FileLayer,
    local: &LocalSettings,
) -> Result<Config, InvalidCatalog> {
    let snapshot = VoterSnapshot::of(catalog);
    let merged = catalog.merged_entries();
    catalog.set_file(file.clone());

    let stamp = catalog.next_stamp(ShortId::of(&local.id).0);
    let mut changes = CatalogTransaction::default();
    changes.expire_merged_entries(catalog, merged, stamp);
    // A file without `voters` must not give a vote to servers that had none. This call and the one
    // below edit `catalog` directly, so `changes` needs no commit.
    changes.preserve_voters(catalog, &snapshot, stamp);
    let mut config = compose::config(catalog, local);

    // The file may have removed servers or systems that edits still name. A reload always removes
    // such references, and says so. At a start no operator would see that, so they are removed only
    // if the config is invalid with them.
    if config.is_err() {
        changes.remove_dangling_references(catalog, snapshot.servers(), changes.len(), stamp);
        config = compose::config(catalog, local);
    }

    // Otherwise the next edit would get the same stamp, and could lose against these.
    if !changes.is_empty() {
        catalog.advance_clock(stamp);
    }
    config
}

/// Returns the config of an invalid catalog with the edits that do fit, so that a bad one does not
/// discard the others. Of two that conflict, the older one stays.
fn without_invalid_edits(catalog: &Catalog, own_file: &FileLayer, local: &LocalSettings) -> Option<Config> {
    let valid_config = |catalog: &Catalog| compose::config(catalog, local).ok().filter(lists_this_server);
    // Begin without any edits: with the stored file layer, or else with this server's own file.
    let (mut accepted, mut config) = [catalog.file(), own_file].into_iter().find_map(|file| {
        let base = Catalog::new(file.clone());
        valid_config(&base).map(|config| (base, config))
    })?;

    let mut edits: Vec<_> = catalog.records().filter(|(_, record)| catalog.is_in_effect(record)).collect();
    edits.sort_by_key(|(_, record)| record.stamp);

    // Bisects, because each attempt loads the whole config.
    let mut batches = vec![edits.as_slice()];
    for _ in 0..MAX_BISECTION_STEPS {
        let Some(batch) = batches.pop() else { break };
        let mut tentative = accepted.clone();
        for (key, record) in batch {
            tentative.put((*key).clone(), Some((*record).clone()));
        }

        if let Some(valid) = valid_config(&tentative) {
            accepted = tentative;
            config = valid;
        } else if batch.len() > 1 {
            let (older, newer) = batch.split_at(batch.len() / 2);
            batches.extend([newer, older]);
        }
    }
    Some(config)
}

fn voter_ids(config: &Config) -> BTreeSet<String> {
    config.voters.iter().map(|voter| config.servers[*voter].id.clone()).collect()
}

/// Returns a warning if a file changes more than one vote at once, and some item must never have
/// two holders. The old and the new voters may then have majorities that share no server, and a
/// start asks no voter for its consent (rule R9 in `docs/internals/guarantees.md`).
fn multi_voter_change_warning(before: &Config, after: &Config) -> Option<String> {
    let (old, new) = (voter_ids(before), voter_ids(after));
    let changed: Vec<_> = old.symmetric_difference(&new).map(String::as_str).collect();
    if changed.len() <= 1 {
        return None;
    }

    let mut items = after.systems.iter().flat_map(|system| &system.items);
    let item = items.find(|item| item.policy.isolated == IsolationPolicy::Drop)?;
    Some(format!(
        "the config file changes several voters at once ({}), and {} has \"isolated\": \"drop\": two \
         servers may hold the item if the network is partitioned before all servers have this file. \
         Change one voter at a time with `flip server add` and `flip server remove`",
        changed.join(", "),
        item.name,
    ))
}

impl StartupState {
    /// Chooses the listen address. The candidates are the address in the cluster's config, the
    /// address in the server's `own` file, and the address of its `last` run. The first one that
    /// exists on this host (`is_here`) wins. If that is a new address, the other servers update the
    /// config when they receive messages from it.
    pub fn listen(
        &mut self,
        local: &mut LocalSettings,
        own: SocketAddr,
        last: Option<SocketAddr>,
        is_here: impl Fn(SocketAddr) -> bool,
    ) {
        // A host name was resolved on this host, so its address needs no correction.
        if self.config.my().host.is_some() {
            return;
        }

        let known = self.config.my().addr;
        let mut candidates = [known, own].into_iter().chain(last);
        let Some(addr) = candidates.find(|addr| !addr.ip().is_unspecified() && is_here(*addr)) else {
            return;
        };

        // Even at its configured address, the others may look for it where it ran last.
        let before = if addr == known { last } else { Some(known) };
        local.address_change = before.filter(|before| *before != addr).map(|before| (before, addr));

        if addr != known {
            let me = self.config.me;
            self.config.servers[me].addr = addr;
            self.notes.push(format!(
                "configured address {known} of {} is not an address of this host; using {addr} instead",
                local.id
            ));
        }
    }
}

/// Returns whether a server is outside of its cluster: neither its own file nor its stored catalog
/// names it, because it was removed.
#[must_use]
pub fn is_removed_from_cluster(file: &FileLayer, local: &LocalSettings, stored: &Catalog) -> bool {
    let mut catalog = Cow::Borrowed(stored);
    let replaces = if local.merges { stored.file().is_empty() } else { file.rank() >= stored.file().rank() };
    if !file.is_empty() && replaces {
        catalog.to_mut().set_file(file.clone());
    }
    catalog.value(&CatalogKey::Server(local.id.clone())).is_none()
}

/// Checks that a file makes a valid config together with the edits in a catalog, as a start and a
/// reload require. A file that would be ignored passes, and so does one with `"reload": "merge"`.
///
/// # Errors
/// All errors of the merged config, each with its entry.
#[doc(hidden)]
pub fn check_file(file: &FileLayer, local: &LocalSettings, stored: &Catalog) -> Result<(), InvalidCatalog> {
    if local.merges { Ok(()) } else { replace_in_copy(file, local, stored).map(drop) }
}

/// Returns the catalog after a file with `"reload": "replace"`, or one for joining, was loaded.
pub(super) fn replace_in_copy(
    file: &FileLayer,
    local: &LocalSettings,
    stored: &Catalog,
) -> Result<Catalog, InvalidCatalog> {
    let mut catalog = stored.clone();
    if replaces_file(file, stored) {
        replace_file_layer(&mut catalog, file, local)?;
    }
    Ok(catalog)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClusterKey;

    /// A typo in the config, or a host that has moved, does not keep a server from starting.
    #[test]
    fn a_server_listens_where_its_host_is() {
        let [old, new, last]: [SocketAddr; 3] =
            ["10.0.0.1:2200", "10.0.0.2:2200", "10.0.0.3:7"].map(|addr| addr.parse().expect("an address"));
        let file = |ip: &str| {
            let text = format!(r#"{{"servers": {{"a": {{"ip": "{ip}"}}}}}}"#);
            FileLayer::new(1, &serde_json::from_str(&text).expect("JSON")).expect("a file")
        };
        for (here, expected) in
            [(&[old, new, last][..], old), (&[new, last], new), (&[last], last), (&[], old)]
        {
            let mut local = LocalSettings::alone("a", ClusterKey([1; 32]));
            let mut state = load_at_start(&file("10.0.0.1"), &local, None).expect("a config");
            state.listen(&mut local, new, Some(last), |addr| here.contains(&addr));
            assert_eq!(state.config.my().addr, expected, "{here:?}");
            assert_eq!(state.notes.len(), usize::from(expected != old), "{:?}", state.notes);
            // It stays there while others edit the cluster, until somebody changes its address.
            let composed = |catalog: &Catalog| compose::config(catalog, &local).expect("a config").my().addr;
            assert_eq!(composed(&state.catalog), expected);
            assert_eq!(composed(&Catalog::new(file("10.0.0.9"))).to_string(), "10.0.0.9:2200");
        }
    }

    #[test]
    fn an_edit_is_later_than_what_the_start_has_written() {
        let file = |version, servers: &str| {
            let text = format!(r#"{{"servers": {{"a": {{"ip": "10.0.0.1"}}{servers}}}}}"#);
            FileLayer::new(version, &serde_json::from_str(&text).expect("JSON")).expect("a file")
        };
        let local = LocalSettings::alone("a", ClusterKey([1; 32]));
        let (stored, grown) = (Catalog::new(file(1, "")), file(2, r#", "b": {"ip": "10.0.0.2"}"#));

        let catalog = load_at_start(&grown, &local, Some(stored)).expect("a config").catalog;

        let written = catalog.records().map(|(_, record)| record.stamp).max().expect("the list of voters");
        assert!(catalog.next_stamp(written.writer) > written);
    }

    #[test]
    fn changing_several_voters_with_leased_items_warns() {
        let file = |version, servers: &str, isolated: &str| {
            let servers: Vec<_> =
                servers.chars().map(|id| format!(r#""{id}": {{"ip": "10.0.0.{}"}}"#, id as u32)).collect();
            let text = format!(
                r#"{{"servers": {{{}}}, "cluster": {{"system": {{"ip": {{"alive": "memory_up", "down": "memory_down",
                    "isolated": "{isolated}", "data": ["x"]}}}}}}}}"#,
                servers.join(", ")
            );
            FileLayer::new(version, &serde_json::from_str(&text).expect("JSON")).expect("a file")
        };
        let local = LocalSettings::alone("a", ClusterKey([1; 32]));
        let notes = |new: &FileLayer| {
            let stored = Catalog::new(file(1, "abcde", "drop"));
            load_at_start(new, &local, Some(stored)).expect("a config").notes.join("\n")
        };
        assert_eq!(notes(&file(2, "abcd", "drop")), "", "one less");
        assert_eq!(notes(&file(2, "abcdefgh", "drop")), "", "those that are new have no vote yet");
        assert!(notes(&file(2, "ab", "drop")).contains("several voters at once (c, d, e), and x has"));
        assert_eq!(notes(&file(2, "ab", "keep")), "");
        assert_eq!(notes(&file(1, "abcde", "drop")), "", "the same");
    }
}
