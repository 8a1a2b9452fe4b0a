//! The table "When it went wrong" of `docs/troubleshooting.md`. Each test causes the mishap of a
//! row, types the row's commands into a shell, and asks the kernels where the addresses are.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{Who, vip};
use flip_tests::probe::wait_held;
use flip_tests::sites::Sites;
use flip_tests::until::until;
use serde_json::json;

use crate::support::run::Run;
use crate::support::{FLIP, TIMEOUT, flip, in_repository};

/// The names and addresses of the page, and those of the lab.
const LAB_NAMES: [(&str, &str); 8] = [
    ("web2", "h1"),
    ("web3", "h2"),
    ("vote", "h2"),
    ("web4", "h3"),
    ("dc-2", "b"),
    ("dc-3", "c"),
    ("10.0.0.50", "10.77.0.200"),
    ("10.0.0.", "10.77.0."),
];

/// Returns the rows of the table: what happened, and what fixes it.
fn rows() -> Vec<(String, String)> {
    let page = fs::read_to_string(in_repository("docs/troubleshooting.md")).unwrap();
    let (_, after) = page.split_once("| what happened | what fixes it |\n| --- | --- |\n").unwrap();
    let cells = after.lines().map_while(|line| line.strip_prefix("| ")?.split_once(" | "));
    cells.map(|(mishap, fix)| (mishap.to_owned(), fix.to_owned())).collect()
}

/// Returns the pieces of code in the fix for a mishap, with the names of the lab.
fn code<const N: usize>(mishap: &str) -> [String; N] {
    let (_, fix) = rows().into_iter().find(|row| row.0 == mishap).expect(mishap);
    let fix = LAB_NAMES.iter().fold(fix, |fix, (on_page, in_lab)| fix.replace(on_page, in_lab));
    let pieces: Vec<_> = fix.split('`').skip(1).step_by(2).map(str::to_owned).collect();
    pieces.try_into().expect(mishap)
}

/// Starts a healthy cluster with one address for each host.
fn start(hosts: usize) -> Cluster {
    let cluster = Cluster::start(ClusterSpec::new(hosts, hosts, "balanced"), flip()).unwrap();
    assert_recovers(&cluster);
    cluster
}

/// The directory that a daemon gets as `--state-dir`.
fn state_dir(cluster: &Cluster, n: usize) -> PathBuf {
    cluster.socket(n).parent().unwrap().to_owned()
}

