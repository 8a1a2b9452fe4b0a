//! Every test belongs to a tier that runs it, and `scripts/dev/changed` chooses among the tiers.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{ROOT, files_in};

/// The basic tier does not build these folders, and the others select by the reason of `ignore`.
#[test]
fn every_test_of_a_system_target_names_its_tier() {
    let folders = ["flip-bin/tests/system", "flip-systems/tests/system", "tests/tests/system"];
    let mut unmarked = Vec::new();
    for file in folders.iter().flat_map(|folder| files_in(&Path::new(ROOT).join(folder), "rs")) {
        let text = fs::read_to_string(&file).unwrap();
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        for (at, pair) in lines.windows(2).enumerate() {
            let is_test = pair[0] == "#[test]" || pair[0].starts_with("#[tokio::test");
            if is_test && !pair[1].starts_with("#[ignore") {
                unmarked.push(format!("{}:{}", file.display(), at + 1));
            }
        }
    }
    assert!(unmarked.is_empty(), "these never run; add #[ignore = \"system\"]: {unmarked:#?}");
}

/// Returns the parts of `scripts/dev/check` that a change of these paths calls for.
fn parts_for(paths: &[&str]) -> Vec<String> {
    let output = Command::new(Path::new(ROOT).join("scripts/dev/changed")).args(paths).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn a_change_calls_for_the_checks_of_its_paths() {
    assert_eq!(parts_for(&[]), [""; 0]);
    assert_eq!(parts_for(&["docs/internals/protocol.md", "flip-core/README.md"]), [""; 0]);
    assert_eq!(parts_for(&["docs/start.md"]), ["manual::"]);
    assert_eq!(parts_for(&["tests/models/leases.pml", "tests/meter/src/lib.rs"]), ["models", "sim"]);
    assert_eq!(parts_for(&["tests/sim/src/main.rs"]), ["rustdoc", "sim", "sweeps"]);
    assert_eq!(parts_for(&["tests/fuzz/src/lib.rs", "ARCHITECTURE.md"]), [""; 0]);
    assert!(parts_for(&["tests/answers/cluster.json"]).contains(&"lua::".to_owned()));
    assert_eq!(parts_for(&["flip-bin/tests/system/addresses/lan.rs"]), ["addresses::"]);
    assert!(parts_for(&["flip-core/src/wire/seal.rs"]).contains(&"compat".to_owned()));
}

#[test]
fn a_path_without_a_rule_calls_for_all_checks() {
    for path in ["Cargo.lock", "tests/sim/Cargo.toml", "a/new/folder.rs"] {
        assert_eq!(parts_for(&[path]), ["all"], "{path}");
    }
}
