//! Derives from a config which Linux capabilities the daemon of one server needs, and whether it
//! runs scripts or external programs. `Config::privilege_plan_of` decides from these answers which
//! privileges the daemon drops after its start.
//!
//! A `server` is a position in the config. Only the systems in which that server takes part count.
//! The key `alive` of a system names its handler: a built-in one such as `IP_UP`, or else a script
//! or a program.

use std::collections::BTreeSet;

use super::Capability;
use crate::base::secret::without_arguments;
use crate::config::ItemProperty;
use crate::config::programs::is_program;
use crate::config::{Check, CheckKind, Config, HANDLERS, HookSettings, IP_UP, RUN_UP, System};

/// Ports below this need a privilege, unless `net.ipv4.ip_unprivileged_port_start` says otherwise.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

impl Config {
    /// Returns the capabilities without which this server's daemon cannot work, ascending.
    pub(super) fn required_capabilities(&self, server: usize) -> Vec<Capability> {
        let has_ip_system = self.systems_of(server).any(|system| system.alive == IP_UP);
        // Scripts manage addresses with `flip.ip`.
        let manages_addresses = has_ip_system || self.reason_for_scripts(server).is_some();
        let cluster_port = self.servers.get(server).map(|server| server.addr.port());
        let admin_port = self.admin.as_ref().map(|admin| admin.listen.port());

        let mut required = Vec::new();
        if manages_addresses {
            required.push(Capability::NetAdmin);
        }
        // Announcements (ARP, NDP) and the pings to the witness need raw sockets.
        if manages_addresses || self.witness.is_some() {
            required.push(Capability::NetRaw);
        }
        if [cluster_port, admin_port].into_iter().flatten().any(|port| port < FIRST_UNPRIVILEGED_PORT) {
            required.push(Capability::NetBindService);
        }
        required
    }

    /// Returns the capabilities that this server's daemon needs or may need, ascending. `vital` are
    /// those without which it cannot work.
    ///
    /// `new_user` is the user to which the daemon switches. If there is none, the daemon stays
    /// `root`, and keeps the right to read the files that the config names, regardless of their
    /// owner. Any other user must have access to these files.
    pub(super) fn capabilities_to_keep(
        &self,
        server: usize,
        new_user: Option<&str>,
        vital: &[Capability],
    ) -> Vec<Capability> {
        let mut keep: BTreeSet<_> = vital.iter().copied().collect();

        // A ping check makes CAP_NET_RAW useful but not vital, because some hosts let every user
        // ping.
        if self.checks_of(server).any(|(_, check)| matches!(check.kind, CheckKind::Ping { .. })) {
            keep.insert(Capability::NetRaw);
        }
        // With a very short `ping_timeout`, the daemon needs real-time priority.
        if self.is_urgent() {
            keep.insert(Capability::SysNice);
        }

        let reads_files = self.checks_of(server).any(|(_, check)| !check.kind.files().is_empty())
            || self.pools_of(server).any(|pool| pool.reads_file())
            || self.admin.as_ref().is_some_and(|admin| admin.files().next().is_some());
        if new_user.is_none() && reads_files {
            keep.insert(Capability::DacReadSearch);
        }
        keep.into_iter().collect()
    }

    /// Returns the reason why external programs run on this server, if any do.
    pub(super) fn reason_for_programs(&self, server: usize) -> Option<String> {
        if let Some(reason) = self.reason_for_scripts(server) {
            return Some(reason);
        }

        for (system, check) in self.checks_of(server) {
            if let CheckKind::Exec { command, .. } = &check.kind {
                let program = without_arguments(command);
                return Some(format!("a health check in system {} runs {program}", system.name));
            }
        }
        self.reason_for_notify(server)
    }

    /// Returns the reason why scripts run on this server, if any do.
    fn reason_for_scripts(&self, server: usize) -> Option<String> {
        for system in self.systems_of(server) {
            if let Some(script) = any_script_of(system) {
                if system.hooks.runs_groups {
                    return Some(format!("system {} starts and stops services", system.name));
                }
                let what = if is_program(script) { "program" } else { "script" };
                return Some(format!("system {} runs the {what} {script}", system.name));
            }
        }

        for (system, check) in self.checks_of(server) {
            if let CheckKind::Lua { script } = &check.kind {
                return Some(format!("a health check in system {} runs the script {script}", system.name));
            }
        }

        let plugin = self.lua.plugins.first()?;
        Some(format!("the plugin {plugin} is enabled"))
    }

    /// Returns the reason why a `notify` program runs on this server, if one does.
    fn reason_for_notify(&self, server: usize) -> Option<String> {
        self.systems_of(server).find_map(|system| {
            let program =
                system.items.with(ItemProperty::Notifying).find_map(|(_, item)| item.notify.as_ref())?;
            Some(format!("system {} notifies {program}", system.name))
        })
    }

    fn systems_of(&self, server: usize) -> impl Iterator<Item = &System> {
        let systems = self.servers.get(server).into_iter().flat_map(|server| &server.systems);
        systems.map(|system| &self.systems[*system])
    }

    fn checks_of(&self, server: usize) -> impl Iterator<Item = (&System, &Check)> {
        self.systems_of(server).flat_map(|system| {
            let own = system.items.with(ItemProperty::Checked).flat_map(|(_, item)| &item.checks);
            system.checks.iter().chain(own).map(move |check| (system, check))
        })
    }
}

impl System {
    /// Returns whether its `alive` is a script or a program, and not built in.
    pub(in crate::config) fn runs_own_handlers(&self) -> bool {
        // `RUN_UP` is the built-in handler of `flip run`, but a script may have the same name.
        // `is_run` tells them apart.
        if self.alive == RUN_UP {
            !self.is_run()
        } else {
            HANDLERS.iter().all(|(alive, _)| *alive != self.alive)
        }
    }
}

/// Returns a script or program that a system runs: its handler if that is not built in, else the
/// script under one of the optional keys `post`, `via` and `pool`.
fn any_script_of(system: &System) -> Option<&str> {
    if system.runs_own_handlers() {
        return Some(&system.alive);
    }

    let HookSettings { post, via, pool, .. } = &system.hooks;
    post.as_deref().or(via.as_deref()).or(pool.as_deref())
}
