//! Loads the servers of a large cluster without parsing each of them again.
//!
//! Only a *sample* of the list is loaded: the servers that have changed, this one, the voters, and
//! the first few. The others are copied from the previous config. That gives the same result as a
//! load of the whole list, unless the loader has something to say about servers that are not in the
//! sample. `load_by_sample` returns `None` whenever it might.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{ChangedKeys, ComposedModel};
use crate::base::id::ShortId;
use crate::catalog::compose::{self, LoadedEntries};
use crate::catalog::effective::EffectiveEntries;
use crate::catalog::entry::CatalogKey;
use crate::catalog::file::parse_value;
use crate::catalog::local::LocalSettings;
use crate::config::{Server, Servers, bounds};

/// The first servers are always in the sample. With so many, it has the timings of a large cluster.
const FIRST_SERVERS: usize = 10;

impl ComposedModel {
    /// Returns what loading `entries` returns, in which only the servers of `changed` are new.
    pub(super) fn load_by_sample(
        &self,
        entries: &EffectiveEntries,
        changed: &ChangedKeys<'_>,
        local: &LocalSettings,
    ) -> Option<LoadedEntries> {
        let old = &self.config;
        let is_large = (2 * FIRST_SERVERS..=bounds::SERVERS).contains(&entries.servers.len());
        let has_server_warning = self.warnings.iter().any(|it| matches!(it.key, CatalogKey::Server(_)));
        if !is_large || has_server_warning {
            return None;
        }

        let cluster = parse_value(&entries.cluster);
        let voters = cluster["voters"].as_array().into_iter().flatten().filter_map(|id| id.as_str());
        let changed = changed.iter().filter_map(|key| match key {
            CatalogKey::Server(id) => Some(id.as_str()),
            _ => None,
        });
        let needed: BTreeSet<_> = changed.chain(voters).chain([local.id.as_str()]).collect();
        let mut sampled: Vec<_> = (0..entries.servers.len()).collect();
        sampled.retain(|at| *at < FIRST_SERVERS || needed.contains(entries.servers[*at].0.as_str()));

        let servers = sampled.iter().map(|at| entries.servers[*at].clone()).collect();
        let sample = EffectiveEntries { servers, ..entries.without_servers() };
        let mut loaded = compose::load_effective(&sample, local).ok()?;
        let config = &mut loaded.config;
        // If every server of the sample votes, the config may list no voters, whose default depends
        // on all servers.
        let lists_voters = config.voters.len() < sampled.len();
        if !lists_voters || loaded.warnings.iter().any(|it| matches!(it.key, CatalogKey::Server(_))) {
            return None;
        }

        let servers = splice_servers(&entries.servers, &sampled, &config.servers, &old.servers)?;
        config.me = sampled.get(config.me).copied().unwrap_or(servers.len());
        config.voters.iter_mut().for_each(|voter| *voter = sampled[*voter]);
        config.servers = servers;
        Some(loaded)
    }
}

/// Returns the servers of `entries`: those at the positions `sampled` from `sample`, and the others
/// from `old`. Returns none if the loader would have to compare the two kinds.
fn splice_servers(
    entries: &[(String, Arc<str>)],
    sampled: &[usize],
    sample: &Servers,
    old: &Servers,
) -> Option<Servers> {
    let shorts = ShortId::of_all(entries.iter().map(|(id, _)| id.as_str()));
    let mut servers = Vec::with_capacity(entries.len());
    for (at, ((id, _), short)) in entries.iter().zip(shorts).enumerate() {
        let server = match sampled.binary_search(&at) {
            Ok(found) => &sample[found],
            Err(_) => &old[old.with_id_near(id, at)?],
        };
        servers.push(Server { short, ..server.clone() });
    }

    // Host names are resolved together, and each address is compared with all others.
    let servers = Servers::from(servers);
    let is_plain = |(at, server): (usize, &Server)| {
        let has_own_address = servers.with_addr(server.addr) == Some(at);
        let is_canonical = server.addr.ip() == server.addr.ip().to_canonical();
        server.host.is_none() && server.more.is_empty() && has_own_address && is_canonical
    };
    servers.iter().enumerate().all(is_plain).then_some(servers)
}
