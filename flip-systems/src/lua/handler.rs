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
//! server, and `preflight`, which says whether this server could take the item over. *Drift* is the
//! report to the node that an item has appeared or vanished without a hook.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::config::{Interface, Item, System as SystemSpec};
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use flip_runtime::os::lock;
use serde_json::{Map, Value};
use tokio::task::JoinSet;

use super::call::{Attempt, EntryPoint};
use super::engine::{CallReport, Engine, ScriptCall, ScriptHook, ScriptOutcome};
use super::preflight::{Preflights, Reporter};
use crate::system::program_hooks::reason;
use crate::system::{
    Context, Drift, HookFuture, ObserveFuture, PresenceFuture, System, SystemAssignment, delay,
};

/// How long a starting node waits for `observe`. Later answers are reported as drift.
const STARTUP_OBSERVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A system whose hooks are scripts.
pub struct LuaSystem {
    caller: Arc<ScriptCaller>,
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

/// For each group whose `alive` is not complete, the indices of the addresses for which the script
/// has succeeded. The next attempt skips these.
type FinishedAddresses = Mutex<BTreeMap<usize, BTreeSet<usize>>>;

/// Makes the calls of a system's scripts.
pub(super) struct ScriptCaller {
    pub(super) engine: Arc<Engine>,
    /// Names of scripts: each call uses the script that has the name at that time.
    alive: String,
    down: String,
    system: String,
    settings: Mutex<CallSettings>,
}

/// The parts of the config that may change while items are up.
struct CallSettings {
    config: Arc<Map<String, Value>>,
    items: Vec<Item>,
    /// The items that this server may not hold.
    ineligible: BTreeSet<usize>,
    /// The time limit of `observe` and `preflight`.
    timeout: Duration,
    /// The entry point for `observe` and `check`, which decides what it means to return nothing.
    question: EntryPoint,
}

/// Returns the argument `item` of each call that a hook makes for an item. An item with addresses
/// has one entry per address. Any other item has a single entry, which is `None` if the item has no
/// settings for its hooks.
pub(super) fn entries_of(item: &Item) -> Vec<Option<Map<String, Value>>> {
    let Some(ip) = &item.ip else { return vec![item.own.clone()] };

    let mut entries = Vec::new();
    for part in &ip.parts {
        let mut entry = item.own.clone().unwrap_or_default();
        entry.insert("name".into(), item.name.clone().into());
        entry.insert("ip".into(), part.net.addr().to_string().into());
        if let Interface::Name(name) = &part.interface {
            entry.insert("interface".into(), name.to_string().into());
        }
        entries.push(Some(entry));
    }
    entries
}

/// Returns whether the config lets this server hold an item.
fn is_eligible(assigned: &SystemAssignment<'_>, item: &Item) -> bool {
    let config = assigned.config;
    let takes_part = config.my().systems.iter().any(|at| config.systems[*at].name == assigned.system.name);
    takes_part && item.may_be_on(config.me) && !item.retired
}

impl ScriptCaller {
    /// Returns the calls of a hook for an item; none if the item or the script does not exist. All
    /// hooks but `down` use the script under `alive`.
    fn calls(&self, hook: ScriptHook, item: usize, reason: &str, timeout: Duration) -> Vec<ScriptCall> {
        let settings = lock(&self.settings);
        let name = if hook == ScriptHook::Down { &self.down } else { &self.alive };
        let Some(script) = self.engine.script(name) else { return Vec::new() };
        let Some(spec) = settings.items.get(item) else { return Vec::new() };

        entries_of(spec)
            .into_iter()
            .map(|own| ScriptCall {
                own,
                config: Arc::clone(&settings.config),
                reason: reason.to_owned(),
                timeout,
                ..ScriptCall::new(&script, hook, &self.system, &spec.name)
            })
            .collect()
    }

    /// Runs calls one after the other, up to the first failure.
    async fn run_in_order(&self, calls: Vec<ScriptCall>) -> Result<(), String> {
        for call in calls {
            hook_result(self.engine.call(call).await)?;
        }
        Ok(())
    }

    fn clear_item_state(&self, item: usize) {
        self.engine.clear_item_state(&self.system, &self.item_name(item));
    }

    pub(super) fn item_count(&self) -> usize {
        lock(&self.settings).items.len()
    }

    pub(super) fn item_name(&self, item: usize) -> String {
        lock(&self.settings).items.get(item).map(|item| item.name.clone()).unwrap_or_default()
    }

    pub(super) fn needs_preflight(&self, item: usize) -> bool {
        let has_hook = self.engine.script(&self.alive).is_some_and(|script| script.has_function("preflight"));
        has_hook && !lock(&self.settings).ineligible.contains(&item)
    }

