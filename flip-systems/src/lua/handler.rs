//! [`LuaSystem`] brings items up and down by Lua scripts. The node calls its hooks, and it turns
//! each hook into [`ScriptCall`]s on the engine. It has two uses:
//!
//! - A system names scripts under `alive` and `down`, and they do all the work.
//! - A system of addresses names a script under `via`. flip adds and removes the addresses itself,
//!   and the script only tells a provider where they are.
//!
//! A *group* is an item with several addresses. Each hook of a group makes one call per address.
//!
//! Besides `alive` and `down`, a script may have `observe`, which says whether an item is on this
//! server, and `preflight`.

mod alive;
mod caller;
mod observe;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, Item, System as SystemSpec, SystemKind};
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use flip_core::internal::{HostProblem, ResourceCopy};
use flip_runtime::os::lock;

use self::alive::{FinishedAddresses, alive_in_node};
use self::caller::{CallSettings, is_eligible};
pub(super) use self::caller::{ScriptCaller, item_arguments, main_arguments};
use self::observe::Occasion;
use super::call::EntryPoint;
use super::engine::{CallReport, Engine, ScriptCall, ScriptHook, ScriptOutcome};
use super::preflight::Preflights;
use crate::system::program_hooks::reason;
use crate::system::{
    AnswerFuture, Context, Drift, HookFuture, ObserveFuture, PresenceFuture, Reporter, System,
    SystemAssignment, delay,
};

/// A system whose hooks are scripts.
pub struct LuaSystem {
    caller: Arc<ScriptCaller>,
    /// True if the script is named under `via`.
    is_via: bool,
    /// Takes answers of `observe` to the node that came too late for its start. None without a
    /// node.
    reporter: Option<Reporter>,
    preflights: Option<Preflights>,
    /// True if items that an earlier run left here, and that belong elsewhere, are to be taken
    /// down.
    remove_on_start: bool,
    finished_addresses: Arc<FinishedAddresses>,
}

impl LuaSystem {
    /// Creates the system of a config, with the scripts that it names.
    ///
    /// # Errors
    /// The name for which the engine has no script.
    pub fn new(engine: Arc<Engine>, system: &SystemSpec, timeout: Duration) -> Result<Self, String> {
        // The script of a service has `via` as a part of its addresses.
        let via = system.hooks.via.as_ref().filter(|_| !system.hooks.runs_groups);
        Self::with_scripts(engine, system, via, timeout)
    }

    /// Like [`Self::new`], with the script under `via` in any case.
    pub(super) fn for_via(
        engine: Arc<Engine>,
        system: &SystemSpec,
        timeout: Duration,
    ) -> Result<Self, String> {
        Self::with_scripts(engine, system, system.hooks.via.as_ref(), timeout)
    }

    fn with_scripts(
        engine: Arc<Engine>,
        system: &SystemSpec,
        via: Option<&String>,
        timeout: Duration,
    ) -> Result<Self, String> {
        let alive = via.unwrap_or(&system.alive).clone();
        let down = via.unwrap_or(&system.down).clone();
        for name in [&alive, &down] {
            if engine.script(name).is_none() {
                return Err(name.clone());
            }
        }

        let settings = CallSettings {
            config: Arc::new(system.config.clone()),
            items: system.items.clone(),
            ineligible: BTreeSet::new(),
            timeout,
            query_entry: EntryPoint::for_queries_of(system),
        };
        let is_service = via.is_none() && system.hooks.runs_groups;
        let caller = ScriptCaller {
            engine,
            alive,
            down,
            via_of_service: system.hooks.via.clone().filter(|_| is_service),
            is_service,
            system: system.name.clone(),
            settings: settings.into(),
        };
        Ok(Self {
            caller: Arc::new(caller),
            is_via: via.is_some(),
            reporter: None,
            preflights: None,
            remove_on_start: system.hooks.remove_on_start,
            finished_addresses: Arc::default(),
        })
    }

