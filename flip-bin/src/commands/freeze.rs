//! `flip freeze` and `flip unfreeze`: no item moves by itself during maintenance.

use std::time::Duration;

use flip_core::catalog::Edit;
use flip_core::config::ClusterFreeze;
use flip_systems::internal::clock;

use crate::cli::{EditArgs, FreezeArgs};
use crate::client::ApiClient;
use crate::commands::edit::submit_edits;
use crate::shared::outcome::Outcome;

/// How long the health checks pause by default. If the pause were unlimited and forgotten, a failed
/// service would never fail over.
const DEFAULT_CHECK_PAUSE_PERIOD: Duration = Duration::from_secs(4 * 3600);

pub fn freeze(args: &FreezeArgs) -> Outcome {
    let since_ms = clock::wall_millis();
    let length = args.length.or(args.checks.then_some(DEFAULT_CHECK_PAUSE_PERIOD));
    let until_ms = length.map(|length| since_ms + length.as_millis() as u64);
    let frozen = ClusterFreeze { by: operator_name(), since_ms, until_ms };
    let edit = if args.checks { Edit::FreezeChecks(frozen) } else { Edit::Freeze(frozen) };
    submit_edits(&ApiClient::from_args(&args.edit.daemon)?, &args.edit, &[edit])
}

pub fn unfreeze(args: &EditArgs) -> Outcome {
    // `since_ms: None` ends the current freeze, whenever it began.
    submit_edits(&ApiClient::from_args(&args.daemon)?, args, &[Edit::Unfreeze { since_ms: None }])
}

/// Returns the user name and the host name.
fn operator_name() -> String {
    let name = ["SUDO_USER", "USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
    let host = rustix::system::uname();
    let host = host.nodename().to_string_lossy();
    let by_id = || match rustix::process::geteuid() {
        user if user.is_root() => "root".to_owned(),
        user => format!("user {}", user.as_raw()),
    };
    format!("{} on {host}", name.filter(|name| !name.is_empty()).unwrap_or_else(by_id))
}
