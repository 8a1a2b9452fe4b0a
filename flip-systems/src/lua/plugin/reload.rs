//! Replaces running plugins by the new versions of their scripts, for `flip reload`.
//!
//! Plugins are replaced one at a time, and no event is lost meanwhile:
//!
//! 1. The plugin gets new channels, in which its events queue up from now on.
//! 2. The old version runs its `stop` handlers and ends.
//! 3. The new version is loaded, and takes over the channels.
//!
//! If the new version cannot be loaded, the old one starts again with those channels, and the
//! plugins that were already replaced are rolled back. The daemon keeps sending events during a
//! reload, so `Plugins` is behind a mutex, which is never held across an `await`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_runtime::os::lock;
use tokio::sync::oneshot;

use super::{PluginInbox, Plugins, RunningPlugin, run_plugin};
use crate::lua::dry_run::plugin_error;
use crate::lua::engine::Engine;
use crate::lua::script::{Script, Scripts};

/// A plugin that is being replaced by another version.
struct Replacement {
    /// Completes when the previous version has stopped; none if it was not running.
    stopped: Option<oneshot::Receiver<()>>,
    previous: Arc<Script>,
    /// The channels of the new version.
    inbox: PluginInbox,
    timeout: Duration,
}

impl Plugins {
    /// Replaces each plugin whose script differs in `scripts`: stops it, and starts the new
    /// version, which also gets the events from in between. Returns the names of the replaced
    /// plugins.
    ///
    /// # Errors
    /// When one of them cannot be loaded: the reason, with file and line. In this case the previous
    /// versions run again; those that had been replaced were restarted.
    pub async fn reload(
        plugins: &Mutex<Self>,
        engine: &Engine,
        scripts: &Scripts,
    ) -> Result<Vec<String>, String> {
        let changed = lock(plugins).changed_in(scripts);

        let mut replaced: Vec<(usize, Arc<Script>)> = Vec::new();
        let mut names = Vec::new();
        for (at, script) in changed {
            match Self::replace_plugin(plugins, engine, at, &script).await {
                Ok(previous) => replaced.push((at, previous)),
                Err(why) => {
                    Self::roll_back(plugins, engine, replaced).await;
                    return Err(why);
                }
            }
            names.push(script.name.clone());
        }
        Ok(names)
    }

    /// Loads the plugins that [`Plugins::reload`] would replace in a dry run, which has no effect.
    ///
    /// # Errors
    /// As [`Plugins::reload`].
    #[doc(hidden)]
    pub fn check(plugins: &Mutex<Self>, engine: &Engine, scripts: &Scripts) -> Result<(), String> {
        let changed = lock(plugins).changed_in(scripts);
        let error = changed.iter().find_map(|(_, script)| plugin_error(script, &engine.shared.node));
        error.map_or(Ok(()), Err)
    }

    /// Returns the position and the new script of each plugin that differs in `scripts`.
    fn changed_in(&self, scripts: &Scripts) -> Vec<(usize, Arc<Script>)> {
        let mut changed = Vec::new();
        for (at, plugin) in self.running.iter().enumerate() {
            if let Some(script) = scripts.get(&plugin.script.name)
                && !script.is_same(&plugin.script)
            {
                changed.push((at, Arc::clone(script)));
            }
        }
        changed
    }

    /// Stops the plugin at this position, starts `script` in its place, and returns the previous
    /// version. If `script` cannot be loaded, the previous version is started again, with the
    /// events that were queued meanwhile.
    async fn replace_plugin(
        plugins: &Mutex<Self>,
        engine: &Engine,
        at: usize,
        script: &Arc<Script>,
    ) -> Result<Arc<Script>, String> {
        let Replacement { stopped, previous, inbox, timeout } = lock(plugins).begin_replacement(at, script);
        if let Some(stopped) = stopped {
            let _ = stopped.await;
        }

        let (loaded, load_result) = oneshot::channel();
        engine.spawn(run_plugin(
            Arc::clone(&engine.shared),
            Arc::clone(script),
            timeout,
            inbox,
            Some(loaded),
        ));
        let failure = match load_result.await {
            Ok(Ok(())) => return Ok(previous),
            Ok(Err(failure)) => failure,
            Err(_) => return Err("the script engine is shutting down".to_owned()),
        };

        lock(plugins).running[at].script = Arc::clone(&previous);
        engine.spawn(run_plugin(Arc::clone(&engine.shared), previous, timeout, failure.inbox, None));
        Err(failure.why)
    }

    /// Asks the plugin at this position to stop. From now on, its events wait for `script`.
    fn begin_replacement(&mut self, at: usize, script: &Arc<Script>) -> Replacement {
        // The stop is requested before its event channel closes, so that its `stop` handlers run.
        let stopped = self.running[at].request_stop();

        let (running, inbox) = RunningPlugin::new(script, self);
        let previous = std::mem::replace(&mut self.running[at], running).script;
        Replacement { stopped, previous, inbox, timeout: self.timeout }
    }

    /// Starts the previous versions of the plugins at these positions again.
    async fn roll_back(plugins: &Mutex<Self>, engine: &Engine, replaced: Vec<(usize, Arc<Script>)>) {
        for (at, previous) in replaced {
            if let Err(error) = Self::replace_plugin(plugins, engine, at, &previous).await {
                tracing::error!(plugin = previous.name, error, "cannot start the plugin");
            }
        }
    }
}