/// Types a line on the first host. Returns whether it succeeded, and its output.
fn try_typing(cluster: &Cluster, line: &str) -> (bool, String) {
    let script = format!(r#"exec 2>&1; flip() {{ "$FLIP" "$@" --id h0 --socket "$SOCKET"; }}; {line}"#);
    let mut sh = cluster.lab().command(Who::Host(0), "sh").unwrap();
    let output = sh.args(["-c", &script]).env("FLIP", FLIP).env("SOCKET", cluster.socket(0)).run();
    (output.is_ok(), output.stdout)
}

/// Types a line that has to succeed, and returns its output.
fn type_line(cluster: &Cluster, line: &str) -> String {
    let (has_succeeded, output) = try_typing(cluster, line);
    assert!(has_succeeded, "{line}: {output}\n{}", cluster.log(0));
    output
}

/// Waits until the running daemons are the only members and healthy, and each address of the first
/// config is on exactly one of their hosts.
fn assert_recovers(cluster: &Cluster) {
    let live = cluster.live();
    let is_whole = |status: &Status| status.healthy() && status.members.len() == live.len();
    cluster.wait_all(&live, TIMEOUT, |all| all.values().all(is_whole)).unwrap();
    let is_on_one = |hosts: &BTreeSet<usize>| live.iter().filter(|n| hosts.contains(n)).count() == 1;
    for address in cluster.spec().addresses() {
        wait_held(cluster.lab(), address, TIMEOUT, is_on_one).unwrap();
    }
}

fn wait_until_unheld(cluster: &Cluster) {
    wait_held(cluster.lab(), vip(0), TIMEOUT, BTreeSet::is_empty)
        .unwrap_or_else(|error| panic!("{error}\n{}", try_typing(cluster, "flip status").1));
}

/// Starts a daemon again, and waits until it sees a quorum. One that was removed has to join first.
fn restart(cluster: &mut Cluster, n: usize) {
    cluster.restart(n).unwrap();
    let has_quorum = || cluster.status(n).is_ok_and(|status| status.has_quorum);
    until("the daemon sees a quorum", TIMEOUT, || cluster.log(n), has_quorum);
}

fn lose_host(cluster: &mut Cluster, n: usize) {
    cluster.lab().unplug(n).unwrap();
    cluster.kill(n).unwrap();
}

fn remove_server(cluster: &mut Cluster, n: usize) {
    type_line(cluster, &format!("flip server remove {} --timeout 60", name(n)));
    cluster.wait_exit(n, TIMEOUT).unwrap();
    assert_recovers(cluster);
}

#[test]
#[ignore = "system"]
fn each_row_has_a_test() {
    assert!(!rows().is_empty());
    for (mishap, _) in rows() {
        assert!(include_str!("recovery.rs").contains(&format!("code(\"{mishap}\")")), "{mishap}");
    }
}

#[test]
#[ignore = "system"]
fn a_server_is_removed_by_mistake_and_then_lost() {
    let mut cluster = start(3);
    remove_server(&mut cluster, 2);
    let [add] = code("A server was removed by mistake.");
    type_line(&cluster, &add);
    restart(&mut cluster, 2);
    assert_recovers(&cluster);

    lose_host(&mut cluster, 2);
    let [remove] = code("A server is lost for good.");
    type_line(&cluster, &remove);
    assert_recovers(&cluster);
}

#[test]
#[ignore = "system"]
fn two_of_three_servers_are_lost() {
    let mut cluster = start(3);
    (1..3).for_each(|n| lose_host(&mut cluster, n));
    cluster.wait_for(0, TIMEOUT, |status| !status.has_quorum).unwrap();
    let [remove] = code("Two of three servers are lost for good.");
    type_line(&cluster, &remove);
    assert_recovers(&cluster);
}

#[test]
#[ignore = "long, because it takes over a minute"]
fn two_of_three_sites_are_lost() {
    let address = vip(10);
    let item = json!({ "ip": format!("{address}/24"), "global": true, "isolated": "drop", "prefer": "b" });
    let mut sites = Sites::start(flip(), &[item], &json!({})).unwrap();
    sites.join().unwrap();
    sites.held(address, |hosts| hosts.iter().any(|n| (3..6).contains(n))).unwrap();
    for n in 3..7 {
        sites.lab().unplug(n).unwrap();
        sites.kill(n);
    }
    let [remove] = code("Two of three sites are lost for good.");
    sites.flip(0, &remove.split(' ').skip(1).collect::<Vec<_>>()).unwrap();
    sites.held(address, |hosts| hosts.range(..3).count() == 1).unwrap();
}

#[test]
#[ignore = "system"]
fn a_server_is_entered_with_a_wrong_address() {
    let [set, force, status, no_quorum] = code("A server was entered with a wrong address.");
    let mut cluster = start(4);
    remove_server(&mut cluster, 3);
    type_line(&cluster, "flip server add h3 10.77.0.44 --systems ip");
    type_line(&cluster, &set);
    restart(&mut cluster, 3);
    assert_recovers(&cluster);

    // The mistake is in the first config, and another voter is not running yet.
    let mut cluster = Cluster::prepare(cluster.spec().clone(), flip()).unwrap();
    let mut config = cluster.spec().config();
    config["servers"]["h3"]["ip"] = json!("10.77.0.44");
    cluster.set_config(&config).unwrap();
    (0..2).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_for(0, TIMEOUT, |status| status.live == 2).unwrap();
    let (_, output) = try_typing(&cluster, &status);
    assert!(output.contains(&no_quorum), "{output}");
    let (_, output) = try_typing(&cluster, &format!("{set} {force}"));
    assert!(output.contains("the change was applied"), "{output}");
    cluster.set_config(&cluster.spec().config()).unwrap();
    restart(&mut cluster, 3);
    wait_held(cluster.lab(), vip(3), TIMEOUT, |hosts| hosts.len() == 1).unwrap();
}

#[test]
#[ignore = "system"]
fn wrong_commands_are_undone() {
    // By default, a drained server holds what no other one can.
    let mut spec = ClusterSpec::new(3, 3, "balanced");
    spec.extra.insert("drained_as_last_resort".to_owned(), json!(false));
    let cluster = Cluster::start(spec, flip()).unwrap();
    assert_recovers(&cluster);
    type_line(&cluster, "flip item remove ip 10.77.0.200");
    wait_until_unheld(&cluster);
    let [add] = code("An address was removed by mistake.");
    type_line(&cluster, &add);
    assert_recovers(&cluster);
    assert!(cluster.status(0).unwrap().items.iter().any(|item| item.isolated == "drop"));

    type_line(&cluster, "flip system set ip config.interface=eht0 --allow-unserved");
    wait_until_unheld(&cluster);
    let [set] = code("The interface is misspelt.");
    type_line(&cluster, &set);
    assert_recovers(&cluster);

    type_line(&cluster, "for id in h0 h1 h2; do flip drain --no-wait $id || exit; done");
    let is_stranded =
        |status: &Status| status.problems().any(|it| it.starts_with("no server is eligible for 10.77.0.200"));
    cluster.wait_for(0, TIMEOUT, is_stranded).unwrap();
    let [undrain] = code("All servers that may hold an item are drained.");
    type_line(&cluster, &undrain);
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([1])).unwrap();
}

