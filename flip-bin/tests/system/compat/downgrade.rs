//! `flip check --downgrade-to` lists what prevents going back.

use flip_core::status::Status;
use flip_tests::local::Local;
use serde_json::{Map, json};

use crate::support::{TIMEOUT, flip};

#[test]
#[ignore = "system"]
fn keys_of_the_file_and_of_commands_are_listed() {
    let system = json!({ "alive": "memory_up", "down": "memory_down", "data": ["x"] });
    let top = Map::from_iter([
        ("$schema".to_owned(), json!("cluster.schema.json")),
        ("cluster".to_owned(), json!({ "system": { "jobs": system } })),
    ]);
    let mut local = Local::prepare(flip(), 1, 0, &[], top).unwrap();
    local.start(0).unwrap();
    local.until_all(1, TIMEOUT, Status::healthy);

    let checks = r#"checks=[{"type": "tcp", "port": 1, "passes_on": "all"}]"#;
    let edit = local.command_about(0, &["system", "set", "jobs", checks]).output().unwrap();
    assert!(edit.status.success(), "{edit:?}");

    let listed = |release: &str| {
        let mut check = local.command_about(0, &["check", "--downgrade-to", release]);
        let output = check.arg("--config").arg(local.config()).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        let text = String::from_utf8(output.stderr).unwrap();
        let keys = text.lines().filter(|line| line.starts_with("  in "));
        keys.filter_map(|line| Some(line.rsplit_once(": ")?.1.to_owned())).collect::<Vec<_>>()
    };
    let mut check = local.command_about(0, &["check", "--downgrade-to", "0.1.2"]);
    assert!(check.arg("--config").arg(local.config()).output().unwrap().status.success());
    assert_eq!(listed("0.1.1"), ["$schema"]);
    assert_eq!(listed("0.1.0"), ["$schema", "cluster.system.jobs.checks[0].passes_on"]);
}
