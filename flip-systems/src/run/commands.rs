//! The daemon's record of the `flip run` commands on this server: whether each may run, and when
//! all commands of an item are certain to have stopped.
//!
//! | a command's connection | counts as running |
//! | --- | --- |
//! | never received permission to run | no |
//! | reports that all its processes have exited | no |
//! | breaks, or stays silent | until the last lease that it received expires |

mod first;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;
use flip_core::lease::{Deadline, LeaseStatus};
use flip_core::limits::MAX_LEASE_TTL;
use tokio::sync::watch;

pub use self::first::PrerequisiteProgress;
use self::first::PrerequisiteState;
use crate::linux::clock;
use crate::linux::sync::lock;

/// The longest time that a command may delay a planned move.
pub const MAX_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// A command that wants to run, or runs already.
#[derive(Clone, Debug)]
pub struct CommandRegistration {
    /// The time that it gets to stop gracefully in a planned move.
    pub grace: Duration,
    /// True if it runs already, because the daemon allowed it before a restart.
    pub runs: bool,
    /// The expiry of the last lease that it received.
    pub until: Option<Time>,
    /// Its progress, if it runs the commands of `first`.
    pub first: Option<PrerequisiteProgress>,
}

/// The commands of all items. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandRegistry {
    state: Arc<Mutex<CommandTable>>,
    /// Notified whenever a command is removed, or reports progress with `first`.
    changed: Arc<watch::Sender<()>>,
}

#[derive(Debug, Default)]
struct CommandTable {
    last_id: u64,
    items: BTreeMap<ItemId, Vec<RegisteredCommand>>,
    /// The lease expiry of commands that disconnected without reporting their exit, by item and by
    /// whether they run `first`.
    disconnected_until: BTreeMap<(ItemId, bool), Time>,
    /// The items with `first`.
    first: BTreeMap<ItemId, PrerequisiteState>,
}

#[derive(Debug)]
struct RegisteredCommand {
    id: u64,
    grace: Duration,
    /// When the item began to leave this server.
    leaving_since: Option<Time>,
    /// True once it was given permission to run.
    may_run: bool,
    /// The expiry of the last lease that it was given; `None` if it needs no lease.
    lease_end: Option<Time>,
    /// The length of that lease.
    lease: Duration,
    /// Its progress, if it runs the commands of `first`.
    first_progress: Option<PrerequisiteProgress>,
    status_sender: watch::Sender<LeaseStatus>,
}

impl RegisteredCommand {
    /// Sends the command its current lease status. `first_started` is true while the item's `first`
    /// commands are meant to run.
    fn update_status(&mut self, status: LeaseStatus, first_started: bool, now: Time) {
        let status = match self.effective_status(status, first_started) {
            LeaseStatus::Here(deadline) => {
                self.leaving_since = None;
                LeaseStatus::Here(deadline)
            }
            // The lease is renewed only during the grace period, so that a command that does not
            // stop cannot delay the move forever.
            LeaseStatus::Leaving(_) if !self.may_run => LeaseStatus::Away,
            LeaseStatus::Leaving(deadline)
                if self.leaving_since.is_some_and(|since| now < since + self.grace) =>
            {
                LeaseStatus::Leaving(deadline)
            }
            LeaseStatus::Leaving(deadline) => {
                LeaseStatus::Leaving(Deadline { until: self.lease_end, ..deadline })
            }
            LeaseStatus::Unknown => LeaseStatus::Unknown,
            LeaseStatus::Away | LeaseStatus::Coming(_) => LeaseStatus::Away,
        };
        if let LeaseStatus::Here(Deadline { until, lease })
        | LeaseStatus::Leaving(Deadline { until, lease }) = status
        {
            (self.may_run, self.lease_end, self.lease) = (true, until, lease);
        }
        self.status_sender.send_if_modified(|sent| {
            let is_significant = is_significant_change(*sent, status);
            if is_significant {
                *sent = status;
            }
            is_significant
        });
    }
}

