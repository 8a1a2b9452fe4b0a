//! The role in `examples/ansible`, run by ansible-core against machines with systemd, while a client counts.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use flip_tests::lab::{Lab, Who, host_ip, vip};
use flip_tests::machine::{Machine, text};
use flip_tests::probe::{Probe, wait_held};

use super::install::{PACKAGE, package};
use crate::support::{TIMEOUT, flip, in_repository};

const NAMES: [&str; 5] = ["web1", "web2", "vote", "web3", "web4"];

/// Stands in for ssh, which the machines do not have. Its last arguments are the host, which is the number
/// of a machine's first process here, and the command.
const SSH: &str = r#"#!/bin/bash
exec nsenter --all --target "${@: -2:1}" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root sh -c "${@: -1}"
"#;

/// A copy of the example, with the files that its user adds.
struct Controller {
    dir: tempfile::TempDir,
}

impl Controller {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let copied =
            Command::new("cp").arg("-rT").arg(in_repository("examples/ansible")).arg(dir.path()).status();
        assert!(copied.unwrap().success());
        let made =
            Command::new(flip()).args(["keygen", "--out"]).arg(dir.path().join("key")).output().unwrap();
        assert!(made.status.success(), "{}", text(&made));

        fs::write(dir.path().join(PACKAGE), package()).unwrap();
        fs::write(dir.path().join("ssh"), SSH).unwrap();
        fs::set_permissions(dir.path().join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        Self { dir }
    }

    fn set_inventory(&self, machines: &[Option<Machine>], hosts: &[usize]) {
        let mut inventory = "[flip]\n".to_owned();
        for n in hosts.iter().copied() {
            let (name, ip) = (NAMES[n], host_ip(Who::Host(n)));
            let init = machines[n].as_ref().unwrap().init();
            let systems = if name == "vote" { "flip_systems=[]" } else { "" };
            writeln!(inventory, "{name} flip_ip={ip} {systems} ansible_host={init}").unwrap();
        }
        fs::write(self.dir.path().join("inventory.ini"), inventory).unwrap();
    }

    fn set_addresses(&self, count: usize) {
        let example = fs::read_to_string(in_repository("examples/ansible/group_vars/flip.yml")).unwrap();
        let mut variables = example.split("      - ").next().unwrap().to_owned();
        for n in 0..count {
            writeln!(variables, "      - {}", vip(n)).unwrap();
        }
        fs::write(self.dir.path().join("group_vars/flip.yml"), variables).unwrap();
    }

    /// Runs a playbook. Returns its recap.
    fn play(&self, playbook: &str) -> String {
        let out = self.try_play(playbook, &[]);
        assert!(out.status.success(), "{playbook}:\n{}", text(&out));
        text(&out).split("PLAY RECAP").last().unwrap().to_owned()
    }

    fn try_play(&self, playbook: &str, options: &[&str]) -> Output {
        let mut command = Command::new("ansible-playbook");
        command.current_dir(self.dir.path()).stdin(Stdio::null());
        // A machine of the lab cannot reboot.
        command.args(["-i", "inventory.ini", playbook, "-e", r#"{"flip_reboot": false}"#]);
        command.args(["-e", "ansible_python_interpreter=/usr/bin/python3", "-u", "root"]);
        command.env("ANSIBLE_SSH_EXECUTABLE", self.dir.path().join("ssh"));
        command.env("ANSIBLE_SSH_TRANSFER_METHOD", "piped").env("ANSIBLE_PIPELINING", "true");
        command.env("HOME", self.dir.path()).env("LC_ALL", "C.UTF-8");

        command.args(options).output().unwrap()
    }
}

#[test]
#[ignore = "long, because Ansible takes minutes"]
fn the_role_takes_a_cluster_through_its_first_year() {
    let lab = Lab::new(NAMES.len()).unwrap();
    let boot = |(n, name)| Some(Machine::boot(&lab, n, name).unwrap());
    let mut machines: Vec<_> = NAMES.into_iter().enumerate().map(boot).collect();
    let controller = Controller::new();

    controller.set_inventory(&machines, &[0, 1, 2]);
    controller.set_addresses(2);
    controller.play("site.yml");
    let probe = Probe::start(&lab, vip(0), Duration::from_millis(20)).unwrap();
    probe.wait_answered(TIMEOUT).unwrap();
    let installed = probe.mark();

    let recap = controller.play("site.yml");
    assert_eq!(recap.matches("changed=0 ").count(), 3, "{recap}");

    machines[0].as_ref().unwrap().type_in("flip system set ip failback=never").unwrap();
    controller.set_addresses(3);
    controller.play("site.yml");
    wait_held(&lab, vip(2), TIMEOUT, |hosts| hosts.len() == 1).unwrap();

    controller.play("patch.yml");

    controller.set_inventory(&machines, &[0, 1, 2, 3]);
    controller.play("site.yml");
    machines[3].as_ref().unwrap().type_in("flip status --wait 50").unwrap();
    let planned = probe.mark();

    lab.unplug(1).unwrap();
    machines[1].take().unwrap().power_off().unwrap();
    controller.set_inventory(&machines, &[0, 4, 2, 3]);
    controller.play("site.yml");
    let newest = machines[4].as_ref().unwrap();
    let status = newest.type_in("flip status --wait 50").unwrap();
    assert!(status.contains("4 of 4 members"), "{status}");
    assert!(newest.type_in("flip export").unwrap().contains(r#""failback": "never""#));

    let recap = controller.play("site.yml");
    assert_eq!(recap.matches("changed=0 ").count(), 4, "{recap}");

    let report = probe.stop().unwrap();
    let outage = report.outage(installed, planned);
    println!("{} of {} requests were lost; before the death, for {outage:?}", report.lost(), report.sent());
    assert!(outage < Duration::from_millis(500), "a planned step has caused a failover: {outage:?}");
}

#[test]
#[ignore = "long, because Ansible takes minutes"]
fn a_canary_with_a_wrong_interface_fails_and_costs_no_request() {
    let lab = Lab::new(3).unwrap();
    let machines: Vec<_> = (0..3).map(|n| Some(Machine::boot(&lab, n, NAMES[n]).unwrap())).collect();
    let controller = Controller::new();
    controller.set_inventory(&machines, &[0, 1, 2]);
    controller.set_addresses(2);
    controller.play("site.yml");
    machines[0].as_ref().unwrap().type_in("flip status --wait 50").unwrap();

    let probes = [0, 1].map(|n| Probe::start(&lab, vip(n), Duration::from_millis(20)).unwrap());
    probes.iter().for_each(|probe| probe.wait_answered(TIMEOUT).unwrap());
    let variables = controller.dir.path().join("group_vars/flip.yml");
    fs::write(&variables, fs::read_to_string(&variables).unwrap().replace("eth0", "ens3")).unwrap();

    let out = controller.try_play("site.yml", &["--limit", "web2"]);
    assert!(!out.status.success() && text(&out).contains("no server could hold"), "{}", text(&out));
    let installed = machines[1].as_ref().unwrap().type_in("cat /etc/flip/cluster.json").unwrap();
    assert!(!installed.contains("ens3"), "{installed}");

    for probe in probes {
        let report = probe.stop().unwrap();
        println!("{} of {} requests were lost", report.lost(), report.sent());
        assert_eq!(report.lost(), 0);
    }
}
