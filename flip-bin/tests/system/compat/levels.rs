//! In a cluster of two releases, items move as they should, and no daemon's level is better than
//! the truth.

use std::collections::BTreeSet;
use std::fs;

use flip_core::status::HealthLevel;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::vip;
use flip_tests::probe::wait_held;
use serde_json::json;

use super::released;
use crate::support::{TIMEOUT, flip};

const HOME: usize = 0;
const STANDBY: usize = 1;
const ARBITER: usize = 2;
const ALL: [usize; 3] = [HOME, STANDBY, ARBITER];

fn await_holder(cluster: &Cluster, holder: usize) {
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([holder])).unwrap();
}

fn await_level(cluster: &Cluster, daemons: &[usize], level: HealthLevel) {
    cluster.wait_all(daemons, TIMEOUT, |all| all.values().all(|status| status.level() == level)).unwrap();
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn a_mixed_cluster_fails_over_and_tells_the_truth() {
    for older in [HOME, STANDBY] {
        let dir = tempfile::tempdir().unwrap();
        let fault_file = |server| dir.path().join(name(server));
        let test = format!("test ! -e {}/$FLIP_NODE", dir.path().display());

        let spec = ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, 1, "balanced") };
        let mut config = spec.config();
        let system = &mut config["cluster"]["system"]["ip"];
        system["when_all_fail"] = "keep".into();
        system["checks"] = json!([
            {"type": "exec", "command": "/bin/sh", "args": ["-c", test], "interval": 300, "passes_on": "all"}
        ]);

        let mut cluster = Cluster::prepare(spec, &released()).unwrap();
        cluster.set_config(&config).unwrap();
        cluster.restart(older).unwrap();
        cluster.use_binary(flip()).unwrap();
        for newer in ALL.into_iter().filter(|server| *server != older) {
            cluster.restart(newer).unwrap();
        }
        await_level(&cluster, &ALL, HealthLevel::Ok);

        // The standby's service dies, and then the holder's.
        fs::write(fault_file(STANDBY), "").unwrap();
        await_level(&cluster, &ALL, HealthLevel::Warning);
        fs::write(fault_file(HOME), "").unwrap();
        await_level(&cluster, &ALL, HealthLevel::Critical);
        await_holder(&cluster, HOME);

        // They come back in the same order.
        fs::remove_file(fault_file(STANDBY)).unwrap();
        await_holder(&cluster, STANDBY);
        await_level(&cluster, &ALL, HealthLevel::Warning);
        fs::remove_file(fault_file(HOME)).unwrap();
        await_holder(&cluster, HOME);
        await_level(&cluster, &ALL, HealthLevel::Ok);

        cluster.lab().unplug(HOME).unwrap();
        wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.contains(&STANDBY)).unwrap();
        await_level(&cluster, &[STANDBY, ARBITER], HealthLevel::Warning);
        cluster.wait_for(HOME, TIMEOUT, |status| status.level() != HealthLevel::Ok).unwrap();
    }
}