    /// Connects the system to a node through `drift`, the queue of reports, and starts its
    /// preflights. Must be called within a tokio runtime.
    pub(crate) fn reporting_to(self, drift: &Arc<Drift>, assigned: &SystemAssignment<'_>) -> Self {
        let items = assigned.system.items.iter().enumerate();
        let ineligible = items.filter(|(_, item)| !is_eligible(assigned, item)).map(|(at, _)| at);
        lock(&self.caller.settings).ineligible = ineligible.collect();

        let reporter = Reporter::new(drift, assigned);
        let preflights = Preflights::start(Arc::clone(&self.caller), reporter.clone());
        Self { reporter: Some(reporter), preflights: Some(preflights), ..self }
    }

    /// Creates the call of `hook` for an item; `None` if there is no such item.
    #[must_use]
    pub fn call(&self, hook: ScriptHook, item: usize, context: &Context) -> Option<ScriptCall> {
        self.calls(hook, item, context).into_iter().next()
    }

    /// Like [`LuaSystem::call`]. The script under `via` gets one call for each address of a group.
    #[doc(hidden)]
    #[must_use]
    pub fn calls(&self, hook: ScriptHook, item: usize, context: &Context) -> Vec<ScriptCall> {
        self.caller.calls(hook, item, reason(context.reason), context.timeout)
    }

    /// Runs one of those calls. For `observe` and `check`, the entry point decides whether
    /// returning nothing means yes or no.
    #[doc(hidden)]
    pub fn run_call(&self, call: ScriptCall) -> impl Future<Output = CallReport> + Send + use<> {
        let entry = match call.hook {
            ScriptHook::Observe | ScriptHook::Check => lock(&self.caller.settings).query_entry.clone(),
            _ => EntryPoint::Hook,
        };
        self.caller.engine.call_entry_point(call, entry)
    }

    /// Runs the script's `preflight` for an item; `None` if it has no such function.
    #[doc(hidden)]
    pub async fn run_preflight(&self, item: usize) -> Option<Result<(), String>> {
        if self.caller.needs_preflight(item) {
            Some(self.caller.preflight(item, "preflight").await)
        } else {
            None
        }
    }

    /// Runs `alive`, `down` or `announce` for an item. A hook that is skipped makes no call, and
    /// succeeds.
    fn run_hook(&self, hook: ScriptHook, item: usize, context: &Context) -> HookFuture {
        let mut calls = self.calls(hook, item, context);
        let Some(script) = calls.first().map(|call| Arc::clone(&call.script)) else {
            return Box::pin(std::future::ready(Err(format!("no item {item}"))));
        };

        let observes = script.has(ScriptHook::Observe);
        let is_skipped = match hook {
            // An address that was found on this server may belong to another one, so the provider
            // is not told to send its traffic here. If the address does belong here, the periodic
            // `observe` checks the provider later.
            ScriptHook::Alive => self.is_via && observes && context.reason == Reason::Adopted,
            // A script under `via` may lack `down`. Any other script has to have it.
            ScriptHook::Down => self.is_via && !script.has(hook),
            _ => !script.has(hook),
        };
        if is_skipped {
            calls.clear();
        }

        let caller = Arc::clone(&self.caller);
        let finished_addresses = Arc::clone(&self.finished_addresses);
        let observe_interval = if observes { script.declarations.observe_interval } else { None };
        Box::pin(async move {
            match hook {
                // A script calls `flip.later` to have `alive` repeated after a delay.
                // `is_collected` is true if a node's event loop has started this hook, and will do
                // that. Without a node, the last arm lets the engine repeat it.
                ScriptHook::Alive if delay::is_collected() => {
                    alive_in_node(&caller.engine, calls, &finished_addresses, item, observe_interval).await
                }
                ScriptHook::Down => {
                    lock(&finished_addresses).remove(&item);
                    caller.run_in_order(calls).await?;
                    caller.clear_item_state(item);
                    Ok(())
                }
                _ => caller.run_in_order(calls).await,
            }
        })
    }
}

