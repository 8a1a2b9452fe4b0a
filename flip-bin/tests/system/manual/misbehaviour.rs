//! Plays each kind of resource against each way to misbehave, on the hosts of the manual. The cells
//! of a run are services of one cluster, and run side by side. `misbehaviour.sh` has the resources,
//! and a function for each way that says what must happen.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::on_cluster;
use super::page::{Action, Start};
use crate::support::in_repository;

const KINDS: [&str; 6] = ["unit", "mount", "socket", "agent", "command", "script"];

/// Each way, with the kind that CI plays it with.
const WAYS: [(&str, &str); 10] = [
    ("runs_at_home", "agent"),
    ("runs_on_standby", "mount"),
    ("cannot_start", "command"),
    ("starts_slowly", "unit"),
    ("never_listens", "script"),
    ("crashes_once", "unit"),
    ("fails_everywhere", "socket"),
    ("leaves_a_process", "unit"),
    ("fails_to_stop", "mount"),
    ("hangs_in_its_stop", "command"),
];

/// The cells that do not apply, and why.
const NOT_APPLICABLE: [(&str, &str, &str); 4] = [
    ("mount", "leaves_a_process", "a process in its folder makes it fail to stop"),
    ("mount", "hangs_in_its_stop", "that needs a dead file server; its unit hangs like any other"),
    ("socket", "crashes_once", "it has no process, and starts its service again for the next client"),
    ("script", "leaves_a_process", "flip does not know which processes a script has started"),
];

/// Plays cells, each a kind and a way.
fn play(cells: impl Iterator<Item = (&'static str, &'static str)>) -> Result<()> {
    let applies = |cell: &(&str, &str)| NOT_APPLICABLE.iter().all(|(kind, way, _)| (*kind, *way) != *cell);
    let names: Vec<_> = cells.filter(applies).map(|(kind, way)| format!("{kind}-{way}")).collect();

    on_cluster(Start::Three, |site| {
        // All hosts share a few processors, and the cells can starve a daemon for a second. It must
        // not count as down for that: a service that has failed over stays away from its home.
        site.perform(&Action::Edit(r#"{"ping_timeout": "2500ms"}"#.to_owned()))?;
        site.run("web1", "flip reload")?;
        site.run("all", "eventually says 2500 flip export")?;

        let save = "cat >/shared/misbehaviour.sh".to_owned();
        let input = fs::read_to_string(in_repository("flip-bin/tests/system/manual/misbehaviour.sh"))?;
        site.perform(&Action::Run { hosts: "web1".to_owned(), commands: save, input })?;

        let run = |hosts, function: &str| site.run(hosts, &format!(". /shared/misbehaviour.sh; {function}"));
        run("all", &format!("prepare_host {}", names.join(" ")))?;
        run("web1", &format!("begin_cells {}", names.join(" ")))?;

        let results =
            names.iter().map(|name| run("web1", &format!("await_cell {name}")).context(name.clone()));
        let failures: Vec<_> = results.filter_map(Result::err).map(|error| format!("{error:#}")).collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    })
}

#[test]
#[ignore = "interop"]
fn each_way_with_one_kind() -> Result<()> {
    play(WAYS.into_iter().map(|(way, kind)| (kind, way)))
}

/// The stop of this service keeps requests from its holder for longer than one of them may take.
#[test]
#[ignore = "interop"]
fn a_restart_is_followed_although_the_holder_misses_a_poll() -> Result<()> {
    let rules = "table inet busy { chain in { type filter hook input priority 0; tcp dport 2200 drop; }; }";
    let stop = "sleep 0.5; /usr/sbin/nft -f /shared/busy.nft; sleep 3; /usr/sbin/nft delete table inet busy";
    let item = json!({"name": "busy", "prefer": "web2", "group": [{"start": "true", "stop": stop}]});

    on_cluster(Start::Three, |site| {
        site.run("all", "systemctl enable --now flip-host@services")?;
        site.run("web1", &format!("echo '{rules}' >/shared/busy.nft"))?;
        site.run(
            "web1",
            &format!("flip system add services --on web1,web2; flip item add services '{item}'"),
        )?;
        site.run("web1", "eventually says 'web2 holds it' flip why busy")?;

        site.run("web1", "says 'restarted busy on web2' flip item restart busy").map(drop)
    })
}

#[test]
#[ignore = "long, because CI plays one cell of each way"]
fn each_way_with_each_kind() -> Result<()> {
    let row =
        |kind| play(WAYS.into_iter().map(|(way, _)| (kind, way))).inspect_err(|error| println!("{error:#}"));
    let failed: Vec<_> = KINDS.into_iter().filter(|kind| row(*kind).is_err()).collect();
    ensure!(failed.is_empty(), "{failed:?}");
    Ok(())
}
