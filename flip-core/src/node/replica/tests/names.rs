//! Host names in a catalog that servers share, while each has its own answers.

use super::{SECOND, TestCluster, legacy};
use crate::catalog::FEATURE_VERSION;
use crate::io::Command;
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
fn a_name_waits_until_all_servers_can_read_it() {
    let mut cluster = TestCluster::daemons(32, "abc");
    cluster.run(SECOND * 2);
    let base = &mut cluster[0].parts.base;
    base.members.on_feature_version(
        &mut base.cx,
        1,
        FeatureVersion { level: FEATURE_VERSION - 1, want: false },
    );
    let why = cluster.answer(0, NAMED).expect_err("b cannot read it");
    assert!(why.contains("b runs an older release, which cannot look up c.example.net"), "{why}");
    let text = cluster.machines[0].file.replace("10.0.0.3", "c.example.net");
    assert_ne!(text, cluster.machines[0].file);
    let requester = cluster.ask(0, Command::File { text, scripts: Vec::new() });
    cluster.run(SECOND);
    assert_eq!(cluster.responses[&requester], Err(why), "a file has to wait too");
    cluster
        .answer(0, r#"[{"change_server": {"id": "c", "change": {"ip": "10.0.0.3"}}}]"#)
        .expect("an address");
    let edits = serde_json::from_str(NAMED).expect("edits");
    let requester = cluster.ask(0, Command::Edit { edits, local: false, force: true, timeout: SECOND * 3 });
    cluster.run(SECOND);
    assert!(cluster.responses[&requester].is_ok(), "the operator may know better");
}

#[test]
fn the_newest_key_waits_until_all_servers_can_read_it() {
    let mut cluster = TestCluster::with_services(serde_json::json!(["db"]));
    cluster.run(SECOND * 2);
    let base = &mut cluster[0].parts.base;
    base.members.on_feature_version(&mut base.cx, 1, FeatureVersion { level: 8, want: false });

    let change = r#"{"checks": [{"type": "tcp", "port": 5432, "start_period": "1m"}]}"#;
    let edit = format!(r#"[{{"change_item": {{"system": "services", "item": "db", "change": {change}}}}}]"#);
    let why = cluster.answer(0, &edit).expect_err("b cannot read it");
    assert!(why.contains("start_period` requires a newer release on b"), "{why}");
}

#[test]
fn forget_after_waits_until_all_servers_can_read_it() {
    let mut cluster = legacy(33, "abc");
    cluster.run(SECOND * 2);
    let text = cluster.machines[0].file.replacen('{', r#"{"forget_after": 30000, "#, 1);
    let requester = cluster.ask(0, Command::File { text, scripts: Vec::new() });
    cluster.run(SECOND);
    let why = cluster.responses[&requester].clone().expect_err("the others do not agree on their voters");
    assert!(why.contains("`forget_after` requires a newer release on b and c"), "{why}");
}

#[test]
fn so_does_a_key_in_an_edit_but_not_its_removal() {
    let mut cluster = legacy(34, "abc");
    cluster.run(SECOND * 2);
    let system = cluster[0].config().systems[0].name.clone();
    let edit = |value: &str| {
        format!(r#"[{{"change_system": {{"name": "{system}", "change": {{"observe_interval": {value}}}}}}}]"#)
    };

    let why = cluster.answer(0, &edit("5000")).expect_err("the others are older");
    assert!(why.contains("job.observe_interval` requires a newer release on b and c"), "{why}");
    cluster.answer(0, &edit("null")).expect("that is the way back");
}
