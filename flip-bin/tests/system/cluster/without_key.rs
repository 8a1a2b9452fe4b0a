//! A cluster without a key: none begins on a network, and one that runs takes its programs only
//! from the file of each server.

use std::fs;

use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::local::{Local, name};
use flip_tests::until::{until, until_ok};
use serde_json::{Map, Value, json};

use crate::support::run::Daemons;
use crate::support::{TIMEOUT, flip};

fn remove_key(config: &mut Value) {
    config.as_object_mut().unwrap().remove("key");
}

#[test]
#[ignore = "system"]
fn none_begins_on_a_network() {
    let mut cluster = Cluster::prepare(ClusterSpec::new(2, 1, "fast"), flip()).unwrap();
    let mut config = cluster.spec().config();
    remove_key(&mut config);
    cluster.set_config(&config).unwrap();

    (0..2).for_each(|n| cluster.restart(n).unwrap());
    for n in 0..2 {
        assert_eq!(cluster.wait_exit(n, TIMEOUT).unwrap().code(), Some(2), "{}", cluster.log(n));
        assert!(cluster.log(n).contains("flip keygen"), "{}", cluster.log(n));
    }
}

#[test]
#[ignore = "system"]
fn a_server_runs_only_the_programs_of_its_own_file() {
    let mut local = Local::prepare(flip(), 3, 0, &["x"], Map::new()).unwrap();
    let dir = local.state_dir().to_owned();
    let mut config: Value = serde_json::from_slice(&fs::read(local.config()).unwrap()).unwrap();
    remove_key(&mut config);
    let write = |n: usize, config: &Value| {
        let file = dir.join(format!("{}.json", name(n)));
        fs::write(&file, config.to_string()).unwrap();
        file
    };
    for n in 0..3 {
        local.start_with(n, &write(n, &config), &["--id", &name(n)]).unwrap();
    }
    local.until_all(3, TIMEOUT, Status::healthy);

    // The check leaves the process id of the daemon that has run it.
    let line = format!("touch {}/ran-$PPID", dir.display());
    let checks = json!([{"type": "exec", "command": ["/bin/sh", "-c", line], "interval": 100}]);
    let has_run = |local: &Local, n: usize| dir.join(format!("ran-{}", local.pid(n).unwrap())).exists();
    let refusal = "is not in this server's config file";
    local.flip(0, &["system", "set", "items", &format!("checks={checks}")]).fails().says(refusal);
    local.flip(0, &["item", "add", "items", "y"]).ok();

    // To b, the file of a is no better than that of an intruder.
    config["cluster"]["system"]["items"]["checks"] = checks;
    write(0, &config);
    local.flip(0, &["reload"]);
    until("a runs it", TIMEOUT, || local.log(0), || has_run(&local, 0));
    let refuses = |local: &Local| {
        until_ok("b says why it does not", TIMEOUT, || {
            let said = local.flip(1, &["status"]).text();
            if said.contains(refusal) { Ok(()) } else { Err(said) }
        });
        assert!(!has_run(local, 1));
    };
    refuses(&local);

    local.kill(1).unwrap();
    local.start_with(1, &dir.join("b.json"), &["--id", "b"]).unwrap();
    refuses(&local);

    for n in 1..3 {
        write(n, &config);
        local.flip(n, &["reload"]).ok();
        until("it runs there too", TIMEOUT, || local.log(n), || has_run(&local, n));
    }
    local.until_all(3, TIMEOUT, |status| status.healthy() && status.items.len() == 2);
}
