//! Prechecks, dry runs and verifications among daemons with addresses. The servers a and b hold
//! them, and c only votes.

use serde_json::{Value, json};

use crate::base::event::Event;
use crate::base::id::CheckRef;
use crate::interface::{ChangeMode, ChangeOptions, Input};
use crate::io::{Command, HookAction};
use crate::testing::cluster::{CheckFailure, MS, SECOND, TestCluster, host_ip};

const ADDRESS: &str = "10.0.0.50";
const VOTER: usize = 2;

fn file(id: &str, interface: &str, isolated: &str) -> String {
    let holder = |at| json!({"ip": host_ip(at), "systems": ["ip"]});
    let ip = json!({"config": {"interface": interface}, "isolated": isolated, "data": [ADDRESS]});
    let servers = json!({"a": holder(0), "b": holder(1), "c": {"ip": host_ip(VOTER)}});
    json!({"id": id, "servers": servers, "cluster": {"system": {"ip": ip}}}).to_string()
}

/// Returns a cluster in which a holds the address, and the `lacking` hosts have no `ens3`.
fn started(isolated: &str, lacking: &[usize]) -> TestCluster {
    let mut cluster = TestCluster::from_files(1, ["a", "b", "c"].map(|id| file(id, "eth0", isolated)).into());
    lacking.iter().for_each(|at| remove_interface(&mut cluster, *at, "ens3"));
    cluster.run(15 * SECOND);
    assert_eq!(cluster.holders_of(ADDRESS), [0]);
    cluster.effects.hooks.clear();
    cluster
}

fn edit(edit: Value) -> Command {
    Command::from_edits(vec![serde_json::from_value(edit).expect("an edit")], false)
}

fn set_interface(name: &str) -> Command {
    edit(json!({"change_system": {"name": "ip", "change": {"config": {"interface": name}}}}))
}

fn reload(interface: &str) -> Command {
    Command::File { text: file("c", interface, "keep"), scripts: Vec::new() }
}

fn mode(mode: ChangeMode) -> ChangeOptions {
    ChangeOptions { mode, ..ChangeOptions::default() }
}

fn verified() -> ChangeOptions {
    mode(ChangeMode::ApplyAndVerify)
}

fn remove_interface(cluster: &mut TestCluster, at: usize, name: &'static str) {
    cluster.machines[at].services.missing_interfaces.insert(name);
}

#[test]
fn a_change_that_no_server_could_carry_out_is_refused_with_each_reason() {
    let forced = Command::ByForce(Box::new(set_interface("ens3")));
    let renamed = Command::File {
        text: file("c", "ens3", "keep").replace(ADDRESS, "10.0.0.50/24"),
        scripts: Vec::new(),
    };

    for command in [set_interface("ens3"), reload("ens3"), forced, renamed] {
        let mut cluster = started("keep", &[0, 1]);
        let preview = cluster.change(VOTER, command.clone(), mode(ChangeMode::DryRun));
        let why = cluster.change(VOTER, command, verified()).unwrap_err();

        assert!(why.contains("(a: no interface ens3; b: no interface ens3)"), "{why}");
        assert_eq!(preview, Err(why));
        cluster.run(SECOND);
        assert_eq!(cluster.effects.hooks, []);
    }
}

#[test]
fn a_new_check_is_refused_only_if_it_passes_on_no_server_that_runs_it() {
    let cases = [
        ("all", &[0, 1][..], "nothing was changed: no server could hold 10.0.0.50 (a: the new check tcp"),
        ("all", &[0], "system ip changed; warning: a cannot hold 10.0.0.50: the new check tcp"),
        ("one", &[0, 1], "nothing was changed"),
        ("one", &[1], "system ip changed."),
        ("holder", &[0], "nothing was changed"),
        ("holder", &[1], "system ip changed."),
    ];
    for (passes_on, failing, expected) in cases {
        let mut cluster = started("keep", &[]);
        for at in failing {
            let check = CheckRef { system: 0, item: None, check: 0 };
            cluster.machines[*at].services.failing_checks.insert(check, CheckFailure::Refused);
        }

        let checks = json!([{"type": "tcp", "port": 81, "passes_on": passes_on}]);
        let command = edit(json!({"change_system": {"name": "ip", "change": {"checks": checks}}}));
        let (Ok(answer) | Err(answer)) = cluster.change(VOTER, command, verified());
        assert!(format!("{answer}.").starts_with(expected), "{passes_on}, {failing:?}: {answer}");
    }
}

