//! Health checks: each run probes once, and reports a failure in one line.
//!
//! The node decides when a check is due and what follows from its result. The daemon's event loop
//! then calls `Checks::probe`. A failure is one of three kinds of `CheckFault`:
//!
//! - `Failed`: the service did not respond as expected. A plain `String` error becomes this kind.
//! - `OtherRole`: the service answered, but is a standby instead of a primary, or the reverse.
//! - `NotAsked`: the run is inconclusive, because it could not query the service.
//!
//! Nothing is kept between two runs: no connection is reused, no redirect followed, no proxy used.
//! So a check sees what a new client would see. Dropping the future of a run cancels it, together
//! with everything that it started, such as a program or a query.

#[cfg(feature = "http")]
pub(crate) mod http;
mod ping;
#[cfg(feature = "checks")]
mod postgres;
mod tcp;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flip_core::CheckFault;
use flip_core::config::{Check, CheckKind, Config};
use flip_core::id::CheckRef;
use flip_core::internal::text::one_line;
use flip_core::io::CheckCall;

use crate::process::external;
use crate::process::launcher::Launcher;

/// The future of a run of a script's `check` function.
pub type ScriptRun = Pin<Box<dyn Future<Output = Result<(), CheckFault>> + Send>>;

/// Runs the checks of kind `lua`.
pub trait Scripts: Send + Sync {
    /// Runs the function `check` of a script for the check at `at`, within `timeout`. Dropping the
    /// future cancels the script.
    fn check(&self, script: &str, at: CheckRef, timeout: Duration) -> ScriptRun;

    /// Switches to another config: the positions in later checks refer to it.
    fn adopt(&self, config: &Arc<Config>) {
        let _ = config;
    }

    /// Like [`Self::check`], for a config that is not in use. Returns none if that is not possible.
    #[doc(hidden)]
    fn try_out(
        &self,
        _config: &Config,
        _script: &str,
        _at: CheckRef,
        _timeout: Duration,
    ) -> Option<ScriptRun> {
        None
    }
}

/// Runs the checks of a config.
#[derive(Clone)]
pub struct Checks {
    config: Arc<Config>,
    scripts: Option<Arc<dyn Scripts>>,
}

impl Checks {
    /// Creates the checks of this config; those of kind `lua` are run by `scripts`.
    ///
    /// # Errors
    /// One line, if a system of this server has a check that this program cannot run.
    pub fn new(config: Arc<Config>, scripts: Option<Arc<dyn Scripts>>) -> Result<Self, String> {
        let has_scripts = scripts.is_some();
        for system in config.my().systems.iter().map(|system| &config.systems[*system]) {
            let mut checks = system.checks.iter().chain(system.items.iter().flat_map(|item| &item.checks));
            if let Some(what) = checks.find_map(|check| missing_feature(&check.kind, has_scripts)) {
                return Err(format!("system `{}` has {what}", system.name));
            }
        }
        Ok(Self { config, scripts })
    }

    /// Switches to the config that the node has put into effect (`Output::Config`). Runs in
    /// progress keep the old config.
    pub fn adopt(&mut self, config: &Arc<Config>) {
        self.config = Arc::clone(config);
        if let Some(scripts) = &self.scripts {
            scripts.adopt(config);
        }
    }

