//! Turns the settings of a builder into ports and a config.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{self, ClusterKey, Config, ConfigOverrides, ConfigSource, JoinConfig, SeedAddress};
use flip_core::internal::{MemberSettings, MemberTiming, NodeInput, NodeOutput, ServerFile};
use flip_core::wire::ring::key_id;
use flip_core::{Command, Node, Time, catalog};
use flip_runtime::environment::{Endpoint, Host, HostSockets};
use flip_runtime::net::udp::UdpPort;
use tokio::net::TcpListener;

use super::{identity, standalone};
use crate::error::{Error, ErrorKind};
use crate::test::Network;

/// A port in use is tried again: its previous user may just be stopping, and a TCP port that the kernel
/// chose may be taken for UDP.
const BIND_ATTEMPTS: u32 = 20;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(10);

const WATCHDOG_LIMITS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);

#[derive(Clone, Default)]
pub(crate) struct Settings {
    pub(crate) name: String,
    pub(crate) secret: Vec<u8>,
    /// Empty if there is none.
    pub(crate) accepted_secret: Vec<u8>,
    pub(crate) is_standalone: bool,
    pub(crate) bind: String,
    pub(crate) advertise: Option<String>,
    pub(crate) seeds: Vec<String>,
    pub(crate) expect: Option<usize>,
    pub(crate) id: Option<String>,
    pub(crate) tags: BTreeMap<String, String>,
    pub(crate) timing: MemberTiming,
    pub(crate) recover_after: Option<Duration>,
    pub(crate) watchdog: Option<Duration>,
    pub(crate) state_dir: Option<PathBuf>,
    pub(crate) network: Option<Network>,
}

impl Settings {
    fn parse_seeds(&self) -> Result<Vec<SeedAddress>, Error> {
        let parse =
            |seed: &String| seed.parse().map_err(|why| Error::invalid(format!("seed {seed:?}: {why}")));
        self.seeds.iter().map(parse).collect()
    }

    pub(super) async fn bind(&self) -> Result<Endpoint, Error> {
        if self.is_standalone {
            return Ok(standalone::endpoint());
        }

        let bind = parse_address("bind", &self.bind, config::DEFAULT_PORT)?;
        if let Some(network) = &self.network {
            return network.bind(bind);
        }
        let (port, listener) = bind_ports(bind).await.map_err(|error| {
            Error::new(
                ErrorKind::Io,
                format!("cannot listen on {bind}: {error}; give `bind` another address"),
            )
        })?;
        let bound = port.local_addr().map_err(Error::io)?;
        let env = Arc::new(Host { source: Some(bind.ip()) });
        let addr = match &self.advertise {
            Some(text) => parse_address("advertise", text, bound.port())?,
            None if bind.ip().is_unspecified() => {
                let seeds =
                    flip_runtime::join::resolve(&*env, &self.parse_seeds()?).await.unwrap_or_default();
                SocketAddr::new(source_address(bind.ip(), seeds)?, bound.port())
            }
            None => bound,
        };
        Ok(Endpoint { env, sockets: Box::new(HostSockets::new(port, listener).map_err(Error::io)?), addr })
    }

