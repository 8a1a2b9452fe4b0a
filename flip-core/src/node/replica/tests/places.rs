//! Servers that are not where the config says.

use super::{ClusterWorld, SECOND};
use crate::io::Command;
use crate::rules::view::Liveness;

impl ClusterWorld {
    /// Moves a host, while its server is off.
    fn move_host(&mut self, at: usize, ip: &str) {
        self.hosts[at].0 = ip.parse().expect("an address");
    }

    /// Writes into the file of a server that another one is at this address.
    fn correct(&mut self, file: usize, old: &str, new: &str) {
        self.files[file] = self.files[file].replace(&format!("{old}\""), &format!("{new}\""));
    }

    fn restart(&mut self, all: &[usize]) {
        all.iter().for_each(|at| self.kill(*at));
        all.iter().for_each(|at| self.start(*at));
    }

    /// Returns whether all servers hear each other.
    fn is_whole(&self) -> bool {
        let whole = |at: usize| self.node(at).view().iter().all(|record| record.life == Liveness::Up);
        (0..3).all(|at| whole(at) && self.node(at).has_quorum())
    }

    fn addresses(&self, at: usize) -> Vec<String> {
        self.node(at).config().servers.iter().map(|server| server.addr.to_string()).collect()
    }
}

/// Each of them has corrected its own address alone, and looks for the other one at the old one.
#[test]
fn two_of_three_servers_that_moved_are_found() {
    for lost in [false, true] {
        let mut cluster = ClusterWorld::new(21);
        cluster.run(SECOND * 2);
        cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
        [1, 2].into_iter().for_each(|at| cluster.kill(at));
        for (at, old, new) in [(1, "10.0.0.2", "10.0.0.12"), (2, "10.0.0.3", "10.0.0.13")] {
            cluster.move_host(at, new);
            cluster.correct(at, old, new);
            if lost {
                cluster.disks[at].bytes.clear();
                cluster.hosts[at].1 = None;
            }
        }
        [1, 2].into_iter().for_each(|at| cluster.start(at));
        cluster.run(SECOND * 8);
        assert!(cluster.is_whole(), "{lost}");
        for at in 0..3 {
            assert_eq!(
                cluster.addresses(at),
                ["10.0.0.1:2200", "10.0.0.12:2200", "10.0.0.13:2200"],
                "{lost}"
            );
            assert_eq!(cluster.items(at), ["x", "y", "z"], "{lost}");
        }
        // They start from what they know now, all at once.
        cluster.restart(&[0, 1, 2]);
        cluster.run(SECOND * 3);
        assert!(cluster.is_whole(), "{lost}");
    }
}

/// The addresses that an edit gave them are gone, and they know one of the new ones.
#[test]
fn all_servers_that_moved_are_found() {
    let mut cluster = ClusterWorld::new(22);
    cluster.run(SECOND * 2);
    let edit = |id: &str, ip: &str| {
        format!(r#"[{{"change_server": {{"id": "{id}", "change": {{"ip": "{ip}"}}}}}}]"#)
    };
    for (id, ip) in [("a", "10.0.0.1"), ("b", "10.0.0.2"), ("c", "10.0.0.3")] {
        cluster.answer(0, &edit(id, ip)).expect("acknowledged");
    }
    (0..3).for_each(|at| cluster.kill(at));
    for (at, old, new) in
        [(0, "10.0.0.1", "10.8.0.1"), (1, "10.0.0.2", "10.8.0.2"), (2, "10.0.0.3", "10.8.0.3")]
    {
        cluster.move_host(at, new);
        cluster.correct(at, old, new);
    }
    let first = vec!["10.8.0.1:2200".parse().expect("an address")];
    cluster.hearsay = (0..3).map(|at| (at, first.clone())).collect();
    (0..3).for_each(|at| cluster.start(at));
    cluster.run(SECOND * 10);
    assert!(cluster.is_whole());
    for at in 0..3 {
        assert_eq!(cluster.addresses(at), ["10.8.0.1:2200", "10.8.0.2:2200", "10.8.0.3:2200"]);
    }
}

/// An older release believes the config alone. It is asked to change it, by stream.
#[test]
fn an_older_release_is_asked_to_change_the_configured_address() {
    let mut cluster = ClusterWorld::new(23);
    cluster.run(SECOND * 2);
    cluster.kill(2);
    cluster.run(SECOND * 2);
    cluster.move_host(2, "10.0.0.33");
    cluster.correct(2, "10.0.0.3", "10.0.0.33");
    cluster.loss = 1.0;
    cluster.start(2);
    cluster.run(SECOND * 10);
    assert_eq!(cluster.addresses(0)[2], "10.0.0.33:2200");
    cluster.loss = 0.0;
    cluster.run(SECOND * 4);
    assert!(cluster.is_whole());
}

/// The others keep using a server at the address where it listens, until it was restarted.
#[test]
fn another_port_in_the_config_counts_when_the_daemon_listens_there() {
    let mut cluster = ClusterWorld::new(24);
    cluster.run(SECOND * 2);
    let text = cluster.files[0].replace("\"version\": 1", "\"version\": 2");
    let text = text.replace("\", \"systems\"", "\", \"port\": 2300, \"systems\"");
    let requester = cluster.ask(0, Command::File { text: text.clone(), scripts: Vec::new() });
    cluster.run(SECOND * 5);
    cluster.answers[&requester].as_ref().expect("applied");
    assert!(cluster.is_whole());
    for at in 0..3 {
        assert_eq!(cluster.addresses(at), ["10.0.0.1:2300", "10.0.0.2:2300", "10.0.0.3:2300"]);
        let hints = cluster.node(at).status(cluster.now).hints;
        assert!(
            hints.len() == 3 && hints.iter().all(|hint| hint.contains("Restart the daemon on")),
            "{hints:?}"
        );
    }
    for at in 0..3 {
        cluster.restart(&[at]);
        cluster.run(SECOND * 4);
        assert!(cluster.is_whole(), "{at}");
    }
    for at in 0..3 {
        assert_eq!(cluster.node(at).status(cluster.now).hints, Vec::<String>::new());
        assert!(cluster.addresses(at).iter().all(|addr| addr.ends_with(":2300")));
    }
}

/// The first daemon keeps its place while it lives.
#[test]
fn a_second_daemon_elsewhere_has_not_moved() {
    let mut cluster = ClusterWorld::new(25);
    cluster.run(SECOND * 2);
    let first = cluster.nodes[2].take();
    cluster.move_host(2, "10.0.0.33");
    cluster.correct(2, "10.0.0.3", "10.0.0.33");
    cluster.disks[2].bytes.clear();
    cluster.start(2);
    let second = std::mem::replace(&mut cluster.nodes[2], first);
    cluster.nodes.push(second);
    cluster.disks.push(super::TestDisk::default());
    cluster.lives.push(1);
    cluster.run(SECOND * 2);
    assert!(cluster.node(3).is_leaving(), "it gives way");
    assert!(cluster.is_whole());
    assert_eq!(cluster.addresses(0)[2], "10.0.0.3:2200");
}
