//! Lifts a cluster freeze when it expires, and provides the hint that is shown until then. A freeze
//! (`flip freeze`) is an entry in the cluster's config that suspends failback and rebalancing.
//!
//! Every daemon tries to lift the freeze, because the daemon that received the command may be gone
//! by then. The first one succeeds, and the others find the freeze lifted.

use std::time::Duration;

use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::ClusterFreeze;
use flip_core::event::Event;
use flip_core::hint::{OperatorHint, StepPrecondition};
use flip_systems::Handle;
use flip_systems::internal::clock;
use tokio::sync::broadcast::error::RecvError;

use crate::shared::durations::format_minutes;

/// The timeout of the edit, and the delay before a retry.
const UNFREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for the expiry of the current freeze, and starts over whenever the config may have
/// changed. Runs for as long as the node does.
pub async fn watch(node: Handle) {
    let mut events = node.events();
    loop {
        let expiry = unfreeze_at_expiry(&node);
        tokio::pin!(expiry);
        loop {
            tokio::select! {
                event = events.recv() => match event {
                    Ok(received) if matches!(received.event, Event::ConfigChanged { .. }) => break,
                    // One of the missed events may have been a change of the config.
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return,
                    Ok(_) => {}
                },
                () = &mut expiry => break,
            }
        }
    }
}

/// Waits until the current freeze expires, and lifts it. Never returns if there is none, or it has
/// no expiry.
async fn unfreeze_at_expiry(node: &Handle) {
    let Some(ClusterFreeze { since_ms, until_ms: Some(until_ms), .. }) = node.config().frozen.clone() else {
        return std::future::pending().await;
    };

    // The wall clock may be set meanwhile, so it is read again from time to time.
    while let remaining @ 1.. = until_ms.saturating_sub(clock::wall_millis()) {
        tokio::time::sleep(Duration::from_millis(remaining).min(Duration::from_secs(60))).await;
    }

    // `since_ms` names the freeze that has expired, so that a later freeze is not lifted.
    let edits = vec![Edit::Unfreeze { since_ms: Some(since_ms) }];
    // With `local`, the answer waits only for this server's disk. After a failure, `watch` calls
    // this function again.
    match node.command(Command::Edit { edits, local: true, force: false, timeout: UNFREEZE_TIMEOUT }).await {
        Ok(_) => tracing::info!("the freeze has expired"),
        Err(why) => {
            tracing::debug!(%why, "cannot lift the expired freeze yet; will retry");
            tokio::time::sleep(UNFREEZE_TIMEOUT).await;
        }
    }
}

/// Returns the hint about a freeze for `flip status`.
pub fn hint(frozen: &ClusterFreeze, checks_pause: bool, now_ms: u64) -> OperatorHint {
    let when = match now_ms.saturating_sub(frozen.since_ms) {
        0..60_000 => "just now".to_owned(),
        age => format!("{} ago", format_minutes(age)),
    };
    let left = frozen.until_ms.map(|until| until.saturating_sub(now_ms));
    let checks = if checks_pause { ", and health checks are paused" } else { "" };
    let text = format!("frozen by {} {when}: items move only if their server fails{checks}", frozen.by);
    let force = false;
    let unfreeze = Command::from_edits(vec![Edit::Unfreeze { since_ms: None }], force);
    OperatorHint { ends: left.map(Duration::from_millis), ..OperatorHint::new(text) }
        .run(StepPrecondition::Wish("to end it now".into()), unfreeze)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_shows_who_froze_the_cluster_and_for_how_long() {
        let frozen = ClusterFreeze { by: "anna on web1".into(), since_ms: 1_000, until_ms: Some(3_601_000) };
        let text = hint(&frozen, false, 601_000).to_string();
        let expected = "frozen by anna on web1 10 min ago: items move only if their server fails. To end it now, run \
                        `flip unfreeze`. This clears automatically within 50 min";
        assert_eq!(text, expected);
        assert!(hint(&frozen, true, 601_000).to_string().contains("health checks are paused"));
    }
}