/// Runs the `preflight` of a group of resources, and probes them, for a config that is not in use.
pub(crate) async fn try_out_group(engine: Arc<Engine>, config: Arc<Config>, at: ItemRef) -> Vec<HostProblem> {
    let system = &config.systems[at.system];
    // A script that is not loaded yet counts as passed.
    let Ok(opened) = LuaSystem::new(engine, system, system.hook_timeout(&config.timing)) else {
        return Vec::new();
    };

    let caller = &opened.caller;
    let (preflight, copies) =
        tokio::join!(caller.preflight(at.item, "precheck"), caller.ask_service(at.item, "precheck"));
    let copies: Vec<ResourceCopy> = copies.and_then(|it| serde_json::from_value(it).ok()).unwrap_or_default();

    let names = Vec::from_iter(copies.iter().map(|copy| copy.name.as_str())).join(", ");
    let warning = (!names.is_empty() && system.kind == SystemKind::Shard).then(|| HostProblem {
        item: at,
        reason: format!("flip has found {names} running, and starts no second copy elsewhere"),
        is_fatal: false,
    });
    let failure = preflight.err().map(|reason| HostProblem { item: at, reason, is_fatal: true });
    failure.into_iter().chain(warning).collect()
}

/// Converts a report into the result of a hook.
pub(super) fn hook_result(report: CallReport) -> Result<(), String> {
    match report.result {
        Ok(ScriptOutcome::Yes | ScriptOutcome::Absent) => Ok(()),
        Ok(ScriptOutcome::No(why)) | Err(why) => Err(why),
    }
}

impl System for LuaSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        if self.caller.is_service {
            let reporter = self.reporter.clone().map(|reporter| (reporter, item));
            self.caller.engine.groups().with(self.caller.item_id(item), |it| it.watches.reporter = reporter);
        }
        self.run_hook(ScriptHook::Alive, item, context)
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(ScriptHook::Down, item, context)
    }

    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(ScriptHook::Announce, item, context)
    }

    /// Calls the script's `observe` for all items at once, if it has one. If it fails, the item
    /// counts as not here, and a warning is logged.
    fn observe(&self) -> ObserveFuture {
        self.observe_at_startup()
    }

    fn observe_item(&self, item: usize) -> PresenceFuture {
        self.query_presence(item, Occasion::Periodic)
    }

    fn ask_service(&self, item: usize, question: &'static str) -> AnswerFuture {
        let caller = Arc::clone(&self.caller);
        Box::pin(async move { caller.ask_service(item, question).await })
    }

    fn forget(&self, item: usize) {
        lock(&self.caller.settings).ineligible.insert(item);
        lock(&self.finished_addresses).remove(&item);
        self.caller.clear_item_state(item);
        if let Some(preflights) = &self.preflights {
            // The item is ineligible now, so this ends its preflights.
            preflights.restart(item);
        }
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        let mut settings = lock(&self.caller.settings);
        let has_new_settings = *settings.config != assigned.system.config;
        settings.config = Arc::new(assigned.system.config.clone());
        settings.timeout = assigned.system.hook_timeout(&assigned.config.timing);
        settings.query_entry = EntryPoint::for_queries_of(assigned.system);

        for (at, item) in items.iter().copied() {
            // `remove` and `insert` return whether they have changed the set.
            let has_new_eligibility = if is_eligible(assigned, item) {
                settings.ineligible.remove(&at)
            } else {
                settings.ineligible.insert(at)
            };
            let before = &settings.items[at];
            let is_redefined = before.own != item.own || before.needs_watchdog != item.needs_watchdog;
            let has_changed = has_new_settings || has_new_eligibility || is_redefined;
            settings.items.edit(at).clone_from(item);

            if has_changed && let Some(preflights) = &self.preflights {
                preflights.restart(at);
            }
        }
    }
}
