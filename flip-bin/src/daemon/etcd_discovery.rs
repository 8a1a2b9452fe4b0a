//! Peer discovery through etcd, for a daemon that is started with a yaim.yml as its config. yaim is
//! an older failover tool that keeps its addresses in etcd, and its file names no other server.
//!
//! The daemon calls `discover` before it reads its config, and `register` once it is a member. Both
//! use two kinds of entries below the etcd folder of the pool:
//!
//! | entry | content |
//! | --- | --- |
//! | `flip/cluster` | the key of the cluster, and the server that bootstrapped it |
//! | `flip/servers/ID` | the address of a server that joined |
//!
//! Every server tries to create `flip/cluster` with a new random key. The server that succeeds
//! bootstraps the cluster, and the others read its key and join it. The result is stored in the
//! state dir, so that later starts need no etcd.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use flip_core::config::{self, ConfigOverrides, ConfigSource, DEFAULT_PORT, EtcdPool};
use flip_systems::internal::etcd::Etcd;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cli::DaemonArgs;
use crate::import::YaimServer;
use crate::paths;
use crate::shared::keys::{self, HexKey};
use crate::shared::runtime;
use flip_runtime::state::StateDir;
use flip_runtime::state::disk::replace_file;

/// Files in the state dir: the generated config, the discovered cluster, and etcd's password.
const CONFIG_FILE: &str = "yaim.json";
const CLUSTER_FILE: &str = "etcd-cluster";
const PASSWORD_FILE: &str = "etcd-password";
/// The longest file that this module writes.
const MAX_FILE_BYTES: usize = 1 << 20;
/// How long to wait for etcd without `--join-timeout`.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The retry interval while etcd is unreachable.
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The entry that the first server makes.
#[derive(Debug, Serialize, Deserialize)]
struct BootstrapEntry {
    key: HexKey,
    server: String,
    address: SocketAddr,
}

/// The cluster as a server found it in etcd.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct DiscoveredCluster {
    key: HexKey,
    /// Members to join; empty if this server bootstraps the cluster.
    members: Vec<SocketAddr>,
}

/// Returns the pool with the path of this server's password file. Every server that starts from
/// yaim.yml writes such a file into its state dir, but the cluster's config has the path on the
/// bootstrapping server.
pub fn with_own_password(pool: &Arc<EtcdPool>, dir: &Path) -> Arc<EtcdPool> {
    let own = dir.join(PASSWORD_FILE);
    match &pool.login {
        Some([user, file]) if Path::new(file).ends_with(PASSWORD_FILE) && own.exists() => {
            let login = Some([user.clone(), own.display().to_string()]);
            Arc::new(EtcdPool { login, ..EtcdPool::clone(pool) })
        }
        _ => Arc::clone(pool),
    }
}

/// A server that starts from yaim.yml.
pub struct EtcdDiscovery {
    /// The path of the flip config that was generated for it.
    pub config: PathBuf,
    dir: PathBuf,
    /// `None` if the server was registered in an earlier run.
    registration: Option<PendingRegistration>,
}

struct PendingRegistration {
    id: String,
    address: SocketAddr,
    pool: Arc<EtcdPool>,
    cluster: DiscoveredCluster,
}

