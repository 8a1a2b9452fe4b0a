//! Configs that are built without a file, for simulations and tests. They have the defaults.

use std::sync::Arc;

use super::rows::Settings as _;
use super::{
    ClusterKey, ClusterRules, Config, DEFAULT_LEASE_TTL, DEFAULT_ORPHAN_TTL, HookSettings, Item, ItemPolicy,
    LogLevel, LuaConfig, PrivilegeSettings, Profile, ReleaseMechanism, Servers, System, SystemKind,
};
use crate::base::id::ItemId;
use crate::base::quorum;
use crate::config::ItemSpec;

impl Config {
    /// Returns a config with these servers and systems, as the first of the servers sees it.
    #[must_use]
    pub fn plain(servers: impl Into<Servers>, systems: Vec<System>) -> Self {
        let servers = servers.into();
        let shorts: Vec<_> = servers.iter().map(|server| server.short).collect();
        let voters = quorum::voters(&shorts);

        Self {
            me: 0,
            quorum: quorum::majority(voters.len()),
            voters,
            timing: Profile::Balanced.timing(servers.len()),
            servers,
            systems,
            key: ClusterKey([3; 32]),
            accepted_key: None,
            cluster_id: "flip".into(),
            log_level: LogLevel::Info,
            lease: DEFAULT_LEASE_TTL,
            lease_is_given: true,
            forget_after: None,
            witness: None,
            lua: LuaConfig::default(),
            privileges: PrivilegeSettings::default(),
            admin: None,
            frozen: None,
            checks_pause: false,
            rules: ClusterRules::defaults(),
            pools: Vec::new(),
            federation: None,
        }
    }
}

impl System {
    /// Returns a sharded system with a handler such as `ip_up`.
    #[must_use]
    pub fn plain(name: &str, alive: &str, items: Vec<Item>) -> Self {
        let release = ReleaseMechanism::of(alive);
        Self {
            name: name.to_owned(),
            kind: SystemKind::Shard,
            alive: alive.to_owned(),
            down: alive.replace("_up", "_down"),
            config: serde_json::Map::new(),
            items: items.into_iter().collect(),
            release,
            hooks: HookSettings::default(),
            orphan: (release == ReleaseMechanism::Kernel).then_some(DEFAULT_ORPHAN_TTL),
            arp_witness: None,
            checks: Vec::new(),
            trial: false,
            both: false,
        }
    }
}

impl Item {
    /// Returns an item with a name and no settings.
    #[must_use]
    pub fn plain(system: &str, name: &str) -> Self {
        let spec = ItemSpec {
            prefer: None,
            placing: None,
            policy: ItemPolicy::default(),
            mode: super::ItemMode::Running,
            stop_timeout: None,
            needs_watchdog: false,
            checks: Vec::new(),
            notify: None,
            of_pool: false,
            global: false,
            own: None,
            first: Arc::default(),
            ip: None,
        };
        Self {
            name: name.to_owned(),
            id: ItemId::of(system, name),
            home: None,
            stay: None,
            retired: false,
            spec: Arc::new(spec),
        }
    }
}
