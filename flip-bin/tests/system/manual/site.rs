//! The hosts of the manual: machines with systemd and the package in 10.0.0.0/24, which keep their
//! disks through a loss of power. The client is also their gateway.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use flip_core::config::to_json;
use flip_tests::lab::{INTERFACE, Lab, Who};
use flip_tests::machine::{Disk, Machine, text};
use serde_json::Value;

use super::page::{Action, Start};
use crate::host::install::{PACKAGE, package};
use crate::support::in_repository;

/// The hosts have the addresses from 10.0.0.1 to this one.
const MAX_HOSTS: usize = 5;
const GATEWAY: &str = "10.0.0.254";
/// A step that takes longer hangs.
const STEP_TIMEOUT: &str = "150s";
const CONFIG: &str = "/etc/flip/cluster.json";

pub struct Site {
    /// By name. They end before the lab and the shared folder do.
    hosts: BTreeMap<String, Host>,
    /// For each item that is no address, a command that succeeds on a host where the item runs.
    pub observers: BTreeMap<String, String>,
    pub age: Age,
    pub lab: Lab,
    /// `/shared` of all hosts.
    shared: tempfile::TempDir,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Age {
    New,
    /// Its holders have failed once.
    Tested,
    /// It has no hold-down.
    Old,
}

struct Host {
    /// Its number in the lab.
    position: usize,
    /// None while it has no power.
    machine: Option<Machine>,
    disk: Disk,
}

impl Site {
    pub fn new(start: Start) -> Result<Self> {
        let shared = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        fs::write(shared.path().join(PACKAGE), package())?;
        fs::copy(in_repository("flip-bin/tests/system/manual/helpers.sh"), shared.path().join("helpers.sh"))?;

        let mut site = Self {
            hosts: BTreeMap::new(),
            observers: BTreeMap::new(),
            age: Age::New,
            lab: Lab::new(MAX_HOSTS)?,
            shared,
        };
        site.configure(Who::Client, &format!("ip address add {GATEWAY}/24 dev {INTERFACE}"))?;

        let names = if start == Start::Pair { &["web1", "web2"][..] } else { &["web1", "web2", "vote"] };
        for (position, name) in names.iter().enumerate() {
            site.add_host(name, position)?;
        }
        if start != Start::Nothing {
            site.run("all", "install_flip")?;
            site.run(
                "web1",
                if start == Start::Pair { "init_cluster" } else { "init_cluster --arbiter vote=10.0.0.3" },
            )?;
            site.run(&names[1..].join(" "), "type_printed")?;
            site.run("web1", "add_notify_program")?;
        }
        Ok(site)
    }

