//! The commands that run on this server, as the daemon knows them: what each may do, and when those
//! of an item are gone.
//!
//! | a command's connection | counts as running |
//! | --- | --- |
//! | was never told that it may run | no |
//! | says that everything is gone | no |
//! | breaks, or stays silent | until the last end of the lease that it was told |

mod first;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;
use flip_core::lease::{Deadline, LeaseStatus};
use flip_core::limits::MAX_LEASE_TTL;
use tokio::sync::watch;

pub use self::first::PrerequisiteProgress;
use self::first::PrerequisiteState;
use crate::linux::clock;

/// The longest time that a command may delay a planned move.
pub const MAX_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// A command that wants to run, or runs already.
#[derive(Clone, Debug)]
pub struct CommandRegistration {
    /// The time that it gets to end in peace in a planned move.
    pub grace: Duration,
    /// True if it runs already, because an earlier life of the daemon let it.
    pub runs: bool,
    /// The end of the lease that it knows of.
    pub until: Option<Time>,
    /// How far it is, if it runs the commands of `first`.
    pub first: Option<PrerequisiteProgress>,
}

/// The commands of all items. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandRegistry {
    state: Arc<Mutex<CommandTable>>,
    /// Changes whenever a command is gone, or gets on with `first`.
    changed: Arc<watch::Sender<()>>,
}

#[derive(Debug, Default)]
struct CommandTable {
    last_id: u64,
    items: BTreeMap<ItemId, Vec<RegisteredCommand>>,
    /// When the last command of an item ends that vanished without a word. Those of `first` count
    /// apart.
    disconnected_until: BTreeMap<(ItemId, bool), Time>,
    /// The items with `first`.
    first: BTreeMap<ItemId, PrerequisiteState>,
}

#[derive(Debug)]
struct RegisteredCommand {
    id: u64,
    grace: Duration,
    /// Since when the item leaves.
    leaving_since: Option<Time>,
    /// True if it was told that it may run.
    may_run: bool,
    /// The last end of the lease that it was told; none if it needs no lease.
    lease_end: Option<Time>,
    /// The length of that lease.
    lease: Duration,
    /// How far it is, if it runs the commands of `first`.
    first_progress: Option<PrerequisiteProgress>,
    status_sender: watch::Sender<LeaseStatus>,
}

impl RegisteredCommand {
    /// Passes on what the command may do now.
    fn update_status(&mut self, tenure: LeaseStatus, begun: bool, now: Time) {
        let tenure = match self.effective_status(tenure, begun) {
            LeaseStatus::Here(term) => {
                self.leaving_since = None;
                LeaseStatus::Here(term)
            }
            // It may end in peace, but one that does not end must not delay the move for ever.
            LeaseStatus::Leaving(_) if !self.may_run => LeaseStatus::Away,
            LeaseStatus::Leaving(term)
                if self.leaving_since.is_some_and(|since| now < since + self.grace) =>
            {
                LeaseStatus::Leaving(term)
            }
            LeaseStatus::Leaving(term) => LeaseStatus::Leaving(Deadline { until: self.lease_end, ..term }),
            LeaseStatus::Unknown => LeaseStatus::Unknown,
            LeaseStatus::Away | LeaseStatus::Coming(_) => LeaseStatus::Away,
        };
        if let LeaseStatus::Here(Deadline { until, lease })
        | LeaseStatus::Leaving(Deadline { until, lease }) = tenure
        {
            (self.may_run, self.lease_end, self.lease) = (true, until, lease);
        }
        self.status_sender.send_if_modified(|told| {
            let worth = is_significant_change(*told, tenure);
            if worth {
                *told = tenure;
            }
            worth
        });
    }
}

/// Returns whether a command has to hear of a change. Leases are renewed all the time.
fn is_significant_change(told: LeaseStatus, now: LeaseStatus) -> bool {
    match (told, now) {
        (LeaseStatus::Here(told), LeaseStatus::Here(now))
        | (LeaseStatus::Leaving(told), LeaseStatus::Leaving(now)) => match (told.until, now.until) {
            (Some(told), Some(until)) => until.since(told) >= now.lease / 16 || until < told,
            (told, until) => told != until,
        },
        (told, now) => told != now,
    }
}

