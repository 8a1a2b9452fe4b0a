//! Commands that look into a cluster of five real daemons on loopback.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Instant;

use flip_core::event::ItemState;
use flip_core::plan::Plan;
use flip_core::record::Record;
use flip_core::status::{ItemStatus, MemberState, MemberStatus, Status};
use flip_core::why::{ItemExplanation, MoveKind, PlacementReason};
use flip_tests::local::{Local, name};
use serde_json::{Map, Value};

use crate::support::run::{Daemons, Run};
use crate::support::{TIMEOUT, healthy};

const ITEMS: [&str; 7] = ["i0", "i1", "i2", "i3", "i4", "i5", "i6"];

/// Starts five daemons, and waits until all are up and each item is in its place.
fn five() -> Local {
    healthy(5, 0, &ITEMS, Map::new())
}

/// Runs a command that has to succeed, and returns its output.
fn said(local: &Local, n: usize, words: &[&str]) -> String {
    local.flip(n, words).ok().stdout
}

fn json<T: serde::de::DeserializeOwned>(local: &Local, n: usize, words: &[&str]) -> T {
    let line = said(local, n, &[words, &["--json"]].concat());
    assert_eq!(line.lines().count(), 1, "{line}");
    serde_json::from_str(&line).unwrap_or_else(|error| panic!("{words:?}: {error}: {line}"))
}

/// Returns the holders of each item.
fn holders(status: &Status) -> BTreeMap<String, Vec<String>> {
    let active = |item: &ItemStatus| {
        let holders = item.holders.iter().filter(|holder| holder.state == ItemState::Active);
        holders.map(|holder| holder.server.clone()).collect()
    };
    status.items.iter().map(|item| (item.item.clone(), active(item))).collect()
}

#[test]
#[ignore = "system"]
fn the_plan_of_each_death_is_what_then_happens() {
    let mut local = five();
    for dead in 0..5 {
        let asked = (dead + 2) % 5;
        let watch = local.watch(asked).unwrap();
        let before = holders(&watch.until(TIMEOUT, Status::healthy).unwrap());
        let plan: Plan = json(&local, asked, &["plan", "--down", &name(dead)]);
        assert!(plan.unheld.is_empty() && plan.quorum.seen && !plan.moves.is_empty(), "{plan:?}");
        let mut expected = before.clone();
        for one in &plan.moves {
            assert_eq!(one.from, [name(dead)], "only its items move");
            expected.insert(one.item.item.clone(), one.to.clone());
        }
        assert_ne!(expected, before);
        local.kill(dead).unwrap();
        let down = |status: &Status| status.members[dead].state == MemberState::Down;
        let status = watch.until(TIMEOUT, |status| down(status) && holders(status) == expected);
        let status =
            status.unwrap_or_else(|error| panic!("{} died, the plan was {plan:?}: {error}", name(dead)));
        for load in &plan.loads {
            let held = holders(&status).values().filter(|servers| servers.contains(&load.server)).count();
            assert_eq!(held, load.after, "{}", load.server);
        }
        let moved = &plan.moves[0];
        let why: ItemExplanation = json(&local, asked, &["why", &moved.item.item]);
        assert_eq!((why.because, &why.wanted), (PlacementReason::Fewest, &moved.to));
        let died = why.moves.iter().any(|m| m.what == MoveKind::Died && m.server == name(dead));
        let came = why.moves.iter().any(|m| {
            m.what == MoveKind::Came && m.server == moved.to[0] && m.trigger.as_deref() == Some("failover")
        });
        assert!(died && came, "{:?}", why.moves);
        local.start(dead).unwrap();
        watch.until(TIMEOUT, |status| status.healthy() && holders(status) == before).unwrap();
    }
}

