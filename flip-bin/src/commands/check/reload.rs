//! Tells `flip check` what a reload or a restart would do with a file on this server.
//!
//! That depends on the file's key `reload`. With `"merge"` (`merges_file`), only what the author
//! has changed in the file is applied. With `"replace"`, the file replaces the previous one as a
//! whole.
//!
//! There are two sources for the comparison. The catalog in the state dir has the previous file,
//! and the changes that commands have made since. The *listing* is the resulting config, as the
//! running daemon reports it.

use flip_core::catalog::{self, Catalog, FileRefusal, Listing, MergePreview, MergeScope, ReplaceWarning};
use flip_core::config::{ConfigProblem, Severity};
use flip_systems::flip::files::ConfigBundle;

use crate::cli::StateArgs;
use crate::client::ApiClient;
use crate::commands::export::CATALOG_PATH;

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

    let summary = match stored.filter(|stored| !stored.file().is_empty()) {
        Some(stored) if bundle.local.merges_file() => {
            Some(format!("`flip reload` {}", preview_merge(bundle, stored)?))
        }
        // A merge can be previewed only from the previous file in the state dir. The listing just
        // shows that a daemon runs.
        None if bundle.local.merges_file() => fetch_listing(bundle, state).map(|_| {
            "to see what `flip reload` would change, run this as the user of the daemon, or as root"
                .to_owned()
        }),
        // With "replace", the summary compares the file with the listing.
        _ => fetch_listing(bundle, state).map(|list| format!("`flip reload` {}", list.compare(&bundle.file))),
    };

    let warnings = match stored {
        Some(stored) if !bundle.local.merges_file() => replace_warnings(bundle, stored)?,
        _ => Vec::new(),
    };
    Ok(ReloadEffect { summary, warnings })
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
fn replace_warnings(bundle: &ConfigBundle, stored: &Catalog) -> Result<Vec<ConfigProblem>, String> {
    catalog::check_file(&bundle.file, &bundle.local, stored)
        .map_err(|invalid| conflict_message(bundle, &invalid.to_string()))?;

    let file = bundle.files.file();
    let source = bundle.files.source(&file);
    let mut problems = Vec::new();
    for ReplaceWarning { message, help, .. } in ReplaceWarning::all(&bundle.file, stored) {
        problems.push(ConfigProblem::at(&source, Severity::Warning, &["version"], &message, Some(&help)));
    }
    Ok(problems)
}

fn conflict_message(bundle: &ConfigBundle, why: &str) -> String {
    let help = "correct the file, or undo the command; `flip export` prints the running config";
    format!("error: {} conflicts with changes made by commands: {why}\n  help: {help}", bundle.files.file())
}

/// Returns the running config, if the daemon of this server runs and this user may query it.
fn fetch_listing(bundle: &ConfigBundle, state: &StateArgs) -> Option<Listing> {
    ApiClient::from_state_dir(state, Some(&bundle.config.my().id)).ok()?.get(CATALOG_PATH).ok()
}
