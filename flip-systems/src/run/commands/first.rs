//! Commands that run before an address comes (`first`), and stop after it has left. A `flip run
//! ITEM` without a command does it: it waits on each server, and outlives the daemon.
//!
//! | the item | that `flip run` |
//! | --- | --- |
//! | its `alive` hook waits | runs each `start`, then says that it is ready, and the address comes |
//! | is here | goes on |
//! | its address has just left | runs each `stop` in reverse, then ends |
//!
//! | failure | consequence |
//! | --- | --- |
//! | a `start` fails, or takes longer than the `timeout` of hooks | those before it are undone, and the hook has failed |
//! | no `flip run ITEM` waits here | this server is unfit for the item |
//! | it ends while the address is here | the same, at once: the address moves |
//! | a `stop` fails, or is killed | the `down` hook has failed, until a later `flip run` has stopped it |

use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, StartStop};
use flip_core::event::Reason;
use flip_core::id::{ItemId, ItemRef};
use flip_core::lease::{Tenure, Term, fenced_lifetime, lifetime};
use flip_core::{HookAction, HookCall, Lifetime, Time};

use super::{Command, Commands, Known, Seat};
use crate::linux::clock;

/// How long an item waits for its `flip run`, which its service manager may just start again.
const PATIENCE: Duration = Duration::from_secs(5);

/// An item with `first`.
#[derive(Debug)]
pub(super) struct First {
    at: ItemRef,
    system: String,
    name: String,
    commands: Arc<[StartStop]>,
    /// True if this server never takes the item: the config gives it to others, or another tool has
    /// it (`trial`).
    idle: bool,
    /// True from the start of an `alive` hook until the address has left.
    begun: bool,
    /// Why a command has failed since then.
    failed: Option<String>,
    /// Why something of it may go on here, though the address has left.
    stuck: Option<String>,
    /// Since when no `flip run` is there for it.
    absent: Option<Time>,
    /// True if it ended while the address was here.
    lost: bool,
    /// The trouble with the item's links.
    link: Option<String>,
    /// What the node knows of both; none if that has to be said anew.
    told: Option<Option<String>>,
}

/// How far a `flip run` is with the commands of `first`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It waits for the item.
    Waits,
    /// It runs this one.
    Starts(String),
    /// One has failed, for this reason.
    Failed(String),
    /// The address may come.
    Ready,
    /// A `stop` fails, for this reason: what it should have stopped may go on.
    Stuck(String),
    /// Nothing goes on any more that was started.
    Clean,
}

impl First {
    fn trouble(&self, tenure: Tenure, now: Time) -> Option<String> {
        // It may have got its `first` only now, and stays.
        let is_here = matches!(tenure, Tenure::Here(_) | Tenure::Leaving(_));
        (!self.idle && (self.lost || self.is_missed(now) && !is_here)).then(|| self.missing())
    }

    /// Returns whether no `flip run` has been there for too long.
    fn is_missed(&self, now: Time) -> bool {
        self.absent.is_some_and(|since| now.since(since) >= PATIENCE)
    }

    pub(super) const fn has_begun(&self) -> bool {
        self.begun
    }

    /// Adds where the command has written more.
    fn with_log(&self, why: &str) -> String {
        format!("{why}; see `journalctl -u flip-run@{}`", self.name)
    }

    fn missing(&self) -> String {
        let name = &self.name;
        format!("`flip run {name}` does not run on this server: systemctl enable --now flip-run@{name}")
    }
}

impl Known {
    fn seats(&self, item: ItemId) -> impl Iterator<Item = &Command> {
        self.items.get(&item).into_iter().flatten().filter(|command| command.first.is_some())
    }

    /// Returns the result of the commands, once there is one: the end of the lease.
    fn result(&self, item: ItemId) -> Option<Result<Option<Time>, String>> {
        let ready = |command: &&Command| command.first == Some(Progress::Ready) && command.leaving.is_none();
        if let Some(command) = self.seats(item).find(ready) {
            return Some(Ok(command.until));
        }
        self.first.get(&item).and_then(|first| first.failed.clone()).map(Err)
    }

    /// Notes that a `flip run` has ended.
    pub(super) fn first_ended(&mut self, item: ItemId, command: &Command) {
        if let Some(first) = self.first.get_mut(&item) {
            first.lost |= command.first == Some(Progress::Ready) && command.leaving.is_none();
        }
    }
}

impl Command {
    /// Returns what the item's own tenure means for this command.
    pub(super) fn share(&self, tenure: Tenure, begun: bool) -> Tenure {
        match tenure {
            Tenure::Coming(_) if self.first.is_none() => Tenure::Away,
            _ if self.first.is_none() => tenure,
            Tenure::Coming(term) | Tenure::Here(term) | Tenure::Leaving(term) if self.leaving.is_some() => {
                Tenure::Leaving(term)
            }
            Tenure::Coming(term) if begun || self.runs => Tenure::Here(term),
            // The address is still here.
            Tenure::Leaving(term) if self.runs => Tenure::Here(term),
            Tenure::Coming(_) | Tenure::Leaving(_) => Tenure::Away,
            Tenure::Unknown | Tenure::Away | Tenure::Here(_) => tenure,
        }
    }
}