    /// Returns the names of the hosts that have power.
    pub fn running(&self) -> Vec<String> {
        self.hosts.iter().filter(|(_, host)| host.machine.is_some()).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the number of a host in the lab.
    pub fn position(&self, name: &str) -> Result<usize> {
        Ok(self.hosts.get(name).with_context(|| format!("there is no host {name}"))?.position)
    }

    /// Returns the name of the host with a number in the lab.
    pub fn name_at(&self, position: usize) -> Option<String> {
        self.hosts.iter().find(|(_, host)| host.position == position).map(|(name, _)| name.clone())
    }

    /// Real tasks are weeks apart. Here a server fails twice a minute, and its hold-down would soon
    /// double to five minutes. So only the first task on a cluster has one.
    pub fn let_weeks_pass(&mut self) -> Result<()> {
        if self.age == Age::Tested {
            self.edit_file(r#"{"mature": 0}"#)?;
            self.run("web1", "flip reload")?;
            self.age = Age::Old;
        }
        Ok(())
    }

    pub fn perform(&mut self, action: &Action) -> Result<()> {
        match action {
            Action::Type { hosts, block } => self.type_block(hosts, block),
            Action::Run { hosts, commands, input } => {
                fs::write(self.shared.path().join("block"), input)?;
                self.run(hosts, &format!("{{ {commands}\n}} </shared/block")).map(drop)
            }
            Action::Edit(json) => self.edit_file(json),
            Action::Observe { item, test } => {
                self.observers.insert(item.clone(), test.clone());
                Ok(())
            }
            Action::NewHost { name, address } => {
                let last: usize = address.strip_prefix("10.0.0.").context("not in 10.0.0.0/24")?.parse()?;
                self.add_host(name, last - 1)?;
                self.run(name, "install_flip").map(drop)
            }
            Action::PowerOff(hosts) => self.select(hosts).iter().try_for_each(|name| self.power_off(name)),
            Action::PowerOn(name) => self.power_on(name),
            Action::AwaitReboot(name) => {
                self.take_machine(name)?.wait_until_off()?;
                self.clear_kernel(self.position(name)?)?;
                self.power_on(name)
            }
        }
    }

    /// Runs commands with the functions of `helpers.sh`, and returns their output.
    pub fn run(&self, hosts: &str, commands: &str) -> Result<String> {
        let script = format!("set -e; . /shared/helpers.sh\n{commands}");
        self.select(hosts).iter().map(|name| self.shell(name, &script, commands)).collect()
    }

    /// Types a block, of which each line has to succeed. `type_printed` can then use its output.
    fn type_block(&self, hosts: &str, block: &str) -> Result<()> {
        // A reader has none of the other helpers.
        const DEFINE_SUDO: &str = r#"eval "$(. /shared/helpers.sh; declare -f sudo)""#;

        let lines = block.replace("\\\n", "");
        let checked = lines.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
        // `set -e` would miss the first command of `a && b`.
        let checked: String = checked.map(|line| format!("{{ {line}\n}} || exit\n")).collect();

        for name in self.select(hosts) {
            let output = self.shell(&name, &format!("{DEFINE_SUDO}\n{checked}"), block)?;
            fs::write(self.shared.path().join("printed"), output)?;
        }
        Ok(())
    }

    fn shell(&self, name: &str, script: &str, shown: &str) -> Result<String> {
        let machine = self.hosts.get(name).and_then(|host| host.machine.as_ref());
        let machine = machine.with_context(|| format!("{name} does not run"))?;

        fs::write(self.shared.path().join("step.sh"), script)?;
        let output = machine.run(&format!("exec timeout {STEP_TIMEOUT} bash /shared/step.sh"))?;
        ensure!(output.status.success(), "{name}# {}\n{}{}", shown.trim(), text(&output), output.status);
        Ok(text(&output))
    }

    /// Returns the hosts that some words name. Of those with power, `holders` are all but `vote`.
    fn select(&self, words: &str) -> Vec<String> {
        match words {
            "all" => self.running(),
            "holders" => self.running().into_iter().filter(|name| name != "vote").collect(),
            names => names.split(' ').map(str::to_owned).collect(),
        }
    }

    fn edit_file(&self, json: &str) -> Result<()> {
        let mut config =
            to_json(&self.run("web1", &format!("cat {CONFIG}"))?).context("the file is no JSON")?;
        merge(&mut config, to_json(json).context("the edit is no JSON")?);

        fs::write(self.shared.path().join("edited"), format!("{config:#}"))?;
        self.run("web1", &format!("cat /shared/edited >{CONFIG}")).map(drop)
    }

    fn add_host(&mut self, name: &str, position: usize) -> Result<()> {
        let is_replaced = |other: &String, host: &Host| other == name || host.position == position;
        for old in self.running() {
            if is_replaced(&old, &self.hosts[&old]) {
                self.power_off(&old)?;
            }
        }
        self.hosts.retain(|other, host| !is_replaced(other, host));

        self.hosts.insert(name.to_owned(), Host { position, machine: None, disk: Disk::new(&self.lab)? });
        self.power_on(name)?;
        self.run(name, "set_up_host").map(drop)
    }

    pub fn power_on(&mut self, name: &str) -> Result<()> {
        let position = self.position(name)?;
        self.lab.plug(position)?;
        let network = format!(
            "ip address flush dev {INTERFACE} scope global
             ip address add 10.0.0.{}/24 dev {INTERFACE}
             ip route replace default via {GATEWAY}",
            position + 1
        );
        self.configure(Who::Host(position), &network)?;

        let host = self.hosts.get_mut(name).context("it has a position")?;
        host.machine =
            Some(Machine::boot_from(&self.lab, position, name, &host.disk, Some(self.shared.path()))?);
        Ok(())
    }

    pub fn power_off(&mut self, name: &str) -> Result<()> {
        let position = self.position(name)?;
        self.take_machine(name)?.power_off()?;
        self.clear_kernel(position)
    }

    fn take_machine(&mut self, name: &str) -> Result<Machine> {
        let machine = self.hosts.get_mut(name).and_then(|host| host.machine.take());
        machine.with_context(|| format!("{name} does not run"))
    }

    /// The network namespace of a host outlives its machine.
    fn clear_kernel(&self, position: usize) -> Result<()> {
        self.lab.unplug(position)?;
        let flush = format!("ip address flush dev {INTERFACE} scope global; nft flush ruleset");
        self.configure(Who::Host(position), &flush)
    }

    fn configure(&self, who: Who, commands: &str) -> Result<()> {
        let output = self.lab.command(who, "sh")?.args(["-ec", commands]).output()?;
        ensure!(output.status.success(), "{commands}: {}", text(&output));
        Ok(())
    }

    /// Returns what the hosts say, for the report of a failure.
    pub fn logs(&self) -> String {
        let log = |name: &String| self.run(name, "report").unwrap_or_else(|error| error.to_string());
        self.running().iter().map(|name| format!("\n==== {name}\n{}", log(name))).collect()
    }
}

/// Adds a page's example to a config. The items that are there stay.
fn merge(config: &mut Value, edit: Value) {
    let (Value::Object(config), Value::Object(edit)) = (config, edit) else { return };
    for (key, value) in edit {
        match (config.get_mut(&key), value) {
            (Some(Value::Array(items)), Value::Array(more)) if key == "data" => items.extend(more),
            (Some(inner @ Value::Object(_)), value @ Value::Object(_)) => merge(inner, value),
            (_, value) => drop(config.insert(key, value)),
        }
    }
}
