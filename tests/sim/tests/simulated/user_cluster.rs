//! The simulation of a user's own config, as `flip simulate` runs it.

use flip_core::config::{self, Config, ConfigOverrides, ConfigSource};
use flip_core::internal::sim::draw_for_config;
use flip_core::sim::{Fault, FaultLinks, SimCase, run_config};
use serde_json::json;

/// Returns the config of two servers with two items, of which each server is a quorum.
fn config(witness: bool) -> Config {
    let file = json!({
        "id": "a",
        "key": "07".repeat(32),
        "profile": "fast",
        "quorum": 1,
        "servers": {
            "a": {"ip": "10.0.0.1", "systems": ["test"]},
            "b": {"ip": "10.0.0.2", "systems": ["test"]},
        },
        "cluster": {"system": {"test": {"alive": "memory_up", "down": "memory_down", "data": ["x", "y"]}}},
    });
    let source = ConfigSource { file: "test", text: &file.to_string() };
    let config = config::load(&source, &ConfigOverrides::default()).unwrap().config;
    Config { witness: witness.then(|| [10, 0, 0, 9].into()), ..config }
}

/// With a witness, a server whose own cable is out keeps what it has and takes nothing.
#[test]
fn who_is_cut_off_from_its_witness_too_takes_nothing() {
    let mut cut_off = 0;
    for seed in 0..40 {
        let doubled = |config: &Config, case: &SimCase| {
            let outcome = run_config(case, config, config, false);
            outcome.tallies.iter().filter(|item| !item.total_two.is_zero()).count()
        };
        let case = draw_for_config(&config(true), "cut", seed).unwrap();
        let lasts = case.faults[0].fault.millis() > 5_000;
        if lasts && matches!(case.faults[0].fault, Fault::Cut { on: FaultLinks::Of(_), .. }) {
            cut_off += 1;
            assert_eq!(doubled(&config(true), &case), 1, "seed {seed}");
            assert_eq!(doubled(&config(false), &case), 2, "seed {seed}");
        }
    }
    assert!(cut_off > 0);
}
