//! Lets Prometheus evaluate the shipped alert rules on the real metrics of the hosts.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use flip_tests::machine::text;
use serde_json::json;

use super::site::Site;
use crate::support::in_repository;

const RULES: &str = "examples/monitoring/flip-alerts.yml";
/// These alerts are right on a machine that others use too.
const NOISE: &str = "FlipStalls|FlipFalseSuspicions";

/// The value of each series, with the labels that Prometheus would add.
pub struct Scrape(BTreeMap<String, String>);

impl Scrape {
    /// Scrapes these hosts. One without power is not `up`.
    pub fn of(site: &Site, hosts: &[String]) -> Result<Self> {
        let rules = fs::read_to_string(in_repository(RULES))?;
        let running = site.running();

        let mut series = BTreeMap::new();
        for host in hosts {
            let target = format!(r#"job="flip",instance="{host}""#);
            series.insert(format!("up{{{target}}}"), u8::from(running.contains(host)).to_string());
            let metrics =
                if running.contains(host) { site.run(host, "flip metrics")? } else { String::new() };

            for (head, value) in
                metrics.lines().filter(|line| !line.starts_with('#')).filter_map(|it| it.rsplit_once(' '))
            {
                let (name, labels) = head.split_once('{').unwrap_or((head, "}"));
                if rules.contains(name) {
                    series.insert(format!("{name}{{{target},{labels}"), value.to_owned());
                }
            }
        }
        Ok(Self(series))
    }

    /// Checks that exactly the `expected` alerts are pending or firing, a minute after this scrape
    /// has followed an earlier one. Those in `possible` may be too.
    pub fn check_alerts(&self, earlier: &Self, expected: &[&str], possible: &[&str]) -> Result<()> {
        let mut values: BTreeMap<_, _> = earlier
            .0
            .iter()
            .map(|(series, value)| (series, [format!("{value}x3"), "stale".to_owned()]))
            .collect();
        for (series, value) in &self.0 {
            values.entry(series).or_insert_with(|| ["_x4".to_owned(), String::new()])[1] =
                format!("{value}x4");
        }
        let input =
            values.iter().map(|(series, values)| json!({ "series": series, "values": values.join(" ") }));

        let ignored = [&[NOISE], possible].concat().join("|");
        let samples =
            expected.iter().map(|name| json!({ "labels": format!(r#"{{alertname="{name}"}}"#), "value": 1 }));
        let question = json!({
            "expr": format!(r#"group by (alertname) (ALERTS{{alertname!~"{ignored}"}})"#),
            "eval_time": "2m",
            "exp_samples": Vec::from_iter(samples),
        });
        let test = json!({
            "rule_files": [in_repository(RULES)],
            "evaluation_interval": "15s",
            "tests": [{ "interval": "15s", "input_series": Vec::from_iter(input), "promql_expr_test": [question] }],
        });

        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, test.to_string())?;
        let output = Command::new("promtool").args(["test", "rules"]).arg(file.path()).output()?;
        ensure!(output.status.success(), "the alerts: {}", text(&output));
        Ok(())
    }
}