impl CommandRegistry {
    fn lock(&self) -> MutexGuard<'_, CommandTable> {
        // No code panics between two changes that belong together.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a command. It learns from its seat what it may do.
    pub(crate) fn register(&self, item: ItemId, start: CommandRegistration) -> CommandHandle {
        let (tells, told) = watch::channel(LeaseStatus::Away);
        let mut known = self.lock();
        known.last_id += 1;
        let id = known.last_id;
        let CommandRegistration { grace, runs, until, first } = start;
        // No command can know of a longer lease, and a wrong number must not keep the item here.
        let until = until.map(|until| until.min(clock::now() + MAX_LEASE_TTL));
        let grace = grace.min(MAX_GRACE_PERIOD);
        let lease = Duration::ZERO;
        let command = RegisteredCommand {
            id,
            grace,
            leaving_since: None,
            may_run: runs,
            lease_end: until,
            lease,
            first_progress: first,
            status_sender: tells,
        };
        known.items.entry(item).or_default().push(command);
        CommandHandle { commands: self.clone(), item, id, status: told }
    }

    /// Tells all commands what they may do now. Returns whether one may run under a lease.
    pub(crate) fn update(&self, tenure: impl Fn(ItemId) -> LeaseStatus) -> bool {
        let CommandTable { items, first, .. } = &mut *self.lock();
        let now = clock::now();
        let mut leased = false;
        for (item, commands) in items {
            let (tenure, begun) = (tenure(*item), first.get(item).is_some_and(PrerequisiteState::is_started));
            leased |= begun || matches!(tenure, LeaseStatus::Here(Deadline { until: Some(_), .. }));
            commands.iter_mut().for_each(|command| command.update_status(tenure, begun, now));
        }
        leased
    }

    /// Returns how many commands of each item run.
    pub(crate) fn running_counts(&self) -> BTreeMap<ItemId, usize> {
        let known = self.lock();
        let count =
            |commands: &[RegisteredCommand]| commands.iter().filter(|command| command.may_run).count();
        let items = known.items.iter().map(|(item, commands)| (*item, count(commands)));
        items.filter(|(_, count)| *count > 0).collect()
    }

    /// Tells the commands of an item to end, because it leaves this server. The future completes
    /// when none can run any more.
    pub(crate) fn stop_commands(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        let now = clock::now();
        let mut known = self.lock();
        let all = known.items.get_mut(&item).into_iter().flatten();
        for command in all.filter(|command| command.first_progress.is_none()) {
            command.leaving_since.get_or_insert(now);
        }
        drop(known);
        self.wait_until_stopped(item, false)
    }

    /// Waits until no command of an item can run any more: those of `first`, or all others.
    fn wait_until_stopped(&self, item: ItemId, first: bool) -> impl Future<Output = ()> + Send + use<> {
        let (commands, mut gone) = (self.clone(), self.changed.subscribe());
        async move {
            while let Some(until) = commands.runs_until(item, first) {
                let left = until.since(clock::now());
                if left.is_zero() {
                    return;
                }
                tokio::select! {
                    _ = gone.changed() => {}
                    () = tokio::time::sleep(left) => {}
                }
            }
        }
    }

    /// Returns when the last command of an item has ended for certain; none if none runs under a
    /// lease.
    fn runs_until(&self, item: ItemId, first: bool) -> Option<Time> {
        let known = self.lock();
        let here = known.items.get(&item).into_iter().flatten();
        let here = here
            .filter(|command| command.first_progress.is_some() == first)
            .filter_map(|command| command.lease_end);
        here.chain(known.disconnected_until.get(&(item, first)).copied()).max()
    }

    /// Returns the longest time that a command needs to end in peace.
    pub(crate) fn max_grace_period(&self) -> Duration {
        let known = self.lock();
        let running = known.items.values().flatten().filter(|command| command.may_run);
        running.map(|command| command.grace).max().unwrap_or_default()
    }

    fn remove(&self, item: ItemId, id: u64, vanished: bool) {
        let mut known = self.lock();
        let Some(commands) = known.items.get_mut(&item) else { return };
        let Some(at) = commands.iter().position(|command| command.id == id) else { return };
        let command = commands.swap_remove(at);
        if commands.is_empty() {
            known.items.remove(&item);
        }
        known.record_runner_exit(item, &command);
        let now = clock::now();
        known.disconnected_until.retain(|_, until| *until > now);
        if let Some(until) = command.lease_end.filter(|_| vanished) {
            let last =
                known.disconnected_until.entry((item, command.first_progress.is_some())).or_insert(until);
            *last = until.max(*last);
        }
        self.changed.send_replace(());
    }
}

/// The place of one command in the daemon. Dropping it means that the command vanished without a
/// word: then it counts as running until its lease is over.
#[derive(Debug)]
pub struct CommandHandle {
    commands: CommandRegistry,
    item: ItemId,
    id: u64,
    status: watch::Receiver<LeaseStatus>,
}

impl CommandHandle {
    /// Returns what the command may do now.
    pub fn now(&mut self) -> LeaseStatus {
        *self.status.borrow_and_update()
    }

    /// Waits until that changes; `None` if the node has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<LeaseStatus> {
        self.status.changed().await.ok()?;
        Some(self.now())
    }

    /// Notes that the command and everything that it started is gone.
    pub fn gone(self) {
        self.commands.remove(self.item, self.id, false);
    }
}

