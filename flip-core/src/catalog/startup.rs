//! Determines the catalog and config with which a server starts, by merging its own config file
//! with the catalog that its previous run stored on disk.
//!
//! `load_at_start` has these steps:
//!
//! 1. The file becomes the file layer if there is none yet. It is put aside for the running node to
//!    merge.
//! 2. The config is composed from the catalog. The start fails if the config does not name this
//!    server.
//! 3. If the config is invalid, the server starts with as many of the edits as make a valid config.

use std::borrow::Cow;
use std::net::SocketAddr;

use super::compose::{self, InvalidCatalog};
use super::entry::CatalogKey;
use super::file::FileLayer;
use super::local::LocalSettings;
use super::store::Catalog;
use crate::config::Config;

/// Limits the time that a start spends on finding the invalid edits of a catalog.
const MAX_BISECTION_STEPS: usize = 1024;

/// Everything that a server starts with.
#[derive(Clone, Debug)]
pub struct StartupState {
    /// The catalog.
    pub catalog: Catalog,
    /// The config to run.
    pub config: Config,
    /// Notes for the operator, one line each.
    pub notes: Vec<String>,
}

/// Returns the catalog and the config of a start. The server's own file only fills an empty catalog
/// here. The node merges it once it has the latest edits.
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

    if catalog.was_ignored(file) && !file.is_empty() {
        notes.push(format!(
            "ignoring the config file: its version {} is older than the cluster's version {}",
            file.version,
            catalog.file().version
        ));
    }
    if catalog.file().is_empty() && !file.is_empty() {
        // This server may be about to meet a cluster. With its version, the file would replace that
        // cluster's file layer instead of being merged into it.
        catalog.set_file(file.without_version());
    }
    catalog.own_files.unmerged = (local.lists_servers && !catalog.has_loaded(file)).then(|| file.clone());

    match compose::config(&catalog, local) {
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

fn lists_this_server(config: &Config) -> bool {
    // For a removed server, `me` is past the end of the list.
    config.me < config.servers.len()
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
    if stored.file().is_empty() {
        catalog.to_mut().set_file(file.clone());
    }
    catalog.value(&CatalogKey::Server(local.id.clone())).is_none()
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
}
