//! `flip-bench edits`: three daemons with many leased items, on loopback. Each is scraped once a
//! second from its start. Once all items are served, an item is added each second too.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::{Map, json};

use crate::catalog_bench::{ask, set, socket};
use crate::local::Local;
use crate::spread::Spread;

const SERVERS: usize = 3;
const INTERVAL: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The options of the benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of items after the last edit.
    pub items: usize,
    /// The number of edits.
    pub edits: usize,
    /// The profile of flip.
    pub profile: String,
}

/// The daemons, and what their scrapes have shown.
struct Scraper {
    local: Local,
    /// The last metrics of each daemon.
    metrics: [String; SERVERS],
    times: Vec<Duration>,
}

/// Measures, and prints a Markdown table.
///
/// # Errors
/// When the daemons never serve all items, or refuse an edit.
pub fn run(options: &Options, binary: &Path) -> anyhow::Result<()> {
    let at_start = options.items.saturating_sub(options.edits);
    let mut scraper = Scraper::start(at_start, &options.profile, binary)?;
    println!("| | took, s | edit, ms | scrape, ms | leases lost so far | quorums lost so far |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");

    let began = Instant::now();
    scraper.scrape_until_served(at_start)?;
    scraper.print_row(&format!("start with {at_start} items"), began, &[]);

    let began = Instant::now();
    let mut edits = Vec::new();
    for number in 0..options.edits {
        let round = Instant::now();
        let edit = set(std::iter::once(format!("new{number}")));
        ask(&socket(&scraper.local, number % SERVERS), "POST", "/v1/edit", Some(&edit))?;
        edits.push(round.elapsed());
        scraper.scrape_and_pause(round);
    }
    scraper.scrape_until_served(options.items)?;
    scraper.print_row(&format!("{} edits", options.edits), began, &edits);
    Ok(())
}

impl Scraper {
    fn start(items: usize, profile: &str, binary: &Path) -> anyhow::Result<Self> {
        let names: Vec<_> = (0..items).map(|n| format!("i{n}")).collect();
        let system =
            json!({ "alive": "memory_up", "down": "memory_down", "isolated": "drop", "data": names });
        let settings = Map::from_iter([
            ("profile".to_owned(), json!(profile)),
            ("cluster".to_owned(), json!({ "system": { "items": system } })),
        ]);

        let mut local = Local::prepare(binary, SERVERS, 0, &[], settings)?;
        (0..SERVERS).try_for_each(|n| local.start(n))?;
        Ok(Self { local, metrics: Default::default(), times: Vec::new() })
    }

    fn scrape_until_served(&mut self, items: usize) -> anyhow::Result<()> {
        let began = Instant::now();
        while self.sum("flip_leases_held", &[]) < items || self.sum("flip_items_wrong", &["unheld"]) > 0 {
            ensure!(began.elapsed() < START_TIMEOUT, "the daemons never serve all items");
            self.scrape_and_pause(Instant::now());
        }
        Ok(())
    }

    /// Scrapes each daemon that listens, and waits for the end of the round that has begun.
    fn scrape_and_pause(&mut self, round: Instant) {
        for (n, metrics) in self.metrics.iter_mut().enumerate() {
            let began = Instant::now();
            if let Ok(text) = ask(&socket(&self.local, n), "GET", "/metrics", None) {
                *metrics = text;
                self.times.push(began.elapsed());
            }
        }
        std::thread::sleep(INTERVAL.saturating_sub(round.elapsed()));
    }

    /// Adds up the series of a metric that have these label values, over all daemons.
    fn sum(&self, metric: &str, values: &[&str]) -> usize {
        let lines = self.metrics.iter().flat_map(|text| text.lines()).filter(|it| it.starts_with(metric));
        let matching = lines.filter(|line| values.iter().all(|it| line.contains(&format!("\"{it}\""))));
        matching.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum()
    }

    fn print_row(&mut self, what: &str, began: Instant, edits: &[Duration]) {
        let edits = if edits.is_empty() { String::new() } else { Spread::of_millis(edits).to_string() };
        println!(
            "| {what} | {:.0} | {edits} | {} | {} | {} |",
            began.elapsed().as_secs_f64(),
            Spread::of_millis(&std::mem::take(&mut self.times)),
            self.sum("flip_leases_total", &["holder", "expired"]),
            self.sum("flip_events_total", &["isolated"]),
        );
    }
}
