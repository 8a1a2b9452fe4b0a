//! [`LuaSystem`]: a system whose `alive` and `down` name Lua scripts, or the script under `via` of a
//! system of addresses. It turns each hook into a [`ScriptCall`] on the engine.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::config::{Item, System as SystemSpec};
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use serde_json::Map;
use tokio::task::JoinSet;

use super::call::EntryPoint;
use super::engine::{CallReport, Engine, ScriptCall, ScriptHook, ScriptOutcome};
use crate::system::program_hooks::reason;
use crate::system::{
    Context, Drift, HookFuture, ObserveFuture, PresenceFuture, System, SystemAssignment, delay,
};
use flip_runtime::os::lock;

/// How long a starting node waits for `observe`. Later answers are reported as drift.
const STARTUP_OBSERVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A system whose hooks are scripts.
pub struct LuaSystem {
    engine: Arc<Engine>,
    /// Names of scripts: each call uses the script that has the name at that time.
    alive: String,
    down: String,
    system: String,
    is_via: bool,
    settings: Mutex<CallSettings>,
    /// Receives late answers of `observe`, with the number of this system.
    drift: Option<(Arc<Drift>, usize)>,
    remove_on_start: bool,
}

/// The parts of the config that may change while items are up.
struct CallSettings {
    config: Arc<Map<String, serde_json::Value>>,
    items: Vec<Item>,
    /// The time limit of `observe`.
    timeout: Duration,
}

impl LuaSystem {
    /// Creates the system of a config, with the scripts that it names.
    ///
    /// # Errors
    /// The name for which the engine has no script.
    pub fn new(engine: Arc<Engine>, system: &SystemSpec, timeout: Duration) -> Result<Self, String> {
        let via = system.hooks.via.as_ref();
        let [alive, down] = [&system.alive, &system.down].map(|name| via.unwrap_or(name).clone());
        for name in [&alive, &down] {
            engine.script(name).ok_or_else(|| name.clone())?;
        }
        let settings =
            CallSettings { config: Arc::new(system.config.clone()), items: system.items.clone(), timeout };
        Ok(Self {
            engine,
            alive,
            down,
            system: system.name.clone(),
            is_via: via.is_some(),
            settings: Mutex::new(settings),
            drift: None,
            remove_on_start: system.hooks.remove_on_start,
        })
    }

    pub(crate) fn reporting_to(self, drift: &Arc<Drift>, number: usize) -> Self {
        Self { drift: Some((Arc::clone(drift), number)), ..self }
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
        let settings = lock(&self.settings);
        let script = self.engine.script(if hook == ScriptHook::Down { &self.down } else { &self.alive });
        let Some((spec, script)) = settings.items.get(item).zip(script) else { return Vec::new() };
        let call = ScriptCall {
            own: spec.own.clone(),
            config: Arc::clone(&settings.config),
            reason: reason(context.reason).to_owned(),
            timeout: context.timeout,
            ..ScriptCall::new(&script, hook, &self.system, &spec.name)
        };
        let Some(ip) = &spec.ip else { return vec![call] };
        let for_address = |address: String| {
            let mut own = spec.own.clone().unwrap_or_default();
            own.extend([("name".to_owned(), spec.name.clone().into()), ("ip".to_owned(), address.into())]);
            ScriptCall { own: Some(own), ..call.clone() }
        };
        ip.parts.iter().map(|part| for_address(part.net.addr().to_string())).collect()
    }

    fn run_hook(&self, hook: ScriptHook, item: usize, context: &Context) -> HookFuture {
        let calls = self.calls(hook, item, context);
        let Some(script) = calls.first().map(|call| Arc::clone(&call.script)) else {
            return Box::pin(std::future::ready(Err(format!("no item {item}"))));
        };
        let observes = script.has(ScriptHook::Observe);
        let is_skipped = match hook {
            // An address that was found here may belong elsewhere. `observe` follows if it does not.
            ScriptHook::Alive => self.is_via && observes && context.reason == Reason::Adopted,
            ScriptHook::Down => self.is_via && !script.has(hook),
            _ => !script.has(hook),
        };
        let engine = Arc::clone(&self.engine);
        Box::pin(async move {
            // The node calls `alive` again if it asks for that, unless the item has left by then.
            let is_scheduled = hook == ScriptHook::Alive && delay::request(None);
            for call in calls.into_iter().filter(|_| !is_skipped) {
                if is_scheduled {
                    let attempt = engine.call_once(call, EntryPoint::Hook).await;
                    delay::request(attempt.retry_after);
                    hook_result(attempt.report)?;
                } else {
                    hook_result(engine.call(call).await)?;
                }
            }
            delay::request(script.shape.observe_interval.filter(|_| is_scheduled && observes));
            Ok(())
        })
    }

    /// Calls `observe`. If it fails, a warning with this consequence is logged.
    fn presence(&self, item: usize, reason: Reason, consequence: &'static str) -> PresenceFuture {
        let context = Context { reason, timeout: lock(&self.settings).timeout, lifetime: Lifetime::ENDLESS };
        let calls = self.calls(ScriptHook::Observe, item, &context);
        // A group is left over if one of its addresses is here, and needs repair if one is missing.
        let decisive_answer = reason == Reason::Adopted;
        let engine = Arc::clone(&self.engine);
        Box::pin(async move {
            for call in calls {
                let item = call.script.has(ScriptHook::Observe).then(|| call.item.clone())?;
                let attempt = engine.call_once(call, EntryPoint::Hook).await;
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

    /// Calls the script's `observe` for all items at once, if it has one. If it fails, the item counts
    /// as not here, and a warning is logged.
    fn observe(&self) -> ObserveFuture {
        let count = lock(&self.settings).items.len();
        let consequence = "assuming that the item is not on this server";
        let queries: Vec<_> =
            (0..count).map(|item| (item, self.presence(item, Reason::Adopted, consequence))).collect();
        let (drift, remove_on_start) = (self.drift.clone(), self.remove_on_start);
        Box::pin(async move {
            let queries = queries.into_iter().map(|(item, query)| async move { (item, query.await) });
            let (mut queries, mut here) = (JoinSet::from_iter(queries), Vec::new());
            let collect = async {
                while let Some(answer) = queries.join_next().await {
                    here.extend(answer.ok().and_then(|(item, present)| present?.then_some(item)));
                }
            };
            if let Some((drift, system)) = drift {
                if tokio::time::timeout(STARTUP_OBSERVE_TIMEOUT, collect).await.is_err() && remove_on_start {
                    tokio::spawn(report_late_answers(queries, drift, system));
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

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        let mut settings = lock(&self.settings);
        settings.config = Arc::new(assigned.system.config.clone());
        settings.timeout = assigned.system.hooks.timeout.unwrap_or(assigned.config.timing.hook_timeout);
        for (at, item) in items {
            settings.items[*at].clone_from(item);
        }
    }
}

async fn report_late_answers(mut queries: JoinSet<(usize, Option<bool>)>, drift: Arc<Drift>, system: usize) {
    while let Some(answer) = queries.join_next().await {
        if let Ok((item, Some(true))) = answer {
            drift.put(ItemRef { system, item }, true);
        }
    }
}
