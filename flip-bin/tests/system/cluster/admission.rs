//! `flip check`, `flip reload --dry-run` and `flip reload` give one answer, and a change waits for
//! its result.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use flip_core::status::Status;
use flip_tests::local::{Local, name};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, Outcome};
use crate::support::{TIMEOUT, flip};

const SCRIPT: &str = r#"return {
    settings = { "zone" },
    validate_config = function(config) return config.zone ~= "wrong", "no such zone" end,
    alive = function(_, config)
        if config.zone == "slow" then flip.sleep(12000) end
        return config.zone ~= "down", "the zone is down"
    end,
    down = function() end,
}"#;
const PLUGINS: [&str; 4] = [
    r#"flip.on("view", function() end)"#,
    r#"flip.every(60000, function() end)"#,
    r#"flip.on("no such event", function() end)"#,
    r#"local settings = nil; flip.every(settings.interval, function() end)"#,
];

/// Two daemons with items and a voter, each with a directory of its own.
struct Servers {
    local: Local,
    dir: tempfile::TempDir,
    first: Value,
}

impl Servers {
    fn start() -> Self {
        let extra = Map::from_iter([("plugins".to_owned(), json!(["watch"]))]);
        let local = Local::prepare(flip(), 3, 1, &["x"], extra).unwrap();
        let mut first: Value = serde_json::from_slice(&fs::read(local.config()).unwrap()).unwrap();
        first["profile"] = json!("balanced");
        first["cluster"]["system"]["items"] =
            json!({"alive": "zones", "down": "zones", "fall": 1, "data": ["x"]});

        let mut servers = Self { local, dir: tempfile::tempdir().unwrap(), first };
        for n in 0..3 {
            servers.put(n, "scripts/zones.lua", SCRIPT);
            servers.put(n, "scripts/watch.lua", PLUGINS[0]);
            let file = servers.put(n, "cluster.json", &servers.first.to_string());
            servers.local.start_with(n, &file, &["--id", &name(n)]).unwrap();
        }
        servers.local.until_all(3, TIMEOUT, Status::healthy);
        servers
    }

    fn put(&self, n: usize, file: &str, content: &str) -> PathBuf {
        let path = self.dir.path().join(name(n)).join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    }

    /// Returns the exit code and the output of a command.
    fn flip(&self, n: usize, words: &[&str]) -> Outcome {
        self.local.flip(n, words)
    }
}

/// Makes one change in a file, which is wrong about every second time.
fn draw_edit(rng: &mut StdRng, file: &mut Value, round: usize) {
    let system = &mut file["cluster"]["system"]["items"];
    let check =
        |command: &str| json!([{"type": "exec", "command": command, "rise": 1, "args": [round.to_string()]}]);
    match rng.random_range(0..12) {
        0 => system["data"] = json!(["x", format!("item{round}")]),
        1 => system["config"] = json!({ "zone": format!("zone{round}") }),
        2 => system["config"] = json!({"zone": "wrong"}),
        3 => system["checks"] = check("/bin/true"),
        4 => system["checks"] = check("/no/such/check"),
        5 => system["checks"] = json!([{"type": "lua", "script": "absent"}]),
        6 => system["alive"] = json!("absent"),
        7 => system["fall"] = json!(0),
        8 => system["notify"] = json!(["/no/such/program"]),
        9 => (0..2).for_each(|n| file["servers"][name(n)]["systems"] = json!([])),
        10 => file["version"] = json!(rng.random_range(1..=round + 1)),
        _ => file["servers"][name(0)]["priority"] = json!(round),
    }
}

fn compare_answers(rounds: usize) {
    let servers = Servers::start();
    let mut rng = StdRng::seed_from_u64(1);
    let mut accepted = [(); 3].map(|()| vec![servers.first.clone()]);

    let mut refusals = 0;
    for round in 0..rounds {
        let n = rng.random_range(0..3);
        let mut file = accepted[n].last().unwrap().clone();
        let mut plugin = PLUGINS[0];
        match rng.random_range(0..10) {
            0 => file = accepted[n].choose(&mut rng).unwrap().clone(),
            1 => plugin = PLUGINS.choose(&mut rng).unwrap(),
            _ => draw_edit(&mut rng, &mut file, round),
        }

        // The check gets a copy, as with Ansible's `validate`.
        servers.put(n, "scripts/watch.lua", plugin);
        let copy = servers.put(n, "new.json", &file.to_string());
        let place = copy.with_file_name("cluster.json");
        let check =
            servers.flip(n, &["check", "--config", copy.to_str().unwrap(), "--as", place.to_str().unwrap()]);

        fs::rename(copy, place).unwrap();
        let (dry_run, reload) = (servers.flip(n, &["reload", "--dry-run"]), servers.flip(n, &["reload"]));
        let codes = [&check, &dry_run, &reload].map(|it| it.code.unwrap());
        assert!(
            matches!(codes, [0, 0, 0] | [2, 1, 1]),
            "round {round}, {file}\n{check:?}\n{dry_run:?}\n{reload:?}"
        );

        if reload.is_ok() {
            accepted[n].push(file);
            servers.local.until_all(3, TIMEOUT, Status::healthy);
        } else {
            refusals += 1;
        }
    }

    println!("{rounds} edits, {refusals} refused");
    assert!((rounds / 5..rounds * 4 / 5).contains(&refusals), "{refusals} refusals");
}

#[test]
#[ignore = "system"]
fn check_and_reload_agree() {
    compare_answers(50);
}

#[test]
#[ignore = "long"]
fn check_and_reload_agree_on_a_thousand_edits() {
    compare_answers(1000);
}

#[test]
#[ignore = "system"]
fn a_change_fails_if_it_leaves_an_item_unserved() {
    let servers = Servers::start();

    servers
        .flip(2, &["system", "set", "items", "config.zone=down"])
        .exits(1)
        .says("the change is in effect, but has left x unserved")
        .says("the zone is down");

    servers.flip(2, &["system", "set", "items", "config.zone=up"]).ok();
    servers.local.until_all(3, TIMEOUT, Status::healthy);
}

#[test]
#[ignore = "system"]
fn a_change_waits_for_a_slow_start_unless_it_has_a_timeout() {
    let servers = Servers::start();
    let set = |words: &[&str]| servers.flip(2, &[&["system", "set", "items", "timeout=1m"], words].concat());

    set(&["config.zone=slow"]).ok();

    set(&["config.zone=up"]).ok();
    set(&["config.zone=slow", "--timeout", "1s"]).exits(3);
}

#[test]
#[ignore = "system"]
fn a_check_says_what_it_could_not_ask() {
    let mut servers = Servers::start();
    let mut file = servers.first.clone();
    file["cluster"]["system"]["items"]["config"] = json!({"zone": "new"});
    let path = servers.put(2, "cluster.json", &file.to_string());
    let check = ["check", "--config", path.to_str().unwrap()];

    servers.local.kill(1).unwrap();
    servers.flip(2, &check).ok().says(&format!("could not ask {}", name(1)));

    servers.local.kill(2).unwrap();
    servers
        .flip(2, &check)
        .ok()
        .says("would, on all servers, change system items")
        .says("not checked, because no daemon answers here");
}
