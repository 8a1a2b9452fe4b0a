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

/// Waits for a result of each check on the answering server that is new since `began`, and prints it.
pub(super) fn print(client: &ApiClient, began: Instant) -> Result<(), Failure> {
    loop {
        let status: Status = client.get("/v1/status")?;
        let is_new = |check: &&CheckStatus| u128::from(check.since_ms) <= began.elapsed().as_millis();
        let new: Vec<_> = status.items.iter().flat_map(|item| &item.checks).filter(is_new).collect();
        let result = |check: &CheckStatus| match &check.error {
            _ if check.health == CheckHealth::Healthy && check.failures == 0 => Some("passes".to_owned()),
            error => error.as_ref().map(|error| format!("fails: {error}")),
        };
        if began.elapsed() >= RESULT_TIMEOUT || new.iter().all(|check| result(check).is_some()) {
            let line = |check: &&CheckStatus| {
                let result = result(check).unwrap_or_else(|| "has no result yet".to_owned());
                format!("on {}, the check `{}` {result}", status.node, check.check)
            };
            let lines: BTreeSet<_> = new.iter().map(line).collect();
            return Ok(lines.iter().try_for_each(|line| writeln!(io::stderr(), "{line}"))?);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
