//! The daemon's registry of the `flip run` commands on this server.
//!
//! `flip run ITEM -- COMMAND` is a separate process that may run COMMAND only while this server
//! holds ITEM. It connects to the daemon, which adds it to the [`CommandRegistry`] and gives its
//! connection a [`CommandHandle`]. The registry has two jobs:
//!
//! 1. It forwards the item's [`LeaseStatus`] to each command, after every turn of the event loop.
//!    `Here` means "run until this deadline", `Leaving` means "stop gracefully", and `Away` means
//!    "do not run". `flip run` kills the command at the deadline unless the lease is renewed.
//! 2. It delays the item's `down` hook until the commands have stopped, so that they never run on
//!    two servers at once.
//!
//! The daemon cannot see the processes, so it infers from a command's connection whether the
//! command is running:
//!
//! | a command's connection | counts as running |
//! | --- | --- |
//! | never received permission to run | no |
//! | reports that all its processes have exited | no |
//! | breaks, or stays silent | until the last lease that it received expires |

mod tokens;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;
use flip_core::internal::lease::{Deadline, LeaseStatus};
use flip_core::internal::limits::MAX_LEASE_TTL;
use tokio::sync::watch;
use tokio::time::timeout;

use self::tokens::InitialTokens;
use crate::linux::clock;
use flip_runtime::os::lock;

/// The longest time that a command may delay a planned move.
pub const MAX_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// The state that a `flip run` reports when it connects. Its command may be waiting to run, or may
/// be running already.
#[derive(Clone, Debug)]
pub struct CommandRegistration {
    /// The time that it gets to stop gracefully in a planned move.
    pub grace: Duration,
    /// True if the command is already running, with a permission from before the daemon restarted.
    pub runs: bool,
    /// The expiry of the last lease that it received.
    pub until: Option<Time>,
}

/// The reason for removing a command from the registry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    /// It has reported that all its processes have exited.
    Exited,
    /// Its connection broke, so it may run until its lease expires.
    Disconnected,
}

/// The commands of all items. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandRegistry {
    state: Arc<Mutex<CommandTable>>,
    /// Notified whenever a command is removed.
    changed: Arc<watch::Sender<()>>,
}

#[derive(Debug, Default)]
struct CommandTable {
    last_id: u64,
    items: BTreeMap<ItemId, Vec<RegisteredCommand>>,
    /// Commands that disconnected without reporting their exit may run until these times.
    disconnected_until: BTreeMap<ItemId, Time>,
    /// The commands that failed right after their start, each with the reason. They wait here until
    /// `take_failures` passes them to the node.
    failures: Vec<(ItemId, String)>,
    /// For each item, the fencing token of the first lease since this daemon started. See the
    /// module `tokens`.
    tokens: BTreeMap<ItemId, InitialTokens>,
}

/// One connected `flip run`.
#[derive(Debug)]
struct RegisteredCommand {
    id: u64,
    /// The time that the command gets to stop gracefully, counted from `leaving_since`.
    grace: Duration,
    /// When the item began to leave this server.
    leaving_since: Option<Time>,
    /// True once it was given permission to run.
    may_run: bool,
    /// The expiry of the last lease that the command was given; `None` if it has not been given
    /// one, or if its item needs no lease.
    lease_end: Option<Time>,
    /// The length of that lease.
    lease_duration: Duration,
    /// The node's fencing token for the item.
    token: Option<u64>,
    /// Sends the status and that token to the command's [`CommandHandle`].
    status_sender: watch::Sender<CommandStatus>,
}

/// The permission that a command was sent last.
#[derive(Clone, Copy, Debug)]
struct CommandStatus {
    lease: LeaseStatus,
    /// The node's fencing token, while the command may run.
    token: Option<u64>,
}

