//! Servers that are not where the config says.

use super::{Disk, SECOND, TestCluster};
use crate::interface::StopReason;
use crate::io::Command;
use crate::rules::view::Liveness;

impl TestCluster {
    fn power_cycle(&mut self, all: &[usize]) {
        all.iter().for_each(|at| self.power_off(*at));
        all.iter().for_each(|at| self.start(*at));
    }

    /// Returns whether all servers hear each other.
    fn is_whole(&self) -> bool {
        let whole = |at: usize| self[at].view().iter().all(|record| record.life == Liveness::Up);
        (0..3).all(|at| whole(at) && self[at].has_quorum())
    }

    fn addresses(&self, at: usize) -> Vec<String> {
        self[at].config().servers.iter().map(|server| server.addr.to_string()).collect()
    }
}

/// Each of them has corrected its own address alone, and looks for the other one at the old one.
#[test]
fn two_of_three_servers_that_moved_are_found() {
    for lost in [false, true] {
        let mut cluster = TestCluster::daemons(21, "abc");
        cluster.run(SECOND * 2);
        cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
        [1, 2].into_iter().for_each(|at| cluster.power_off(at));
        for (at, new) in [(1, "10.0.0.12"), (2, "10.0.0.13")] {
            cluster.move_host(at, new);
            if lost {
                cluster.machines[at].disk = Disk::EMPTY;
            }
        }
        [1, 2].into_iter().for_each(|at| cluster.start(at));
        cluster.run(SECOND * 8);
        assert!(cluster.is_whole(), "{lost}");
        // Without a previous file, nothing tells which of two files has the correction.
        for (id, ip) in [("b", "10.0.0.12"), ("c", "10.0.0.13")] {
            let command = format!("flip server set {id} ip={ip}");
            if lost && cluster.hints(0).iter().any(|hint| hint.contains(&command)) {
                let edit = format!(r#"[{{"change_server": {{"id": "{id}", "change": {{"ip": "{ip}"}}}}}}]"#);
                cluster.answer(0, &edit).expect("acknowledged");
            }
        }
        for at in 0..3 {
            assert_eq!(
                cluster.addresses(at),
                ["10.0.0.1:2200", "10.0.0.12:2200", "10.0.0.13:2200"],
                "{lost}"
            );
            assert_eq!(cluster.items(at), ["x", "y", "z"], "{lost}");
        }
        // They start from what they know now, all at once.
        cluster.power_cycle(&[0, 1, 2]);
        cluster.run(SECOND * 3);
        assert!(cluster.is_whole(), "{lost}");
    }
}

/// The addresses that an edit gave them are gone, and they know one of the new ones.
#[test]
fn all_servers_that_moved_are_found() {
    let mut cluster = TestCluster::daemons(22, "abc");
    cluster.run(SECOND * 2);
    let edit = |id: &str, ip: &str| {
        format!(r#"[{{"change_server": {{"id": "{id}", "change": {{"ip": "{ip}"}}}}}}]"#)
    };
    for (id, ip) in [("a", "10.0.0.1"), ("b", "10.0.0.2"), ("c", "10.0.0.3")] {
        cluster.answer(0, &edit(id, ip)).expect("acknowledged");
    }
    (0..3).for_each(|at| cluster.power_off(at));
    for (at, new) in ["10.8.0.1", "10.8.0.2", "10.8.0.3"].into_iter().enumerate() {
        cluster.move_host(at, new);
        cluster.machines[at].disk.members = vec!["10.8.0.1:2200".parse().expect("an address")];
    }
    (0..3).for_each(|at| cluster.start(at));
    cluster.run(SECOND * 10);
    assert!(cluster.is_whole());
    for at in 0..3 {
        assert_eq!(cluster.addresses(at), ["10.8.0.1:2200", "10.8.0.2:2200", "10.8.0.3:2200"]);
    }
}

/// A server that believes the config alone is asked to change it, by stream.
#[test]
fn an_older_release_is_asked_to_change_the_configured_address() {
    let mut cluster = TestCluster::daemons(23, "abc");
    cluster.run(SECOND * 2);
    cluster.power_off(2);
    cluster.run(SECOND * 2);
    cluster.move_host(2, "10.0.0.33");
    cluster.network.loss_percent = 100;
    cluster.start(2);
    cluster.run(SECOND * 10);
    assert_eq!(cluster.addresses(0)[2], "10.0.0.33:2200");
    cluster.network.loss_percent = 0;
    cluster.run(SECOND * 4);
    assert!(cluster.is_whole());
}

/// The others keep using a server at the address where it listens, until it was restarted.
#[test]
fn another_port_in_the_config_counts_when_the_daemon_listens_there() {
    let mut cluster = TestCluster::daemons(24, "abc");
    cluster.run(SECOND * 2);
    let text = cluster.machines[0].file.replace("\", \"systems\"", "\", \"port\": 2300, \"systems\"");
    let requester = cluster.ask(0, Command::File { text: text.clone(), scripts: Vec::new() });
    cluster.run(SECOND * 5);
    cluster.responses[&requester].as_ref().expect("applied");
    cluster.machines[0].file = text;
    assert!(cluster.is_whole());
    for at in 0..3 {
        assert_eq!(cluster.addresses(at), ["10.0.0.1:2300", "10.0.0.2:2300", "10.0.0.3:2300"]);
        let hints = cluster.hints(at);
        assert!(
            hints.len() == 3 && hints.iter().all(|hint| hint.contains("Restart the daemon on")),
            "{hints:?}"
        );
    }
    for at in 0..3 {
        cluster.power_cycle(&[at]);
        cluster.run(SECOND * 4);
        assert!(cluster.is_whole(), "{at}");
    }
    for at in 0..3 {
        assert_eq!(cluster.hints(at), Vec::<String>::new());
        assert!(cluster.addresses(at).iter().all(|addr| addr.ends_with(":2300")));
    }
}

/// The first daemon keeps its place while it lives.
#[test]
fn a_second_daemon_elsewhere_has_not_moved() {
    let mut cluster = TestCluster::daemons(25, "abc");
    cluster.run(SECOND * 2);
    cluster.add_daemon(cluster.machines[2].file.replace("10.0.0.3", "10.0.0.33"));
    cluster.run(SECOND * 2);
    assert_eq!(cluster.stops, [(3, StopReason::Duplicate(cluster.addr(2)))], "it gives way");
    assert!(cluster.is_whole());
    assert_eq!(cluster.addresses(0)[2], "10.0.0.3:2200");
}