/// Returns whether a change has to be sent to a command. Leases are renewed constantly, so small
/// extensions are skipped.
fn is_significant_change(sent: LeaseStatus, current: LeaseStatus) -> bool {
    match (sent, current) {
        (LeaseStatus::Here(sent), LeaseStatus::Here(current))
        | (LeaseStatus::Leaving(sent), LeaseStatus::Leaving(current)) => match (sent.until, current.until) {
            (Some(old), Some(new)) => new.since(old) >= current.lease / 16 || new < old,
            (old, new) => old != new,
        },
        _ => sent != current,
    }
}

impl CommandRegistry {
    fn lock(&self) -> MutexGuard<'_, CommandTable> {
        // No code panics between two changes that belong together.
        lock(&self.state)
    }

    /// Adds a command. The returned handle reports whether it may run.
    pub(crate) fn register(&self, item: ItemId, registration: CommandRegistration) -> CommandHandle {
        let (status_sender, status) = watch::channel(LeaseStatus::Away);
        let mut table = self.lock();
        table.last_id += 1;
        let id = table.last_id;
        let CommandRegistration { grace, runs, until, first } = registration;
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
            status_sender,
        };
        table.items.entry(item).or_default().push(command);
        CommandHandle { commands: self.clone(), item, id, status }
    }

    /// Sends all commands their current lease status. Returns whether one may run under a lease.
    pub(crate) fn update(&self, status_of: impl Fn(ItemId) -> LeaseStatus) -> bool {
        let CommandTable { items, first, .. } = &mut *self.lock();
        let now = clock::now();
        let mut leased = false;
        for (item, commands) in items {
            let status = status_of(*item);
            let first_started = first.get(item).is_some_and(PrerequisiteState::is_started);
            leased |= first_started || matches!(status, LeaseStatus::Here(Deadline { until: Some(_), .. }));
            for command in commands {
                command.update_status(status, first_started, now);
            }
        }
        leased
    }

    /// Returns how many commands of each item run.
    pub(crate) fn running_counts(&self) -> BTreeMap<ItemId, usize> {
        let table = self.lock();
        let count =
            |commands: &[RegisteredCommand]| commands.iter().filter(|command| command.may_run).count();
        let items = table.items.iter().map(|(item, commands)| (*item, count(commands)));
        items.filter(|(_, count)| *count > 0).collect()
    }

    /// Starts the grace period of an item's commands, because the item leaves this server. The
    /// future completes when none can run any more.
    pub(crate) fn stop_commands(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        let now = clock::now();
        let mut table = self.lock();
        let all = table.items.get_mut(&item).into_iter().flatten();
        for command in all.filter(|command| command.first_progress.is_none()) {
            command.leaving_since.get_or_insert(now);
        }
        drop(table);
        self.wait_until_stopped(item, false)
    }

    /// Waits until no command of an item can run any more: those of `first`, or all others.
    fn wait_until_stopped(&self, item: ItemId, first: bool) -> impl Future<Output = ()> + Send + use<> {
        let commands = self.clone();
        let mut changes = self.changed.subscribe();
        async move {
            while let Some(until) = commands.runs_until(item, first) {
                let remaining = until.since(clock::now());
                if remaining.is_zero() {
                    return;
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    () = tokio::time::sleep(remaining) => {}
                }
            }
        }
    }

    /// Returns the time by which all commands of an item are certain to have stopped; `None` if
    /// none runs under a lease.
    fn runs_until(&self, item: ItemId, first: bool) -> Option<Time> {
        let table = self.lock();
        let commands = table.items.get(&item).into_iter().flatten();
        let commands = commands
            .filter(|command| command.first_progress.is_some() == first)
            .filter_map(|command| command.lease_end);
        commands.chain(table.disconnected_until.get(&(item, first)).copied()).max()
    }

    /// Returns the longest grace period of the running commands.
    pub(crate) fn max_grace_period(&self) -> Duration {
        let table = self.lock();
        let running = table.items.values().flatten().filter(|command| command.may_run);
        running.map(|command| command.grace).max().unwrap_or_default()
    }

    fn remove(&self, item: ItemId, id: u64, vanished: bool) {
        let mut table = self.lock();
        let Some(commands) = table.items.get_mut(&item) else { return };
        let Some(at) = commands.iter().position(|command| command.id == id) else { return };
        let command = commands.swap_remove(at);
        if commands.is_empty() {
            table.items.remove(&item);
        }
        table.record_runner_exit(item, &command);
        let now = clock::now();
        table.disconnected_until.retain(|_, until| *until > now);
        if vanished && let Some(until) = command.lease_end {
            let last =
                table.disconnected_until.entry((item, command.first_progress.is_some())).or_insert(until);
            *last = until.max(*last);
        }
        self.changed.send_replace(());
    }
}

