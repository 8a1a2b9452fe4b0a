//! Measures how soon a dead server is detected, what that costs at rest, and how much silence is
//! forgiven: for each profile and for other timings.

use std::fmt::Write as _;
use std::time::Duration;

use flip_core::config::{Profile, Timing};
use flip_core::sim::{DetectionBench, ServerFailure};

use crate::figures::side_by_side;

/// The number of clusters for each figure.
const CLUSTERS: u64 = 200;
/// The node-hours without trouble, and as many with loss.
const NODE_HOURS: f64 = 20.0;

/// Timings with a name.
#[derive(Clone, Debug)]
pub struct Measured {
    name: String,
    timing: Timing,
}

/// Parses the name of a profile, or `gossip_interval`/`ping_timeout` in milliseconds.
///
/// # Errors
/// When it is neither.
pub fn timing(name: &str) -> Result<Measured, String> {
    let named = Profile::NAMES.iter().find(|(each, _)| *each == name);
    let numbers = name.split_once('/').and_then(|(interval, timeout)| {
        Some((Duration::from_millis(interval.parse().ok()?), Duration::from_millis(timeout.parse().ok()?)))
    });
    let timing = match (named, numbers) {
        (Some((_, profile)), _) => profile.timing(3),
        (None, Some((probe_interval, ping_timeout))) => {
            let profile =
                if ping_timeout < Duration::from_millis(50) { Profile::Turbo } else { Profile::Fast };
            Timing { probe_interval, ping_timeout, ..profile.timing(3) }
        }
        (None, None) => return Err("expected a profile, or two numbers as in 200/100".to_owned()),
    };
    Ok(Measured { name: name.to_owned(), timing })
}

/// Formats the least, the median and the greatest time, in milliseconds.
fn span(mut found: Vec<Option<Duration>>) -> String {
    found.sort_unstable_by_key(|each| each.unwrap_or(Duration::MAX));
    let ms =
        |at: usize| found[at].map_or("never".into(), |took| format!("{:.0}", took.as_secs_f64() * 1000.0));
    format!("{} ({} to {})", ms(found.len() / 2), ms(0), ms(found.len() - 1))
}

/// Measures each of the timings. Returns a row for each as Markdown, and whether no living server
/// was declared down.
#[must_use]
pub fn detection(rows: &[Measured], servers: usize, jobs: usize) -> (String, bool) {
    let mut text = format!(
        "{servers} servers; milliseconds, median (least to greatest) of {CLUSTERS}\n\n\
         | timings | forgives | cut off | deaf | mute | datagrams/s and server | given up when away for | \
         false verdicts in {NODE_HOURS} h at 0, 10, 20, 40 % loss (datagrams/s) |\n\
         | --- | ---: | ---: | ---: | ---: | ---: | --- | --- |\n"
    );
    let mut fine = true;
    for Measured { name, timing } in rows {
        let pings_per_interval = Profile::Fast.timing(servers).pings_per_interval;
        let timing = &Timing { pings_per_interval, ..timing.clone() };
        let patience = (timing.ping_timeout + timing.probe_interval) * 10;
        let _ = write!(text, "| {name} | {} |", timing.ping_timeout.as_millis());
        for end in [ServerFailure::Cut, ServerFailure::Deaf, ServerFailure::Mute] {
            let took = side_by_side(CLUSTERS, jobs, |seed| {
                DetectionBench::new(servers, timing, seed).end(end, patience)
            });
            let _ = write!(text, " {} |", span(took));
        }
        let rates = side_by_side(4, jobs, |seed| {
            DetectionBench::new(servers, timing, seed).frames(Duration::from_secs(60))
        });
        let _ = write!(text, " {:.1} |", rates.iter().sum::<f64>() / rates.len() as f64);
        for part in [95, 120, 150] {
            let away = timing.ping_timeout * part / 100;
            let given_up = side_by_side(CLUSTERS, jobs, |seed| {
                let mut cluster = DetectionBench::new(servers, timing, seed + 1000);
                cluster.end(ServerFailure::Away(away), away + patience / 5);
                cluster.verdicts() > 0
            });
            let share = given_up.iter().filter(|given_up| **given_up).count() * 100 / given_up.len();
            let _ = write!(text, " {} ms: {share} %", away.as_millis());
            fine &= part > 100 || share == 0;
        }
        text += " |";
        for loss in [0.0, 0.1, 0.2, 0.4] {
            let clusters = 16;
            let long = Duration::from_secs_f64(NODE_HOURS * 3600.0 / servers as f64 / clusters as f64);
            let found = side_by_side(clusters, jobs, |seed| {
                let mut cluster = DetectionBench::new(servers, timing, seed + 2000);
                cluster.lose(loss);
                (cluster.frames(long), cluster.verdicts())
            });
            let verdicts: usize = found.iter().map(|(_, verdicts)| verdicts).sum();
            let rate = found.iter().map(|(rate, _)| rate).sum::<f64>() / clusters as f64;
            let _ = write!(text, " {verdicts} ({rate:.0})");
            fine &= verdicts == 0;
        }
        text += " |\n";
    }
    (text, fine)
}
