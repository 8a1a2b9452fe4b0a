//! Checks the settings of a builder, and turns them into a config.
//!
//! A member runs the same node as the daemon. So its settings are written as the text of a config
//! file, and loaded by the daemon's parser, with the secret in the place of a key file. If there is
//! no cluster yet, `expect` seeds bootstrap a new one. `file.rs` has the other way in, by a file
//! that an operator has written.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use flip_core::catalog;
use flip_core::config::Config;
use flip_core::config::{self, ClusterKey, ConfigOverrides, ConfigSource, JoinConfig, SeedAddress};
use flip_core::internal::{MemberOptions, MemberSettings, MemberTiming, ServerFile, can_publish_facts};
use flip_core::wire::ring::key_id;

use super::identity;
use crate::error::Error;
use crate::profile::Profile;
use crate::test::Network;

const DEADLOCK_TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);

#[derive(Clone, Default)]
pub(crate) struct Settings {
    /// The config file of `Cluster::from_file`, which has the name and the secret.
    pub(crate) file: Option<PathBuf>,
    pub(crate) name: String,
    pub(crate) secret: Vec<u8>,
    /// The second secret, from `Builder::also_accept`; empty if there is none.
    pub(crate) accepted_secret: Vec<u8>,
    /// True for `Cluster::local`: a cluster of this process alone, without sockets.
    pub(crate) is_standalone: bool,
    pub(crate) bind: Option<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) seeds: Vec<String>,
    /// True if `Builder::seeds` was given none, as by an empty environment variable.
    pub(crate) has_empty_seed_list: bool,
    pub(crate) expect: Option<usize>,
    pub(crate) id: Option<String>,
    pub(crate) tags: BTreeMap<String, String>,
    pub(crate) profile: Option<Profile>,
    pub(crate) forget_after: Option<Duration>,
    pub(crate) recover_after: Option<Duration>,
    pub(crate) votes: Option<bool>,
    pub(crate) priority: Option<u32>,
    pub(crate) deadlock_timeout: Option<Duration>,
    pub(crate) state_dir: Option<PathBuf>,
    /// The virtual network of a test, in place of sockets.
    pub(crate) network: Option<Network>,
}

impl Settings {
    /// Checks the settings that need neither an address nor a config.
    pub(super) fn check(&self) -> Result<(), Error> {
        if self.deadlock_timeout.is_some_and(|limit| !DEADLOCK_TIMEOUTS.contains(&limit)) {
            return Err(Error::invalid("deadlock_timeout: expected a time from 100 ms to an hour"));
        }
        self.check_tags()
    }

    fn timing(&self) -> MemberTiming {
        let (profile, lease) = self.profile.unwrap_or_default().name_and_lease();
        MemberTiming {
            profile,
            lease,
            forget_after: self.forget_after.unwrap_or(MemberTiming::DEFAULT.forget_after),
        }
    }

    pub(super) fn parse_seeds(&self) -> Result<Vec<SeedAddress>, Error> {
        self.seeds
            .iter()
            .map(|seed| seed.parse().map_err(|why| Error::invalid(format!("seed {seed:?}: {why}"))))
            .collect()
    }

    /// Returns the config with which a member at this address joins the cluster, or bootstraps it.
    pub(super) fn server_file(&self, addr: SocketAddr) -> Result<ServerFile, Error> {
        if self.secret.trim_ascii().is_empty() {
            return Err(Error::invalid("the secret is empty; make one with `openssl rand -hex 32`"));
        }

        // A member that is given no seeds is its own seed.
        let seeds = if self.seeds.is_empty() { vec![addr.to_string()] } else { self.seeds.clone() };
        let has_names = self.parse_seeds()?.iter().any(|seed| seed.host.parse::<IpAddr>().is_err());
        if !has_names {
            self.check_fixed_seeds(seeds.len())?;
        }

        let expect = match self.expect {
            Some(expect) => expect,
            // A name may resolve to any number of seeds.
            None if has_names => MemberSettings::DEFAULT_EXPECT,
            None => seeds.len().min(MemberSettings::DEFAULT_EXPECT),
        };
        let id = self.id.clone().unwrap_or_else(|| identity::default_id(self, addr));
        let settings = MemberSettings {
            id: &id,
            cluster: &self.name,
            addr,
            seeds: &seeds,
            expect,
            timing: self.timing(),
            priority: self.priority,
        };

        if self.is_standalone { self.standalone_file(&settings) } else { self.join_file(&settings) }
    }

