//! The state dirs of each release open whole. `released/` has them.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use flip_core::catalog::{Listing, disk};
use flip_core::status::Status;
use flip_runtime::state::peek_voter_state;
use flip_tests::cluster::Watch;
use flip_tests::lab::{Lab, Process, Who};
use flip_tests::until::until;
use serde_json::{Map, Value, json};

use crate::support::released::{read, recorded};
use crate::support::run::{Outcome, Run};
use crate::support::{TIMEOUT, flip};

/// Sends a GET request to a daemon by its socket, and returns the body.
fn get(socket: &Path, path: &str) -> String {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Collects the keys that `old` has at any depth and `new` does not.
fn lost(old: &Value, new: &Value, path: &str, lost: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in old {
                match new.get(key) {
                    Some(now) => self::lost(value, now, &format!("{path}.{key}"), lost),
                    None => lost.push(format!("{path}.{key}")),
                }
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            if let (Some(old), Some(new)) = (old.first(), new.first()) {
                self::lost(old, new, &format!("{path}[]"), lost);
            }
        }
        _ => {}
    }
}

/// Copies a state dir as the released daemon left it.
fn restore(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let copy = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            restore(&entry.path(), &copy);
        } else {
            fs::write(&copy, fs::read(entry.path()).unwrap()).unwrap();
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)).unwrap();
        }
    }
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_98c8019_opens_whole_and_answers_as_before() {
    opens("98c8019");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_a7e94e9_opens_whole_and_answers_as_before() {
    opens("a7e94e9");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_a547dcd_opens_whole_and_answers_as_before() {
    opens("a547dcd");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_0991801_opens_whole_and_answers_as_before() {
    opens("0991801");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_22b1e62_opens_whole_and_answers_as_before() {
    opens("22b1e62");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_f5c25d62_opens_whole_and_answers_as_before() {
    opens("f5c25d62");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_2efe4220_opens_whole_and_answers_as_before() {
    opens("2efe4220");
}

#[test]
#[ignore = "system"]
fn a_state_dir_of_cad74acb_opens_whole_and_answers_as_before() {
    opens("cad74acb");
}

#[test]
#[ignore = "system"]
fn the_clusters_of_cad74acb_export_the_configs_that_they_had() {
    const RELEASE: &str = "cad74acb";
    let clusters = [
        ("cluster.json", "export.json", ["a", "b", "c"]),
        ("plain.json", "export-plain.json", ["p", "q", "r"]),
    ];
    for (config, export, ids) in clusters {
        let dir = tempfile::tempdir().unwrap();
        restore(&recorded(RELEASE, "state"), dir.path());
        let lab = Lab::new(1).unwrap();
        let _daemons = ids.map(|id| start_recorded(&lab, &recorded(RELEASE, config), id, dir.path()));

        let exported = || {
            let mut command = Command::new(flip());
            command.args(["export", "--id", ids[0], "--state-dir"]).arg(dir.path()).run().stdout
        };
        // The migration adds the edition, and a file needs no `version`.
        let comparable = |text: &str| {
            let mut root: Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
            root.retain(|key, _| key != "edition" && key != "version");
            root
        };
        let expected = comparable(&read(RELEASE, export));
        until("the recorded config", TIMEOUT, exported, || comparable(&exported()) == expected);
    }
}

/// The other servers are sites, have host names, or have joined without a file of the cluster.
#[test]
#[ignore = "system"]
fn the_other_recorded_servers_keep_their_configs() {
    let sites = [("dc-2.json", "d"), ("dc-3.json", "e")];
    let named = [("named.json", "g"), ("named.json", "h")];
    // The server `g` of this release was removed, so it only asks to join again.
    let joined = [("f.json", "f")];
    for (release, others) in
        [("22b1e62", &[][..]), ("f5c25d62", &named), ("2efe4220", &named), ("cad74acb", &joined)]
    {
        let dir = tempfile::tempdir().unwrap();
        restore(&recorded(release, "state"), dir.path());
        let lab = Lab::new(1).unwrap();

        for (config, id) in sites.iter().chain(others) {
            let (stored, _) = disk::read(&fs::read(dir.path().join(id).join("catalog")).unwrap()).unwrap();
            let _daemon = start_recorded(&lab, &recorded(release, config), id, dir.path());

            let socket = dir.path().join(id).join("flip.sock");
            let running = || {
                UnixStream::connect(&socket).ok()?;
                let listing: Listing = serde_json::from_str(&get(&socket, "/v1/catalog")).ok()?;
                Some(listing.to_file(Map::new()))
            };
            let expected = Some(stored.list().to_file(Map::new()));
            until(
                &format!("the config of {id} of {release}"),
                TIMEOUT,
                || format!("{:?}", running()),
                || running() == expected,
            );
        }
    }
}

/// 0.1.0 had no agreement on the voters. Nobody knows what an absent server has promised.
#[test]
#[ignore = "system"]
fn a_state_without_a_voter_set_waits_for_all_servers() {
    let dir = tempfile::tempdir().unwrap();
    restore(&recorded("98c8019", "state"), dir.path());
    let (lab, config) = (Lab::new(1).unwrap(), recorded("98c8019", "cluster.json"));
    check(&lab, &config, dir.path()).exits(2).says("has not agreed on its voters");

    let _daemons = ["a", "b"].map(|id| start_recorded(&lab, &config, id, dir.path()));
    let status = || format!("{:?}", Watch::get(&dir.path().join("a/flip.sock"), TIMEOUT));
    until("the hint", TIMEOUT, status, || status().contains("waits for all servers; c does not answer"));

    let _last = start_recorded(&lab, &config, "c", dir.path());
    let is_migrating = |id| peek_voter_state(&dir.path().join(id)).unwrap().is_migrating();
    until("a voter set", TIMEOUT, status, || !["a", "b", "c"].into_iter().any(is_migrating));
}

#[test]
#[ignore = "system"]
fn check_names_the_steps_that_the_state_of_cad74acb_needs() {
    let dir = tempfile::tempdir().unwrap();
    restore(&recorded("cad74acb", "state"), dir.path());

    let outcome = check(&Lab::new(1).unwrap(), &recorded("cad74acb", "cluster.json"), dir.path());
    outcome.exits(2).says("has `first`").says("\"group\": [").says("alive=services_up down=services_up");
}

fn check(lab: &Lab, config: &Path, state_dir: &Path) -> Outcome {
    let mut command = lab.command(Who::Host(0), flip()).unwrap();
    command.args(["check", "--id", "a", "--config"]).arg(config).arg("--state-dir").arg(state_dir).run()
}

fn start_recorded(lab: &Lab, config: &Path, id: &str, state_dir: &Path) -> Process {
    let mut command = lab.command(Who::Host(0), flip()).unwrap();
    command.args(["--id", id, "--config"]).arg(config).arg("--state-dir").arg(state_dir);
    lab.spawn(command).unwrap()
}

/// Starts three servers of a release, with edits, a drained server and a second key, as this
/// version.
fn opens(release: &str) {
    let dir = tempfile::tempdir().unwrap();
    restore(&recorded(release, "state"), dir.path());
    // Its servers share one loopback. On a host of its own, their ports are free.
    let lab = Lab::new(1).unwrap();
    let config = recorded(release, "cluster.json");
    let _daemons = ["a", "b", "c"].map(|id| start_recorded(&lab, &config, id, dir.path()));
    let socket = dir.path().join("a/flip.sock");
    let mut before: Value = serde_json::from_str(&read(release, "status.json")).unwrap();
    // The address of its site is not here.
    before.as_object_mut().unwrap().remove("federation");
    // Which datagrams are refused depends on who starts first.
    before["refused"] = json!({});
    let then: Status = serde_json::from_str(&read(release, "status.json")).unwrap();
    let now = std::cell::RefCell::new(None);
    let items = |status: &Status| -> BTreeSet<_> {
        status
            .items
            .iter()
            .map(|item| {
                // An item with `first` is kept, but not served.
                let wanted = (item.system != "first").then(|| item.wanted.clone());
                (item.item.clone(), item.prefer.clone(), wanted)
            })
            .collect()
    };
    until(
        "the same items in the same places",
        TIMEOUT,
        || format!("{:#?}", now.borrow()),
        || {
            // A daemon that is just starting does not listen yet.
            if UnixStream::connect(&socket).is_err() {
                return false;
            }
            let status: Status = serde_json::from_str(&get(&socket, "/v1/status")).unwrap();
            let same = status.live == 3 && items(&status) == items(&then);
            now.replace(Some(status));
            same
        },
    );
    let now = now.take().unwrap();
    assert!(now.generation > then.generation);
    if now.items.iter().any(|item| item.system == "first") {
        let status = || get(&socket, "/v1/status");
        until("the reason", TIMEOUT, status, || status().contains("`first` is no longer run"));
    }
    let drained = |status: &Status| -> Vec<_> {
        status.members.iter().filter(|member| member.drained).map(|member| member.id.clone()).collect()
    };
    assert_eq!((drained(&now), drained(&then)), (vec!["c".to_owned()], vec!["c".to_owned()]));
    let keys =
        |status: &Status| status.keys.iter().map(|key| (key.id.clone(), key.in_use)).collect::<Vec<_>>();
    assert_eq!(keys(&now), keys(&then));
    let catalog = |status: &Status| status.catalog.as_ref().map(|found| (found.version, found.hash.clone()));
    assert_eq!(catalog(&now), catalog(&then));
    assert_eq!(now.frozen.map(|frozen| frozen.since_ms), then.frozen.map(|frozen| frozen.since_ms));

    // Some fields appear only when a hook has run, or has failed.
    let lost_fields = || {
        // `flip status --json` adds the resources, which have a route of their own.
        let fetch = |path: &str| -> Value { serde_json::from_str(&get(&socket, path)).unwrap() };
        let mut status = fetch("/v1/status");
        status["resources"] = fetch("/v1/resources")["resources"].take();

        let mut fields = Vec::new();
        lost(&before, &status, "status", &mut fields);
        fields
    };
    until("all fields of the status", TIMEOUT, || lost_fields().join(", "), || lost_fields().is_empty());

    // The first releases had no fencing tokens.
    if let Ok(tokens) = fs::read_to_string(recorded(release, "tokens.txt")) {
        let last: u64 = tokens.lines().filter_map(|line| line.parse().ok()).max().unwrap();
        let reports = then.items.iter().find(|item| item.item == "reports").unwrap();
        let holder = reports.wanted.first().map_or("a", String::as_str);
        assert!(next_token(&lab, &dir.path().join(holder).join("flip.sock")) > last);
    }
}

/// Runs the recorded item `reports`, and returns its fencing token.
fn next_token(lab: &Lab, socket: &Path) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let mut run = lab.command(Who::Host(0), flip()).unwrap();
    run.args(["run", "reports", "--socket"]).arg(socket);
    run.args(["--", "sh", "-c", r#"echo "$FLIP_TOKEN" >"$0"; exec sleep infinity"#]).arg(&file);
    let _run = lab.spawn(run).unwrap();

    let written = || fs::read_to_string(&file).unwrap_or_default();
    until("the token", TIMEOUT, written, || written().ends_with('\n'));
    written().trim().parse().unwrap()
}
