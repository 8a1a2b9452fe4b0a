//! `flip check --downgrade-to` lists what prevents going back.

use flip_tests::local::Local;
use serde_json::{Map, json};

use crate::support::run::{Daemons, Run};
use crate::support::{flip, healthy};

#[test]
#[ignore = "system"]
fn keys_of_the_file_and_of_commands_are_listed() {
    let system = json!({ "alive": "memory_up", "down": "memory_down", "data": ["x"] });
    let top = Map::from_iter([
        ("$schema".to_owned(), json!("cluster.schema.json")),
        ("cluster".to_owned(), json!({ "system": { "jobs": system } })),
    ]);
    let local = healthy(1, 0, &[], top);

    let checks = r#"checks=[{"type": "tcp", "port": 1, "passes_on": "all"}]"#;
    local.flip(0, &["system", "set", "jobs", checks]).ok();

    let listed = |release: &str| {
        let mut check = local.command_about(0, &["check", "--downgrade-to", release]);
        let text = check.arg("--config").arg(local.config()).run().exits(2).stderr;
        let keys = text.lines().filter(|line| line.starts_with("  in "));
        keys.filter_map(|line| Some(line.rsplit_once(": ")?.1.to_owned())).collect::<Vec<_>>()
    };
    let mut check = local.command_about(0, &["check", "--downgrade-to", "0.1.2"]);
    check.arg("--config").arg(local.config()).run().ok();
    assert_eq!(listed("0.1.1"), ["$schema"]);
    assert_eq!(listed("0.1.0"), ["$schema", "cluster.system.jobs.checks[0].passes_on"]);
}

#[test]
#[ignore = "system"]
fn an_item_that_is_stopped_or_paused_is_listed() {
    let local = healthy(1, 0, &["x", "y"], Map::new());
    let check = |release: &str| {
        let mut check = local.command_about(0, &["check", "--downgrade-to", release]);
        check.arg("--config").arg(local.config()).run()
    };

    local.flip(0, &["item", "stop", "x"]).ok();
    local.flip(0, &["item", "pause", "y"]).ok();
    check("0.1.3").exits(2).warns("x is stopped: run `flip item start items/x`").warns("y is paused");
    check("0.1.4").ok();

    local.flip(0, &["item", "start", "items/x"]).ok();
    local.flip(0, &["item", "resume", "y"]).ok();
    check("0.1.3").ok();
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
    let text = check.arg("--config").arg(local.config()).run().stderr;
    let is_listed =
        |system: &str| text.contains(&format!("cluster.system.{system}.alive with the built-in script"));
    assert_eq!(["items", "more", "own"].map(is_listed), [true, true, false], "{text}");
}