/// Finds the cluster of a server that starts from yaim.yml, and writes its config into the state
/// dir. Returns `None` for every other config.
///
/// # Errors
/// When the file cannot be used, or etcd does not answer in time.
pub fn discover(file: &Path, args: &DaemonArgs) -> anyhow::Result<Option<EtcdDiscovery>> {
    let Some(server) = YaimServer::read(file, args.id.as_deref())? else { return Ok(None) };
    let dir = paths::server_dir(&paths::state_dir(&args.state)?, &server.id);
    let state = StateDir::open(&dir)?;
    let password = match &server.password {
        Some(password) => {
            state.write(PASSWORD_FILE, password.as_bytes())?;
            Some(std::path::absolute(dir.join(PASSWORD_FILE))?)
        }
        None => None,
    };

    let (cluster, registration) = match read_stored_cluster(&state, &dir)? {
        Some(cluster) => (cluster, None),
        None => {
            // This key is used only if this server turns out to be the first one.
            let key = keys::random()?;
            let pool = load_pool(file, &server, &server.config(key.clone().into(), password.as_deref()))?;

            let address = SocketAddr::new(server.ip, DEFAULT_PORT);
            let bootstrap = BootstrapEntry { key, server: server.id.clone(), address };
            let timeout = args.join_timeout.unwrap_or(DISCOVERY_TIMEOUT);
            let cluster = find_or_bootstrap(&pool, &bootstrap, timeout)?;

            let registration =
                PendingRegistration { id: server.id.clone(), address, pool, cluster: cluster.clone() };
            (cluster, Some(registration))
        }
    };

    let text = if cluster.members.is_empty() {
        server.config(cluster.key.into(), password.as_deref())
    } else {
        joining_config(&server, &cluster)
    };
    state.write(CONFIG_FILE, text.as_bytes())?;
    Ok(Some(EtcdDiscovery { config: dir.join(CONFIG_FILE), dir, registration }))
}

/// Reads the cluster that an earlier run has discovered.
fn read_stored_cluster(state: &StateDir, dir: &Path) -> anyhow::Result<Option<DiscoveredCluster>> {
    let Some(bytes) = state.read(CLUSTER_FILE, MAX_FILE_BYTES)? else { return Ok(None) };
    let cluster = serde_json::from_slice(&bytes)
        .with_context(|| format!("cannot read {}", dir.join(CLUSTER_FILE).display()))?;
    Ok(Some(cluster))
}

/// Returns the etcd pool of `text`, the config that was generated from `file`.
fn load_pool(file: &Path, server: &YaimServer, text: &str) -> anyhow::Result<Arc<EtcdPool>> {
    let source = ConfigSource { file: "yaim.yml", text };
    let overrides = ConfigOverrides { id: Some(&server.id), ..ConfigOverrides::default() };
    let loaded = config::load(&source, &overrides).map_err(|problems| {
        let problems: Vec<_> = problems.iter().map(ToString::to_string).collect();
        anyhow!("{}: {}", file.display(), problems.join("\n"))
    })?;

    let pool = loaded.config.pools.first().context("yaim.yml specifies no etcd endpoint")?;
    Ok(Arc::clone(pool))
}

/// Returns the config of a server that joins the members of `cluster`.
fn joining_config(server: &YaimServer, cluster: &DiscoveredCluster) -> String {
    let mut config = json!({
        "id": server.id,
        "key": cluster.key,
        "bind": server.ip,
        "join": cluster.members,
        "systems": ["ip"],
    });
    if server.interface != "auto" {
        config["interface"] = server.interface.as_str().into();
    }
    config.to_string()
}

impl EtcdDiscovery {
    /// Records that this server is a member: in etcd for later servers, and in its state dir.
    ///
    /// # Errors
    /// When etcd does not answer, or the state dir cannot be written.
    pub fn register(self) -> anyhow::Result<()> {
        let Some(PendingRegistration { id, address, pool, cluster }) = self.registration else {
            return Ok(());
        };

        if cluster.members.is_empty() {
            // The bootstrapping server needs no entry in `flip/servers`: it is in `flip/cluster`.
            let others = "servers that use the same etcd key prefix will join it";
            // Ignore a closed standard error.
            let _ = writeln!(std::io::stderr(), "server {id} is creating a new cluster; {others}");
        } else {
            let name = format!("flip/servers/{id}");
            let registered = runtime()?.block_on(Etcd::new(pool).set(&name, &address.to_string()));
            registered.map_err(|why| anyhow!("cannot register this server in etcd: {why}"))?;
        }

        // The daemon holds the lock of the state dir by now, so write without `StateDir::open`.
        replace_file(&self.dir, CLUSTER_FILE, &serde_json::to_vec(&cluster)?)?;
        Ok(())
    }
}

