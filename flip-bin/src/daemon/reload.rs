//! Carries out `flip reload` and SIGHUP in the running daemon:
//!
//! 1. Read the config file, and compile and check all scripts.
//! 2. Read the API's tokens and certificates.
//! 3. Restart the plugins (long-running scripts) that have changed.
//! 4. Replace all scripts at once, so that scripts that belong together change together. Calls that
//!    are running keep their old script.
//! 5. Pass the file to the node, which applies it to the catalog. If the node refuses the file,
//!    restore the previous scripts and plugins.
//!
//! A file's key `reload` selects how step 5 works. With `"merge"`, only what the author has changed
//! in the file is applied. With `"replace"`, the file with the highest `version` wins as a whole.
//! `flip reload --replace` (`MergeScope::Everything`) is a third case: it makes the running config
//! equal to a `"merge"` file.

use std::sync::{Arc, Mutex};

use flip_core::Command;
use flip_core::catalog::{
    self, Catalog, EntryChanges, FileChange, FileLayer, FileRefusal, LocalSettings, MergePreview, MergeScope,
    ResolvedScript,
};
use flip_core::config::{ConfigSource, ReloadMode};
use flip_systems::Handle;
use flip_systems::flip::CommandError;
use flip_systems::flip::files::{ConfigFiles, ConfigReload};
use flip_systems::lua::{Engine, Plugins, Scripts};

use super::api::AccessControl;
use crate::shared::keys::to_hex;
use crate::shared::lock;

/// The id of the config's key at the last reload; `None` before the first one.
pub type ConfigKeyId = Arc<Mutex<Option<String>>>;

/// The flags of a reload.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReloadOptions {
    /// True to proceed without unreachable servers.
    pub force: bool,
    /// True if the operator vouches for the seeds that do not answer.
    pub without_seeds: bool,
    pub scope: MergeScope,
}

/// Carries out `flip reload` and SIGHUP.
pub struct ConfigReloader {
    files: ConfigFiles,
    /// The settings that apply only to this server, as they were at the daemon's start.
    local: LocalSettings,
    engine: Arc<Engine>,
    plugins: Option<Arc<Mutex<Plugins>>>,
    access: Option<Arc<AccessControl>>,
    node: Handle,
    /// The id of the encryption key in the file. Each reload updates it, and the status shows it.
    pub config_key_id: ConfigKeyId,
    /// Locked during a reload, so that only one runs at a time.
    applied: tokio::sync::Mutex<AppliedFiles>,
}

/// The config text and the scripts that are in use.
struct AppliedFiles {
    text: String,
    /// The names of the scripts, each with the file that was found for it.
    known_scripts: Vec<ResolvedScript>,
    /// The compiled scripts.
    scripts: Scripts,
}

impl ConfigReloader {
    pub fn new(
        files: ConfigFiles,
        local: LocalSettings,
        known_scripts: Vec<ResolvedScript>,
        engine: Arc<Engine>,
        plugins: Option<Arc<Mutex<Plugins>>>,
        access: Option<Arc<AccessControl>>,
        node: Handle,
    ) -> Self {
        let applied =
            AppliedFiles { text: files.text().to_owned(), known_scripts, scripts: engine.scripts() };
        Self {
            files,
            local,
            engine,
            plugins,
            access,
            node,
            config_key_id: Arc::default(),
            applied: applied.into(),
        }
    }

    /// Reads the files and reports the result: to the caller, to the log, and as an event.
    pub async fn run(&self, options: ReloadOptions) -> Result<String, CommandError> {
        let mut applied = self.applied.lock().await;
        match self.check_and_apply(&mut applied, options).await {
            Ok(done) => self.node.reloaded(Ok(done)).await,
            // `Late` means that no majority has stored the change in time. The file is in effect on
            // this server nevertheless, so the event reports no failure.
            Err(CommandError::Late(progress)) => {
                Err(CommandError::Late(self.node.reloaded(Ok(progress)).await?))
            }
            Err(error) => self.node.reloaded(Err(error.to_string())).await,
        }
    }

