//! Blames the sandbox of flip's unit where it may be at fault: for a program of a hook that fails,
//! and for a mount that succeeds but does not reach the host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use flip_core::config::{HookContext, System};
use flip_core::id::ItemId;
use flip_core::{HookAction, HookCall};
use flip_systems::internal::{HookRun, UnitSandbox};
use flip_systems::system::HookFuture;
use rustix::thread::{CapabilitySet, capability_is_in_bounding_set};

use crate::shared::lock;

type MountPoints = BTreeSet<String>;

/// Declares the sandbox if this process is a service of systemd. Whatever else its unit says, the
/// services that hooks start in it would be killed with the daemon.
pub fn detect() {
    // The variable alone is inherited by terminals, too.
    if std::env::var_os("INVOCATION_ID").is_some() && std::os::unix::process::parent_id() == 1 {
        UnitSandbox::Inside.declare();
    }
}

#[derive(Clone, Default)]
pub struct SandboxMonitor {
    /// The mounts that the `alive` of each item has made in the sandbox. They are remembered, because
    /// its next attempt finds them and does nothing.
    hidden_mounts: Arc<Mutex<BTreeMap<ItemId, MountPoints>>>,
}

impl SandboxMonitor {
    pub fn wrap_hook(
        &self,
        system: &System,
        call: &HookCall,
        run: Arc<HookRun>,
        hook: HookFuture,
    ) -> HookFuture {
        if !UnitSandbox::is_declared() || system.hooks.context == HookContext::Host {
            return hook;
        }

        let id = system.items[call.item.item].id;
        // A script for services says by itself whether it needs the host's context.
        let may_need_host = !system.hooks.runs_services;
        let may_mount = call.action == HookAction::Alive
            && capability_is_in_bounding_set(CapabilitySet::SYS_ADMIN).unwrap_or(false);

        let monitor = self.clone();
        Box::pin(async move {
            let before = may_mount.then(private_mounts);
            let result = hook.await;

            if let Some(path) = before.and_then(|before| monitor.find_hidden_mount(id, &before)) {
                return Err(format!(
                    "{path} is mounted only in the sandbox of flip's unit; set \"context\": \"host\""
                ));
            }
            match result {
                Err(why) if may_need_host && run.has_failed_program() => {
                    Err(format!("{why} (in the sandbox of flip's unit; see `context`)"))
                }
                result => result,
            }
        })
    }

    fn find_hidden_mount(&self, id: ItemId, before: &MountPoints) -> Option<String> {
        let mut by_item = lock(&self.hidden_mounts);
        let known = by_item.remove(&id).unwrap_or_default();
        let mut hidden = private_mounts();
        hidden.retain(|path| known.contains(path) || !before.contains(path));

        let first = hidden.first()?.clone();
        by_item.insert(id, hidden);
        Some(first)
    }
}

/// Returns the mount points that this process has and the host lacks.
fn private_mounts() -> MountPoints {
    let of = |process: &str| -> Option<MountPoints> {
        let table = std::fs::read_to_string(format!("/proc/{process}/mounts")).ok()?;
        Some(table.lines().filter_map(|line| Some(line.split(' ').nth(1)?.to_owned())).collect())
    };
    of("self").zip(of("1")).map(|(own, host)| &own - &host).unwrap_or_default()
}