impl Drop for CommandHandle {
    fn drop(&mut self) {
        // Does nothing after `gone`.
        self.commands.remove(self.item, self.id, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEM: ItemId = ItemId(7);
    const LEASE: Duration = Duration::from_secs(4);
    const START: CommandRegistration =
        CommandRegistration { grace: Duration::from_secs(10), runs: false, until: None, first: None };

    fn term(until: Time) -> Deadline {
        Deadline { until: Some(until), lease: LEASE }
    }

    /// Returns whether a future is done without waiting.
    async fn is_done(future: &mut (impl Future<Output = ()> + Unpin)) -> bool {
        tokio::select! {
            biased;
            () = future => true,
            () = tokio::task::yield_now() => false,
        }
    }

    #[tokio::test]
    async fn an_item_leaves_when_its_commands_are_gone() {
        let commands = CommandRegistry::default();
        let (mut one, mut other) = (commands.register(ITEM, START), commands.register(ITEM, START));
        assert!(is_done(&mut Box::pin(commands.stop_commands(ITEM))).await, "both wait, and none runs");
        let until = clock::now() + LEASE;
        assert!(commands.update(|_| LeaseStatus::Here(term(until))));
        assert_eq!((one.next().await, other.now()), (Some(LeaseStatus::Here(term(until))), one.now()));
        assert_eq!(commands.running_counts(), BTreeMap::from([(ITEM, 2)]));
        let mut leave = Box::pin(commands.stop_commands(ITEM));
        let later = until + LEASE / 2;
        commands.update(|_| LeaseStatus::Leaving(term(later)));
        assert_eq!(one.next().await, Some(LeaseStatus::Leaving(term(later))), "it may end in peace");
        assert!(!is_done(&mut leave).await);
        one.gone();
        assert!(!is_done(&mut leave).await);
        other.gone();
        leave.await;
        assert!(clock::now() < until, "nobody waits for the end of the lease");
    }

    #[tokio::test]
    async fn a_command_that_vanished_counts_until_its_lease_is_over() {
        let commands = CommandRegistry::default();
        let seat = commands.register(ITEM, START);
        let until = clock::now() + Duration::from_millis(60);
        commands.update(|_| LeaseStatus::Here(term(until)));
        drop(seat);
        commands.stop_commands(ITEM).await;
        assert!(clock::now() >= until);
        // One that an earlier life of the daemon let run, too.
        let until = clock::now() + Duration::from_millis(60);
        drop(commands.register(ITEM, CommandRegistration { runs: true, until: Some(until), ..START }));
        commands.stop_commands(ITEM).await;
        assert!(clock::now() >= until);
    }

    #[test]
    fn a_wrong_number_does_not_keep_an_item_here_for_ever() {
        let commands = CommandRegistry::default();
        let until = Some(Time::from_nanos(u64::MAX));
        let _seat = commands
            .register(ITEM, CommandRegistration { grace: Duration::MAX, runs: true, until, first: None });
        assert!(commands.runs_until(ITEM, false).unwrap() <= clock::now() + MAX_LEASE_TTL);
        assert_eq!(commands.max_grace_period(), MAX_GRACE_PERIOD);
    }

    /// A frozen command hears nothing, and the fuse ends it when its last lease is over.
    #[tokio::test]
    async fn a_command_that_does_not_end_delays_a_move_for_its_grace_and_a_lease() {
        let commands = CommandRegistry::default();
        let mut seat = commands.register(ITEM, CommandRegistration { grace: Duration::ZERO, ..START });
        let until = clock::now() + Duration::from_millis(60);
        commands.update(|_| LeaseStatus::Here(term(until)));
        let leave = commands.stop_commands(ITEM);
        commands.update(|_| LeaseStatus::Leaving(term(until + LEASE)));
        assert_eq!(seat.now(), LeaseStatus::Leaving(term(until)), "its grace is over, so no renewal helps");
        leave.await;
        assert!(clock::now() >= until);
    }

    /// Otherwise each renewal would wake all commands.
    #[test]
    fn small_steps_of_a_lease_are_not_told() {
        let here = |ms| LeaseStatus::Here(term(Time::from_millis(ms)));
        assert!(!is_significant_change(here(4_000), here(4_100)));
        assert!(is_significant_change(here(4_000), here(4_250)));
        assert!(is_significant_change(here(4_000), LeaseStatus::Away));
        assert!(is_significant_change(
            here(4_000),
            LeaseStatus::Here(Deadline { until: None, lease: LEASE })
        ));
        assert!(!is_significant_change(LeaseStatus::Away, LeaseStatus::Away));
    }
}
