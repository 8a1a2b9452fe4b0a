//! Reads what a person reads, and compares it with what the judge has seen: hints, warnings, the
//! moves of `flip why`, `flip outages`, and the forecast of `flip check`.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use flip_core::event::ItemState;
use flip_core::internal::outages::FullOutageReport;
use flip_core::record::Record;
use flip_core::status::Status;
use flip_core::why::{ItemExplanation, MoveKind};

use super::site::Site;
use crate::support::forecast_of;

/// These warnings are right on a machine that others use too: it stalls, and draws out a short
/// wait.
const SLOW_MACHINE_WARNINGS: [&str; 4] = [
    "this process was paused",
    "waiting for health checks",
    "normal after a start",
    "the voters are changing",
];

/// How long a command may take to start.
const START_MARGIN_MS: u64 = 300;

/// Reads about the time since its creation.
pub struct Reader {
    /// In milliseconds since 1970. All hosts have this machine's clock.
    began_ms: u64,
}

impl Reader {
    pub fn begin() -> Result<Self> {
        let began_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?;
        Ok(Self { began_ms })
    }

    /// Checks that each warning in the journals has one of the `expected` texts.
    pub fn check_warnings(&self, site: &Site, expected: &[String]) -> Result<()> {
        let since = self.began_ms.div_ceil(1000);
        let command = format!(
            "journalctl --quiet --output cat --priority warning --since @{since} SYSLOG_IDENTIFIER=flip"
        );
        let log = site.run("all", &format!(r#"{command} | sed "s/^/$HOSTNAME: /""#))?;

        let expected: Vec<_> = expected.iter().map(String::as_str).chain(SLOW_MACHINE_WARNINGS).collect();
        let is_expected = |line: &str| expected.iter().any(|text| line.contains(text));
        let others: Vec<_> = log.lines().filter(|line| !is_expected(line)).collect();
        ensure!(others.is_empty(), "no `warns:` lists these warnings: {others:#?}");
        Ok(())
    }

    /// Returns the servers to which `flip why` on a host says that an item has come, in order.
    pub fn arrivals(&self, site: &Site, host: &str, item: &str) -> Result<Vec<String>> {
        let output = site.run(host, &format!("flip why --json '{item}'; date +%s%3N"))?;
        let (json, now_ms) = output.trim_end().rsplit_once('\n').context("no time")?;
        let why: ItemExplanation = serde_json::from_str(json)?;
        let window_ms = now_ms.parse::<u64>()? - self.began_ms;

        let moves = why.moves.into_iter().filter(|moved| {
            let is_move = !matches!(moved.trigger.as_deref(), Some("home" | "adopted" | "drift"));
            moved.what == MoveKind::Came && is_move && moved.ago_ms < window_ms
        });
        Ok(moves.map(|moved| moved.server).collect())
    }

    /// Returns the addresses of which `flip outages` on a host says that they were on no server.
    pub fn outages(&self, site: &Site, host: &str) -> Result<BTreeSet<String>> {
        let since_ms = self.began_ms - START_MARGIN_MS;
        let json =
            site.run(host, &format!("flip outages --json --since $(($(date +%s%3N) - {since_ms}))ms"))?;
        let FullOutageReport { report, .. } = serde_json::from_str(&json)?;
        ensure!(report.missing.is_empty(), "the records of {:?} are missing", report.missing);

        let outages = report.outages.into_iter().filter(|outage| outage.had.nobody_ms > 0);
        Ok(outages.map(|outage| outage.item).collect())
    }

    /// Returns how long it took until a host began to start an item.
    pub fn wait_for_start(&self, site: &Site, host: &str, item: &str) -> Result<Duration> {
        let lines = site.run(host, "flip events --json")?;
        let records = lines.lines().map(serde_json::from_str::<Record>).collect::<Result<Vec<_>, _>>()?;

        let is_start = |it: &&Record| it.item.as_deref() == Some(item) && it.to == Some(ItemState::Acquiring);
        let start = records.iter().filter(is_start).find(|it| it.wall_ms >= self.began_ms);
        let start = start.with_context(|| format!("{host} has no event for its start of {item}"))?;
        Ok(Duration::from_millis(start.wall_ms - self.began_ms))
    }
}

/// Returns the longest failover that `flip check` forecasts on a host; none if it names no time.
pub fn longest_forecast(site: &Site, host: &str) -> Result<Option<Duration>> {
    Ok(forecast_of(&site.run(host, "flip check")?).pop())
}

/// Checks that no hint on any host proposes to force something, or to remove a server.
pub fn check_hints_are_calm(site: &Site) -> Result<()> {
    for host in site.running() {
        let commands = proposed_commands(site, &host)?;
        let drastic = commands.iter().find(|it| it.contains("--force") || it.contains("server remove"));
        ensure!(drastic.is_none(), "during a planned task, {host} proposes {drastic:?}");
    }
    Ok(())
}

/// Checks that a host proposes a command, and would accept each that it proposes.
pub fn check_hints_work(site: &Site, host: &str) -> Result<()> {
    let commands = proposed_commands(site, host)?;
    ensure!(!commands.is_empty(), "{host} proposes no command");
    commands.iter().try_for_each(|command| site.run(host, &format!("accepts {command}")).map(drop))
}

/// Returns the commands that the hints of a host propose for that host. One without a daemon has
/// no hints.
fn proposed_commands(site: &Site, host: &str) -> Result<Vec<String>> {
    let json = site.run(host, "flip status --json 2>/dev/null || true")?;
    if json.is_empty() {
        return Ok(Vec::new());
    }

    let status: Status = serde_json::from_str(&json).with_context(|| format!("{host}: {json}"))?;
    let steps = status.hint_details.into_iter().flat_map(|hint| hint.steps);
    Ok(steps.filter(|step| step.on.is_empty()).filter_map(|step| step.command).collect())
}

/// Returns whether all of `part` occurs in `whole`, in the same order.
pub fn is_subsequence(part: &[String], whole: &[String]) -> bool {
    let mut rest = whole.iter();
    part.iter().all(|wanted| rest.any(|found| found == wanted))
}
