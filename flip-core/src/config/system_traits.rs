//! The ways in which the node treats a service differently from other items. Each rule asks one
//! named question here, and never looks at the flags of a script itself.
//!
//! These are the answers for a system of each kind with the defaults. `script` is a user's
//! script without flags, with `"isolated": "drop"`.
//!
//! | question | ip | run | library | script | services |
//! | --- | --- | --- | --- | --- | --- |
//! | `is_service` | - | - | - | - | yes |
//! | `bans_failed_holders` | - | - | - | - | yes |
//! | `arrives_when_starting` | - | - | - | - | yes |
//! | `is_up_after_alive` | - | - | - | - | yes |
//! | `skips_repair_when_paused` | - | - | - | - | yes |
//! | `checks_only_on_holder` | - | - | - | - | yes |
//! | `outlasts_verdict` | - | - | - | - | yes |
//! | `waits_for_former_items` | - | - | - | yes | yes |
//! | `is_redefined_in_place` | - | - | - | - | yes |
//! | `has_preflight_of_resources` | - | - | - | - | yes |
//! | `probes_before_start` | - | - | - | - | yes |
//! | `keeps_what_works` | - | - | - | - | yes |
//! | `reports_starts` | - | - | - | - | yes |
//!
//! A user's script with `runs_services = true` gets a "yes" in the first six rows. Any script gets
//! one for `outlasts_verdict` by a `stop_timeout`, which only `services` has by default.

use super::{Item, ReleaseMechanism, System, SystemKind};

impl System {
    /// Returns whether messages speak of its items as services, which an edit restarts.
    pub(crate) const fn is_service(&self) -> bool {
        self.hooks.runs_services
    }

    /// Returns whether an item stays away from a server on which it has failed. A replicated item
    /// can be tried again there without stopping it anywhere else.
    pub(crate) fn bans_failed_holders(&self) -> bool {
        self.is_service() && self.kind == SystemKind::Shard
    }

    /// Returns whether `failback` counts an item as moved from the beginning of its start, which
    /// may outlast the reboot of its home.
    pub(crate) const fn arrives_when_starting(&self) -> bool {
        self.is_service()
    }

    /// Returns whether `alive` ends only when the item is up, so that an item which `observe`
    /// misses right afterwards has crashed.
    pub(crate) const fn is_up_after_alive(&self) -> bool {
        self.is_service()
    }

    /// Returns whether a paused item's lost address stays lost. Its repair would also start what an
    /// operator has stopped by hand.
    pub(crate) const fn skips_repair_when_paused(&self) -> bool {
        self.is_service()
    }

    /// Returns whether an item's own checks can succeed only on its holder, because flip starts
    /// there what they test.
    pub(crate) const fn checks_only_on_holder(&self) -> bool {
        self.is_service()
    }

    /// Returns whether a new or changed item waits until the items that the same edit has ended are
    /// stopped (rule R16). flip cannot know which resources the items of a script share.
    pub(crate) fn waits_for_former_items(&self) -> bool {
        self.release == ReleaseMechanism::Hook && !self.trial
    }

    /// Returns whether an edit restarts an item only from the first resource that differs, while
    /// the item keeps its lease.
    pub(crate) const fn is_redefined_in_place(&self) -> bool {
        self.hooks.runs_groups
    }

    /// Returns whether the servers try an edited item's resources before the edit is made.
    pub(crate) const fn has_preflight_of_resources(&self) -> bool {
        self.hooks.runs_groups
    }

    /// Returns whether the servers look for running copies of a new resource before flip starts it.
    /// A replicated item belongs on all of them.
    pub(crate) fn probes_before_start(&self) -> bool {
        self.hooks.runs_groups && self.kind == SystemKind::Shard && !self.trial
    }

    /// Returns whether an item that has failed on all servers stays on the last one, with the
    /// resources that work.
    pub(crate) fn keeps_what_works(&self) -> bool {
        self.hooks.runs_groups && self.kind == SystemKind::Shard
    }

