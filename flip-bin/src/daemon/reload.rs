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
//! Only what was edited in the file is applied. `flip reload --replace` (`MergeScope::Everything`)
//! makes the running config equal to the file.
//!
//! A dry run, for `flip check` and `flip reload --dry-run`, takes the same steps without their
//! effects.

use std::fmt::Display;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Command;
use flip_core::catalog::{LocalSettings, MergeScope};
use flip_core::config::ConfigSource;
use flip_core::internal::{ChangeMode, ChangeOptions, CommandFailure, FailureKind};
use flip_systems::Handle;
use flip_systems::flip::CommandError;
use flip_systems::flip::files::{ConfigFiles, ConfigReload};
use flip_systems::flip::trusted;
use flip_systems::lua::{Engine, Plugins, Scripts};

use super::api::AccessControl;
use crate::shared::keys::to_hex;
use crate::shared::lock;

/// How often a reload that waits for another one says so to the node.
const QUEUE_NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// The id of the config's key at the last reload; `None` before the first one.
pub type ConfigKeyId = Arc<Mutex<Option<String>>>;

/// The flags of a reload.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReloadOptions {
    /// True to proceed without unreachable servers.
    pub force: bool,
    /// True if the operator vouches for the seeds that do not answer.
    pub without_seeds: bool,
    /// True to proceed even if an item loses its last server.
    pub allows_unserved: bool,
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

/// The scripts that are in use.
struct AppliedFiles {
    scripts: Scripts,
}

impl ConfigReloader {
    pub fn new(
        files: ConfigFiles,
        local: LocalSettings,
        engine: Arc<Engine>,
        plugins: Option<Arc<Mutex<Plugins>>>,
        access: Option<Arc<AccessControl>>,
        node: Handle,
    ) -> Self {
        let applied = AppliedFiles { scripts: engine.scripts() };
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

    /// Reads the files and reports the result: to the caller, to the log, and as an event. Returns
    /// none if the node has ended.
    pub async fn run(&self, options: ReloadOptions) -> Option<Result<String, CommandFailure>> {
        let mut applied = self.lock_applied().await;
        let result = self.check_and_apply(&mut applied, options).await;

        // After `Late`, the file is in effect on this server, so the event reports no failure.
        let reported = match result.clone() {
            Ok(message) | Err(CommandFailure { kind: FailureKind::Late, message }) => Ok(message),
            Err(failure) => Err(failure.message),
        };
        let has_ended = self.node.reloaded(reported).await == Err(CommandError::Ended);
        (!has_ended).then_some(result)
    }

    /// Fails as [`ConfigReloader::run`] would, or else returns what that would do, as the end of a
    /// sentence that begins with `flip reload`. `text` stands in for the config file.
    pub async fn dry_run(
        &self,
        text: Option<String>,
        options: ReloadOptions,
    ) -> Option<Result<String, CommandFailure>> {
        let applied = self.lock_applied().await;
        Some(self.preview(&applied, text, options).await)
    }

    /// Waits for a reload that is running. That one must not wait for a hook that hangs, because
    /// this file may be the correction.
    async fn lock_applied(&self) -> tokio::sync::MutexGuard<'_, AppliedFiles> {
        let mut lock = pin!(self.applied.lock());
        loop {
            // The other reload may not have reached the node yet, so the notice is repeated.
            match tokio::time::timeout(QUEUE_NOTICE_INTERVAL, &mut lock).await {
                Ok(applied) => return applied,
                Err(_) => self.node.file_queued().await,
            }
        }
    }

    async fn preview(
        &self,
        applied: &AppliedFiles,
        text: Option<String>,
        options: ReloadOptions,
    ) -> Result<String, CommandFailure> {
        let reloaded = self.read_files(text).await?;
        applied.check_scripts_complete(&reloaded)?;

        let (access, plugins) = (self.access.clone(), self.plugins.clone());
        let (engine, scripts) = (Arc::clone(&self.engine), reloaded.scripts.clone());
        let checked = off_loop(move || {
            access.map_or(Ok(()), |access| access.check()).map_err(|error| format!("{error:#}"))?;
            plugins.map_or(Ok(()), |plugins| Plugins::check(&plugins, &engine, &scripts))
        });
        checked.await?.map_err(refusal)?;

        self.submit(applied, &reloaded, options, ChangeMode::DryRun).await
    }

