//! Tells `flip check` what a reload would do with a file on this server.
//!
//! The daemon answers that, by a dry run of the reload. Without its answer, the file is only
//! compared with the catalog in the state dir, which has the previous file and the changes that
//! commands have made since. The summary then says what was not checked.

use std::time::Duration;

use flip_core::catalog::{self, Catalog, FileRefusal, MergePreview, MergeScope, ReplaceWarning};
use flip_core::config::{ConfigProblem, Severity};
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

/// The result of a comparison with the running config.
#[derive(Default)]
pub(super) struct ReloadEffect {
    /// The last lines of the summary; none if nothing is known.
    pub(super) summary: Option<String>,
    pub(super) warnings: Vec<ConfigProblem>,
}

/// Returns the effect of a reload. `stored` is the catalog in this server's state dir, if this user
/// may read that.
///
/// # Errors
/// The message for the operator, if a reload would refuse the file.
pub(super) fn effect(
    bundle: &ConfigBundle,
    stored: Option<&Catalog>,
    state: &StateArgs,
) -> Result<ReloadEffect, String> {
    // This host is none of the file's servers, so it has no running config to compare with.
    if bundle.elsewhere {
        return Ok(ReloadEffect::default());
    }

    let stored = stored.filter(|stored| !stored.file().is_empty());
    let summary = match ask_daemon(bundle, state) {
        DryRun::Effect(effect) => format!("`flip reload` {effect}"),
        DryRun::Refused(why) => return Err(format!("error: `flip reload` would refuse this file: {why}")),
        DryRun::NotAsked(why) => {
            let effect = stored.map(|stored| compare_with_state_dir(bundle, stored)).transpose()?;
            let effect = effect.map(|effect| format!("`flip reload` {effect}\n")).unwrap_or_default();
            format!(
                "{effect}not checked, because {why}: whether the other servers can read this file and hold its items"
            )
        }
    };

    let warnings = match stored {
        Some(stored) if !bundle.local.merges_file() => replace_warnings(bundle, stored),
        _ => Vec::new(),
    };
    Ok(ReloadEffect { summary: Some(summary), warnings })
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
        "not_found" => DryRun::NotAsked("the daemon runs an older release".into()),
        "forbidden" => DryRun::NotAsked("only root and the daemon's user may ask the daemon".into()),
        _ => DryRun::NotAsked(format!("the daemon gave no answer ({})", error.message)),
    }
}

/// Returns the effect of a file on the stored catalog.
fn compare_with_state_dir(bundle: &ConfigBundle, stored: &Catalog) -> Result<String, String> {
    if bundle.local.merges_file() {
        return Ok(preview_merge(bundle, stored)?.to_string());
    }

    catalog::check_file(&bundle.file, &bundle.local, stored)
        .map_err(|invalid| conflict_message(bundle, &invalid.to_string()))?;
    Ok(stored.list().compare(&bundle.file).to_string())
}

fn preview_merge(bundle: &ConfigBundle, stored: &Catalog) -> Result<MergePreview, String> {
    MergePreview::new(&bundle.file, &bundle.local, stored, MergeScope::Changes).map_err(|refusal| {
        match refusal {
            FileRefusal::Conflict(why) => conflict_message(bundle, &why),
            _ => format!("error: {refusal}"),
        }
    })
}

/// Returns the warnings about a file with `"reload": "replace"`, such as that its `version` was not
/// raised, or that it undoes a command. All of them point at the key `version`.
fn replace_warnings(bundle: &ConfigBundle, stored: &Catalog) -> Vec<ConfigProblem> {
    let file = bundle.files.file();
    let source = bundle.files.source(&file);
    let mut problems = Vec::new();
    for ReplaceWarning { message, help, .. } in ReplaceWarning::all(&bundle.file, stored) {
        problems.push(ConfigProblem::at(&source, Severity::Warning, &["version"], &message, Some(&help)));
    }
    problems
}

fn conflict_message(bundle: &ConfigBundle, why: &str) -> String {
    let help = "correct the file, or undo the command; `flip export` prints the running config";
    format!("error: {} conflicts with changes made by commands: {why}\n  help: {help}", bundle.files.file())
}
