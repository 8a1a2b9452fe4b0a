//! `flip check` and `flip simulate` agree on each kind of config that `flip init` writes.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::support::run::Run;
use crate::support::{flip, forecast_of};

const THREE: &str = "web1=192.0.2.1 web2=192.0.2.2 --arbiter vote=192.0.2.3";
const ADDRESS: &str = "--address 192.0.2.50 --interface eth0";

#[test]
#[ignore = "system"]
fn the_forecast_of_check_lies_within_the_times_of_simulate() {
    for arguments in [
        format!("{THREE} {ADDRESS}"),
        format!("{THREE} {ADDRESS} --check tcp:80"),
        format!("web1=192.0.2.1 web2=192.0.2.2 --witness 192.0.2.254 {ADDRESS}"),
        format!("{THREE} --unit nginx"),
        format!("{THREE} --unit nginx {ADDRESS}"),
        format!("{THREE} --script job.lua"),
        "--script job.lua".to_owned(),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let flip = |words: String| {
            let mut command = Command::new(flip());
            command.current_dir(&dir).args(words.split(' ')).args(["--config", "cluster.json"]);
            command.run().ok().stdout
        };
        flip(format!("init {arguments}"));
        flip("simulate --state-dir none --seeds 2".to_owned());

        let forecast = forecast_of(&flip("check --state-dir none".to_owned()));
        let report = flip("simulate --state-dir none --seeds 60 --faults power-off --json".to_owned());
        let report: Value = serde_json::from_str(&report).unwrap();
        let time = |name: &str| {
            Duration::from_millis(report["rows"][0]["without_holder_ms"][name].as_u64().unwrap())
        };

        // The report lacks the best time, so a tenth below the median stands for it.
        let simulated = time("median") * 9 / 10..=time("worst");
        assert!(
            matches!(forecast[..], [it] if simulated.contains(&it)),
            "{arguments}: {forecast:?}, {simulated:?}"
        );
    }
}
