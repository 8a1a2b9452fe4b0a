//! The config with which a member of the library flip-cluster starts. A member has no config file,
//! so its settings are turned into the text of one, and that text is loaded as usual.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;

use crate::catalog::{LibrarySettings, LocalSettings};

/// The settings of a member that its cluster gets to see.
pub struct MemberSettings<'a> {
    pub id: &'a str,
    /// The name of the cluster.
    pub cluster: &'a str,
    pub addr: SocketAddr,
    pub seeds: &'a [String],
    /// How many seeds must meet to bootstrap a cluster.
    pub expect: usize,
    pub timing: MemberTiming,
    pub priority: Option<u32>,
}

/// The settings of a member that concern only itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberOptions {
    /// The member gives up on voters that are absent from DNS for that long.
    pub recover_after: Option<Duration>,
    /// True if the member refuses to vote.
    pub abstains: bool,
    pub has_state_dir: bool,
}

impl MemberSettings<'_> {
    /// The default of [`Self::expect`], unless fewer seeds are listed.
    pub const DEFAULT_EXPECT: usize = 3;

    /// Returns the config of a member that joins a cluster through its seeds. No file is read for
    /// its `key_file`: the caller passes the cluster's secret as the content of that file.
    #[must_use]
    pub fn config_text(&self) -> String {
        let MemberTiming { profile, lease, forget_after } = self.timing;
        let mut config = json!({
            "id": self.id,
            "cluster_id": self.cluster,
            "key_file": "secret",
            "bind": self.addr.ip(),
            "port": self.addr.port(),
            "join": self.seeds,
            "bootstrap_expect": self.expect,
            "profile": profile,
            "lease": lease.as_millis() as u64,
            "forget_after": forget_after.as_millis() as u64,
        });
        if let Some(priority) = self.priority {
            config["priority"] = priority.into();
        }
        config.to_string()
    }

    /// Marks `local` as the settings of a member of the library, not of a daemon.
    pub const fn mark_as_library(local: &mut LocalSettings, options: MemberOptions) {
        let MemberOptions { recover_after, abstains, has_state_dir } = options;
        local.library = Some(LibrarySettings { recover_after, abstains, is_standalone: false });
        local.is_stateless = !has_state_dir;
        if let Some(bootstrap) = &mut local.bootstrap {
            bootstrap.is_library = true;
        }
    }

    /// Returns the config of a member that is a cluster by itself, and has no seeds.
    #[must_use]
    pub fn standalone_config_text(&self) -> String {
        let MemberTiming { profile, lease, .. } = self.timing;
        let config = json!({
            "id": self.id,
            "cluster_id": self.cluster,
            "key_file": "secret",
            "profile": profile,
            "lease": lease.as_millis() as u64,
            "servers": {self.id: {"ip": self.addr.ip(), "port": self.addr.port()}},
        });
        config.to_string()
    }

    /// Marks `local` as the settings of a member that is a cluster by itself. Such a member must
    /// have no socket and no state dir.
    pub const fn mark_as_standalone(local: &mut LocalSettings) {
        local.library = Some(LibrarySettings { recover_after: None, abstains: false, is_standalone: true });
        local.is_stateless = true;
    }

    /// Returns the id of a member that was given none.
    #[must_use]
    pub fn default_id(addr: SocketAddr) -> String {
        // An id must not contain the colons of an IPv6 address.
        format!("{}-{}", addr.ip(), addr.port()).replace(':', ".")
    }
}

/// The timings of a cluster of the library.
#[derive(Clone, Copy, Debug)]
pub struct MemberTiming {
    /// The name of a preset of the timings for failure detection, such as `balanced`.
    pub profile: &'static str,
    pub lease: Duration,
    /// How long a member may be away before it is removed from the cluster.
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
