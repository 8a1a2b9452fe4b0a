//! Formats the report of `flip outages`: how long each address was on no server, or on two.
//!
//! In a trial, the report compares the measured outages (NOW) with those that flip would have had
//! (FLIP).
//!
//! An outage has up to three durations: `nobody` (no client reached the address), `two` (two
//! servers had it) and `partly` (it was partly unreachable). The field `had` has the measured ones.

use std::collections::BTreeMap;
use std::fmt::Write;

use flip_core::internal::outages::{EvidenceGap, FullOutageReport, OutageDurations};

use super::events::format_utc;
use crate::commands::table::{TableCell, header_row, plain_row, write_table};

/// Formats the report. Ends with a line feed.
pub fn render(full: &FullOutageReport, colour: bool) -> String {
    let report = &full.report;
    let mut out = String::new();

    // Writing to a string does not fail.
    let from = format_time(report.from_ms);
    let to = format_time(report.to_ms);
    let _ = writeln!(out, "{from} to {to} UTC, as recorded by {}", report.servers.join(", "));
    for missing in &report.missing {
        let _ = writeln!(out, "no record of {missing}");
    }
    if let Some(line) = describe_gaps(&full.unknown) {
        out.push_str(&line);
    }
    out.push('\n');

    if report.outages.is_empty() {
        out.push_str(if full.unknown.is_empty() && report.missing.is_empty() {
            "no outage: each address was on exactly one host throughout\n"
        } else {
            "no outage in the recorded period\n"
        });
        return out;
    }

    let is_trial = report.outages.iter().any(|outage| outage.flip.is_some());
    write_table(&mut out, &totals_table(full, is_trial), colour);
    out.push('\n');
    write_table(&mut out, &outages_table(full, is_trial), colour);
    out
}

/// Returns the table of the total times.
fn totals_table(full: &FullOutageReport, is_trial: bool) -> Vec<Vec<TableCell>> {
    let outages = &full.report.outages;
    let [nobody, two, partly] = format_totals(outages.iter().map(|outage| outage.had));
    if !is_trial {
        return vec![
            header_row(&["", "TIME"]),
            plain_row(&["nobody reached an address", &nobody]),
            plain_row(&["address on two servers", &two]),
        ];
    }

    let [flip_nobody, flip_two, _] = format_totals(outages.iter().filter_map(|outage| outage.flip));
    vec![
        header_row(&["", "NOW", "EXPECTED WITH FLIP"]),
        plain_row(&["nobody reached an address", &nobody, &flip_nobody]),
        plain_row(&["address on two servers", &two, &flip_two]),
        plain_row(&["partly unreachable", &partly, "not known"]),
    ]
}

/// Adds up the times with no holder, with two, and with a partly unreachable one.
fn format_totals(durations: impl Iterator<Item = OutageDurations>) -> [String; 3] {
    let mut total = OutageDurations::default();
    for times in durations {
        total.nobody_ms += times.nobody_ms;
        total.two_ms += times.two_ms;
        total.partly_ms += times.partly_ms;
    }
    [total.nobody_ms, total.two_ms, total.partly_ms].map(format_seconds)
}

/// Returns the table with a row for each outage.
fn outages_table(full: &FullOutageReport, is_trial: bool) -> Vec<Vec<TableCell>> {
    let report = &full.report;
    let titles: &[&str] =
        if is_trial { &["TIME", "ITEM", "NOW", "FLIP", "SEEN"] } else { &["TIME", "ITEM", "OUTAGE", "SEEN"] };

    let mut rows = vec![header_row(titles)];
    for outage in &report.outages {
        let mut row = plain_row(&[&format_time(outage.from_ms), &outage.item, &describe_times(outage.had)]);
        if is_trial {
            row.push(TableCell::plain(outage.flip.map_or_else(|| "-".to_owned(), describe_times)));
        }

        let observations = if !outage.saw.is_empty() {
            outage.saw.join(", ")
        } else if report.missing.is_empty() {
            "all servers were up".to_owned()
        } else {
            "no cause found in the available records".to_owned()
        };
        row.push(TableCell::plain(observations));
        rows.push(row);
    }
    rows
}