    /// Reads the files and returns what [`ConfigReloader::run`] would do with the config, and
    /// changes nothing.
    pub async fn preview(&self, scope: MergeScope) -> Result<String, CommandError> {
        let files = self.files.clone();
        let read =
            tokio::task::spawn_blocking(move || files.reread()).await.map_err(|_| CommandError::Ended)?;
        let reloaded = read.map_err(|problems| CommandError::Refused(problems.join("; ")))?;

        let running = self.node.catalog().await?;
        let local = self.local.clone();
        // A large config would hold up the loop.
        let previewed = tokio::task::spawn_blocking(move || preview_file(reloaded, local, &running, scope));
        let effect = previewed.await.map_err(|_| CommandError::Ended)?.map_err(CommandError::Refused)?;
        Ok(format!("flip reload {effect}"))
    }

    /// Returns what the file changes in the running cluster.
    async fn compare(&self, file: FileLayer) -> Result<FileChange, CommandError> {
        let catalog = self.node.catalog().await?;
        // A large config would hold up the loop.
        let compared = tokio::task::spawn_blocking(move || catalog.list().compare(&file));
        compared.await.map_err(|_| CommandError::Ended)
    }

    /// Reads and checks everything before it changes anything.
    async fn check_and_apply(
        &self,
        applied: &mut AppliedFiles,
        options: ReloadOptions,
    ) -> Result<String, CommandError> {
        let refused = |why: &str| CommandError::Refused(format!("nothing was changed: {why}"));
        let files = self.files.clone();
        // Reading and compiling would hold up the loop.
        let read = tokio::task::spawn_blocking(move || files.reread());
        let read = read.await.map_err(|error| CommandError::Refused(format!("internal error: {error}")))?;
        let ConfigReload { text, file, scripts, known: known_scripts, other_key: has_key_changed, key_id } =
            read.map_err(|problems| refused(&problems.join("; ")))?;

        self.reload_access().await.map_err(|why| refused(&why))?;
        let restarted = self.reload_plugins(&scripts).await.map_err(|why| refused(&why))?;

        let previous_scripts = self.engine.scripts();
        // Keep the old version of scripts that were deleted: they may still have to take down their
        // items.
        self.engine.replace(scripts.clone().or(&applied.scripts));
        let script_changes = describe_script_changes(&applied.scripts, &scripts, &restarted);

        if options.without_seeds {
            self.node.vouch_for_seeds().await;
        }
        let command = Command::File { text: text.clone(), scripts: known_scripts.clone() };
        let command = if options.force { Command::ByForce(Box::new(command)) } else { command };
        let result = match (options.scope, ReloadMode::of_text(&text)) {
            (MergeScope::Everything, _) => self.node.replace_config(command).await,
            (MergeScope::Changes, ReloadMode::Merge) => self.node.command(command).await,
            (MergeScope::Changes, ReloadMode::Replace) => {
                let is_unchanged = text == applied.text && known_scripts == applied.known_scripts;
                self.replace_file(file, command, is_unchanged, applied).await
            }
        };

        // After `Late`, the file is in effect, although no majority has stored it yet.
        let is_unacknowledged = matches!(result, Err(CommandError::Late(_)));
        let done = match result {
            Ok(done) | Err(CommandError::Late(done)) => done,
            Err(why) => {
                self.engine.replace(previous_scripts);
                if let Err(why) = self.reload_plugins(&applied.scripts).await {
                    tracing::error!("cannot restart some of the previous plugins: {why}");
                }
                return Err(CommandError::Refused(format!(
                    "{why}; the previous config and scripts stay in use"
                )));
            }
        };

        *applied = AppliedFiles { text, known_scripts, scripts };

        let mut answer = format!("{script_changes}{done}");
        if let Some(id) = key_id {
            answer += self.record_config_key(id, has_key_changed).await;
        }
        if is_unacknowledged { Err(CommandError::Late(answer)) } else { Ok(answer) }
    }

    /// Records the id of the encryption key in the file. A reload does not activate a new key, so
    /// this returns a note on what is left to do; it is empty if the cluster has the key.
    async fn record_config_key(&self, id: u8, has_key_changed: bool) -> &'static str {
        let id = to_hex(&[id]);
        let is_new = has_key_changed && !self.cluster_has_key(&id).await;
        *lock(&self.config_key_id) = Some(id);
        if !is_new {
            return "";
        }

