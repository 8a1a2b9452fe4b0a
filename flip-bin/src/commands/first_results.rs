//! Prints the first results of the checks that an edit has added, so that a typo shows at once.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use flip_core::status::{CheckHealth, CheckStatus, Status};

use crate::client::ApiClient;
use crate::shared::outcome::Failure;

/// Longer than the default `timeout` of a check.
const RESULT_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the checks that are new since `began` have a result on the server that was asked,
/// and prints the results. A check counts as new if its state is younger than the edit.
pub(super) fn print(client: &ApiClient, began: Instant) -> Result<(), Failure> {
    loop {
        let status: Status = client.get("/v1/status")?;
        let new: Vec<_> = status
            .items
            .iter()
            .flat_map(|item| &item.checks)
            .filter(|check| u128::from(check.since_ms) <= began.elapsed().as_millis())
            .collect();

        if began.elapsed() >= RESULT_TIMEOUT || new.iter().all(|check| describe_result(check).is_some()) {
            return Ok(print_results(&status.node, &new)?);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints one line for each distinct check and result.
fn print_results(server: &str, checks: &[&CheckStatus]) -> io::Result<()> {
    let mut lines = BTreeSet::new();
    for check in checks {
        let result = describe_result(check).unwrap_or_else(|| "has no result yet".to_owned());
        lines.insert(format!("on {server}, the check `{}` {result}", check.check));
    }

    for line in lines {
        writeln!(io::stderr(), "{line}")?;
    }
    Ok(())
}

/// Returns whether a check passes or why it fails; `None` if it has no result yet.
fn describe_result(check: &CheckStatus) -> Option<String> {
    if check.health == CheckHealth::Healthy && check.failures == 0 {
        return Some("passes".to_owned());
    }
    check.error.as_ref().map(|error| format!("fails: {error}"))
}