#[test]
#[ignore = "system"]
fn lists_reasons_plans_events_and_metrics_for_people_and_programs() {
    let mut local = five();
    let members: Vec<MemberStatus> = json(&local, 0, &["members"]);
    assert!(members.len() == 5 && members.iter().all(|member| member.state == MemberState::Up));
    let items: Vec<ItemStatus> = json(&local, 0, &["items"]);
    assert_eq!(items.iter().map(|item| item.item.as_str()).collect::<Vec<_>>(), ITEMS);
    assert!(said(&local, 0, &["members"]).starts_with("MEMBER  STATE"));
    assert_eq!(said(&local, 0, &["items"]).lines().count(), 1 + ITEMS.len());
    let vippy = said(&local, 0, &["status", "--vippy"]);
    assert!(vippy.starts_with("State:  active\n(*) a: i0\n    b: i1\n"), "{vippy}");

    // Reasons.
    let why = said(&local, 1, &["why", "items/i0"]);
    for line in [
        "i0 of items, as seen by b",
        "  a holds it, for ",
        "  a: this is item number 1 in its system, and items are distributed round-robin over a, b, c, d, e",
        "  on a, its home",
        "  nothing: the item does not need to move",
    ] {
        assert!(why.contains(line), "{line}\n{why}");
    }
    let out = local.flip(0, &["why", "nope"]);
    assert_eq!((out.code, out.stderr.lines().count()), (Some(1), 1), "{}", out.stderr);

    // Plans: one of several questions together, and one that leaves an item without a holder.
    let table = said(&local, 0, &["plan", "--down", "b", "--drain", "c", "--add", "items/new"]);
    assert!(
        table.starts_with("SYSTEM  ITEM  FROM  TO\n") && table.contains("items   new   -     "),
        "{table}"
    );
    local
        .flip(0, &["plan", "--down", "a", "--down", "b", "--down", "c"])
        .exits(3)
        .prints("no server would hold: items/i0")
        .prints("of 3 required voters are up");
    local.flip(0, &["plan", "--down", "z"]).exits(1);
    assert_eq!(local.flip(0, &["plan", "--add", "nonsense"]).code, Some(2), "no SYSTEM/ITEM");

    // Events: past ones, and with --follow also new ones.
    let lines = said(&local, 0, &["events", "--json"]);
    let records: Vec<Record> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((records[0].seq, records[0].kind.as_ref()), (1, "started"));
    assert!(records.windows(2).all(|two| two[1].seq == two[0].seq + 1), "without a gap");
    let last = records.last().unwrap().seq;
    let from = (last + 1).to_string();
    let mut follow = local.command_about(0, &["events", "--follow", "--json", "--from", &from]);
    let mut follow = follow.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let (sender, inbox) = channel();
    let out = BufReader::new(follow.stdout.take().unwrap());
    std::thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    said(&local, 0, &["drain", "e", "--no-wait"]);
    let end = Instant::now() + TIMEOUT;
    let mut seq = last;
    loop {
        let line =
            inbox.recv_timeout(end.saturating_duration_since(Instant::now())).expect("the event comes");
        let record: Record = serde_json::from_str(&line).unwrap();
        assert_eq!(record.seq, seq + 1);
        seq = record.seq;
        if record.kind == "drained" && record.server.as_deref() == Some("e") && record.on == Some(true) {
            break;
        }
    }
    follow.kill().unwrap();
    follow.wait().unwrap();
    let newest = said(&local, 0, &["events", "--from", &seq.to_string()]);
    assert!(
        newest.contains("INFO  drained: no items are assigned until flip undrain server=e on=true"),
        "{newest}"
    );
    let why: Value = json(&local, 0, &["why", "i4"]);
    assert_eq!(why["servers"][4]["against"][0]["kind"], "drained", "{why}");

    // A number from an earlier life is larger than any of this life.
    let other = said(&local, 0, &["events", "--from", "99999999"]);
    assert!(other.starts_with("(the daemon has restarted: showing"), "{other}");
    local.flip(0, &["drain", "z"]).exits(1);

    let metrics = said(&local, 0, &["metrics"]);
    assert!(
        metrics.contains("\nflip_members{state=\"up\"} 5\n") && metrics.ends_with("# EOF\n"),
        "{metrics}"
    );

    // Without a quorum no server is declared down.
    for n in [1, 2, 3] {
        local.kill(n).unwrap();
    }
    let lost = local.watch(0).unwrap().until(TIMEOUT, |status| !status.has_quorum).unwrap();
    assert!(lost.members.iter().any(|member| member.state == MemberState::Suspect));
    let out = local.flip(1, &["members"]);
    assert_eq!((out.code, out.stderr.lines().count()), (Some(2), 1), "a killed daemon");
}

#[test]
#[ignore = "interop"]
fn promtool_reads_the_alert_rules_and_the_metrics() {
    let rules: std::path::PathBuf =
        [env!("CARGO_MANIFEST_DIR"), "..", "examples", "monitoring", "flip-alerts.yml"].iter().collect();
    Command::new("promtool")
        .args(["check", "rules"])
        .arg(&rules)
        .run()
        .ok()
        .prints("SUCCESS: 19 rules found");
}