    pub(super) fn preflight_interval(&self) -> Option<Duration> {
        self.engine.script(&self.alive)?.shape.preflight_interval
    }

    /// Calls `preflight` for each address of an item, up to the first failure.
    pub(super) async fn preflight(&self, item: usize) -> Result<(), String> {
        let timeout = lock(&self.settings).timeout;
        // The hook `Observe` only selects the engine's separate permits for observations, so that a
        // slow `preflight` holds up no hook that moves an item.
        for call in self.calls(ScriptHook::Observe, item, "preflight", timeout) {
            hook_result(self.engine.call_at(call, EntryPoint::Preflight).await)?;
        }
        Ok(())
    }
}

impl LuaSystem {
    /// Creates the system of a config, with the scripts that it names.
    ///
    /// # Errors
    /// The name for which the engine has no script.
    pub fn new(engine: Arc<Engine>, system: &SystemSpec, timeout: Duration) -> Result<Self, String> {
        let via = system.hooks.via.as_ref();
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
            question: EntryPoint::question_of(system),
        };
        let caller =
            ScriptCaller { engine, alive, down, system: system.name.clone(), settings: settings.into() };
        Ok(Self {
            caller: Arc::new(caller),
            is_via: via.is_some(),
            reporter: None,
            preflights: None,
            remove_on_start: system.hooks.remove_on_start,
            finished_addresses: Arc::default(),
        })
    }

