//! From the package to a moving address: the quick start of `docs/start.md`, and the unit, on
//! machines with a systemd of their own.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use flip_tests::lab::{INTERFACE, Lab, Who, host_ip, vip};
use flip_tests::machine::{Machine, text};
use flip_tests::probe::{Holders, wait_held};
use flip_tests::until::until;
use rustix::fs::{FlockOperation, flock};

use crate::support::{TIMEOUT, flip, in_repository};

pub const PACKAGE: &str = concat!("flip-cluster_", env!("CARGO_PKG_VERSION"), "_amd64.deb");

/// Returns the Debian package of the tested program, or the one that `FLIP_PACKAGE` names.
pub fn package() -> Vec<u8> {
    if let Some(made) = std::env::var_os("FLIP_PACKAGE") {
        return fs::read(made).unwrap();
    }

    // Each test is a process of its own, and making the package takes most of their processor time.
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let lock = fs::File::create(cache.join("package.lock")).unwrap();
    flock(&lock, FlockOperation::LockExclusive).unwrap();

    let run = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    if fs::read_to_string(cache.join("package.run")).ok().as_ref() != Some(&run) {
        fs::write(cache.join(PACKAGE), make_package()).unwrap();
        fs::write(cache.join("package.run"), run).unwrap();
    }
    fs::read(cache.join(PACKAGE)).unwrap()
}

fn make_package() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("flip");
    // The symbols are some hundred megabytes.
    let stripped = Command::new("strip").arg("-o").arg(&program).arg(flip()).status();
    assert!(stripped.is_ok_and(|status| status.success()), "strip");
    let mut command = Command::new(in_repository("scripts/package"));
    command.arg("--program").arg(&program).arg("--output").arg(dir.path());
    let out = command.env("DPKG_DEB_COMPRESSOR_TYPE", "none").output().unwrap();
    assert!(out.status.success(), "{}", text(&out));
    fs::read(dir.path().join(PACKAGE)).unwrap()
}

/// Returns the blocks of code in a section of a page, without their indent, and with the addresses
/// of the lab.
fn typed(page: &str, section: &str) -> Vec<String> {
    let page = fs::read_to_string(in_repository(page)).unwrap();
    let (_, after) = page.split_once(&format!("## {section}\n")).expect("the section");
    let section = after.split("\n## ").next().unwrap();
    let blocks = section.split("```").skip(1).step_by(2);
    let lab =
        |text: &str| text.replace("10.0.0.50", &vip(0).to_string()).replace("10.0.0.51", &vip(1).to_string());
    let addresses = |text: &str| {
        (0..3).fold(lab(text), |text, n| {
            text.replace(&format!("=10.0.0.{} ", n + 1), &format!("={} ", host_ip(Who::Host(n))))
        })
    };
    blocks
        .map(|block| {
            let lines = block.lines().skip(1).map(|line| line.strip_prefix("   ").unwrap_or(line));
            addresses(&lines.collect::<Vec<_>>().join("\n"))
        })
        .collect()
}

