//! Formats the report of `flip outages`: how long each address was on no server, or on two.
//!
//! In a trial, another tool holds the addresses. The report then compares the measured outages (NOW) with
//! those that flip would have had (FLIP).

use std::collections::BTreeMap;
use std::fmt::Write;

use flip_core::internal::outages::{EvidenceGap, FullOutageReport, Outage, OutageDurations};

use super::events::format_utc;
use crate::commands::status::table::{TableCell, header_row, plain_row, write_table};

/// Formats the report. Ends with a line feed.
pub fn render(full: &FullOutageReport, colour: bool) -> String {
    let report = &full.report;
    let mut out = String::new();
    let format_time = |ms: u64| format_utc(ms)[..19].replace('T', " ");
    // Writing to a string does not fail.
    let (from, to) = (format_time(report.from_ms), format_time(report.to_ms));
    let _ = writeln!(out, "{from} to {to} UTC, as recorded by {}", report.servers.join(", "));
    for missing in &report.missing {
        let _ = writeln!(out, "no record of {missing}");
    }
    out.extend(describe_unknown_time(&full.unknown));
    let trial = report.outages.iter().any(|outage| outage.flip.is_some());
    out.push('\n');
    if report.outages.is_empty() {
        out.push_str(if full.unknown.is_empty() && report.missing.is_empty() {
            "no outage: each address was on exactly one host throughout\n"
        } else {
            "no outage in the recorded period\n"
        });
        return out;
    }
    type Part = fn(OutageDurations) -> u64;
    let sum = |times: &dyn Fn(&Outage) -> OutageDurations, part: Part| {
        format_seconds(report.outages.iter().map(|outage| part(times(outage))).sum())
    };
    let had = |outage: &Outage| outage.had;
    let flip = |outage: &Outage| outage.flip.unwrap_or_default();
    let mut rows = vec![header_row(if trial { &["", "NOW", "EXPECTED WITH FLIP"] } else { &["", "TIME"] })];
    let parts: [(&str, Part); 3] = [
        ("nobody reached an address", |times| times.nobody_ms),
        ("address on two servers", |times| times.two_ms),
        ("partly unreachable", |times| times.partly_ms),
    ];
    for (name, part) in parts.into_iter().take(if trial { 3 } else { 2 }) {
        let mut row = vec![TableCell::plain(name), TableCell::plain(sum(&had, part))];
        if trial {
            let unknown = name == parts[2].0;
            row.push(TableCell::plain(if unknown { "not known".to_owned() } else { sum(&flip, part) }));
        }
        rows.push(row);
    }
    write_table(&mut out, &rows, colour);
    out.push('\n');
    let durations: &[&str] = if trial { &["NOW", "FLIP"] } else { &["OUTAGE"] };
    let mut rows = vec![header_row(&[&["TIME", "ITEM"][..], durations, &["SEEN"]].concat())];
    for outage in &report.outages {
        let mut row = plain_row(&[&format_time(outage.from_ms), &outage.item, &describe_times(outage.had)]);
        if trial {
            row.push(TableCell::plain(outage.flip.map_or_else(|| "-".to_owned(), describe_times)));
        }
        let observations = match (outage.saw.is_empty(), report.missing.is_empty()) {
            (false, _) => outage.saw.join(", "),
            (true, true) => "all servers were healthy".to_owned(),
            (true, false) => "no cause found in the available records".to_owned(),
        };
        row.push(TableCell::plain(observations));
        rows.push(row);
    }
    write_table(&mut out, &rows, colour);
    out
}

/// Returns a line about the periods without records, which names the most affected items.
fn describe_unknown_time(times: &[EvidenceGap]) -> Option<String> {
    const MAX_NAMED_ITEMS: usize = 3;
    let mut by_item: BTreeMap<&str, u64> = BTreeMap::new();
    for time in times {
        *by_item.entry(&time.item).or_default() += time.to_ms.saturating_sub(time.from_ms);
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
    use flip_core::internal::outages::OutageReport;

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