impl Commands {
    /// Takes in the items of another config.
    pub(crate) fn configure(&self, config: &Config) {
        let mut known = self.lock();
        let mut before = std::mem::take(&mut known.first);
        for (system, spec) in config.systems.iter().enumerate() {
            let never = spec.trial || !config.takes_part(config.me, system);
            for (item, of) in spec.items.iter().enumerate().filter(|(_, item)| !item.first.is_empty()) {
                let idle = never || !of.may_be_on(config.me);
                let (at, commands) = (ItemRef { system, item }, Arc::clone(&of.first));
                let first = match before.remove(&of.id) {
                    Some(known) => First { at, commands, idle, told: None, ..known },
                    None => First {
                        at,
                        system: spec.name.clone(),
                        name: of.name.clone(),
                        commands,
                        idle,
                        begun: false,
                        failed: None,
                        stuck: None,
                        absent: None,
                        lost: false,
                        link: None,
                        told: None,
                    },
                };
                known.first.insert(of.id, first);
            }
        }
    }

    /// Returns whether something has to run before the address of an item.
    pub(crate) fn has_first(&self, item: ItemId) -> bool {
        self.lock().first.get(&item).is_some_and(|first| !first.idle)
    }

    /// Returns whether a `flip run` is there for the commands of an item. Two would start them
    /// twice.
    pub(crate) fn runs_first(&self, item: ItemId) -> bool {
        self.lock().seats(item).next().is_some()
    }

    /// Does what comes before a hook, and returns the lifetime that the address may have by then.
    pub(crate) fn before(
        &self,
        item: ItemId,
        call: &HookCall,
    ) -> impl Future<Output = Result<Lifetime, String>> + Send + use<> {
        let (given, needs) = (call.lifetime, call.action == HookAction::Alive && self.has_first(item));
        let ready = needs.then(|| self.begin(item, call.timeout));
        async move {
            let Some(ready) = ready else { return Ok(given) };
            let until = ready.await?;
            let (Some(until), Some(_)) = (until, given.latest) else { return Ok(given) };
            let lifetime = if given.seconds == 0 { fenced_lifetime } else { lifetime };
            lifetime(until, clock::now()).ok_or_else(|| "the lease ends too soon".to_owned())
        }
    }

    /// Does what comes after a hook: whether commands have to stop then, and how.
    pub(crate) fn stops_after(&self, item: ItemId, call: &HookCall) -> Option<Stop> {
        // Also those of a `first` that the config does not have any more.
        let runs = || self.lock().seats(item).any(|command| command.runs);
        let needs = call.action == HookAction::Down && (self.has_first(item) || runs());
        needs.then(|| Stop { commands: self.clone(), item, at_once: call.reason == Reason::LeaseLost })
    }

    /// Lets the commands of an item start. The future completes when its address may come, and says
    /// when its lease ends. Dropping it earlier stops them.
    fn begin(
        &self,
        item: ItemId,
        limit: Duration,
    ) -> impl Future<Output = Result<Option<Time>, String>> + Send + use<> {
        if let Some(first) = self.lock().first.get_mut(&item) {
            (first.begun, first.failed, first.stuck) = (true, None, None);
        }
        let begun = Begun { commands: self.clone(), item, is_done: false };
        let mut changes = self.gone.subscribe();
        let ends = clock::now() + limit;
        async move {
            // As a whole: its end counts.
            let mut begun = begun;
            loop {
                if let Some(result) = begun.commands.lock().result(item) {
                    begun.is_done = result.is_ok();
                    return result;
                }
                let now = clock::now();
                if let Some(why) = begun.commands.delayed(item, ends, limit, now) {
                    return Err(why);
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    () = tokio::time::sleep(ends.since(now).min(PATIENCE / 5)) => {}
                }
            }
        }
    }

    /// Returns why the commands of an item are not ready in time.
    fn delayed(&self, item: ItemId, ends: Time, limit: Duration, now: Time) -> Option<String> {
        let mut known = self.lock();
        let starts = known.seats(item).find_map(|command| match &command.first {
            Some(Progress::Starts(what)) => Some(what.clone()),
            _ => None,
        });
        let is_there = known.seats(item).next().is_some();
        let first = known.first.get_mut(&item)?;
        let starts = starts.map(|what| {
            let (system, more) = (&first.system, 5 * limit.as_millis());
            format!(
                "`{what}` has not ended after {limit:?}; to give it more time, run `flip system set {system} \
                 timeout={more}`"
            )
        });
        first.note(is_there, now);
        (ends <= now || first.is_missed(now)).then(|| starts.unwrap_or_else(|| first.missing()))
    }

