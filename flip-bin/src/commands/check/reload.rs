//! Tells `flip check` what a reload would do with a file on this server.
//!
//! The daemon answers that, by a dry run of the reload. Without its answer, the file is only
//! compared with the catalog in the state dir, which has the previous file and the changes that
//! commands have made since. The summary then says what was not checked.

use std::time::Duration;

use flip_core::catalog::{Catalog, FileRefusal, MergePreview, MergeScope};
use flip_systems::flip::files::ConfigBundle;
use hyper::Method;
use serde_json::json;

use crate::cli::StateArgs;
use crate::client::{ApiClient, ClientError};
use crate::shared::api::CommandResponse;

/// The dry run may have to wait for a reload that is under way.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(90);

/// The answer of the daemon.
enum DryRun {
    /// The end of a sentence that begins with `flip reload`.
    Effect(String),
    Refused(String),
    /// There is no answer, for this reason.
    NotAsked(String),
}

/// Returns the last lines of the summary, with the effect of a reload. `stored` is the catalog in
/// this server's state dir, if this user may read that.
///
/// # Errors
/// The message for the operator, if a reload would refuse the file.
pub(super) fn effect(
    bundle: &ConfigBundle,
    stored: Option<&Catalog>,
    state: &StateArgs,
) -> Result<Option<String>, String> {
    // This host is none of the file's servers, so it has no running config to compare with.
    if bundle.elsewhere {
        return Ok(None);
    }

    let stored = stored.filter(|stored| !stored.file().is_empty());
    let summary = match ask_daemon(bundle, state) {
        DryRun::Effect(effect) => format!("`flip reload` {effect}"),
        DryRun::Refused(why) => return Err(format!("error: `flip reload` would refuse this file: {why}")),
        DryRun::NotAsked(why) => {
            let stored = stored.filter(|_| bundle.joining.is_none());
            let effect = stored.map(|stored| preview_merge(bundle, stored)).transpose()?;
            let effect = effect.map(|effect| format!("`flip reload` {effect}\n")).unwrap_or_default();
            format!(
                "{effect}not checked, because {why}: whether the other servers can read this file and hold its items"
            )
        }
    };

    Ok(Some(summary))
}

fn ask_daemon(bundle: &ConfigBundle, state: &StateArgs) -> DryRun {
    let body = json!({ "text": bundle.files.text() });
    let answer = ApiClient::from_state_dir(state, Some(&bundle.config.my().id))
        .and_then(|client| client.send(Method::POST, "/v1/check", Some(&body), DRY_RUN_TIMEOUT));

    let error = match answer {
        Ok(CommandResponse { done }) => return DryRun::Effect(done),
        Err(ClientError::NoDaemon(_)) => return DryRun::NotAsked("no daemon answers here".into()),
        Err(ClientError::Refused(error)) => error,
    };
    match error.code.as_str() {
        "refused" => DryRun::Refused(error.message.trim_start_matches("nothing was changed: ").to_owned()),
        "forbidden" => DryRun::NotAsked("only root and the daemon's user may ask the daemon".into()),
        _ => DryRun::NotAsked(format!("the daemon gave no answer ({})", error.message)),
    }
}

fn preview_merge(bundle: &ConfigBundle, stored: &Catalog) -> Result<MergePreview, String> {
    MergePreview::new(&bundle.file, &bundle.local, stored, MergeScope::Changes).map_err(|refusal| {
        match refusal {
            FileRefusal::Conflict(why) => conflict_message(bundle, &why),
            _ => format!("error: {refusal}"),
        }
    })
}

fn conflict_message(bundle: &ConfigBundle, why: &str) -> String {
    let help = "correct the file, or undo the command; `flip export` prints the running config";
    format!("error: {} conflicts with changes made by commands: {why}\n  help: {help}", bundle.files.file())
}