#[test]
#[ignore = "interop"]
fn a_new_user_gets_a_moving_address_by_the_quick_start() {
    let package = package();
    let lab = Lab::new(3).unwrap();
    let boot = |(n, name)| Machine::boot(&lab, n, name).unwrap();
    let mut machines: Vec<_> = ["web1", "web2", "vote"].into_iter().enumerate().map(boot).collect();
    let begun = Instant::now();
    let [install, first_steps, status, shown, check] = &typed("docs/start.md", "Quick start")[..] else {
        panic!("the quick start has other steps than before")
    };
    for machine in &machines {
        machine.write(&format!("/root/{PACKAGE}"), &package).unwrap();
        machine.type_in(install).unwrap();
    }

    let printed = machines[0].type_in(first_steps).unwrap();
    let (_, on_others) = printed.split_once("On web2, vote,").expect(&printed);
    let commands: Vec<_> = on_others.lines().filter(|line| line.starts_with("  ")).collect();
    assert_eq!(commands.len(), 2, "{printed}");
    for machine in &machines[1..] {
        for command in &commands {
            machine.type_in(command).unwrap();
        }
    }

    let healthy = || machines[2].run(status).is_ok_and(|out| out.status.success());
    until("all is well", TIMEOUT, || text(&machines[2].run(status).unwrap()), healthy);
    let table = machines[2].type_in(status).unwrap();
    let columns = |text: &str| text.lines().find(|line| line.starts_with("SYSTEM")).map(str::to_owned);
    let words =
        |line: Option<String>| line.unwrap().split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(words(columns(&table)), words(columns(shown)), "{table}");

    // "Switch web1 off".
    wait_held(&lab, vip(0), TIMEOUT, |hosts| hosts.iter().eq([&0])).unwrap();
    lab.unplug(0).unwrap();
    machines.remove(0).power_off().unwrap();
    wait_held(&lab, vip(0), TIMEOUT, |hosts| hosts.iter().eq([&1])).unwrap();
    let took = begun.elapsed();
    println!("from the package to an address that moved: {took:?}");
    assert!(took < Duration::from_secs(300), "{took:?}");

    machines[0].type_in("systemd-run python3 -m http.server 80").unwrap();
    let type_check = || text(&machines[0].run(check).unwrap());
    until("the check is admitted", TIMEOUT, type_check, || type_check().contains("system ip changed"));
}

#[test]
#[ignore = "interop"]
fn the_package_has_a_sample_config_and_a_manual_without_dead_links() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(PACKAGE), package()).unwrap();
    let unpacked =
        Command::new("dpkg-deb").current_dir(dir.path()).args(["--extract", PACKAGE, "."]).status();
    assert!(unpacked.unwrap().success());

    let manual = dir.path().join("usr/share/doc/flip-cluster");
    assert!(fs::read_to_string(manual.join("cluster.sample.json")).unwrap().contains("\"servers\""));
    assert!(manual.join("docs/README.md").exists());
    assert_eq!(flip_tests::links::dead_links(&flip_tests::links::pages_in(&manual)), [""; 0]);
}

/// The config of keepalived on one of three servers, as its users write it.
fn keepalived(host: usize) -> String {
    let peers = (0..3).filter(|other| *other != host).map(|other| host_ip(Who::Host(other)).to_string());
    format!(
        "global_defs {{\n    router_id web{}\n}}\nvrrp_instance SHOP {{\n    interface {INTERFACE}\n    \
         virtual_router_id 51\n    priority {}\n    unicast_src_ip {}\n    unicast_peer {{\n        {}\n    }}\n    \
         virtual_ipaddress {{\n        {}\n    }}\n}}\n",
        host + 1,
        150 - 10 * host,
        host_ip(Who::Host(host)),
        peers.collect::<Vec<_>>().join("\n        "),
        vip(0),
    )
}

