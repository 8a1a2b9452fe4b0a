//! The table of `docs/production.md` on how long a failover takes has the times that `flip check`
//! forecasts.

use std::fs;
use std::process::Command;

use flip_lab::local::KEY;
use serde_json::{Value, json};

use super::read;
use crate::support::run::Run;
use crate::support::{flip, forecast_of};

/// Returns the systems of each config that a row of the table speaks of.
fn configs_of(row: &str) -> Vec<Value> {
    let address =
        |isolated| json!({ "isolated": isolated, "config": { "interface": "auto" }, "data": ["192.0.2.50"] });
    let script = |isolated| json!({ "alive": "job", "down": "job", "isolated": isolated, "data": ["x"] });
    let (job, service) = (json!({ "data": ["reports"] }), json!({ "data": ["nginx"] }));

    match row {
        "an address, or an item of a script" => {
            vec![json!({ "ip": address("keep") }), json!({ "s": script("keep") })]
        }
        "a `drop` address" => vec![json!({ "ip": address("drop") })],
        "a job, or a `drop` item of a script" => vec![json!({ "run": job }), json!({ "s": script("drop") })],
        "a `drop` address beside a job or a service" => {
            vec![
                json!({ "ip": address("drop"), "run": job }),
                json!({ "ip": address("drop"), "services": service }),
            ]
        }
        "a service" => vec![json!({ "services": service })],
        "a service with the watchdog" => {
            vec![json!({ "services": { "fence": "watchdog", "data": ["nginx"] } })]
        }
        _ => panic!("add a config for the row `{row}`"),
    }
}

/// Returns what `flip check` prints for two servers with these systems, and an arbiter.
fn check(systems: &Value) -> String {
    let names: Vec<_> = systems.as_object().unwrap().keys().collect();
    let config = json!({
        "key": KEY, "id": "vote", "scripts_dir": ".", "cluster": { "system": systems },
        "servers": {
            "web1": { "ip": "192.0.2.1", "systems": names },
            "web2": { "ip": "192.0.2.2", "systems": names },
            "vote": { "ip": "192.0.2.3" },
        },
    });

    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cluster.json"), config.to_string()).unwrap();
    fs::write(dir.path().join("job.lua"), "return { alive = print, down = print }").unwrap();
    let mut command = Command::new(flip());
    command.current_dir(&dir).args(["check", "--config", "cluster.json", "--state-dir", "none"]);
    command.run().ok().stdout
}

#[test]
fn the_table_of_failover_times_has_the_forecasts_of_check() {
    let page = read("docs/production.md");
    let (_, table) = page.split_once("| item | starts after |").unwrap();
    let rows: Vec<_> = table.lines().skip(2).take_while(|line| !line.is_empty()).collect();
    assert!(!rows.is_empty());

    for row in rows {
        let cells: Vec<_> = row.split('|').skip(1).map(str::trim).collect();
        let published = forecast_of(&format!(" failover takes {}", cells[1]));
        assert_eq!(published.len(), 1, "{row}");

        for systems in configs_of(cells[0]) {
            let output = check(&systems);
            assert_eq!(forecast_of(&output).first(), published.first(), "{row}\n{output}");
        }
    }
}
