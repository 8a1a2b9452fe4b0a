//! Host names in a catalog that servers share, while each has its own answers.

use super::{SECOND, TestCluster};
use crate::catalog::{FEATURE_VERSION, OLDEST_PEER_VERSION};
use crate::wire::message::FeatureVersion;

impl TestCluster {
    /// Lets time pass, in which the name of c resolves on a alone. Returns the number of lookups.
    fn run_with_dns(&mut self, seconds: u32, address: &str) -> usize {
        self.dns.names.insert("c.example.net".into(), vec![address.parse().expect("an address")]);
        self.hosts[1..].iter_mut().for_each(|host| host.lacks_dns = true);
        self.run(SECOND * seconds);
        self.effects.lookups.len()
    }

    fn address(&self, at: usize, of: usize) -> String {
        self[at].status(self.now).members[of].address.clone()
    }
}

const NAMED: &str = r#"[{"change_server": {"id": "c", "change": {"ip": "c.example.net"}}}]"#;

#[test]
fn all_agree_on_a_name_whatever_they_find() {
    let mut cluster = TestCluster::daemons(31, "abc");
    cluster.run(SECOND * 2);
    assert_eq!(cluster.run_with_dns(5, "10.0.0.3"), 0, "a config of addresses needs no lookup");
    cluster.answer(0, NAMED).expect("acknowledged");
    assert!(cluster.run_with_dns(5, "10.0.0.3") >= 2);
    assert!(cluster.is_one() && cluster.all_up());
    let found: Vec<_> = (0..3).map(|at| cluster[at].config().servers[2].is_resolved()).collect();
    assert_eq!(found, [true, false, true], "b gets no answer, and c knows where it is");
    assert!((0..3).all(|at| cluster.address(at, 2) == "10.0.0.3:2200"));

    // A later edit composes the config anew, and the answers stay.
    cluster.answer(1, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
    cluster.run(SECOND);
    assert!(cluster.is_one() && cluster[0].config().servers[2].is_resolved());

    // Nobody writes an address over the name when the server moves.
    cluster.power_off(2);
    cluster.run(SECOND * 3);
    cluster.machines[2].addr.set_ip("10.0.0.9".parse().expect("an address"));
    cluster.start(2);
    cluster.run_with_dns(20, "10.0.0.9");
    assert!(cluster.is_one() && cluster.all_up(), "{:?}", cluster.events.last());
    for at in 0..3 {
        assert_eq!(cluster.address(at, 2), "10.0.0.9:2200");
        assert_eq!(cluster[at].config().servers[2].written(), "c.example.net");
    }
}

#[test]
fn a_peer_that_is_too_old_is_named_and_stays_up_and_edits_wait_for_it() {
    let mut cluster = TestCluster::daemons(32, "abc");
    cluster.run(SECOND * 20);
    let state_version = |cluster: &mut TestCluster, level| {
        let base = &mut cluster[0].parts.base;
        base.members.on_feature_version(&mut base.cx, 1, FeatureVersion { level, want: false });
    };

    state_version(&mut cluster, OLDEST_PEER_VERSION - 1);
    let status = cluster[0].status(cluster.now);
    assert_eq!(Vec::from_iter(status.problems()), ["b runs a flip before 0.1.5, and has to be upgraded"]);
    assert_eq!(status.live, 3);
    let why = cluster.answer(0, NAMED).expect_err("b may not follow");
    assert!(why.contains("flip is older than 0.1.5 on b"), "{why}");

    state_version(&mut cluster, OLDEST_PEER_VERSION);
    assert!(cluster[0].status(cluster.now).healthy());
    cluster.answer(0, NAMED).expect("the last release follows");

    let native = r#"[{"set_system": {"name": "tenants", "value": {"alive": "native"}}}]"#;
    let why = cluster.answer(0, native).expect_err("b would look for a script");
    assert!(why.contains("tenants is native, which the older flip on b cannot read"), "{why}");
    state_version(&mut cluster, FEATURE_VERSION);
    cluster.answer(0, native).expect("all read it");
}