    /// Stops the commands of an item, because its address has left. The future completes when
    /// nothing of them runs any more.
    fn stop(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        self.let_go(item);
        self.none_runs(item, true)
    }

    /// Waits until nothing goes on that a `stop` should have stopped.
    ///
    /// # Errors
    /// If that takes longer than a service manager needs to start the next `flip run`.
    fn is_clean(&self, item: ItemId) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let (commands, mut changes) = (self.clone(), self.gone.subscribe());
        let ends = clock::now() + PATIENCE;
        async move {
            loop {
                let stuck = commands.lock().first.get(&item).and_then(|first| first.stuck.clone());
                let Some(why) = stuck else { return Ok(()) };
                let left = ends.since(clock::now());
                if left.is_zero() {
                    return Err(why);
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    () = tokio::time::sleep(left) => {}
                }
            }
        }
    }

    fn let_go(&self, item: ItemId) {
        let (mut known, now) = (self.lock(), clock::now());
        if let Some(first) = known.first.get_mut(&item) {
            first.begun = false;
        }
        let seats = known.items.get_mut(&item).into_iter().flatten();
        for command in seats.filter(|command| command.first.is_some() && command.runs) {
            command.leaving.get_or_insert(now);
            let Command { until, lease, .. } = *command;
            // The loop says it only in its next turn.
            command.tell(Tenure::Leaving(Term { until, lease }), false, now);
        }
    }

    /// Joins what is wrong with the links of an item with what is wrong here.
    pub(crate) fn with_link(&self, at: ItemRef, link: Option<String>) -> Option<String> {
        let mut known = self.lock();
        let Some(first) = known.first.values_mut().find(|first| first.at == at) else { return link };
        first.link = link;
        let own = first.told.clone().flatten();
        first.link.clone().or(own)
    }

    /// Returns the items for which this server has become fit or unfit, and why.
    pub(crate) fn troubles(&self, tenure: impl Fn(ItemId) -> Tenure) -> Vec<(ItemRef, Option<String>)> {
        let mut known = self.lock();
        if known.first.is_empty() {
            return Vec::new();
        }
        let (now, mut changed) = (clock::now(), Vec::new());
        let ids: Vec<_> = known.first.keys().copied().collect();
        for id in ids {
            let is_there = known.seats(id).next().is_some();
            let Some(first) = known.first.get_mut(&id) else { continue };
            first.note(is_there, now);
            let trouble = first.trouble(tenure(id), now);
            if first.told.as_ref() != Some(&trouble) {
                if let Some(why) = &trouble {
                    tracing::warn!(item = first.name, "cannot be held here: {why}");
                }
                first.told = Some(trouble.clone());
                changed.push((first.at, first.link.clone().or(trouble)));
            }
        }
        changed
    }
}

impl First {
    fn note(&mut self, is_there: bool, now: Time) {
        if is_there {
            (self.absent, self.lost) = (None, false);
        } else {
            self.absent.get_or_insert(now);
        }
    }
}

/// The commands of an item have to stop when its address has left.
pub(crate) struct Stop {
    commands: Commands,
    item: ItemId,
    /// True if nothing may wait: the lease ends.
    at_once: bool,
}

impl Stop {
    /// Runs the hook that takes the address down, then stops the commands.
    pub(crate) async fn after(self, down: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let Self { commands, item, at_once } = self;
        if at_once {
            return tokio::join!(commands.stop(item), down).1;
        }
        down.await?;
        commands.stop(item).await;
        commands.is_clean(item).await
    }
}

/// Stops the commands of an item unless they have become ready.
struct Begun {
    commands: Commands,
    item: ItemId,
    is_done: bool,
}

impl Drop for Begun {
    fn drop(&mut self) {
        if !self.is_done {
            self.commands.let_go(self.item);
        }
    }
}

impl Seat {
    /// Returns the commands of `first`, if this is for them.
    #[must_use]
    pub fn first(&self) -> Option<Arc<[StartStop]>> {
        let known = self.commands.lock();
        known.seats(self.item).find(|command| command.id == self.id)?;
        Some(Arc::clone(&known.first.get(&self.item)?.commands))
    }

    /// Notes how far the commands of `first` are.
    pub fn report(&self, progress: Progress) {
        let mut known = self.commands.lock();
        if let Some(first) = known.first.get_mut(&self.item) {
            match &progress {
                Progress::Failed(why) => first.failed = Some(first.with_log(why)),
                Progress::Stuck(why) => first.stuck = Some(first.with_log(why)),
                Progress::Clean => first.stuck = None,
                Progress::Waits | Progress::Starts(_) | Progress::Ready => {}
            }
        }
        let mut seats = known.items.get_mut(&self.item).into_iter().flatten();
        if let Some(command) = seats.find(|command| command.id == self.id && command.first.is_some())
            && !matches!(progress, Progress::Stuck(_) | Progress::Clean)
        {
            command.first = Some(progress);
        }
        drop(known);
        self.commands.gone.send_replace(());
    }
}