    /// Returns the config with which a member at this address joins, or founds the cluster.
    pub(super) fn server_file(&self, addr: SocketAddr) -> Result<ServerFile, Error> {
        if self.secret.trim_ascii().is_empty() {
            return Err(Error::invalid("the secret is empty; make one with `openssl rand -hex 32`"));
        }
        let seeds = if self.seeds.is_empty() { vec![addr.to_string()] } else { self.seeds.clone() };
        let has_names = self.parse_seeds()?.iter().any(|seed| seed.host.parse::<IpAddr>().is_err());
        if !has_names && self.expect > Some(seeds.len()) {
            return Err(Error::invalid(format!("expect: only {} seeds are listed", seeds.len())));
        }

        if !has_names && self.recover_after.is_some() {
            return Err(Error::invalid(
                "recover_after needs a DNS name among the seeds; add one, or use `force_quorum` instead",
            ));
        }

        if self.watchdog.is_some_and(|limit| !WATCHDOG_LIMITS.contains(&limit)) {
            return Err(Error::invalid("watchdog: expected a time from 100 ms to an hour"));
        }

        let most = MemberSettings::DEFAULT_EXPECT;
        let expect = self.expect.unwrap_or(if has_names { most } else { seeds.len().min(most) });
        let id = self.id.clone().unwrap_or_else(|| identity::default_id(self, addr));
        let settings =
            MemberSettings { id: &id, cluster: &self.name, addr, seeds: &seeds, expect, timing: self.timing };

        if self.is_standalone {
            return self.standalone_file(&settings);
        }

        let source = ConfigSource { file: &self.name, text: &settings.config_text() };
        let mut file = self.load_with_secret(&source, "secret", &self.secret)?;
        file.config.accepted_key = self.accepted_key(&source, &file.config.key)?;
        self.check_tags(&file.config)?;

        let (layer, mut local) = catalog::open(source.text, &file.config, &[]);
        MemberSettings::mark_as_library(&mut local, self.recover_after);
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

    /// Loads a config with the key of a secret. `setting` names that in a warning.
    fn load_with_secret(
        &self,
        source: &ConfigSource<'_>,
        setting: &str,
        secret: &[u8],
    ) -> Result<JoinConfig, Error> {
        // Argon2 would take most of a test's time.
        let test_key = self.network.as_ref().map(|_| blake3::hash(secret).to_hex());
        let key_file = Some(test_key.as_ref().map_or(secret, |key| key.as_bytes()));

        let overrides = ConfigOverrides { key_file, ..ConfigOverrides::default() };
        let file = config::load_join_config(source, &overrides).map_err(Error::of_config)?;
        for warning in file.warnings.iter().filter(|warning| warning.path == "key_file") {
            tracing::warn!("{setting}: {}; make one with `openssl rand -hex 32`", warning.message);
        }
        Ok(file)
    }

    /// Returns the key of `also_accept`, unless it is missing or this member's `own`.
    fn accepted_key(&self, source: &ConfigSource<'_>, own: &ClusterKey) -> Result<Option<ClusterKey>, Error> {
        if self.accepted_secret.trim_ascii().is_empty() {
            return Ok(None);
        }

        let key = self.load_with_secret(source, "also_accept", &self.accepted_secret)?.config.key;
        if key == *own {
            return Ok(None);
        } else if key_id(&key) == key_id(own) {
            return Err(Error::invalid(
                "also_accept: the two secrets have the same key id, as one pair in 256 does; make another new secret",
            ));
        }
        Ok(Some(key))
    }

    /// Logs the settings that only a new cluster takes, if the one with this config has others.
    pub(super) fn warn_if_ignored(&self, config: &Config) {
        const REMEDY: &str = "to change it, stop all members and delete their `state_dir`";
        let MemberTiming { profile, lease, forget_after } = self.timing;

        if config.lease != lease {
            let theirs = config.lease;
            tracing::warn!(
                "`profile` is ignored: the cluster was founded with leases of {theirs:?}, and {profile} has \
                 {lease:?}; {REMEDY}"
            );
        }
        if let Some(theirs) =
            config.forget_after.filter(|theirs| theirs.as_millis() != forget_after.as_millis())
        {
            tracing::warn!(
                "`forget_after` is ignored: the cluster was founded with {theirs:?}, not {forget_after:?}; \
                 {REMEDY}"
            );
        }
    }

    /// Tries the tags on a node that is not connected, so that the member fails before it joins.
    fn check_tags(&self, config: &Config) -> Result<(), Error> {
        let mut node = Node::detached(Arc::new(config.clone()), Time::ZERO);
        for (key, value) in &self.tags {
            let command = Command::SetFact { key: key.clone(), value: Some(value.clone()) };
            node.handle_input(NodeInput::Command { request: 0, command }, Time::ZERO);
            while let Some(output) = node.next_output() {
                if let NodeOutput::Response { result: Err(why), .. } = output {
                    return Err(Error::invalid(format!("tag {key:?}: {why}")));
                }
            }
        }
        Ok(())
    }
}

fn parse_address(setting: &str, text: &str, default_port: u16) -> Result<SocketAddr, Error> {
    let parsed = text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, default_port)));
    parsed.map_err(|_| {
        Error::invalid(format!("{setting}: {text:?} is not an IP address such as 10.0.0.4:2200"))
    })
}

async fn bind_ports(addr: SocketAddr) -> io::Result<(UdpPort, TcpListener)> {
    let mut attempts = 1;
    loop {
        let bound = TcpListener::bind(addr).await.and_then(|listener| {
            Ok((UdpPort::bind(listener.local_addr()?).map_err(|error| error.source)?, listener))
        });
        match bound {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && attempts < BIND_ATTEMPTS => {
                attempts += 1
            }
            bound => return bound,
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

/// Returns the source address of the route to a seed, or else of the default route. It sends nothing.
fn source_address(unspecified: IpAddr, seeds: Vec<SocketAddr>) -> Result<IpAddr, Error> {
    // Documentation addresses (RFC 5737, RFC 3849) have no route of their own.
    let far: [IpAddr; 2] =
        [Ipv4Addr::new(192, 0, 2, 1).into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()];
    let found = seeds.into_iter().chain(far.map(|ip| SocketAddr::new(ip, 9))).find_map(|to| {
        let socket =
            UdpSocket::bind((unspecified, 0)).ok().filter(|_| to.is_ipv4() == unspecified.is_ipv4())?;
        socket.connect(to).and_then(|()| socket.local_addr()).ok()
    });
    let why = "cannot find this host's address, because it has no route to a seed; set `advertise` or `bind`";
    found.map(|addr| addr.ip()).ok_or_else(|| Error::invalid(why))
}