impl CommandRegistry {
    fn lock(&self) -> MutexGuard<'_, CommandTable> {
        // No code panics between two changes that belong together.
        lock(&self.state)
    }

    /// Adds a command. The returned handle reports whether it may run.
    pub(crate) fn register(&self, item: ItemId, registration: CommandRegistration) -> CommandHandle {
        let (status_sender, status) = watch::channel(CommandStatus { lease: LeaseStatus::Away, token: None });
        let mut table = self.lock();
        table.last_id += 1;
        let id = table.last_id;

        table.items.entry(item).or_default().push(RegisteredCommand {
            id,
            grace: registration.grace.min(MAX_GRACE_PERIOD),
            leaving_since: None,
            may_run: registration.runs,
            // The client reports this time. It is capped, so that a wrong one cannot pin the item
            // here.
            lease_end: registration.until.map(|until| until.min(clock::now() + MAX_LEASE_TTL)),
            lease_duration: Duration::ZERO,
            token: None,
            status_sender,
        });

        CommandHandle { commands: self.clone(), item, id, status, token: None }
    }

    /// Sends each command the current lease status and fencing token of its item, which `status_of`
    /// returns. The event loop calls this after every turn.
    ///
    /// Returns true if any command may now run under a lease. Such a command may outlive a crash of
    /// the daemon, so the caller records that for the daemon's next run.
    pub(crate) fn update(&self, status_of: impl Fn(ItemId) -> (LeaseStatus, Option<u64>)) -> bool {
        let items = &mut self.lock().items;
        let now = clock::now();
        let mut has_leased_commands = false;

        for (item, commands) in items {
            let (status, token) = status_of(*item);
            has_leased_commands |= matches!(status, LeaseStatus::Here(Deadline { until: Some(_), .. }));
            for command in commands {
                command.token = token;
                command.update_status(status, now);
            }
        }

        has_leased_commands
    }

    /// Returns the commands that have failed right after their start since the last call.
    pub(crate) fn take_failures(&self) -> Vec<(ItemId, String)> {
        std::mem::take(&mut self.lock().failures)
    }

    /// Returns how many commands of each item run.
    pub(crate) fn running_counts(&self) -> BTreeMap<ItemId, usize> {
        let table = self.lock();
        let mut counts = BTreeMap::new();
        for (item, commands) in &table.items {
            let count = commands.iter().filter(|command| command.may_run).count();
            if count > 0 {
                counts.insert(*item, count);
            }
        }
        counts
    }

    /// Starts the grace period of an item's commands, because the item leaves this server. The
    /// future completes when none can run any more.
    pub(crate) fn stop_commands(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        let now = clock::now();
        let mut table = self.lock();
        for command in table.items.get_mut(&item).into_iter().flatten() {
            command.leaving_since.get_or_insert(now);
        }
        drop(table);

        let commands = self.clone();
        let mut changes = self.changed.subscribe();
        async move {
            while let Some(until) = commands.runs_until(item) {
                let remaining = until.since(clock::now());
                if remaining.is_zero() {
                    return;
                }

                // A change and a timeout both lead to the same check at the top of the loop.
                let _ = timeout(remaining, changes.changed()).await;
            }
        }
    }

    /// Returns the time by which all commands of an item are certain to have stopped; `None` if
    /// none runs under a lease.
    fn runs_until(&self, item: ItemId) -> Option<Time> {
        let table = self.lock();
        let commands = table.items.get(&item).into_iter().flatten();
        let lease_ends = commands.filter_map(|command| command.lease_end);
        lease_ends.chain(table.disconnected_until.get(&item).copied()).max()
    }

    /// Returns the longest grace period of the running commands.
    pub(crate) fn max_grace_period(&self) -> Duration {
        let table = self.lock();
        let running = table.items.values().flatten().filter(|command| command.may_run);
        running.map(|command| command.grace).max().unwrap_or_default()
    }

    fn remove(&self, item: ItemId, id: u64, cause: Removal) {
        let mut table = self.lock();
        let Some(commands) = table.items.get_mut(&item) else { return };
        let Some(at) = commands.iter().position(|command| command.id == id) else { return };
        let command = commands.swap_remove(at);
        if commands.is_empty() {
            table.items.remove(&item);
        }

        let now = clock::now();
        table.disconnected_until.retain(|_, until| *until > now);
        if cause == Removal::Disconnected
            && let Some(until) = command.lease_end
        {
            let last = table.disconnected_until.entry(item).or_insert(until);
            *last = until.max(*last);
        }

        self.changed.send_replace(());
    }
}