    /// Runs a check once, like [`Self::probe`], and returns only the line for the operator.
    pub fn run(&self, call: CheckCall) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let probe = self.probe(call);
        async move { probe.await.map_err(CheckFault::text) }
    }

    /// Runs a check once. The future fails when the call's timeout expires. It needs a tokio
    /// runtime with time and IO.
    pub fn probe(&self, call: CheckCall) -> impl Future<Output = Result<(), CheckFault>> + Send + use<> {
        let this = self.clone();
        async move {
            let Some(check) = this.config.check(call.check) else {
                return Err("no such check in the config".to_owned().into());
            };

            let run = this.run_check(check, call);
            let timeout_message = format!("no answer within {} ms", call.timeout.as_millis());
            match external::with_timeout(call.timeout, &timeout_message, run).await {
                Ok(result) => result.map_err(|fault| fault.map(|why| one_line(&why))),
                Err(why) => Err(one_line(&why).into()),
            }
        }
    }

    /// Runs a check of a config that is not in use. A script that is not loaded yet counts as
    /// passed.
    pub(crate) fn try_out(&self, config: &Arc<Config>, at: CheckRef) -> ScriptRun {
        let run = config.check(at).and_then(|check| -> Option<ScriptRun> {
            if let CheckKind::Lua { script } = &check.kind {
                return self.scripts.as_ref()?.try_out(config, script, at, check.timeout);
            }
            let runner = Self { config: Arc::clone(config), scripts: None };
            Some(Box::pin(runner.probe(CheckCall { id: 0, check: at, timeout: check.timeout })))
        });
        run.unwrap_or_else(|| Box::pin(std::future::ready(Ok(()))))
    }

    async fn run_check(&self, check: &Check, call: CheckCall) -> Result<(), CheckFault> {
        match &check.kind {
            CheckKind::Tcp(to) => tcp::connect(to).await.map(drop),
            #[cfg(feature = "checks")]
            CheckKind::Http(http) => http::probe(http, check.tests_a_role()).await,
            CheckKind::Exec { command, args } => {
                let wants_stdout = true;
                let environment = self.environment(call.check);
                let run = external::run_with_stdout(wants_stdout, command, args, &environment, "");
                Launcher::of(&self.config.systems[call.check.system]).scope(run).await?;
                Ok(())
            }
            CheckKind::Lua { script } => match &self.scripts {
                Some(scripts) => scripts.check(script, call.check, call.timeout).await,
                None => Err("this build does not support Lua scripts".to_owned().into()),
            },
            #[cfg(feature = "checks")]
            CheckKind::Postgres { login, query, role } => {
                postgres::probe(login, self.source_address(login), query, *role).await
            }
            #[cfg(feature = "checks")]
            CheckKind::Pgbouncer { login, pool, max_waiting } => {
                postgres::pgbouncer::probe(login, self.source_address(login), pool.as_deref(), *max_waiting)
                    .await
            }
            CheckKind::Ping { ip } => ping::probe(*ip).await,
            #[cfg(not(feature = "checks"))]
            CheckKind::Http(_) | CheckKind::Postgres { .. } | CheckKind::Pgbouncer { .. } => {
                Err("this program was built without the `checks` feature".to_owned().into())
            }
        }
    }

    /// Returns the address from which to connect to a database, if one is set.
    #[cfg(feature = "checks")]
    fn source_address(&self, login: &flip_core::config::checks::DatabaseLogin) -> Option<std::net::IpAddr> {
        use flip_core::config::checks::SourceAddress;
        login.source.map(|source| match source {
            SourceAddress::Server => crate::net::udp::first_local_address(self.config.my()),
            SourceAddress::Ip(ip) => ip,
        })
    }

    /// Returns the variables that describe the check to a program. `FLIP_ITEM` is missing for a
    /// check that covers a whole system.
    fn environment(&self, at: CheckRef) -> Vec<(&'static str, String)> {
        let system = &self.config.systems[at.system];
        let mut variables =
            vec![("FLIP_NODE", self.config.my().id.clone()), ("FLIP_SYSTEM", system.name.clone())];
        if let Some(item) = at.item {
            variables.push(("FLIP_ITEM", system.items[item].name.clone()));
        }
        variables
    }
}

/// Describes a kind of check that this program cannot run; `None` if it can.
fn missing_feature(kind: &CheckKind, has_scripts: bool) -> Option<&'static str> {
    match kind {
        CheckKind::Lua { .. } if !has_scripts => {
            Some("a check of type \"lua\", but this build does not support Lua scripts: use type \"exec\"")
        }
        CheckKind::Http(_) | CheckKind::Postgres { .. } | CheckKind::Pgbouncer { .. }
            if !cfg!(feature = "checks") =>
        {
            Some("a check that requires the `checks` feature: rebuild with that feature enabled")
        }
        _ => None,
    }
}

/// Runs blocking work, such as reading files, on another thread so that the loop does not wait.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())
}