/// Looks up the cluster in etcd, and bootstraps it if there is none.
fn find_or_bootstrap(
    pool: &Arc<EtcdPool>,
    own: &BootstrapEntry,
    timeout: Duration,
) -> anyhow::Result<DiscoveredCluster> {
    let mut etcd = Etcd::new(Arc::clone(pool));
    let deadline = Instant::now() + timeout;
    let value = serde_json::to_string(own)?;

    runtime()?.block_on(async {
        loop {
            let lookup = async {
                let bootstrap = etcd.get_or_create("flip/cluster", &value).await?;
                Ok::<_, String>((bootstrap, etcd.folder("flip/servers").await?))
            };
            match lookup.await {
                Ok((bootstrap, joined)) => {
                    let bootstrap = serde_json::from_str(&bootstrap).with_context(|| {
                        format!("invalid cluster entry in etcd at {}flip/cluster", pool.service)
                    })?;
                    let joined = joined.into_iter().filter_map(|(id, at)| Some((id, at.parse().ok()?)));
                    return Ok(cluster_to_join(bootstrap, joined.collect(), &own.server));
                }
                Err(why) if Instant::now() < deadline => {
                    // Ignore a closed standard error.
                    let _ = writeln!(std::io::stderr(), "cannot discover the other servers: {why}; retrying");
                    tokio::time::sleep(DISCOVERY_RETRY_INTERVAL).await;
                }
                Err(why) => return Err(anyhow!("cannot find the other servers: {why}")),
            }
        }
    })
}

/// Returns the members that a server can join. For the bootstrapping server there are none, unless
/// others have joined: then it has lost its disk, and rejoins them.
fn cluster_to_join(
    bootstrap: BootstrapEntry,
    mut joined: Vec<(String, SocketAddr)>,
    me: &str,
) -> DiscoveredCluster {
    joined.insert(0, (bootstrap.server, bootstrap.address));
    joined.retain(|(id, _)| id != me);
    let members = joined.into_iter().map(|(_, address)| address).collect();
    DiscoveredCluster { key: bootstrap.key, members }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_reads_its_own_password() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"{"key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
            "servers": {"a": {"ip": "10.0.0.1", "systems": ["ip"]}},
            "cluster": {"system": {"ip": {"config": {"interface": "eth0"}, "pool": {
                "etcd": "http://10.0.0.5", "user": "yaim", "password_file": "/var/lib/flip/db1/etcd-password"
            }}}}}"#;
        let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
        let config = config::load(&ConfigSource { file: "test", text }, &overrides).unwrap().config;
        let file = || with_own_password(&config.pools[0], dir.path()).login.clone().unwrap()[1].clone();
        assert_eq!(file(), "/var/lib/flip/db1/etcd-password", "it has none of its own");
        std::fs::write(dir.path().join(PASSWORD_FILE), "secret").unwrap();
        assert_eq!(Path::new(&file()), dir.path().join(PASSWORD_FILE));
    }

    #[test]
    fn one_server_bootstraps_and_the_others_join() {
        let bootstrap = || BootstrapEntry {
            key: "07".repeat(32).try_into().unwrap(),
            server: "db1".to_owned(),
            address: "10.0.0.1:2200".parse().unwrap(),
        };
        let db2 = ("db2".to_owned(), "10.0.0.2:2200".parse().unwrap());
        let cluster = |joined: &[(String, SocketAddr)], me: &str| {
            let members = cluster_to_join(bootstrap(), joined.to_vec(), me).members;
            members.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert!(cluster(&[], "db1").is_empty(), "it begins");
        assert_eq!(cluster(&[], "db2"), ["10.0.0.1:2200"]);
        assert_eq!(cluster(std::slice::from_ref(&db2), "db3"), ["10.0.0.1:2200", "10.0.0.2:2200"]);
        assert_eq!(cluster(&[db2], "db1"), ["10.0.0.2:2200"], "it has lost its disk");
    }
}
