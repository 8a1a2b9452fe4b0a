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

#[test]
#[ignore = "system"]
fn a_new_built_in_script_is_listed_also_below_another_script() {
    let scripts = tempfile::tempdir().unwrap();
    std::fs::write(scripts.path().join("extended.lua"), "return table.clone(require('@flip/systemd'))")
        .unwrap();
    std::fs::write(scripts.path().join("ocf.lua"), "return true").unwrap();

    let system = |script: &str| json!({ "alive": script, "down": script, "isolated": "keep", "data": [] });
    let systems = json!({ "items": system("systemd"), "more": system("extended"), "own": system("ocf") });
    let top = Map::from_iter([
        ("scripts_dir".to_owned(), json!(scripts.path())),
        ("cluster".to_owned(), json!({ "system": systems })),
    ]);
    let local = Local::prepare(flip(), 1, 0, &[], top).unwrap();

    let mut check = local.command_about(0, &["check", "--downgrade-to", "0.1.2"]);
    let text = String::from_utf8(check.arg("--config").arg(local.config()).output().unwrap().stderr).unwrap();
    let is_listed =
        |system: &str| text.contains(&format!("cluster.system.{system}.alive with the built-in script"));
    assert_eq!(["items", "more", "own"].map(is_listed), [true, true, false], "{text}");
}