#[test]
#[ignore = "system"]
fn the_file_brings_the_config_back() {
    let cluster = start(4);
    let mut config = cluster.spec().config();
    // The file will lack this server's system, and an address.
    config["servers"]["h3"]["systems"] = json!([]);
    type_line(&cluster, "flip item add ip 10.77.0.210 && flip system remove ip");
    wait_until_unheld(&cluster);
    let [replace, dry_run, add, set] = code("A system was removed by mistake.");
    let [reload] = code("A wrong config file was loaded.");
    cluster.set_config(&config).unwrap();
    let output = type_line(&cluster, &format!("{replace} {dry_run}"));
    assert!(output.contains("flip reload"), "{output}");
    type_line(&cluster, &format!("{replace} && {add} ip 10.77.0.210 && {set}"));
    type_line(&cluster, "flip move 10.77.0.210 h3");
    wait_held(cluster.lab(), vip(10), TIMEOUT, |hosts| *hosts == BTreeSet::from([3])).unwrap();
    assert_recovers(&cluster);

    let mut wrong = config.clone();
    wrong["cluster"]["system"]["ip"]["data"] = json!([vip(1)]);
    cluster.set_config(&wrong).unwrap();
    type_line(&cluster, &reload);
    wait_until_unheld(&cluster);
    cluster.set_config(&config).unwrap();
    type_line(&cluster, &reload);
    assert_recovers(&cluster);
}

#[test]
#[ignore = "system"]
fn a_server_returns_with_an_old_disk_an_empty_disk_or_an_old_key() {
    let mut cluster = start(3);
    let state = state_dir(&cluster, 2).join(name(2));
    let snapshot = state.with_extension("snapshot");
    let restart_and_recover = |cluster: &mut Cluster| {
        restart(cluster, 2);
        assert_recovers(cluster);
        cluster.wait_for(2, TIMEOUT, |status| status.items.len() == 4).unwrap();
    };
    cluster.kill(2).unwrap();
    assert!(Command::new("cp").arg("-a").args([&state, &snapshot]).status().unwrap().success());
    type_line(&cluster, "flip item add ip 10.77.0.210");
    restart_and_recover(&mut cluster);

    let [] = code("A server went back to an older snapshot.");
    cluster.kill(2).unwrap();
    fs::remove_dir_all(&state).unwrap();
    fs::rename(&snapshot, &state).unwrap();
    restart_and_recover(&mut cluster);

    let [] = code("A server has lost its disk.");
    cluster.kill(2).unwrap();
    fs::remove_dir_all(&state).unwrap();
    restart_and_recover(&mut cluster);

    let [] = code("A server was away while the key was changed.");
    cluster.term(2).unwrap();
    cluster.wait_exit(2, TIMEOUT).unwrap();
    let old = cluster.status(0).unwrap().keys[0].id.clone();
    let key =
        type_line(&cluster, "flip key add generate").lines().find(|line| line.len() == 64).map(str::to_owned);
    let new = cluster.status(0).unwrap().keys.into_iter().find(|key| key.id != old).unwrap().id;
    type_line(&cluster, &format!("flip key use {new} && flip key remove {old}"));
    let mut config = cluster.spec().config();
    config["key"] = json!(key.unwrap());
    cluster.set_config(&config).unwrap();
    restart_and_recover(&mut cluster);
}

#[test]
#[ignore = "system"]
fn one_server_and_then_all_get_new_addresses() {
    let mut cluster = start(3);
    let mut config = cluster.spec().config();
    let mut renumber = |hosts: Range<usize>, first: usize| {
        for n in hosts.clone() {
            cluster.kill(n).unwrap();
            let ip = format!("10.77.0.{}", first + n);
            let change = format!("ip address flush dev eth0 scope global && ip address add {ip}/24 dev eth0");
            let mut sh = cluster.lab().command(Who::Host(n), "sh").unwrap();
            assert!(sh.args(["-c", &change]).status().unwrap().success());
            config["servers"][name(n)]["ip"] = json!(ip);
        }
        cluster.set_config(&config).unwrap();
        hosts.for_each(|n| cluster.restart(n).unwrap());
        assert_recovers(&cluster);
    };
    let [_, _] = code("Servers have new addresses.");
    renumber(2..3, 11);
    renumber(0..3, 21);
}