impl RegisteredCommand {
    /// Derives the command's status from the status of its item, and sends it.
    fn update_status(&mut self, item_status: LeaseStatus, now: Time) {
        let in_grace_period = self.leaving_since.is_some_and(|since| now < since + self.grace);
        let status = match item_status {
            // A command that has not started must not start while its item is leaving.
            LeaseStatus::Leaving(_) if !self.may_run => LeaseStatus::Away,
            // After the grace period the lease is no longer renewed, so that a command that does
            // not stop cannot delay the move forever.
            LeaseStatus::Leaving(deadline) if !in_grace_period => {
                LeaseStatus::Leaving(Deadline { until: self.lease_end, ..deadline })
            }
            // A command waits until the item is up.
            LeaseStatus::Coming(_) => LeaseStatus::Away,
            status => status,
        };

        // The item is staying or has come back, so the next move gets a whole grace period.
        if matches!(status, LeaseStatus::Here(_)) {
            self.leaving_since = None;
        }

        let mut token = None;
        if let LeaseStatus::Here(deadline) | LeaseStatus::Leaving(deadline) = status {
            // Remember the lease: the command may run until its end, even if the connection breaks.
            self.may_run = true;
            self.lease_end = deadline.until;
            self.lease_duration = deadline.lease;
            token = self.token;
        }

        self.status_sender.send_if_modified(|sent| {
            let is_significant = is_significant_change(sent.lease, status) || sent.token != token;
            if is_significant {
                *sent = CommandStatus { lease: status, token };
            }
            is_significant
        });
    }
}

/// Returns whether a change has to be sent to a command. Leases are renewed constantly, so small
/// extensions (under 1/16 of the lease) are skipped. A deadline that moves to an earlier time is
/// always sent.
fn is_significant_change(sent: LeaseStatus, current: LeaseStatus) -> bool {
    use LeaseStatus::{Here, Leaving};
    let ((Here(sent), Here(current)) | (Leaving(sent), Leaving(current))) = (sent, current) else {
        return sent != current;
    };
    match (sent.until, current.until) {
        (Some(old), Some(new)) => new.since(old) >= current.lease / 16 || new < old,
        (old, new) => old != new,
    }
}

/// The registration of one command in the daemon. Dropping it without [`CommandHandle::gone`] means
/// that the connection was lost: the command then counts as running until its lease expires.
#[derive(Debug)]
pub struct CommandHandle {
    commands: CommandRegistry,
    item: ItemId,
    id: u64,
    status: watch::Receiver<CommandStatus>,
    /// The node's token that came with the last status.
    token: Option<u64>,
}

impl CommandHandle {
    /// Returns what the command may do now.
    pub fn now(&mut self) -> LeaseStatus {
        let status = *self.status.borrow_and_update();
        self.token = status.token;
        status.lease
    }

    /// Waits until the command's status changes; `None` if the node has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<LeaseStatus> {
        self.status.changed().await.ok()?;
        Some(self.now())
    }

    /// Records that the command has failed right after its start.
    pub fn report_failure(&self, why: String) {
        self.commands.lock().failures.push((self.item, why));
    }

    /// Records that the command and all its child processes have exited.
    pub fn gone(self) {
        self.commands.remove(self.item, self.id, Removal::Exited);
    }
}

impl Drop for CommandHandle {
    fn drop(&mut self) {
        // Does nothing after `gone`.
        self.commands.remove(self.item, self.id, Removal::Disconnected);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEM: ItemId = ItemId(7);
    const LEASE: Duration = Duration::from_secs(4);
    const START: CommandRegistration =
        CommandRegistration { grace: Duration::from_secs(10), runs: false, until: None };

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
        assert!(commands.update(|_| (LeaseStatus::Here(deadline(until)), None)));
        assert_eq!((one.next().await, other.now()), (Some(LeaseStatus::Here(deadline(until))), one.now()));
        assert_eq!(commands.running_counts(), BTreeMap::from([(ITEM, 2)]));
        let mut leave = Box::pin(commands.stop_commands(ITEM));
        let later = until + LEASE / 2;
        commands.update(|_| (LeaseStatus::Leaving(deadline(later)), None));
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
        commands.update(|_| (LeaseStatus::Here(deadline(until)), None));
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
        let _handle =
            commands.register(ITEM, CommandRegistration { grace: Duration::MAX, runs: true, until });
        assert!(commands.runs_until(ITEM).unwrap() <= clock::now() + MAX_LEASE_TTL);
        assert_eq!(commands.max_grace_period(), MAX_GRACE_PERIOD);
    }

    /// A frozen command receives nothing, and the kill timer kills it when its last lease expires.
    #[tokio::test]
    async fn a_command_that_does_not_end_delays_a_move_for_its_grace_and_a_lease() {
        let commands = CommandRegistry::default();
        let mut handle = commands.register(ITEM, CommandRegistration { grace: Duration::ZERO, ..START });
        let until = clock::now() + Duration::from_millis(60);
        commands.update(|_| (LeaseStatus::Here(deadline(until)), None));
        let leave = commands.stop_commands(ITEM);
        commands.update(|_| (LeaseStatus::Leaving(deadline(until + LEASE)), None));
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