#[test]
#[ignore = "long, because it takes over a minute"]
fn a_user_of_keepalived_comes_over_by_the_docs_and_goes_back() {
    let [import, start, status, shown, outages, report, end, stop_old, begin, start_old] =
        &typed("docs/keepalived.md", "Trial")[..]
    else {
        panic!("a trial has other steps than before")
    };
    let package = package();
    let lab = Lab::new(3).unwrap();
    let names = ["web1", "web2", "web3"];
    let boot = |(n, name)| Machine::boot(&lab, n, name).unwrap();
    let machines: Vec<_> = names.into_iter().enumerate().map(boot).collect();
    for (n, machine) in machines.iter().enumerate() {
        machine.type_in("mkdir -p /etc/keepalived").unwrap();
        machine.write("/etc/keepalived/keepalived.conf", keepalived(n).as_bytes()).unwrap();
        machine.type_in(start_old).unwrap();
    }
    let is_on = |hosts: &[usize]| {
        let hosts = hosts.iter().copied().collect();
        wait_held(&lab, vip(0), TIMEOUT, |held| *held == hosts).unwrap();
    };
    is_on(&[0]);

    // Import, install, start.
    for machine in &machines {
        machine.write(&format!("/root/{PACKAGE}"), &package).unwrap();
        machine.type_in(&format!("apt install ./{PACKAGE}")).unwrap();
    }
    for (n, name) in names.into_iter().enumerate() {
        machines[0].type_in(&format!("mkdir {name}")).unwrap();
        machines[0].write(&format!("/root/{name}/keepalived.conf"), keepalived(n).as_bytes()).unwrap();
    }
    machines[0].type_in(import).unwrap();
    machines[0].type_in("flip keygen --out /etc/flip/key").unwrap();
    let [config, key] =
        ["cluster.json", "/etc/flip/key"].map(|file| machines[0].type_in(&format!("cat {file}")).unwrap());
    for machine in &machines {
        machine.type_in("umask 077; touch /etc/flip/key").unwrap();
        machine.write("/etc/flip/key", key.as_bytes()).unwrap();
        machine.write("/etc/flip/cluster.json", config.as_bytes()).unwrap();
        machine.type_in(&start.replace("enable --now", "enable --now --no-block")).unwrap();
    }
    let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>().join(" ");
    let has_row = |text: &str| words(text).contains(&words(shown.lines().last().unwrap()));
    let ask = |lines: &str| text(&machines[2].run(lines).unwrap());
    until("the trial runs", TIMEOUT, || ask(status), || has_row(&ask(status)));
    assert!(machines[2].run(status).unwrap().status.success(), "a trial is no trouble: {}", ask(status));

    // A failure, and the report.
    lab.unplug(0).unwrap();
    wait_held(&lab, vip(0), TIMEOUT, |held| held.contains(&1)).unwrap();
    lab.plug(0).unwrap();
    let says = |text: &str| {
        let heads = report.lines().next().unwrap();
        let nobody = |line: &str| line.starts_with("nobody") && !line.contains("  0.0 s  0.0 s");
        words(text).contains(&words(heads)) && text.lines().any(nobody)
    };
    until("the report has the failure", TIMEOUT, || ask(outages), || says(&ask(outages)));
    is_on(&[0]);
    until("all are well again", TIMEOUT, || ask(status), || has_row(&ask(status)));

    // flip takes over, and gives back. The command waits for what is typed on the servers.
    let said = || text(&machines[0].run("cat said").unwrap());
    let log = |machine: &Machine| {
        text(&machine.run("ip address; journalctl --no-pager -u keepalived -u flip").unwrap())
    };
    let all_said = || said() + &machines.iter().map(log).collect::<Vec<_>>().join("\n---\n");
    let change = |command: &str, on_all: &str| {
        machines[0].type_in(&format!("{{ {command}\necho ended with $?; }} > said 2>&1 &")).unwrap();
        until("it says what to do", TIMEOUT, said, || said().contains("Waiting"));
        assert!(said().contains(on_all.trim()), "{}", said());
        // Both stop and start wait for keepalived, so they run at the same moment.
        let on_all = format!("{{ {on_all}\n}} > /dev/null 2>&1 &");
        machines.iter().for_each(|machine| drop(machine.type_in(&on_all).unwrap()));
        until("the change is over", TIMEOUT, all_said, || said().contains("ended with 0"));
    };
    change(end, stop_old);
    is_on(&[0]);
    until("flip is well", TIMEOUT, || ask(status), || machines[2].run(status).unwrap().status.success());
    assert!(ask("flip holds SHOP; flip items").contains("active"), "{}", ask(status));
    change(begin, start_old);
    until("the trial runs again", TIMEOUT, || ask(status), || has_row(&ask(status)));
}

const CONFIG: &str = r#"{
    "key_file": "/etc/flip/key",
    USER
    "servers": { "one": { "ip": "HOST", "systems": ["ip", "leader"] } },
    "cluster": { "system": {
        "ip": { "config": { "interface": "eth0" }, "data": ["VIP"] },
        "leader": { "alive": "leader", "down": "leader", "data": ["reports"] },
    } },
}"#;

