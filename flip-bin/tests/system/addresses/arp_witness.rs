//! `arp_witness` on real kernels (rule K6): the network between the daemons is broken, and that of
//! the clients works.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flip_core::status::MemberState;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::vip;
use flip_tests::probe::{Holders, wait_held};
use flip_tests::until::{until, until_logged};
use serde_json::json;

use crate::support::{TIMEOUT, flip};

#[test]
#[ignore = "system"]
fn nobody_takes_an_address_over_for_which_its_holder_answers() {
    let spec = ClusterSpec::new(3, 3, "fast");
    let mut config = spec.config();
    config["cluster"]["system"]["ip"]["arp_witness"] = json!("veto:60");
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    cluster.wait_healthy(TIMEOUT).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([0])).unwrap();
    let holders = Holders::start(cluster.lab()).unwrap();

    let silent = Instant::now();
    cluster.lab().cut_daemon(0).unwrap();
    let is_down =
        |n: usize| cluster.status(n).is_ok_and(|status| status.members[0].state == MemberState::Down);
    until("both others take h0 for down", TIMEOUT, || cluster.log(1), || is_down(1) && is_down(2));
    until_logged(&cluster, &[1, 2], &["another host still answers for this address: waiting"], TIMEOUT);
    // Time for some more probes.
    std::thread::sleep(Duration::from_secs(2));

    let cut = Instant::now();
    cluster.lab().cut(0).unwrap();
    wait_held(cluster.lab(), vip(0), TIMEOUT, |hosts| hosts.iter().any(|host| *host != 0)).unwrap();
    let held = holders.stop().unwrap();
    assert_eq!(held.contested(vip(0), silent, cut), [], "nobody took what h0 answers for");
    assert_eq!(held.unheld(vip(0), silent, held.observed().to), [], "never none");
}