    /// Returns whether the driver says when a resource is starting, so that no check judges that.
    pub(crate) const fn reports_starts(&self) -> bool {
        self.hooks.runs_groups
    }
}

impl Item {
    /// Returns whether the item stays on a server that was declared down, if that server is back
    /// before its lease ends. A move would be the longer outage.
    pub(crate) fn outlasts_verdict(&self) -> bool {
        self.stop_timeout.is_some()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::config::scripts::{RUNS_GROUPS, RUNS_SERVICES};
    use crate::config::{
        self, ConfigOverrides, ConfigSource, EMBEDDED, NamedScript, RUN_HANDLERS, ScriptFileStatus, System,
    };

    /// Loads a system of the kind that a column of the table names.
    fn system_of(kind: &str) -> System {
        let (run_up, run_down) = RUN_HANDLERS;
        let address = |item: Value| ("ip", json!({"config": {"interface": "eth0"}, "data": [item]}));
        let (name, system) = match kind {
            "ip" => address(json!("10.0.0.50")),
            "run" => ("run", json!({"data": ["x"]})),
            "library" => {
                ("s", json!({"alive": run_up, "down": run_down, "config": {EMBEDDED: true}, "data": ["x"]}))
            }
            "services" => ("services", json!({"data": [{"name": "x", "unit": "x"}]})),
            script => ("s", json!({"alive": script, "down": script, "isolated": "drop", "data": ["x"]})),
        };
        let servers = ["a", "b", "c"].into_iter().zip(1..);
        let servers = servers.map(|(id, n)| (id, json!({"ip": format!("10.0.0.{n}"), "systems": [name]})));
        let text = json!({
            "key": "ab".repeat(32),
            "servers": Value::from_iter(servers), "cluster": {"system": {name: system}},
        });

        let flags = ["alive", "down", RUNS_SERVICES, RUNS_GROUPS].map(str::to_owned);
        let scripts = [("script", 2), ("services_up", 4), ("services_down", 4)]
            .map(|(name, count)| NamedScript { name, found: ScriptFileStatus::Functions(&flags[..count]) });
        let overrides = ConfigOverrides { id: Some("a"), scripts: &scripts, ..ConfigOverrides::default() };
        let loaded = config::load(&ConfigSource { file: kind, text: &text.to_string() }, &overrides);
        loaded.unwrap().config.systems[0].clone()
    }

    fn answer(question: &str, system: &System) -> bool {
        match question {
            "is_service" => system.is_service(),
            "bans_failed_holders" => system.bans_failed_holders(),
            "arrives_when_starting" => system.arrives_when_starting(),
            "is_up_after_alive" => system.is_up_after_alive(),
            "skips_repair_when_paused" => system.skips_repair_when_paused(),
            "checks_only_on_holder" => system.checks_only_on_holder(),
            "outlasts_verdict" => system.items[0].outlasts_verdict(),
            "waits_for_former_items" => system.waits_for_former_items(),
            "is_redefined_in_place" => system.is_redefined_in_place(),
            "has_preflight_of_resources" => system.has_preflight_of_resources(),
            "probes_before_start" => system.probes_before_start(),
            "keeps_what_works" => system.keeps_what_works(),
            "reports_starts" => system.reports_starts(),
            other => panic!("the table has a question `{other}`"),
        }
    }

    #[test]
    fn the_table_has_the_answers_of_the_code() {
        let lines = include_str!("system_traits.rs").lines().filter_map(|line| line.strip_prefix("//! | "));
        let rows: Vec<Vec<_>> =
            lines.map(|line| line.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect()).collect();
        let [kinds, _rule, questions @ ..] = &rows[..] else { panic!("there is no table") };

        for (column, kind) in kinds.iter().enumerate().skip(1).filter(|(_, kind)| !kind.is_empty()) {
            let system = system_of(kind);
            for row in questions {
                assert_eq!(answer(row[0], &system), row[column] == "yes", "{} of {kind}", row[0]);
            }
        }
    }
}
