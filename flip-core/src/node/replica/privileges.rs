//! Checks whether the daemons still have the privileges that a change of the config needs. At its
//! start, a daemon drops the privileges that its config does not need, and only a restart brings
//! them back.
//!
//! This daemon knows only what it has kept itself. Another daemon has probably kept what the
//! running config needs on its server, but may have started with an earlier config that needed
//! more. So an edit is refused if this daemon lacks a privilege, or if no daemon is likely to have
//! it. Otherwise the edit is made, and its answer names the servers to restart. Until their
//! restart, these servers get none of the items that they cannot serve.
//!
//! A `PrivilegePlan` lists the Linux capabilities that a daemon keeps for a config. Its `vital`
//! ones are those without which that config cannot work.

use std::collections::BTreeSet;

use crate::config::Config;
use crate::config::privileges::{Capability, PrivilegePlan};
use crate::node::replica::{Replica, ReplicaManager};
use crate::report::hint::join_first_names;

impl ReplicaManager {
    pub(crate) fn set_retained_privileges(&mut self, retained: PrivilegePlan) {
        self.replica.retained_privileges = Some(retained);
    }
}

impl Replica {
    /// Returns an error if a change of the running config could not be carried out.
    pub(super) fn check_privileges(&self, running: &Config, wanted: &Config) -> Result<(), String> {
        let Some(retained) = &self.retained_privileges else { return Ok(()) };
        check_privileges(retained, running, wanted)
    }

    /// Returns the part of an answer that names the servers to restart after a change.
    pub(super) fn restart_warning(&self, running: &Config, wanted: &Config) -> String {
        let Some(retained) = &self.retained_privileges else { return String::new() };
        restart_warning(retained, running, wanted)
    }
}

/// The privileges of one daemon in a change of the config.
struct ServerPrivileges<'a> {
    id: &'a str,
    is_own: bool,
    /// The privileges that the running config needs.
    needed_before: PrivilegePlan,
    /// The privileges that the daemon kept; for another server, the same as `needed_before`.
    retained: PrivilegePlan,
    /// The privileges that the new config needs.
    needed: PrivilegePlan,
}

impl ServerPrivileges<'_> {
    /// Returns the vital capabilities of the new config that the daemon gave up. Those that the
    /// running config needs already are left out, because the change is not the cause of their
    /// lack.
    fn newly_missing(&self) -> Vec<Capability> {
        let mut missing = self.retained.missing_capabilities(&self.needed);
        missing
            .retain(|capability| self.needed_before.missing_capabilities(&self.needed).contains(capability));
        missing
    }

    /// Returns whether the daemon has to restart, and this change is the reason: the new config
    /// needs more than the daemon kept, and also more than the running config needs.
    fn needs_restart(&self) -> bool {
        self.retained.describe_missing(&self.needed).is_some()
            && self.needed_before.describe_missing(&self.needed).is_some()
    }
}

/// Returns the privileges of the servers that both configs name.
fn server_privileges<'a>(
    retained_here: &PrivilegePlan,
    running: &Config,
    wanted: &'a Config,
) -> Vec<ServerPrivileges<'a>> {
    let mut all = Vec::new();
    for (server, spec) in wanted.servers.iter().enumerate() {
        let Some(position) = running.servers.with_id(&spec.id) else { continue };
        let needed_before = running.privilege_plan_of(position);
        let is_own = server == wanted.me;
        let retained = if is_own { retained_here.clone() } else { needed_before.clone() };
        let needed = wanted.privilege_plan_of(server);
        all.push(ServerPrivileges { id: &spec.id, is_own, needed_before, retained, needed });
    }
    all
}

fn check_privileges(retained_here: &PrivilegePlan, running: &Config, wanted: &Config) -> Result<(), String> {
    let all = server_privileges(retained_here, running, wanted);
    let lacking: Vec<_> = all.iter().filter(|server| !server.newly_missing().is_empty()).collect();
    let missing: BTreeSet<_> = lacking.iter().flat_map(|server| server.newly_missing()).collect();

    let is_lacking_here = lacking.iter().any(|server| server.is_own);
    // The change can take effect before any restart if, for each missing capability, some server
    // that needs the capability still has it.
    let each_is_kept_somewhere = missing.iter().all(|capability| {
        all.iter().any(|server| {
            server.needed.vital.contains(capability) && !server.newly_missing().contains(capability)
        })
    });
    if !is_lacking_here && each_is_kept_somewhere {
        return Ok(());
    }

    let missing: Vec<_> = missing.iter().map(ToString::to_string).collect();
    let ids: Vec<_> = lacking.iter().map(|server| server.id).collect();
    Err(format!(
        "nothing was changed: the change requires {}, which flip dropped at startup on {}. Repeat the \
         command with --force, then restart flip on those servers, one at a time",
        missing.join(" and "),
        ids.join(", ")
    ))
}

fn restart_warning(retained_here: &PrivilegePlan, running: &Config, wanted: &Config) -> String {
    let all = server_privileges(retained_here, running, wanted);
    let ids: Vec<_> = all.iter().filter(|server| server.needs_restart()).map(|server| server.id).collect();
    if ids.is_empty() {
        return String::new();
    }

    let ids = join_first_names(&ids);
    format!(
        "; warning: this change needs privileges that flip may have dropped at startup: \
        restart flip on {ids}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    /// The servers a and b have the system, and c only votes.
    fn config(me: &str, alive: &str) -> Config {
        let mut config = testing::config("abc", me);
        config.systems[0].alive = alive.to_owned();
        let mut servers = config.servers.to_vec();
        servers[2].systems.clear();
        config.servers = servers.into();
        config
    }

    /// Returns the refusal or the warning for a change, from the names of the servers on.
    fn answer(started: &Config, running: &Config, wanted: &Config) -> String {
        let retained = started.privilege_plan();
        match check_privileges(&retained, running, wanted) {
            Ok(()) => {
                restart_warning(&retained, running, wanted).split("startup: ").last().unwrap().to_owned()
            }
            Err(why) => {
                format!("refused for {}", why.split("startup on ").last().unwrap().split('.').next().unwrap())
            }
        }
    }

    #[test]
    fn an_edit_that_nobody_could_carry_out_is_refused() {
        // This server, the handler with which it started, the present one, and the answer.
        let table = [
            ("a", "memory_up", "memory_up", "refused for a, b"),
            ("a", "ip_up", "memory_up", "restart flip on b"),
            ("a", "ip_up", "ip_up", ""),
            // It is not this change that needs them.
            ("a", "memory_up", "ip_up", ""),
            ("c", "memory_up", "memory_up", "refused for a, b"),
            ("c", "ip_up", "ip_up", ""),
        ];
        for (me, started, running, expected) in table {
            let actual = answer(&config(me, started), &config(me, running), &config(me, "ip_up"));
            assert_eq!(actual, expected, "{me} {started} {running}");
        }
    }

    #[test]
    fn a_voter_that_gets_addresses_is_named_wherever_the_edit_is_made() {
        for (me, expected) in [("a", "restart flip on c"), ("c", "refused for c")] {
            let running = config(me, "ip_up");
            let mut wanted = running.clone();
            wanted.servers[2].systems.push(0);
            assert_eq!(answer(&running, &running, &wanted), expected, "{me}");
        }
    }
}
