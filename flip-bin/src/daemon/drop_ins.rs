//! Tells systemd which units belong to services, by a drop-in in `/run` for each:
//!
//! - `Before=flip.service` makes a shutdown leave the units to flip, which stops them in order.
//! - `ConditionPathExists=` lets a unit start only while a marker exists. The script that starts
//!   and stops the unit (`systemd_unit.lua`) creates and removes that marker.
//!
//! A shell script writes the drop-ins, because a daemon with a `user` can do that only outside
//! the sandbox. They outlast the daemon, since a host without flip is no holder.
//!
//! Anybody may delete them. So the daemon looks at
//! the files before each start of a service, after each change of the config, and periodically.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::{Config, HookContext};
use flip_systems::internal::{UnitSandbox, run_in_context};
use flip_systems::system::HookFuture;

use crate::shared::lock;
use crate::shared::service::is_unit_name;

const SCRIPT: &str = include_str!("drop_ins.sh");
const UNIT_DIR: &str = "/run/systemd/system";
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A script that has failed is run again after so long, unless a start or a config needs it sooner.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The drop-ins of this host. Clones share their state.
#[derive(Clone)]
pub struct DropIns(Arc<Shared>);

struct Shared {
    /// The unit in which this daemon runs.
    own_unit: String,
    wanted: Mutex<Wanted>,
    /// The layout that the script's last run has found in order; none if it has failed or changed
    /// something. It is locked during a run.
    last_run: tokio::sync::Mutex<Option<Layout>>,
    error: Mutex<Option<String>>,
}

/// Some units, and the folders that have a drop-in. Only systemd knows which folder belongs to a
/// unit, because its name may be an alias.
#[derive(Default, PartialEq, Eq)]
struct Layout {
    units: BTreeSet<String>,
    folders: BTreeSet<OsString>,
}

#[derive(Clone, Default)]
struct Wanted {
    units: BTreeSet<String>,
    /// A system whose programs run outside the sandbox.
    host_system: Option<String>,
}

impl DropIns {
    /// Begins to write the drop-ins of a config. Returns none unless this daemon is a service of
    /// systemd.
    pub fn start(config: &Config) -> Option<Self> {
        let cgroups =
            std::fs::read_to_string("/proc/self/cgroup").ok().filter(|_| UnitSandbox::is_declared())?;
        let mut names = cgroups.lines().filter_map(|line| line.rsplit('/').next());
        let own_unit = names.find(|name| name.ends_with(".service"))?.to_owned();

        // Most hosts have neither services nor drop-ins, and then need not run the script.
        let last_run = Some(Layout::default()).into();
        let drop_ins =
            Self(Arc::new(Shared { own_unit, wanted: Mutex::default(), last_run, error: Mutex::default() }));
        drop_ins.reconfigure(config);
        tokio::spawn(drop_ins.clone().watch());
        Some(drop_ins)
    }

    async fn watch(self) {
        loop {
            tokio::time::sleep(if self.hint().is_some() { RETRY_INTERVAL } else { CHECK_INTERVAL }).await;
            if !lock(&self.0.wanted).units.is_empty() {
                self.clone().write().await;
            }
        }
    }

    pub fn reconfigure(&self, config: &Config) {
        let mut wanted = lock(&self.0.wanted);
        wanted.units.clear();
        for system in config.my().systems.iter().map(|at| &config.systems[*at]) {
            if !system.hooks.runs_groups || system.trial {
                continue;
            }

            wanted.units.extend(
                system.items.iter().flat_map(|item| system.units_of(item)).filter(|it| is_unit_name(it)),
            );
            // This stays when the system goes, because its drop-ins have to be removed.
            if system.hooks.context == HookContext::Host {
                wanted.host_system = Some(system.name.clone());
            }
        }

        tokio::spawn(self.clone().write());
    }

    /// Delays an `alive` hook until its units have their drop-ins. One that came during the start
    /// would find no marker.
    pub fn before(&self, alive: HookFuture) -> HookFuture {
        let written = tokio::spawn(self.clone().write());
        Box::pin(async move {
            let _ = written.await;
            alive.await
        })
    }

    pub fn hint(&self) -> Option<String> {
        lock(&self.0.error).clone()
    }

    /// Runs the script, unless the units and the host's files are as its last run has found them.
    async fn write(self) {
        let mut last_run = self.0.last_run.lock().await;
        let Wanted { units, host_system } = lock(&self.0.wanted).clone();
        let folders_before = self.folders();
        if last_run.as_ref().is_some_and(|last| last.units == units && last.folders == folders_before) {
            return;
        }

        let host_system = host_system.filter(|_| !rustix::process::geteuid().is_root());
        let context = if host_system.is_some() { HookContext::Host } else { HookContext::Daemon };
        let system = host_system.unwrap_or_default();
        let head = ["-c", SCRIPT, "sh", &self.0.own_unit].map(str::to_owned);
        let args: Vec<_> = head.into_iter().chain(units.iter().cloned()).collect();

        let result =
            tokio::time::timeout(WRITE_TIMEOUT, run_in_context(&system, context, "/bin/sh", &args)).await;
        let error = result.unwrap_or_else(|_| Err("systemd does not answer".to_owned())).err().map(|why| {
            format!(
                "cannot write the drop-ins in {UNIT_DIR}, so a standby can start the units of services: {why}"
            )
        });
        if let Some(error) = error.as_ref().filter(|_| error != self.hint()) {
            tracing::warn!("{error}");
        }

        // A file may have been deleted while the script ran. So only a run that has changed nothing
        // shows which folders the units need.
        let folders = self.folders();
        let is_confirmed = error.is_none() && folders == folders_before;
        *last_run = is_confirmed.then_some(Layout { units, folders });
        *lock(&self.0.error) = error;
    }

    /// Returns the folders that have this daemon's drop-in. `/run` is in memory, so this does not
    /// block.
    fn folders(&self) -> BTreeSet<OsString> {
        let name = format!("{}.conf", self.0.own_unit);
        let entries = std::fs::read_dir(UNIT_DIR).into_iter().flatten().flatten();
        entries.filter(|entry| entry.path().join(&name).exists()).map(|entry| entry.file_name()).collect()
    }
}
