//! Blames the sandbox of flip's unit where it may be at fault: for a program of a hook that fails,
//! and for a mount or an unmount that succeeds but does not reach the host.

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

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MountChange {
    Mounted,
    Unmounted,
}

#[derive(Clone, Default)]
pub struct SandboxMonitor {
    /// The paths that `alive` or `down` of each item has changed only in the sandbox. They are
    /// remembered, because the next attempt finds its work done.
    hidden_changes: Arc<Mutex<BTreeMap<(ItemId, MountChange), MountPoints>>>,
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
        // A script for services says by itself whether it has to run outside the sandbox.
        let may_need_host = !system.hooks.runs_services;
        let change = match call.action {
            HookAction::Alive => Some(MountChange::Mounted),
            HookAction::Down => Some(MountChange::Unmounted),
            HookAction::Announce => None,
        };
        let change =
            change.filter(|_| capability_is_in_bounding_set(CapabilitySet::SYS_ADMIN).unwrap_or(false));

        let monitor = self.clone();
        Box::pin(async move {
            let before = change.map(|change| (change, private_changes(change)));
            let result = hook.await;

            if let Some((change, before)) = before
                && let Some(path) = monitor.find_hidden_change(id, change, &before)
            {
                let verb = if change == MountChange::Mounted { "mounted" } else { "unmounted" };
                return Err(format!(
                    "{path} is {verb} only in the sandbox of flip's unit; set \"context\": \"host\""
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

    fn find_hidden_change(&self, id: ItemId, change: MountChange, before: &MountPoints) -> Option<String> {
        let mut by_item = lock(&self.hidden_changes);
        let known = by_item.remove(&(id, change)).unwrap_or_default();
        let mut hidden = private_changes(change);
        hidden.retain(|path| known.contains(path) || !before.contains(path));

        let first = hidden.first()?.clone();
        by_item.insert((id, change), hidden);
        Some(first)
    }
}

/// Returns the paths that are mounted, or unmounted, for this process but not for the host.
fn private_changes(change: MountChange) -> MountPoints {
    let of = |process: &str| -> Option<MountPoints> {
        let table = std::fs::read_to_string(format!("/proc/{process}/mounts")).ok()?;
        Some(table.lines().filter_map(|line| Some(line.split(' ').nth(1)?.to_owned())).collect())
    };
    let Some((own, host)) = of("self").zip(of("1")) else { return MountPoints::new() };
    match change {
        MountChange::Mounted => &own - &host,
        MountChange::Unmounted => &host - &own,
    }
}