/// Formats a time as `2026-11-21 23:59:59`.
fn format_time(ms: u64) -> String {
    format_utc(ms)[..19].replace('T', " ")
}

/// Returns a line about the periods without records, which names the most affected items.
fn describe_gaps(gaps: &[EvidenceGap]) -> Option<String> {
    const MAX_NAMED_ITEMS: usize = 3;
    let mut by_item: BTreeMap<&str, u64> = BTreeMap::new();
    for gap in gaps {
        *by_item.entry(&gap.item).or_default() += gap.to_ms.saturating_sub(gap.from_ms);
    }
    let mut items: Vec<_> = by_item.into_iter().collect();
    items.sort_by_key(|(_, ms)| std::cmp::Reverse(*ms));

    let shown = items.iter().take(MAX_NAMED_ITEMS);
    let mut named: Vec<_> = shown.map(|(item, ms)| format!("{} of {item}", format_seconds(*ms))).collect();
    if items.len() > MAX_NAMED_ITEMS {
        named.push(format!("and {} more items", items.len() - MAX_NAMED_ITEMS));
    }
    (!named.is_empty()).then(|| format!("no data (not counted): {}\n", named.join(", ")))
}

fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}

fn describe_times(times: OutageDurations) -> String {
    let parts = [("nobody", times.nobody_ms), ("two", times.two_ms), ("partly", times.partly_ms)];
    let nonzero = parts.iter().filter(|(_, ms)| *ms > 0);
    let parts: Vec<_> = nonzero.map(|(name, ms)| format!("{name} {}", format_seconds(*ms))).collect();
    if parts.is_empty() { "fine".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use flip_core::internal::outages::{Outage, OutageReport};

    use super::*;

    #[test]
    fn a_report_shows_both_tools() {
        let times = |nobody_ms, two_ms| OutageDurations { nobody_ms, two_ms, partly_ms: 0 };
        let outage = Outage {
            item: "ip/SHOP".to_owned(),
            from_ms: 1_763_769_599_001,
            had: times(2_400, 0),
            flip: Some(times(600, 0)),
            saw: vec!["web1 recorded nothing for 10.0 s".to_owned()],
        };
        let mut full = FullOutageReport::default();
        full.report = OutageReport {
            from_ms: 1_763_769_000_000,
            to_ms: 1_763_770_000_000,
            servers: vec!["web1".to_owned(), "web2".to_owned()],
            missing: vec!["web3: it does not answer".to_owned()],
            outages: vec![outage],
        };
        assert_eq!(
            render(&full, false),
            "\
2025-11-21 23:50:00 to 2025-11-22 00:06:40 UTC, as recorded by web1, web2
no record of web3: it does not answer

                           NOW    EXPECTED WITH FLIP
nobody reached an address  2.4 s  0.6 s
address on two servers     0.0 s  0.0 s
partly unreachable         0.0 s  not known

TIME                 ITEM     NOW           FLIP          SEEN
2025-11-21 23:59:59  ip/SHOP  nobody 2.4 s  nobody 0.6 s  web1 recorded nothing for 10.0 s
"
        );
        full.report.outages[0].saw.clear();
        assert!(!render(&full, false).contains("were healthy"), "nothing is known of web3");
        full.report.outages.clear();
        full.report.missing.clear();
        assert!(render(&full, false).ends_with("on exactly one host throughout\n"));
        full.unknown =
            serde_json::from_str(r#"[{"item": "ip/SHOP", "from_ms": 1000, "to_ms": 28100}]"#).unwrap();
        let end = "no data (not counted): 27.1 s of ip/SHOP\n\nno outage in the recorded period\n";
        assert!(render(&full, false).ends_with(end), "{}", render(&full, false));
    }
}
