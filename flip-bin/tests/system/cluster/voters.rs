//! Changes of the voter set by agreement, with `drop` items on real daemons on loopback.

use std::net::TcpListener;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_tests::local::{Local, name};
use serde_json::{Map, Value, json};

use super::join::{ask, file, member};
use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip, healthy};

/// Starts three founders with two `drop` items.
fn founders() -> Local {
    founders_with(&[])
}

/// The same with more keys in their config.
pub(super) fn founders_with(more: &[(&str, Value)]) -> Local {
    let system =
        json!({ "alive": "memory_up", "down": "memory_down", "isolated": "drop", "data": ["x", "y"] });
    let settings = [("profile", json!("balanced")), ("cluster", json!({ "system": { "items": system } }))];
    let settings =
        Map::from_iter(settings.iter().chain(more).map(|(key, value)| ((*key).to_owned(), value.clone())));
    healthy(3, 0, &[], settings)
}

pub(super) fn voters(status: &Status) -> String {
    status.members.iter().filter(|member| member.votes).map(|member| member.id.as_str()).collect()
}

pub(super) fn until(local: &Local, n: usize, wanted: impl Fn(&Status) -> bool) -> Status {
    local.watch(n).unwrap().until(TIMEOUT, wanted).unwrap_or_else(|error| panic!("{error}\n{}", local.log(n)))
}

#[test]
#[ignore = "system"]
fn all_voters_are_replaced_and_no_lease_is_lost() {
    let mut local = founders();
    let mut contact = member(&local, 2);
    for (old, expected) in [(0, "bcd"), (1, "cde"), (2, "def")] {
        let new = old + 3;
        let config = file(&local, &name(new), json!({}));
        local.start_with(new, &config, &["--join", &contact]).unwrap();
        until(&local, new, Status::healthy);
        let said = ask(&local, new, &["server", "remove", &name(old), "--timeout", "60"]);
        assert!(said.contains("the voters are now"), "{said}");
        assert!(local.wait(old).unwrap().success(), "{}", local.log(old));
        let status = until(&local, new, |status| status.healthy() && status.members.len() == 3);
        assert_eq!(voters(&status), expected);
        contact = status.members[2].address.clone();
    }
    for n in 0..6 {
        assert!(!local.log(n).contains("lease_lost"), "{}", local.log(n));
    }
}

#[test]
#[ignore = "system"]
fn programs_and_scripts_get_a_token_that_grows_through_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let program = json!(["/bin/sh", "-c", format!("echo $FLIP_TOKEN >>{}/$FLIP_ITEM", dir.path().display())]);
    let script = format!(
        "return {{ down = function() end, alive = function(item) \
         flip.exec('/bin/sh', {{ '-c', 'echo ' .. flip.token .. ' >>{}/' .. item }}) end }}",
        dir.path().display()
    );
    std::fs::write(path("note.lua"), script).unwrap();
    let systems = json!({
        "items": { "alive": program, "down": "/bin/true", "isolated": "drop", "data": ["x"] },
        "lua": { "alive": "note", "down": "note", "isolated": "drop", "data": ["y"] },
    });
    let settings = [
        ("profile", json!("balanced")),
        ("scripts_dir", json!(dir.path())),
        ("cluster", json!({ "system": systems })),
    ];
    let settings = Map::from_iter(settings.map(|(key, value)| (key.to_owned(), value)));
    let mut local = Local::prepare(flip(), 3, 0, &[], settings).unwrap();
    let mut config: Value = serde_json::from_slice(&std::fs::read(local.config()).unwrap()).unwrap();
    (0..3).for_each(|n| config["servers"][name(n)]["systems"] = json!(["items", "lua"]));
    std::fs::write(local.config(), config.to_string()).unwrap();
    (0..3).for_each(|n| local.start(n).unwrap());
    for (at, item) in ["x", "y"].into_iter().enumerate() {
        let last_token = || -> u64 {
            std::fs::read_to_string(path(item)).unwrap().lines().last().unwrap().parse().unwrap()
        };
        local.until_all(3, TIMEOUT, Status::healthy);
        let holder = until(&local, 0, Status::healthy).items[at].holders[0].server.clone();
        let (old, before) = ((0..3).find(|n| name(*n) == holder).unwrap(), last_token());
        local.kill(old).unwrap();
        until(&local, (old + 1) % 3, |status| {
            status.items[at].holders.iter().any(|new| new.server != holder && new.state == ItemState::Active)
        });
        assert!(last_token() > before, "{item}");
        local.start(old).unwrap();
    }
}

#[test]
#[ignore = "system"]
fn a_voter_without_its_disk_grants_nothing_until_the_others_accept_it() {
    let mut local = founders();
    let lose_disk = |local: &mut Local, n| {
        local.kill(n).unwrap();
        std::fs::remove_dir_all(local.state_dir().join(name(n))).unwrap();
        local.start(n).unwrap();
    };
    // With c dead, a and b would be a majority by their names, but b has forgotten its promises.
    local.kill(2).unwrap();
    lose_disk(&mut local, 1);
    let is_unheld = |status: &Status| status.items.iter().all(|item| item.holders.is_empty());
    let status =
        until(&local, 0, |status| is_unheld(status) && status.hints.concat().contains("empty state dir"));
    assert!(status.hints.concat().contains("flip server remove c --force"), "{:?}", status.hints);

    // When c is back, the new disk gets its seat without an operator.
    local.start(2).unwrap();
    local.until_all(3, TIMEOUT, Status::healthy);

    // If c stays away, the command of the hint helps.
    local.kill(2).unwrap();
    lose_disk(&mut local, 1);
    until(&local, 0, |status| status.hints.concat().contains("empty state dir"));
    // The edit is in effect even if b acknowledges it too late.
    local.flip(0, &["server", "remove", "c", "--force"]);
    local.until_all(2, TIMEOUT, |status| status.healthy() && voters(status) == "ab");
}

#[test]
#[ignore = "system"]
fn a_force_names_the_silent_seeds_and_works_without_them() {
    // The kernel accepts connections there, and nobody answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let mut local = founders_with(&[("join", json!([seed]))]);
    (1..3).for_each(|n| local.kill(n).unwrap());
    until(&local, 0, |status| status.hints.concat().contains("flip server remove b c --force"));

    local.flip(0, &["server", "remove", "b", "c", "--force"]).fails().warns(&seed).warns("--without-seeds");
    assert_eq!(voters(&until(&local, 0, |_| true)), "abc");

    ask(&local, 0, &["server", "remove", "b", "c", "--force", "--without-seeds"]);
    until(&local, 0, |status| {
        voters(status) == "a" && status.items.iter().all(|item| item.holders.len() == 1)
    });
}