    /// Checks the settings against a list of seeds that are all IP addresses.
    fn check_fixed_seeds(&self, seed_count: usize) -> Result<(), Error> {
        if self.expect.is_some_and(|expect| expect > seed_count) {
            return Err(Error::invalid(format!("expect: only {seed_count} seeds are listed")));
        }
        // `recover_after` replaces lost voters once DNS no longer lists them. Fixed addresses
        // cannot show that.
        if self.recover_after.is_some() {
            return Err(Error::invalid(
                "recover_after needs a DNS name among the seeds; add one, or use `force_quorum` instead",
            ));
        }
        Ok(())
    }

    fn join_file(&self, settings: &MemberSettings<'_>) -> Result<ServerFile, Error> {
        let source = ConfigSource { file: &self.name, text: &settings.config_text() };
        let mut file = self.load_with_secret(&source, "secret", &self.secret)?;
        file.config.accepted_key = self.accepted_key(&source, &file.config.key)?;

        let (layer, mut local) = catalog::open(source.text, &file.config, &[]);
        let options = MemberOptions {
            recover_after: self.recover_after,
            abstains: self.votes == Some(false),
            has_state_dir: self.state_dir.is_some(),
        };
        MemberSettings::mark_as_library(&mut local, options);
        local.priority = self.priority;
        Ok(ServerFile { config: file.config, layer, local, entry: Some(file.entry), seeds: file.members })
    }

    fn standalone_file(&self, settings: &MemberSettings<'_>) -> Result<ServerFile, Error> {
        let source = ConfigSource { file: &self.name, text: &settings.standalone_config_text() };
        let overrides = ConfigOverrides { key_file: Some(&self.secret), ..ConfigOverrides::default() };
        let config = config::load(&source, &overrides).map_err(Error::of_config)?.config;

        let (layer, mut local) = catalog::open(source.text, &config, &[]);
        MemberSettings::mark_as_standalone(&mut local);
        Ok(ServerFile { config, layer, local, entry: None, seeds: Vec::new() })
    }

    /// Loads a config whose key is derived from `secret`. `setting` is the builder's name for that
    /// secret, for the warning about a weak one.
    fn load_with_secret(
        &self,
        source: &ConfigSource<'_>,
        setting: &str,
        secret: &[u8],
    ) -> Result<JoinConfig, Error> {
        // Deriving a key from a passphrase with Argon2 would take most of a test's time. On a
        // virtual network, a fast hash turns the secret into the form of a key, which needs no
        // derivation.
        let test_key = self.network.as_ref().map(|_| blake3::hash(secret).to_hex());
        let key_file = Some(test_key.as_ref().map_or(secret, |key| key.as_bytes()));

        let overrides = ConfigOverrides { key_file, ..ConfigOverrides::default() };
        let file = config::load_join_config(source, &overrides).map_err(Error::of_config)?;
        for warning in file.warnings.iter().filter(|warning| warning.path == "key_file") {
            tracing::warn!("{setting}: {}; make one with `openssl rand -hex 32`", warning.message);
        }
        Ok(file)
    }

    /// Returns the key of `also_accept`; none if that is not set, or equals the main key `own`.
    fn accepted_key(&self, source: &ConfigSource<'_>, own: &ClusterKey) -> Result<Option<ClusterKey>, Error> {
        if self.accepted_secret.trim_ascii().is_empty() {
            return Ok(None);
        }

        let key = self.load_with_secret(source, "also_accept", &self.accepted_secret)?.config.key;
        if key == *own {
            return Ok(None);
        }
        if key_id(&key) == key_id(own) {
            return Err(Error::invalid(
                "also_accept: the two secrets have the same key id, as one pair in 256 does; make another new secret",
            ));
        }
        Ok(Some(key))
    }

    /// Warns if this member's `profile` or `forget_after` differs from that of the cluster's
    /// `config`. Only a new cluster takes these settings.
    pub(super) fn warn_if_ignored(&self, config: &Config) {
        const REMEDY: &str = "to change it, stop all members and delete their `state_dir`";
        let MemberTiming { profile, lease, forget_after } = self.timing();

        if config.lease != lease {
            let theirs = config.lease;
            tracing::warn!(
                "`profile` is ignored: the cluster was bootstrapped with leases of {theirs:?}, and {profile} has \
                 {lease:?}; {REMEDY}"
            );
        }
        if let Some(theirs) = config.forget_after
            && theirs.as_millis() != forget_after.as_millis()
        {
            tracing::warn!(
                "`forget_after` is ignored: the cluster was bootstrapped with {theirs:?}, not {forget_after:?}; \
                 {REMEDY}"
            );
        }
    }

    /// Checks the tags as the node will, so that the member fails before it joins. An error names
    /// the first tag that is not valid or does not fit.
    fn check_tags(&self) -> Result<(), Error> {
        let mut checked = BTreeMap::new();
        for (key, value) in &self.tags {
            checked.insert(key.clone(), value.clone());
            if !can_publish_facts(&checked) {
                return Err(Error::of_tag(key));
            }
        }
        Ok(())
    }
}