/// Tests all that the unit has to do, step by step on one machine.
#[test]
#[ignore = "interop"]
fn the_unit_does_what_the_page_says() {
    let lab = Lab::new(1).unwrap();
    let one = Machine::boot(&lab, 0, "one").unwrap();
    one.write(&format!("/root/{PACKAGE}"), &package()).unwrap();
    one.type_in(&format!("apt install ./{PACKAGE}")).unwrap();
    assert_eq!(
        one.type_in("systemd-analyze verify --man=no flip.service").unwrap(),
        "",
        "nothing to complain of"
    );

    let config =
        CONFIG.replace("HOST", &host_ip(Who::Host(0)).to_string()).replace("VIP", &vip(0).to_string());
    one.write("/etc/flip/cluster.json", config.replace("USER", "").as_bytes()).unwrap();
    one.type_in("flip keygen --out /etc/flip/key; mkdir /etc/flip/scripts").unwrap();
    let script = "return { alive = function(item) flip.log.warn('leads', item) end, down = function() end }";
    one.write("/etc/flip/scripts/leader.lua", script.as_bytes()).unwrap();
    let log = || one.type_in("journalctl --unit flip --no-pager").unwrap();
    let begins = |why: &str| {
        let out = one.run("systemctl restart flip").unwrap();
        assert!(out.status.success(), "{why}: {}\n{}", text(&out), log());
        one.type_in("flip status").unwrap();
    };
    begins("a script");
    let warnings = one.type_in("journalctl --unit flip --priority warning --no-pager --output cat").unwrap();
    assert!(warnings.contains("leads reports") && !warnings.contains(" INFO "), "{warnings}\n{}", log());

    one.type_in("flip system set ip 'config={\"secret_key\": \"TOPSECRET\"}'; flip events")
        .unwrap_or_default();
    assert!(!log().contains("TOPSECRET"), "{}", log());

    // After a crash, the address never leaves the host.
    until("a life that is no crash at the start", TIMEOUT, log, || {
        one.run("test $(($(date +%s) - $(stat -c %Y /var/lib/flip/one/generation))) -gt 10")
            .is_ok_and(|out| out.status.success())
    });
    let holders = Holders::start(&lab).unwrap();
    let killed = Instant::now();
    // Only the daemon crashes, not what it has started.
    one.type_in("systemctl kill --kill-who main --signal KILL flip").unwrap();
    let is_back = || one.run("flip holds reports").is_ok_and(|out| out.status.success());
    until("the daemon is back", TIMEOUT, log, is_back);
    let back = Instant::now();
    assert_eq!(holders.stop().unwrap().unheld(vip(0), killed, back), [], "{}", log());

    // Another user, and a reload that is refused.
    one.type_in("useradd --system --home-dir /var/lib/flip --shell /usr/sbin/nologin flip").unwrap();
    one.write("/etc/flip/cluster.json", config.replace("USER", "\"user\": \"flip\",").as_bytes()).unwrap();
    begins("a user");
    begins("a state dir that is the user's");
    one.type_in("systemctl reload flip").unwrap();
    one.write("/etc/flip/cluster.json", b"{").unwrap();
    assert!(!one.run("systemctl reload flip").unwrap().status.success(), "a refused config is reported");
    assert!(one.run("flip holds reports").unwrap().status.success(), "and the daemon goes on");

    // systemd does not restart a daemon whose config cannot be used.
    assert!(!one.run("systemctl restart flip").unwrap().status.success());
    let state = one.type_in("systemctl show flip --property ActiveState,ExecMainStatus,NRestarts").unwrap();
    let mut state: Vec<_> = state.lines().collect();
    state.sort_unstable();
    assert_eq!(state, ["ActiveState=failed", "ExecMainStatus=2", "NRestarts=0"], "{}", log());

    one.type_in("apt remove --yes flip-cluster").unwrap();
    assert!(!one.run("command -v flip").unwrap().status.success());
}