/// The registration of one command in the daemon. Dropping it without [`CommandHandle::gone`] means
/// that the connection was lost: the command then counts as running until its lease expires.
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

    fn deadline(until: Time) -> Deadline {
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
        assert!(commands.update(|_| LeaseStatus::Here(deadline(until))));
        assert_eq!((one.next().await, other.now()), (Some(LeaseStatus::Here(deadline(until))), one.now()));
        assert_eq!(commands.running_counts(), BTreeMap::from([(ITEM, 2)]));
        let mut leave = Box::pin(commands.stop_commands(ITEM));
        let later = until + LEASE / 2;
        commands.update(|_| LeaseStatus::Leaving(deadline(later)));
        assert_eq!(one.next().await, Some(LeaseStatus::Leaving(deadline(later))), "it may stop gracefully");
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
        let handle = commands.register(ITEM, START);
        let until = clock::now() + Duration::from_millis(60);
        commands.update(|_| LeaseStatus::Here(deadline(until)));
        drop(handle);
        commands.stop_commands(ITEM).await;
        assert!(clock::now() >= until);
        // The same holds for one that was allowed to run before a restart of the daemon.
        let until = clock::now() + Duration::from_millis(60);
        drop(commands.register(ITEM, CommandRegistration { runs: true, until: Some(until), ..START }));
        commands.stop_commands(ITEM).await;
        assert!(clock::now() >= until);
    }

    #[test]
    fn a_wrong_number_does_not_keep_an_item_here_for_ever() {
        let commands = CommandRegistry::default();
        let until = Some(Time::from_nanos(u64::MAX));
        let _handle = commands
            .register(ITEM, CommandRegistration { grace: Duration::MAX, runs: true, until, first: None });
        assert!(commands.runs_until(ITEM, false).unwrap() <= clock::now() + MAX_LEASE_TTL);
        assert_eq!(commands.max_grace_period(), MAX_GRACE_PERIOD);
    }

    /// A frozen command receives nothing, and the kill timer kills it when its last lease expires.
    #[tokio::test]
    async fn a_command_that_does_not_end_delays_a_move_for_its_grace_and_a_lease() {
        let commands = CommandRegistry::default();
        let mut handle = commands.register(ITEM, CommandRegistration { grace: Duration::ZERO, ..START });
        let until = clock::now() + Duration::from_millis(60);
        commands.update(|_| LeaseStatus::Here(deadline(until)));
        let leave = commands.stop_commands(ITEM);
        commands.update(|_| LeaseStatus::Leaving(deadline(until + LEASE)));
        assert_eq!(
            handle.now(),
            LeaseStatus::Leaving(deadline(until)),
            "its grace is over, so no renewal helps"
        );
        leave.await;
        assert!(clock::now() >= until);
    }

    /// Otherwise each renewal would wake all commands.
    #[test]
    fn small_extensions_of_a_lease_are_not_sent() {
        let here = |ms| LeaseStatus::Here(deadline(Time::from_millis(ms)));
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
