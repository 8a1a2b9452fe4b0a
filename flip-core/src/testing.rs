//! Helpers for the unit tests of this crate.

mod daemons;

use std::time::Duration;

use crate::base::id::ShortId;
use crate::config::ItemList;
use crate::config::{Check, CheckKind, ClusterKey, Config, Item, Profile, Server, System};
pub(crate) use crate::sim::fleet::cluster;

/// Returns the config of a cluster with a server for each letter of `ids`. All are in one sharded
/// system without items.
pub fn config(ids: &str, me: &str) -> Config {
    let servers: Vec<_> = ids
        .chars()
        .enumerate()
        .map(|(index, id)| Server {
            host: None,
            id: id.to_string(),
            short: ShortId::of(&id.to_string()),
            addr: ([127, 0, 0, 1], 2200 + u16::try_from(index).expect("few servers")).into(),
            more: Vec::new(),
            systems: vec![0],
            priority: u64::MAX,
            retired: false,
        })
        .collect();
    Config {
        me: servers.iter().position(|s| s.id == me).expect("one of the servers"),
        timing: Profile::Fast.timing(servers.len()),
        key: ClusterKey([7; 32]),
        cluster_id: "test".into(),
        ..Config::plain(servers, vec![System::plain("test", "memory_up", Vec::new())])
    }
}

/// Returns `count` items named "0", "1", … for the system of [`config`].
pub fn items(count: usize) -> ItemList {
    (0..count).map(|n| Item::plain("test", &n.to_string())).collect()
}

/// Returns a check that runs every second, with default settings.
pub fn check(kind: CheckKind) -> Check {
    let ms = Duration::from_millis;
    Check {
        kind,
        interval: ms(1000),
        timeout: ms(500),
        rise: 1,
        fall: 3,
        passes_on: None,
        start_period: None,
    }
}

/// Returns a [`check`] that runs a program.
pub fn program_check(path: &str) -> Check {
    check(CheckKind::Exec { command: path.to_owned(), args: Vec::new() })
}

/// Makes the nodes that this test starts seal by a checksum. Without optimization, the cipher takes
/// most of the time of a test with several nodes.
pub fn use_cheap_seal() {
    crate::sim::cipher::choose(true);
}

/// Undoes [`use_cheap_seal`].
pub fn use_real_seal() {
    crate::sim::cipher::choose(false);
}

/// Returns how many seeds a randomized test runs: `FLIP_SEEDS`, if that is set.
pub fn seeds(default: u64) -> u64 {
    std::env::var("FLIP_SEEDS").map_or(default, |count| count.parse().expect("FLIP_SEEDS is a number"))
}
