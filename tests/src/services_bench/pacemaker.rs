//! The database under Debian's Pacemaker and Corosync.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::{ARBITER, MONITOR_INTERVAL, Manager, TIMEOUT, TUNED_MONITOR_INTERVAL};
use crate::lab::{Who, host_ip, vip};
use crate::local::name;
use crate::machine::Machine;
use crate::until::until;

pub(super) struct Pacemaker {
    pub(super) is_tuned: bool,
}

impl Pacemaker {
    fn corosync_config(&self) -> Result<String> {
        let token = if self.is_tuned { "token: 1000\n" } else { "" };
        let mut config = format!(
            "totem {{\nversion: 2\ncluster_name: lab\n{token}}}\nquorum {{\nprovider: corosync_votequorum\n}}\n\
             system {{\nmove_to_root_cgroup: no\n}}\nnodelist {{\n"
        );
        for node in 0..3 {
            let address = host_ip(Who::Host(node));
            writeln!(
                config,
                "node {{\nname: {}\nnodeid: {}\nring0_addr: {address}\n}}",
                name(node),
                node + 1
            )?;
        }
        Ok(config + "}\n")
    }

    /// Translates flip's `group`, and adds the address.
    fn group_xml(&self, group: &[Value]) -> Result<String> {
        let interval = if self.is_tuned { TUNED_MONITOR_INTERVAL } else { MONITOR_INTERVAL }.as_secs();
        let address = json!({ "agent": "IPaddr2", "params": { "ip": vip(0) } });

        let mut xml = r#"<group id="shop">"#.to_owned();
        for (id, resource) in group.iter().chain([&address]).enumerate() {
            let kind = match resource["unit"].as_str() {
                Some(unit) => format!(r#"class="systemd" type="{unit}""#),
                None => {
                    let agent = resource["agent"].as_str().context("a resource is a unit or an agent")?;
                    format!(r#"class="ocf" provider="heartbeat" type="{agent}""#)
                }
            };
            write!(xml, r#"<primitive id="r{id}" {kind}><instance_attributes id="r{id}-params">"#)?;
            for (key, value) in resource["params"].as_object().into_iter().flatten() {
                write!(xml, r#"<nvpair id="r{id}-{key}" name="{key}" value={value}/>"#)?;
            }
            let monitor = format!(r#"<op id="r{id}-monitor" name="monitor" interval="{interval}s"/>"#);
            write!(xml, "</instance_attributes><operations>{monitor}</operations></primitive>")?;
        }
        Ok(xml + "</group>")
    }
}

/// Waits until this machine's Pacemaker has a leader, and has heard from all three nodes.
fn wait_for_members(machine: &Machine) {
    let has_members =
        "sleep 0.5; crm_mon -1 >mon && grep 'with quorum' mon && ! grep -iE 'offline|unclean|pending' mon";
    let shown = || machine.type_in("cat mon").unwrap_or_default();
    until("Pacemaker has all its nodes", TIMEOUT, shown, || machine.type_in(has_members).is_ok());
}

impl Manager for Pacemaker {
    fn start(&self, machines: &[Machine], group: &[Value]) -> Result<()> {
        for machine in machines {
            machine.write("/etc/corosync/corosync.conf", self.corosync_config()?.as_bytes())?;
            machine.type_in("systemctl start pacemaker")?;
        }

        // With stickiness, the group does not fail back, like a service of flip.
        let arbiter = &machines[ARBITER];
        wait_for_members(arbiter);
        arbiter.write("/root/group.xml", self.group_xml(group)?.as_bytes())?;
        arbiter.type_in(
            "crm_attribute --name stonith-enabled --update false && crm_standby --update on &&
             crm_attribute --type rsc_defaults --name resource-stickiness --update 100 &&
             cibadmin --create --scope resources --xml-file group.xml",
        )?;
        Ok(())
    }

    fn settle(&self, machines: &[Machine]) -> Result<()> {
        machines.iter().for_each(wait_for_members);
        machines[ARBITER].type_in("crm_resource --wait --timeout 120s").map(drop)
    }

    fn move_to(&self, machines: &[Machine], host: usize) -> Result<()> {
        let arbiter = &machines[ARBITER];
        arbiter.type_in(&format!("crm_resource --move --resource shop --node {}", name(host)))?;
        self.settle(machines)?;
        arbiter.type_in("crm_resource --clear --resource shop").map(drop)
    }

    fn upgrade(&self, machines: &[Machine], order: [usize; 3]) -> Result<()> {
        let set_maintenance = |is_on: bool| {
            machines[ARBITER].type_in(&format!("crm_attribute --name maintenance-mode --update {is_on}"))?;
            self.settle(machines)
        };

        set_maintenance(self.is_tuned)?;
        for host in order {
            machines[host].type_in("systemctl stop pacemaker corosync && systemctl start pacemaker")?;
            self.settle(machines)?;
        }
        set_maintenance(false)
    }
}
