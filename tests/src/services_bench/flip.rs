//! The database under flip, with the commands of docs/services.md and docs/upgrade.md.

use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};

use super::{ARBITER, Manager, Resources, TUNED_MONITOR_INTERVAL};
use crate::lab::{Who, host_ip, vip};
use crate::local::{KEY, name};
use crate::machine::Machine;
use crate::services::install_flip;

pub(super) struct Flip<'a> {
    pub(super) program: &'a Path,
    pub(super) resources: Resources,
    pub(super) is_tuned: bool,
}

impl Flip<'_> {
    fn config(&self, group: &[Value]) -> Value {
        let mut system = json!({ "data": [{ "name": "shop", "group": group, "ip": vip(0) }] });
        if self.is_tuned {
            // About twice what a stop takes, as the manual advises.
            system["stop_timeout"] = match self.resources {
                Resources::Units => json!("1s"),
                Resources::Agents => json!("3s"),
            };
            system["observe_interval"] = json!(TUNED_MONITOR_INTERVAL.as_millis());
        }

        let mut config = json!({ "key": KEY, "cluster": { "system": { "services": system } } });
        for host in 0..3 {
            let systems: &[&str] = if host == ARBITER { &[] } else { &["services"] };
            config["servers"][name(host)] = json!({ "ip": host_ip(Who::Host(host)), "systems": systems });
        }
        config
    }
}

impl Manager for Flip<'_> {
    fn start(&self, machines: &[Machine], group: &[Value]) -> Result<()> {
        for machine in machines {
            install_flip(machine, self.program, &self.config(group))?;
            machine
                .type_in("systemctl enable --now flip-host@services && systemctl start --no-block flip")?;
        }
        Ok(())
    }

    fn settle(&self, machines: &[Machine]) -> Result<()> {
        machines.iter().try_for_each(|machine| machine.type_in("flip status --wait 120").map(drop))
    }

    fn move_to(&self, machines: &[Machine], host: usize) -> Result<()> {
        machines[ARBITER].type_in(&format!("flip move shop {}", name(host))).map(drop)
    }

    fn upgrade(&self, machines: &[Machine], order: [usize; 3]) -> Result<()> {
        for host in order {
            machines[host].type_in("systemctl restart flip && flip status --wait 120")?;
        }
        Ok(())
    }
}
