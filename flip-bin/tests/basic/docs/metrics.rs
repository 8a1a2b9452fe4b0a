//! `docs/metrics.md`, from the metrics of a running daemon.

use flip_lab::local::free_port;
use serde_json::json;

use super::{Page, code, code_list, sentence};
use crate::support::one::{One, secret};

/// Returns the row of a metric, from its text after `# HELP `.
fn row(family: &str) -> [String; 4] {
    let (name, help) = family.lines().next().unwrap().split_once(' ').unwrap();
    let kind = family.lines().find_map(|line| line.strip_prefix("# TYPE ")?.rsplit(' ').next()).unwrap();
    let labels: Vec<_> = match family.lines().skip(1).find(|line| !line.starts_with('#')) {
        Some(sample) => sample.split(['{', ',']).filter_map(|pair| Some(pair.split_once('=')?.0)).collect(),
        // A site without a leader has no samples.
        None => vec![help.rsplit_once(", by ").expect("a sample, or a help that names the label").1],
    };
    let suffix = if kind == "counter" { "_total" } else { "" };
    [code(&format!("{name}{suffix}")), kind.to_owned(), code_list(labels), sentence(help)]
}

#[test]
fn the_page_of_metrics_is_current() {
    // Only a site of a federation that has a pool has all metrics.
    let keys = tempfile::tempdir().unwrap();
    secret(keys.path(), "key", &"5a".repeat(32));
    let site =
        json!({"site": "s", "ip": "127.0.0.2", "port": free_port(), "key_file": keys.path().join("key")});
    let scripts = tempfile::tempdir().unwrap();
    std::fs::write(scripts.path().join("empty.lua"), "return { items = function() return {} end }").unwrap();
    let systems = json!({
        "items": {"alive": "memory_up", "down": "memory_down", "data": ["one"]},
        "ip": {"config": {"interface": "lo"}, "pool": {"script": "empty"}},
    });
    let config = json!({"federation": site, "scripts_dir": scripts.path(), "cluster": {"system": systems}});
    let daemon = One::start_until(json!({}), config, |status| status.has_quorum);
    let mut rows: Vec<_> =
        daemon.ask("GET", "/metrics", None).body.split("# HELP ").skip(1).map(row).collect();
    rows.sort();

    let mut page = Page::new("Metrics", "the help texts in `flip metrics`");
    page.add(
        "This page lists the Prometheus metrics of flip's daemon. `flip metrics` prints them, and \
         `GET /metrics` of the\n\
         [HTTP API](api.md) serves them. [Monitoring](monitoring.md#alerts) says which of them to \
         alert on.\n\n\
         Each daemon reports its own view of the cluster, so scrape all servers. Counters begin at 0 \
         when the daemon\n\
         starts. In this example, the daemon sees that web2 is down, and that web1 holds two items, \
         such as addresses:\n\n\
         ```text\n\
         flip_member_up{server=\"web2\"} 0\n\
         flip_items{state=\"active\",server=\"web1\"} 2\n\
         ```\n\n\
         Metrics only count items, and no label has an item's name. Run `flip items` to see which \
         ones are meant.",
    );
    page.add(super::SEE_GLOSSARY);
    page.add(
        "## All metrics\n\n\
         Words in parentheses are the values of a label. The page on events explains further values: \
         those of\n\
         [`cause` and `reason`](events.md#reasons), an item's [`state`](events.md#states-of-an-item), \
         and an event's\n\
         [`kind`](events.md#kinds).",
    );
    page.table(["metric", "type", "labels", "meaning"], rows);
    page.assert_current("docs/metrics.md");
}