    /// Reads and checks everything before it changes anything.
    async fn check_and_apply(
        &self,
        applied: &mut AppliedFiles,
        options: ReloadOptions,
    ) -> Result<String, CommandFailure> {
        let reloaded = self.read_files(None).await?;
        applied.check_scripts_complete(&reloaded)?;
        self.reload_access().await?;
        let restarted = self.reload_plugins(&reloaded.scripts).await.map_err(refusal)?;

        let previous_scripts = self.engine.scripts();
        self.engine.replace(applied.scripts_after(&reloaded));
        let script_changes = describe_script_changes(&applied.scripts, &reloaded.scripts, &restarted);

        if options.without_seeds {
            self.node.vouch_for_seeds().await;
        }
        let (done, failure) = match self.submit(applied, &reloaded, options, ChangeMode::ApplyAndVerify).await
        {
            Ok(done) => (done, None),
            // The file is in effect nevertheless.
            Err(CommandFailure { kind: kind @ (FailureKind::Late | FailureKind::Unserved), message }) => {
                (message, Some(kind))
            }
            Err(why) => {
                self.engine.replace(previous_scripts);
                if let Err(why) = self.reload_plugins(&applied.scripts).await {
                    tracing::error!("cannot restart some of the previous plugins: {why}");
                }
                return Err(format!("{why}; the previous config and scripts stay in use").into());
            }
        };

        let ConfigReload { scripts, other_key: has_key_changed, key_id, .. } = reloaded;
        *applied = AppliedFiles { scripts };

        let mut message = format!("{script_changes}{done}");
        if let Some(id) = key_id {
            message += self.record_config_key(id, has_key_changed).await;
        }
        match failure {
            Some(kind) => Err(CommandFailure { kind, message }),
            None => Ok(message),
        }
    }

    async fn read_files(&self, text: Option<String>) -> Result<ConfigReload, CommandFailure> {
        let files = self.files.clone();
        let read = off_loop(move || text.map_or_else(|| files.reread(), |text| files.reread_with(text)));
        read.await?.map_err(|problems| refusal(problems.join("; ")))
    }

    /// Passes a file to the node, which admits it.
    async fn submit(
        &self,
        applied: &AppliedFiles,
        reloaded: &ConfigReload,
        options: ReloadOptions,
        mode: ChangeMode,
    ) -> Result<String, CommandFailure> {
        let ReloadOptions { force, scope, allows_unserved, .. } = options;
        let command = Command::File { text: reloaded.text.clone(), scripts: reloaded.known.clone() };
        let command = if force { Command::ByForce(Box::new(command)) } else { command };
        let scripts = Some(applied.scripts_after(reloaded).rules());

        // If this fails, the node reads the file itself, and words the refusal.
        let (local, text) = (self.local.clone().with_scripts(reloaded.known.clone()), reloaded.text.clone());
        let parse = move || local.read_for_merge(&ConfigSource { file: "the config file", text: &text });
        let parsed_file = off_loop(parse).await?.map(Arc::new);
        let programs = parsed_file.as_ref().and_then(|parsed| parsed.1.trusted_programs().cloned());
        if mode != ChangeMode::DryRun
            && let Some((programs, dir)) = programs.zip(self.files.server_dir().map(Path::to_owned))
        {
            let stored = off_loop(move || trusted::extend(&dir, &programs)).await?;
            stored.map_err(|error| {
                refusal(format!("cannot store which programs this server trusts: {error}"))
            })?;
        }

        let options =
            ChangeOptions { mode, scope, allows_unserved, awaits_hooks: true, scripts, parsed_file };
        self.node.change(command, options).await.unwrap_or_else(|| Err(ended()))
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

    /// Restarts the plugins whose scripts have changed, and returns their names.
    async fn reload_plugins(&self, scripts: &Scripts) -> Result<Vec<String>, String> {
        let Some(plugins) = &self.plugins else { return Ok(Vec::new()) };
        Plugins::reload(plugins, &self.engine, scripts).await
    }

    async fn reload_access(&self) -> Result<(), CommandFailure> {
        let Some(access) = self.access.clone() else { return Ok(()) };
        off_loop(move || access.reload()).await?.map_err(|error| refusal(format!("{error:#}")))
    }
}

impl AppliedFiles {
    /// Refuses to replace a script that works by one that cannot do anything.
    fn check_scripts_complete(&self, reloaded: &ConfigReload) -> Result<(), CommandFailure> {
        let working = self.scripts.each().filter(|script| script.problem().is_none());
        let mut problems = working.filter_map(|script| reloaded.scripts.get(&script.name)?.problem());
        problems.next().map_or(Ok(()), |why| Err(refusal(why)))
    }

    /// Returns the scripts to use after a reload. Those that were deleted stay, because they may
    /// still have to take down their items.
    fn scripts_after(&self, reloaded: &ConfigReload) -> Scripts {
        reloaded.scripts.clone().or(&self.scripts)
    }
}

/// Runs work that would hold up the loop, because it reads files or a large config.
async fn off_loop<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, CommandFailure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| format!("internal error: {error}").into())
}

fn refusal(why: impl Display) -> CommandFailure {
    format!("nothing was changed: {why}").into()
}

fn ended() -> CommandFailure {
    CommandError::Ended.to_string().into()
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