/// The daemons have dropped their privileges, because their config ran no program.
#[test]
fn a_first_program_is_not_judged_without_the_privileges_that_it_will_have() {
    let mut cluster = started("keep", &[]);
    for machine in &mut cluster.machines {
        let check = CheckRef { system: 0, item: None, check: 0 };
        machine.services.failing_checks.insert(check, CheckFailure::Refused);
    }
    let mut set_check = |check: Value| {
        let command = edit(json!({"change_system": {"name": "ip", "change": {"checks": [check]}}}));
        cluster.change(VOTER, command, verified())
    };

    assert!(set_check(json!({"type": "tcp", "port": 81})).unwrap_err().starts_with("nothing was changed"));
    let answer =
        set_check(json!({"type": "exec", "command": ["/usr/bin/killall", "-0", "dnsmasq"]})).unwrap();
    assert!(answer.contains("restart flip on a and b"), "{answer}");
}

#[test]
fn an_address_in_use_is_refused_for_a_working_group_and_a_warning_for_a_new_item() {
    let mut cluster = started("keep", &[]);
    for machine in &mut cluster.machines {
        machine.services.foreign_addresses = [[10, 0, 0, 50].into(), [10, 0, 0, 60].into()].into();
    }
    let with_items = |data: &str| Command::File {
        text: file("c", "eth0", "keep").replace(r#"["10.0.0.50"]"#, data),
        scripts: Vec::new(),
    };

    let group = with_items(r#"[{"name": "shop", "ip": ["10.0.0.50", "10.0.0.60"]}]"#);
    let why = cluster.change(VOTER, group, verified()).unwrap_err();
    assert!(why.contains("no server could hold shop (a: 10.0.0.60 is in use; b: "), "{why}");

    let done = cluster.change(VOTER, with_items(r#"["10.0.0.50", "10.0.0.60"]"#), verified()).unwrap();
    assert!(done.contains("warning: a cannot hold 10.0.0.60: 10.0.0.60 is in use"), "{done}");
}

#[test]
fn a_drained_server_vouches_only_for_what_it_holds() {
    let mut cluster = started("keep", &[0]);
    cluster.command(0, Command::Drain { server: "b".into() }).unwrap();
    cluster.run(SECOND);
    let why = cluster.change(VOTER, set_interface("ens3"), verified()).unwrap_err();
    assert!(why.contains("(a: no interface ens3; b: it is drained: undrain it)"), "{why}");

    cluster.freeze(0);
    cluster.run(5 * SECOND);
    cluster.change(VOTER, set_interface("ens3"), verified()).unwrap();
}

#[test]
fn a_dry_run_changes_nothing() {
    let mut cluster = started("keep", &[1]);
    let before = cluster[VOTER].catalog().expect("a catalog").digest();

    let effect = cluster.change(VOTER, reload("ens3"), mode(ChangeMode::DryRun)).unwrap();
    let warning = "warning: b cannot hold 10.0.0.50: no interface ens3";
    assert_eq!(effect, format!("would, on all servers, change system ip (config.interface); {warning}"));

    cluster.run(SECOND);
    assert_eq!(cluster[VOTER].catalog().expect("a catalog").digest(), before);
    assert_eq!(cluster.effects.hooks, []);
}

#[test]
fn a_silent_server_blocks_nothing_and_proves_nothing() {
    let mut cluster = started("keep", &[0]);
    cluster.power_off(1);
    cluster.run(5 * SECOND);

    let why = cluster.change(VOTER, set_interface("ens3"), verified()).unwrap_err();
    assert!(why.contains("(a: no interface ens3; b: no answer)"), "{why}");

    let effect = cluster.change(VOTER, reload("eth1"), mode(ChangeMode::DryRun)).unwrap();
    assert!(effect.ends_with("; could not ask b (down or too slow)"), "{effect}");
    cluster.change(VOTER, set_interface("eth1"), verified()).unwrap();
}

#[test]
fn a_dead_holder_that_no_quorum_can_declare_down_blocks_no_forced_change() {
    let mut cluster = started("keep", &[]);
    remove_interface(&mut cluster, 1, "eth0");
    cluster.power_off(0);
    cluster.power_off(VOTER);
    cluster.run(30 * SECOND);

    let vote = edit(json!({"change_server": {"id": "b", "change": {"votes": true}}}));
    let answer = cluster.change(1, Command::ByForce(Box::new(vote)), ChangeOptions::default()).unwrap_err();
    assert!(answer.starts_with("server b changed, but the change is saved on only 1 of 3"), "{answer}");
}

#[test]
fn a_removal_is_never_refused() {
    let mut cluster = started("keep", &[]);
    let retire = |id: &str| edit(json!({"change_server": {"id": id, "change": {"systems": []}}}));
    cluster.change(VOTER, retire("b"), verified()).unwrap();
    let why = cluster.change(VOTER, retire("a"), verified()).unwrap_err();
    assert!(why.contains("no server could hold 10.0.0.50 (the config allows none)"), "{why}");

    for id in ["b", "a"] {
        cluster.change(VOTER, edit(json!({"remove_server": {"id": id}})), verified()).unwrap();
        cluster.run(15 * SECOND);
    }
}

#[test]
fn an_address_moves_without_a_gap_to_the_server_on_which_its_new_definition_works() {
    let mut cluster = started("keep", &[0]);

    let done = cluster.change(VOTER, set_interface("ens3"), verified()).unwrap();
    assert!(done.contains("warning: a cannot hold 10.0.0.50"), "{done}");
    assert!(cluster.holders_of(ADDRESS).contains(&1), "the answer has waited for that");

    cluster.run(SECOND);
    assert_eq!(cluster.holders_of(ADDRESS), [1]);
    assert!(cluster.effects.emptied.is_empty());
}

#[test]
fn an_address_keeps_its_old_definition_until_the_new_one_works() {
    let mut cluster = started("keep", &[0, 1]);
    cluster
        .change(VOTER, set_interface("ens3"), ChangeOptions { allows_unserved: true, ..verified() })
        .unwrap();
    cluster.run(30 * SECOND);

    assert!(cluster.effects.hooks.iter().all(|(_, action, ..)| *action == HookAction::Announce));
    let problem = cluster[0].status(cluster.now).items[0].local_problem().unwrap_or_default();
    assert!(problem.contains("keeps its old definition"), "{problem}");

    // Meanwhile, other changes are possible.
    cluster
        .change(VOTER, edit(json!({"change_server": {"id": "a", "change": {"priority": 1}}})), verified())
        .unwrap();

    cluster.machines[0].services.missing_interfaces.clear();
    cluster.run(2 * SECOND);
    assert_eq!(cluster.holders_of(ADDRESS), [0]);
    assert_eq!(cluster[0].config().systems[0].config["interface"], "ens3");
    assert!(cluster.effects.hooks.iter().any(|(at, action, ..)| (*at, *action) == (0, HookAction::Alive)));
}

#[test]
fn undoing_a_broken_definition_runs_no_hook() {
    let mut cluster = started("keep", &[0, 1]);
    cluster
        .change(VOTER, set_interface("ens3"), ChangeOptions { allows_unserved: true, ..verified() })
        .unwrap();
    cluster.run(5 * SECOND);
    cluster.change(VOTER, set_interface("eth0"), verified()).unwrap();
    cluster.run(15 * SECOND);

    assert!(cluster.effects.hooks.iter().all(|(_, action, ..)| *action == HookAction::Announce));
    assert_eq!(cluster[VOTER].status(cluster.now).problem_summary(), None);
}

#[test]
fn a_change_fails_if_the_hooks_fail_that_follow_from_it() {
    let mut cluster = started("drop", &[1]);
    cluster.effects.broken = Some(0);

    let why = cluster.change(VOTER, set_interface("ens3"), verified()).unwrap_err();
    assert!(
        why.starts_with("the change is in effect, but has left 10.0.0.50 unserved (a: it is broken; b: "),
        "{why}"
    );
}

/// Asks for a change whose hooks are blocked, and may take five minutes each.
fn begin_slow_restart(command: Command) -> (TestCluster, u64) {
    let mut cluster = started("keep", &[]);
    let slow = edit(json!({"change_system": {"name": "ip", "change": {"timeout": 300_000}}}));
    cluster.change(VOTER, slow, verified()).unwrap();
    cluster.block_hooks();

    let (request, options) = (1000, ChangeOptions { awaits_hooks: true, ..verified() });
    cluster.feed(VOTER, Input::Change { request, command, options });
    cluster.run(40 * SECOND);
    assert_eq!(cluster.responses.get(&request), None);
    (cluster, request)
}

#[test]
fn a_change_waits_for_as_long_as_its_hooks_may_take() {
    for command in [set_interface("ens3"), reload("ens3")] {
        let (mut cluster, request) = begin_slow_restart(command);
        cluster.release_hooks();
        cluster.run(5 * SECOND);
        cluster.responses[&request].as_ref().unwrap();
    }
}

#[test]
fn a_reload_does_not_wait_for_hooks_while_another_file_waits() {
    let (mut cluster, request) = begin_slow_restart(reload("ens3"));
    cluster.feed(VOTER, Input::FileQueued);
    cluster.run(SECOND);

    let late = cluster.responses[&request].clone().unwrap_err();
    assert!(late.contains("no server has brought up 10.0.0.50 yet"), "{late}");
}

#[test]
fn at_a_first_start_the_file_wins_that_works() {
    for seed in 0..12 {
        let mut cluster = TestCluster::from_files(seed, Vec::new());
        for (id, interface) in [("a", "eth0"), ("b", "eth0"), ("c", "ens3")] {
            let at = cluster.add_host_with_file(file(id, interface, "drop"));
            if interface != "ens3" {
                remove_interface(&mut cluster, at, "ens3");
            }
            cluster.start(at);
            cluster.run(MS(seed % 3 * 10));
        }
        cluster.run(30 * SECOND);

        assert_eq!(cluster[0].config().systems[0].config["interface"], "eth0", "seed {seed}");
        assert_eq!(cluster.holders_of(ADDRESS).len(), 1, "seed {seed}");
    }
}

#[test]
fn a_start_with_a_file_that_cannot_work_leaves_the_cluster_as_it_is() {
    let mut cluster = started("keep", &[0, 1]);
    cluster.stop(VOTER);
    cluster.machines[VOTER].file = file("c", "ens3", "keep");
    cluster.start(VOTER);
    cluster.run(15 * SECOND);

    assert_eq!(
        cluster.effects.hooks.iter().filter(|(_, action, ..)| *action != HookAction::Announce).count(),
        0
    );
    let is_refusal =
        |event: &Event| matches!(event, Event::Reloaded { result: Err(why) } if why.contains("ens3"));
    assert_eq!(cluster.events.iter().filter(|(_, event)| is_refusal(event)).count(), 1);
}

#[test]
fn of_changes_that_come_together_only_the_wrong_one_is_refused() {
    let mut cluster = started("keep", &[0, 1]);
    let add =
        |n: usize| edit(json!({"set_item": {"system": "ip", "value": format!("10.0.1.{n}"), "new": true}}));
    let commands = [add(1), add(2), set_interface("ens3"), add(3)];
    let requests = commands.map(|command| cluster.ask(VOTER, command));
    cluster.run(2 * SECOND);

    assert_eq!(requests.map(|request| cluster.responses[&request].is_ok()), [true, true, false, true]);
}

#[test]
fn a_question_may_be_longer_than_a_datagram() {
    let mut cluster = started("keep", &[0, 1]);
    let data: Vec<_> = (1..200).map(|n| format!("\"10.0.1.{n}\"")).collect();
    let text = file("c", "ens3", "keep").replace("\"data\":[", &format!("\"data\":[{},", data.join(",")));

    let why = cluster.change(VOTER, Command::File { text, scripts: Vec::new() }, verified()).unwrap_err();
    assert!(why.contains("no server could hold 10.0.0.50 (a: no interface ens3; b: no"), "{why}");
}