        "; the config has a new key: all servers receive it after the next restart, but the current key \
         stays in use until you run `flip key use`"
    }

    async fn cluster_has_key(&self, id: &str) -> bool {
        self.node.status().await.is_some_and(|status| status.keys.iter().any(|key| key.id == id))
    }

    /// Passes a file with `"reload": "replace"` to the node. If the file `is_unchanged` since
    /// the last reload, this only explains why the running config may differ from it.
    async fn replace_file(
        &self,
        file: FileLayer,
        command: Command,
        is_unchanged: bool,
        applied: &AppliedFiles,
    ) -> Result<String, CommandError> {
        let change = self.compare(file).await?;

        // Pass an unchanged file on as well if the node has rejected it before: it may fit by now.
        let running = self.node.status().await.and_then(|status| status.catalog.clone());
        let is_rejected = running.is_some_and(|catalog| catalog.invalid.is_some());
        if !is_unchanged || is_rejected {
            return Ok(self.node.command(command).await? + &change.after());
        }

        let restart_note = self.restart_note(applied).await?;

        let matches_running_config = change.here == EntryChanges::default();
        let hint = if matches_running_config {
            String::new()
        } else if change.version < change.running {
            format!("; warning: this file is ignored, because the cluster runs version {}", change.running)
        } else {
            "; commands have overridden this file: to return to it, raise its `version`".to_owned()
        };
        Ok(format!("the config did not change{hint}{restart_note}"))
    }

    /// Returns a note on the settings that differ between the file in use and the file with which
    /// the daemon started, and that need a restart. It is empty if there are none.
    async fn restart_note(&self, applied: &AppliedFiles) -> Result<String, CommandError> {
        let at_start = self.local.clone().with_scripts(applied.known_scripts.clone());
        let text = applied.text.clone();

        // A large config would hold up the loop.
        let note = tokio::task::spawn_blocking(move || {
            let (_, local) = at_start.read(&ConfigSource { file: "the config file", text: &text }).ok()?;
            Some(local.restart_note())
        });
        Ok(note.await.map_err(|_| CommandError::Ended)?.unwrap_or_default())
    }

    /// Restarts the plugins whose scripts have changed, and returns their names.
    async fn reload_plugins(&self, scripts: &Scripts) -> Result<Vec<String>, String> {
        let Some(plugins) = &self.plugins else { return Ok(Vec::new()) };
        Plugins::reload(plugins, &self.engine, scripts).await
    }

    async fn reload_access(&self) -> Result<(), String> {
        let Some(access) = self.access.clone() else { return Ok(()) };
        let read = tokio::task::spawn_blocking(move || access.reload()).await;
        read.map_err(|error| format!("internal error: {error}"))?.map_err(|error| format!("{error:#}"))
    }
}

/// Returns what a reload would do with a file, as the end of a sentence that begins with
/// `flip reload`.
fn preview_file(
    reloaded: ConfigReload,
    running_local: LocalSettings,
    running: &Catalog,
    scope: MergeScope,
) -> Result<String, String> {
    // Read the per-server settings from the new text, because the file may have changed its
    // `reload`.
    let source = ConfigSource { file: "the config file", text: &reloaded.text };
    let (file, local) = running_local
        .with_scripts(reloaded.known)
        .read(&source)
        .map_err(|problems| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))?;

    let restart_note = local.restart_note();
    if local.merges_file() {
        let preview =
            MergePreview::new(&file, &local, running, scope).map_err(|refusal| refusal.to_string())?;
        return Ok(format!("{preview}{restart_note}"));
    }
    if scope == MergeScope::Everything {
        return Err(FileRefusal::NotMerged.to_string());
    }

    catalog::check_file(&file, &local, running).map_err(|invalid| invalid.to_string())?;
    Ok(format!("{}{restart_note}", running.list().compare(&file)))
}

/// Describes the changes of the scripts to the operator, as the beginning of a longer line. It is
/// empty if there are no scripts.
fn describe_script_changes(before: &Scripts, after: &Scripts, restarted: &[String]) -> String {
    if before.is_empty() && after.is_empty() {
        return String::new();
    }

    let changed = after.changed_in(before);
    let gone: Vec<_> =
        before.changed_in(after).into_iter().filter(|name| after.get(name).is_none()).collect();
    let mut text = match (changed.as_slice(), after.len()) {
        ([], 0) => "no script is left".to_owned(),
        ([], _) => "no script changed".to_owned(),
        (names, all) => format!("{} of {all} scripts changed: {}", names.len(), names.join(", ")),
    };
    if !gone.is_empty() {
        text += &format!("; gone: {}", gone.join(", "));
    }
    if !restarted.is_empty() {
        text += &format!("; plugins restarted: {}", restarted.join(", "));
    }
    text + "; "
}
