//! Submits edits of the catalog for the API of LINK, a virtual IP manager that flip can replace,
//! and waits until they have taken effect on the other servers.

use std::time::Duration;

use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::event::ItemState;
use flip_core::status::Status;
use tokio::time::{Instant, timeout};

use super::LinkApiError;
use crate::daemon::api::ApiState;
use crate::daemon::api::edit::{DEFAULT_EDIT_TIMEOUT, EDIT_TIMEOUT_MARGIN};
use crate::daemon::api::error::ApiError;
use crate::daemon::api::status::current_status;
use crate::shared::status_queries::is_up;

/// How long the holder of a removed IP may take to release it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the status is checked if no change is reported.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for an edit to reach all servers, some of which may be down.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);

/// Edits the catalog. Errors are plain text, as LINK sends them.
pub(super) async fn submit_edits(api: &ApiState, edits: Vec<Edit>) -> Result<String, LinkApiError> {
    let command = Command::Edit { edits, local: false, force: false, timeout: DEFAULT_EDIT_TIMEOUT };
    let limit = DEFAULT_EDIT_TIMEOUT + EDIT_TIMEOUT_MARGIN;
    let done = match timeout(limit, api.node.command(command)).await {
        Ok(Ok(done)) => done,
        Ok(Err(error)) => return Err(LinkApiError::Text(error.to_string())),
        Err(_) => return Err(LinkApiError::Text(ApiError::timed_out(limit).message)),
    };

    // A majority has stored the edits, so a server that is down does not make the request fail.
    let _ = timeout(REPLICATION_TIMEOUT, wait_for_replication(api)).await;
    Ok(done)
}

/// Waits until all servers have this server's edits. LINK's tools call one host after another, and
/// each host must know the previous edits.
async fn wait_for_replication(api: &ApiState) {
    let mut changes = api.status_updates.clone();
    while current_status(api).await.is_ok_and(|status| is_replicating(&status)) {
        let _ = timeout(STATUS_POLL_INTERVAL, changes.changed()).await;
    }
}

fn is_replicating(status: &Status) -> bool {
    // `pushes` counts the edits that some server has not saved yet.
    status.catalog.as_ref().is_some_and(|catalog| catalog.pushes > 0)
}

/// Waits until the server `only_on` has released an item or, without one, until all servers have.
pub(super) async fn wait_for_release(
    api: &ApiState,
    system: &str,
    item: &str,
    only_on: Option<&str>,
) -> Result<(), LinkApiError> {
    let mut changes = api.status_updates.clone();
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let mut holders = live_holders(&*current_status(api).await?, system, item);
        if let Some(server) = only_on {
            holders.retain(|holder| holder == server);
        }
        if holders.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let holders = holders.join(", ");
            let message = format!("the IP was removed, but is still on {holders} after {RELEASE_TIMEOUT:?}");
            return Err(LinkApiError::Text(message));
        }
        let _ = timeout(STATUS_POLL_INTERVAL, changes.changed()).await;
    }
}

/// Returns the ids of the servers that are up and hold an item. A server in the state `Failing` has
/// given the item up, so it does not count.
pub(super) fn live_holders(status: &Status, system: &str, item: &str) -> Vec<String> {
    status
        .items
        .iter()
        .filter(|found| found.system == system && found.item == item)
        .flat_map(|found| &found.holders)
        .filter(|holder| !matches!(holder.state, ItemState::Standby | ItemState::Failing))
        .filter(|holder| is_up(status, &holder.server))
        .map(|holder| holder.server.clone())
        .collect()
}