    /// Makes it report to a node, and starts its preflights. Must be called within a tokio runtime.
    pub(crate) fn reporting_to(self, drift: &Arc<Drift>, assigned: &SystemAssignment<'_>) -> Self {
        let items = assigned.system.items.iter().enumerate();
        let ineligible = items.filter(|(_, item)| !is_eligible(assigned, item)).map(|(at, _)| at);
        lock(&self.caller.settings).ineligible = ineligible.collect();

        let reporter = Reporter { drift: Arc::clone(drift), system: assigned.position };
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

    /// Runs one of those calls by the rules of this system's edition.
    #[doc(hidden)]
    pub fn run_call(&self, call: ScriptCall) -> impl Future<Output = CallReport> + Send + use<> {
        let entry = match call.hook {
            ScriptHook::Observe | ScriptHook::Check => lock(&self.caller.settings).question.clone(),
            _ => EntryPoint::Hook,
        };
        self.caller.engine.call_at(call, entry)
    }

    /// Runs the script's `preflight` for an item; `None` if it has no such function.
    #[doc(hidden)]
    pub async fn run_preflight(&self, item: usize) -> Option<Result<(), String>> {
        if self.caller.needs_preflight(item) { Some(self.caller.preflight(item).await) } else { None }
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
        let observe_interval = if observes { script.shape.observe_interval } else { None };
        Box::pin(async move {
            match hook {
                // This request of no delay is a test: it succeeds only if a node's event loop runs
                // the hook. The node then repeats `alive` after `flip.later`. Without a node, the
                // last arm lets the engine repeat it.
                ScriptHook::Alive if delay::request(None) => {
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

    /// Calls `observe` for each address of an item, and yields whether the item is here. It yields
    /// `None` if the script lacks `observe`, fails or calls `flip.later`. In the last two cases a
    /// warning is logged, which ends with `consequence`.
    fn presence(&self, item: usize, reason: Reason, consequence: &'static str) -> PresenceFuture {
        let settings = lock(&self.caller.settings);
        let context = Context { reason, timeout: settings.timeout, lifetime: Lifetime::ENDLESS };
        let question = settings.question.clone();
        drop(settings);

        let calls = self.calls(ScriptHook::Observe, item, &context);
        // One address with this answer decides for its whole group. At the start (`Adopted`), a
        // group counts as here if any address is, so that leftovers are found. Later it counts as
        // gone if any address is missing, so that it is repaired.
        let decisive_answer = reason == Reason::Adopted;
        let engine = Arc::clone(&self.caller.engine);
        Box::pin(async move {
            for call in calls {
                if !call.script.has(ScriptHook::Observe) {
                    return None;
                }

                let item = call.item.clone();
                let attempt = engine.call_once(call, question.clone()).await;
                let is_here = match attempt.report.result {
                    Ok(ScriptOutcome::Yes | ScriptOutcome::Absent) => true,
                    Ok(ScriptOutcome::No(_)) if attempt.retry_after.is_none() => false,
                    Ok(ScriptOutcome::No(error)) | Err(error) => {
                        tracing::warn!(item, error, "`observe` failed: {consequence}");
                        return None;
                    }
                };
                if is_here == decisive_answer {
                    return Some(is_here);
                }
            }
            Some(!decisive_answer)
        })
    }
}

/// Runs `alive` once under a node, and passes a delay to that node. After `flip.later` it is the
/// time until the node calls `alive` again, unless the item has left by then. After a success it is
/// the script's interval for `observe`.
async fn alive_in_node(
    engine: &Engine,
    calls: Vec<ScriptCall>,
    finished_addresses: &FinishedAddresses,
    item: usize,
    observe_interval: Option<Duration>,
) -> Result<(), String> {
    let mut finished = lock(finished_addresses).remove(&item).unwrap_or_default();
    let Some(attempt) = try_alive(engine, calls, &mut finished).await else {
        delay::request(observe_interval);
        return Ok(());
    };

    lock(finished_addresses).insert(item, finished);
    delay::request(attempt.retry_after);
    hook_result(attempt.report)
}

/// Calls `alive` concurrently for all addresses that are not `finished`, and adds those that
/// succeed. Returns `None` if all have succeeded. Otherwise it returns the attempt that decides
/// what comes next: a failure, or else the one that wants to be called again first.
async fn try_alive(
    engine: &Engine,
    calls: Vec<ScriptCall>,
    finished: &mut BTreeSet<usize>,
) -> Option<Attempt> {
    // A call begins when it is made, not when it is awaited.
    let mut running = Vec::new();
    for (address, call) in calls.into_iter().enumerate() {
        if !finished.contains(&address) {
            running.push((address, engine.call_once(call, EntryPoint::Hook)));
        }
    }

    let mut unfinished = Vec::new();
    for (address, attempt) in running {
        let attempt = attempt.await;
        if matches!(attempt.report.result, Ok(ScriptOutcome::Yes | ScriptOutcome::Absent)) {
            finished.insert(address);
        } else {
            unfinished.push(attempt);
        }
    }
    // A failure has no `retry_after`, and `None` sorts before any delay.
    unfinished.into_iter().min_by_key(|attempt| attempt.retry_after)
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
        let count = self.caller.item_count();
        let consequence = "assuming that the item is not on this server";
        let queries: Vec<_> =
            (0..count).map(|item| (item, self.presence(item, Reason::Adopted, consequence))).collect();
        let reporter = self.reporter.clone();
        let remove_on_start = self.remove_on_start;

        Box::pin(async move {
            let mut answers = JoinSet::new();
            for (item, query) in queries {
                answers.spawn(async move { (item, query.await) });
            }

            let mut here = Vec::new();
            let collect = async {
                while let Some(item) = next_present(&mut answers).await {
                    here.push(item);
                }
            };
            // A starting node waits only briefly. Items that are found later are reported as drift
            // if leftovers are to be removed. Without a node, all answers are awaited.
            if let Some(reporter) = reporter {
                let is_late = tokio::time::timeout(STARTUP_OBSERVE_TIMEOUT, collect).await.is_err();
                if is_late && remove_on_start {
                    tokio::spawn(report_late_answers(answers, reporter));
                }
            } else {
                collect.await;
            }

            here.sort_unstable();
            Ok(here)
        })
    }

    fn observe_item(&self, item: usize) -> PresenceFuture {
        self.presence(item, Reason::Drift, "the item stays as it is")
    }

    fn forget(&self, item: usize) {
        lock(&self.caller.settings).ineligible.insert(item);
        lock(&self.finished_addresses).remove(&item);
        self.caller.clear_item_state(item);
        if let Some(preflights) = &self.preflights {
            preflights.restart(item);
        }
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        let mut settings = lock(&self.caller.settings);
        let has_new_settings = *settings.config != assigned.system.config;
        settings.config = Arc::new(assigned.system.config.clone());
        settings.timeout = assigned.system.hooks.timeout.unwrap_or(assigned.config.timing.hook_timeout);
        settings.question = EntryPoint::question_of(assigned.system);

        for (at, item) in items.iter().copied() {
            // `remove` and `insert` return whether they have changed the set.
            let has_new_eligibility = if is_eligible(assigned, item) {
                settings.ineligible.remove(&at)
            } else {
                settings.ineligible.insert(at)
            };
            let has_changed = has_new_settings || has_new_eligibility || settings.items[at].own != item.own;
            settings.items[at].clone_from(item);

            if has_changed && let Some(preflights) = &self.preflights {
                preflights.restart(at);
            }
        }
    }
}

/// The running calls of `observe`. Each yields its item, and whether that is here.
type PresenceAnswers = JoinSet<(usize, Option<bool>)>;

/// Waits for the next item that `observe` finds here; `None` when all have answered.
async fn next_present(answers: &mut PresenceAnswers) -> Option<usize> {
    loop {
        if let Ok((item, Some(true))) = answers.join_next().await? {
            return Some(item);
        }
    }
}

async fn report_late_answers(mut answers: PresenceAnswers, reporter: Reporter) {
    while let Some(item) = next_present(&mut answers).await {
        reporter.drift.put(ItemRef { system: reporter.system, item }, true);
    }
}
