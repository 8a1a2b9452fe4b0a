//! The library's decisions that need no I/O: a member's config, the edits that declare a system, and
//! the owner of each item. flip-cluster and the simulator both use them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Map, json};

use crate::base::id::ItemRef;
use crate::catalog::Edit;
use crate::config::{Config, EMBEDDED, RUN_HANDLERS};
use crate::node::Node;

/// The settings of a member that its cluster gets to see.
pub struct MemberSettings<'a> {
    pub id: &'a str,
    pub cluster: &'a str,
    pub addr: SocketAddr,
    pub seeds: &'a [String],
    /// How many seeds must meet to bootstrap a cluster.
    pub expect: usize,
    pub timing: MemberTiming,
}

/// The timings of a cluster of the library.
#[derive(Clone, Copy, Debug)]
pub struct MemberTiming {
    /// The name of the profile.
    pub profile: &'static str,
    pub lease: Duration,
    pub forget_after: Duration,
}

impl MemberTiming {
    pub const DEFAULT: Self =
        Self { profile: "balanced", lease: Duration::from_secs(2), forget_after: Duration::from_secs(30) };
}

impl Default for MemberTiming {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl MemberSettings<'_> {
    /// The default of [`Self::expect`], unless fewer seeds are listed.
    pub const DEFAULT_EXPECT: usize = 3;

    /// Returns the config of a server that joins. Its `key_file` stands for the cluster's secret.
    #[must_use]
    pub fn config_text(&self) -> String {
        let MemberTiming { profile, lease, forget_after } = self.timing;
        let config = json!({
            "id": self.id, "cluster_id": self.cluster, "key_file": "secret", "bind": self.addr.ip(),
            "port": self.addr.port(), "join": self.seeds, "bootstrap_expect": self.expect, "profile": profile,
            "lease": lease.as_millis() as u64, "forget_after": forget_after.as_millis() as u64,
        });
        config.to_string()
    }

    /// Returns the id of a member that was given none.
    #[must_use]
    pub fn default_id(addr: SocketAddr) -> String {
        format!("{}-{}", addr.ip(), addr.port()).replace(':', ".")
    }
}

/// How a system was declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeclarationKind {
    Singleton,
    Shards,
    Spread,
}

/// A system as a program declares it.
pub struct Declaration<'a> {
    pub name: &'a str,
    pub kind: DeclarationKind,
    pub items: &'a [String],
}

/// The cluster has a system whose items are fixed, and other ones than those declared.
#[derive(Debug)]
pub struct DeclarationConflict {
    system: String,
    present_items: usize,
}

impl fmt::Display for DeclarationConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { system, present_items } = self;
        write!(f, "the cluster has {system} with other items ({present_items} of them); use a new name")
    }
}

impl Declaration<'_> {
    /// How long edits are repeated while the cluster refuses or overwrites them.
    pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
    /// The pause before such a repetition.
    pub const RETRY_DELAY: Duration = Duration::from_millis(100);

    /// Returns the edits after which the cluster has this system with these items, and this member serves it.
    ///
    /// # Errors
    /// If the declaration contradicts the cluster.
    pub fn missing_edits(&self, config: &Config) -> Result<Vec<Edit>, DeclarationConflict> {
        let Self { name, kind, items } = *self;
        let present = item_names(config, name);
        let missing: Vec<_> = items.iter().filter(|item| !present.contains(item.as_str())).collect();
        let is_same = missing.is_empty() && present.len() == items.len();
        if kind != DeclarationKind::Spread && !present.is_empty() && !is_same {
            return Err(DeclarationConflict { system: name.into(), present_items: present.len() });
        }

        let mut edits = Vec::new();
        if !config.systems.iter().any(|system| system.name == name) {
            edits.push(self.new_system());
        }
        for item in missing {
            edits.push(Edit::SetItem { system: name.into(), value: json!(item), new: true });
        }

        let me = config.my();
        let mut served: Vec<_> = me.systems.iter().map(|system| &*config.systems[*system].name).collect();
        if !served.contains(&name) {
            served.push(name);
            let change = Map::from_iter([("systems".into(), json!(served))]);
            edits.push(Edit::ChangeServer { id: me.id.clone(), change });
        }
        Ok(edits)
    }

    fn new_system(&self) -> Edit {
        let failback = if self.kind == DeclarationKind::Singleton { "never" } else { "auto" };
        let settings = [
            ("alive", json!(RUN_HANDLERS.0)),
            ("down", json!(RUN_HANDLERS.1)),
            ("failback", json!(failback)),
            ("config", json!({EMBEDDED: true})),
        ];
        let value = settings.into_iter().map(|(key, value)| (key.into(), value)).collect();
        Edit::SetSystem { name: self.name.into(), value, new: true }
    }
}

/// Returns the names of the items of a system; none if the config lacks it.
#[must_use]
pub fn item_names<'a>(config: &'a Config, system: &str) -> BTreeSet<&'a str> {
    let items = config.systems.iter().filter(|it| it.name == system).flat_map(|system| &system.items);
    items.filter(|item| !item.retired).map(|item| &*item.name).collect()
}

/// Returns the position of the server that owns each item, among those that `is_member` accepts.
#[must_use]
pub fn item_owners(node: &Node, is_member: impl Fn(usize) -> bool) -> BTreeMap<ItemRef, usize> {
    // If the news of a release is late, two members seem to hold an item. The newer one does.
    let mut holders = BTreeMap::new();
    for server in (0..node.config().servers.len()).filter(|server| is_member(*server)) {
        for (item, since) in node.active_items(server) {
            let newest = holders.entry(item).or_insert((since, server));
            *newest = (since, server).max(*newest);
        }
    }
    holders.into_iter().map(|(item, (_, server))| (item, server)).collect()
}
