//! Keeps the items of each system in line with its pool, if it has one. The pool is kept in etcd
//! (`etcd`), or by a Lua script (`script`).
//!
//! The daemon runs `watch`, which starts one task for each pool, and restarts all of them when the
//! pools in the config change. The tasks submit differences as edits of the catalog. Only one
//! server of a system does that, and the others learn the edits.

mod change;
mod data_loss;
mod etcd;
mod problems;
mod script;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::{Config, EtcdPool};
use flip_core::status::Status;
use flip_systems::Handle;
use flip_systems::flip::CommandError;
use flip_systems::lua::Engine;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

use self::etcd::PoolReconciler;
pub(crate) use self::problems::{PoolHint, PoolProblems};
use super::etcd_discovery;
use crate::shared::lock;
use crate::shared::status_queries::is_up;

/// How long a majority of the disks may take to store an edit.
const EDIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Follows the pools of this server's systems for as long as the node runs. `dir` is this server's
/// folder of the state dir.
pub async fn watch(node: Handle, engine: Arc<Engine>, problems: PoolProblems, dir: PathBuf) {
    let mut events = node.events();
    loop {
        let config = node.config();
        let pools: Vec<Arc<EtcdPool>> = config.my_pools().cloned().collect();
        let scripted = script::scripted_pools(&config);
        lock(&problems.by_system).retain(|system, _| pools.iter().any(|pool| pool.system == *system));

        let mut reconcilers = JoinSet::new();
        for pool in &pools {
            // The config may name the password file of another server, so this server's copy is
            // used.
            let own = etcd_discovery::with_own_password(pool, &dir);
            reconcilers.spawn(PoolReconciler::new(node.clone(), own, &dir).run(problems.clone()));
        }
        for (system, ..) in &scripted {
            reconcilers.spawn(script::run(
                node.clone(),
                Arc::clone(&engine),
                (*system).to_owned(),
                problems.clone(),
            ));
        }

        // Dropping the reconcilers stops them, and the next round starts those of the new config.
        while has_same_pools(&config, &node.config()) {
            if matches!(events.recv().await, Err(RecvError::Closed)) {
                return;
            }
        }
    }
}

/// Returns whether the reconcilers that were started for `old` also fit `new`.
fn has_same_pools(old: &Config, new: &Config) -> bool {
    if !new.my_pools().eq(old.my_pools()) {
        return false;
    }

    let scripted = script::scripted_pools(old);
    // A script's list may depend on the servers.
    script::scripted_pools(new) == scripted && (scripted.is_empty() || server_ids(new).eq(server_ids(old)))
}

fn server_ids(config: &Config) -> impl Iterator<Item = &str> {
    config.servers.iter().map(|server| server.id.as_str())
}

/// Submits the edits together. If the cluster refuses that, submits them one by one, so that one
/// bad entry does not block the others. Returns the first refusal.
async fn submit_together_or_singly(node: &Handle, edits: Vec<Edit>) -> Result<(), String> {
    if edits.is_empty() || submit_edits(node, edits.clone()).await.is_ok() {
        return Ok(());
    }

    let mut first = None;
    for edit in edits {
        let what = edit.to_string();
        if let Err(why) = submit_edits(node, vec![edit]).await {
            first.get_or_insert_with(|| format!("cannot {what}: {why}"));
        }
    }
    first.map_or(Ok(()), Err)
}

/// Submits edits. Only a refusal by the cluster is an error: a `Late` edit is in effect although no
/// majority has stored it yet, and `Ended` means that the daemon is stopping.
async fn submit_edits(node: &Handle, edits: Vec<Edit>) -> Result<(), String> {
    let edit = Command::Edit { edits, local: false, force: false, timeout: EDIT_TIMEOUT };
    match node.command(edit).await {
        Err(CommandError::Refused(why)) => Err(why),
        Ok(_) | Err(CommandError::Late(_) | CommandError::Ended) => Ok(()),
    }
}

/// Returns whether this server is the first of the system that is up and does not report that the
/// pool fails there. If all report that, the first one keeps trying.
fn is_in_charge_of_pool(config: &Config, system: &str, status: &Status) -> bool {
    let Some(position) = config.systems.iter().position(|known| known.name == system) else { return false };
    let id = |server: usize| config.servers[server].id.as_str();
    let mut live = (0..config.servers.len())
        .filter(|server| config.takes_part(*server, position) && is_up(status, id(*server)));

    let working =
        live.clone().find(|server| !status.failing_pools().any(|pool| pool == (system, id(*server))));
    working.or_else(|| live.next()) == Some(config.me)
}
