//! The work for a change of the config, which the event loop does, as the systems become many.

use std::time::{Duration, Instant};

use flip_core::catalog::Catalog;
use flip_core::catalog::homes::preserve_homes;
use flip_core::config::{self, ConfigOverrides, ConfigSource};
use serde_json::{Map, json};

/// Returns the shortest of several times, which other programs disturb least.
fn time_for_homes(systems: usize) -> Duration {
    let system = json!({"alive": "memory_up", "down": "memory_down", "isolated": "keep", "data": ["x"]});
    let systems: Map<_, _> = (0..systems).map(|n| (format!("system{n}"), system.clone())).collect();
    let server = |ip: &str| json!({"ip": ip, "systems": Vec::from_iter(systems.keys())});
    let servers = json!({"a": server("127.0.0.1"), "b": server("127.0.0.2")});
    let text = json!({"id": "a", "servers": servers, "cluster": {"system": systems}}).to_string();
    let before =
        config::load(&ConfigSource { file: "", text: &text }, &ConfigOverrides::default()).unwrap().config;

    let once = |_| {
        let (mut after, began) = (before.clone(), Instant::now());
        assert_eq!(preserve_homes(&before, &mut after, &Catalog::default()), []);
        began.elapsed()
    };
    (0..5).map(once).min().unwrap()
}

#[test]
fn the_homes_of_many_systems_take_less_than_cubic_time() {
    // Quadratic work would make it 256, and cubic work 4,096.
    let ratio = time_for_homes(160).div_duration_f64(time_for_homes(10));
    assert!(ratio < 500.0, "{ratio}");
}
