//! Two clusters whose daemons share their hosts.

use flip_core::config::IsolationPolicy;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::lab::{Scratch, Who, vip};
use flip_tests::probe::wait_held;
use serde_json::json;

use crate::support::run::ip;
use crate::support::{TIMEOUT, flip};

#[test]
#[ignore = "system"]
fn a_second_cluster_leaves_the_addresses_of_the_first_alone() {
    let spec = ClusterSpec { isolated: Some(IsolationPolicy::Drop), ..ClusterSpec::new(1, 1, "lan") };
    let first = Cluster::start(spec, flip()).unwrap();
    first.wait_settled(TIMEOUT).unwrap();
    let lab = first.lab();

    let mut config = first.spec().config();
    config["cluster_id"] = json!("second");
    config["servers"][name(0)]["port"] = json!(2201);
    config["cluster"]["system"]["ip"]["data"] = json!([vip(1)]);
    let scratch = Scratch::new().unwrap();
    let mut command = lab.command(Who::Host(0), flip()).unwrap();
    command.arg("--config").arg(scratch.write("cluster.json", &config.to_string()).unwrap());
    command.args(["--id", &name(0), "--state-dir"]).arg(scratch.path()).stderr(scratch.log("log").unwrap());
    let _second = lab.spawn(command).unwrap();

    wait_held(lab, vip(1), TIMEOUT, |hosts| hosts.len() == 1).unwrap();
    let addresses = ip(lab, Who::Host(0), "address");
    assert!(addresses.contains(&format!("inet {}/", vip(0))), "{addresses}");
    for log in [first.log(0), scratch.read("log")] {
        assert!(!log.contains("has disappeared") && !log.contains(" removed "), "{log}");
    }
}
