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
use flip_core::lease::{Tenure, Term};
use flip_core::limits::LEASE_MAX;
use tokio::sync::watch;

use self::first::First;
pub use self::first::Progress;
use crate::linux::clock;

/// The longest time that a command may delay a planned move.
pub const LONGEST_GRACE: Duration = Duration::from_secs(3600);

/// A command that wants to run, or runs already.
#[derive(Clone, Debug)]
pub struct Start {
    /// The time that it gets to end in peace in a planned move.
    pub grace: Duration,
    /// True if it runs already, because an earlier life of the daemon let it.
    pub runs: bool,
    /// The end of the lease that it knows of.
    pub until: Option<Time>,
    /// How far it is, if it runs the commands of `first`.
    pub first: Option<Progress>,
}

/// The commands of all items. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Commands {
    known: Arc<Mutex<Known>>,
    /// Changes whenever a command is gone, or gets on with `first`.
    gone: Arc<watch::Sender<()>>,
}

#[derive(Debug, Default)]
struct Known {
    next: u64,
    items: BTreeMap<ItemId, Vec<Command>>,
    /// When the last command of an item ends that vanished without a word. Those of `first` count
    /// apart.
    vanished: BTreeMap<(ItemId, bool), Time>,
    /// The items with `first`.
    first: BTreeMap<ItemId, First>,
}

#[derive(Debug)]
struct Command {
    id: u64,
    grace: Duration,
    /// Since when the item leaves.
    leaving: Option<Time>,
    /// True if it was told that it may run.
    runs: bool,
    /// The last end of the lease that it was told; none if it needs no lease.
    until: Option<Time>,
    /// The length of that lease.
    lease: Duration,
    /// How far it is, if it runs the commands of `first`.
    first: Option<Progress>,
    tells: watch::Sender<Tenure>,
}

impl Command {
    /// Passes on what the command may do now.
    fn tell(&mut self, tenure: Tenure, begun: bool, now: Time) {
        let tenure = match self.share(tenure, begun) {
            Tenure::Here(term) => {
                self.leaving = None;
                Tenure::Here(term)
            }
            // It may end in peace, but one that does not end must not delay the move for ever.
            Tenure::Leaving(_) if !self.runs => Tenure::Away,
            Tenure::Leaving(term) if self.leaving.is_some_and(|since| now < since + self.grace) => {
                Tenure::Leaving(term)
            }
            Tenure::Leaving(term) => Tenure::Leaving(Term { until: self.until, ..term }),
            Tenure::Unknown => Tenure::Unknown,
            Tenure::Away | Tenure::Coming(_) => Tenure::Away,
        };
        if let Tenure::Here(Term { until, lease }) | Tenure::Leaving(Term { until, lease }) = tenure {
            (self.runs, self.until, self.lease) = (true, until, lease);
        }
        self.tells.send_if_modified(|told| {
            let worth = is_worth(*told, tenure);
            if worth {
                *told = tenure;
            }
            worth
        });
    }
}

/// Returns whether a command has to hear of a change. Leases are renewed all the time.
fn is_worth(told: Tenure, now: Tenure) -> bool {
    match (told, now) {
        (Tenure::Here(told), Tenure::Here(now)) | (Tenure::Leaving(told), Tenure::Leaving(now)) => {
            match (told.until, now.until) {
                (Some(told), Some(until)) => until.since(told) >= now.lease / 16 || until < told,
                (told, until) => told != until,
            }
        }
        (told, now) => told != now,
    }
}

impl Commands {
    fn lock(&self) -> MutexGuard<'_, Known> {
        // No code panics between two changes that belong together.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a command. It learns from its seat what it may do.
    pub(crate) fn add(&self, item: ItemId, start: Start) -> Seat {
        let (tells, told) = watch::channel(Tenure::Away);
        let mut known = self.lock();
        known.next += 1;
        let id = known.next;
        let Start { grace, runs, until, first } = start;
        // No command can know of a longer lease, and a wrong number must not keep the item here.
        let until = until.map(|until| until.min(clock::now() + LEASE_MAX));
        let grace = grace.min(LONGEST_GRACE);
        let lease = Duration::ZERO;
        let command = Command { id, grace, leaving: None, runs, until, lease, first, tells };
        known.items.entry(item).or_default().push(command);
        Seat { commands: self.clone(), item, id, told }
    }

    /// Tells all commands what they may do now. Returns whether one may run under a lease.
    pub(crate) fn update(&self, tenure: impl Fn(ItemId) -> Tenure) -> bool {
        let Known { items, first, .. } = &mut *self.lock();
        let now = clock::now();
        let mut leased = false;
        for (item, commands) in items {
            let (tenure, begun) = (tenure(*item), first.get(item).is_some_and(First::has_begun));
            leased |= begun || matches!(tenure, Tenure::Here(Term { until: Some(_), .. }));
            commands.iter_mut().for_each(|command| command.tell(tenure, begun, now));
        }
        leased
    }

    /// Returns how many commands of each item run.
    pub(crate) fn running(&self) -> BTreeMap<ItemId, usize> {
        let known = self.lock();
        let count = |commands: &[Command]| commands.iter().filter(|command| command.runs).count();
        let items = known.items.iter().map(|(item, commands)| (*item, count(commands)));
        items.filter(|(_, count)| *count > 0).collect()
    }

    /// Tells the commands of an item to end, because it leaves this server. The future completes
    /// when none can run any more.
    pub(crate) fn leave(&self, item: ItemId) -> impl Future<Output = ()> + Send + use<> {
        let now = clock::now();
        let mut known = self.lock();
        let all = known.items.get_mut(&item).into_iter().flatten();
        for command in all.filter(|command| command.first.is_none()) {
            command.leaving.get_or_insert(now);
        }
        drop(known);
        self.none_runs(item, false)
    }

    /// Waits until no command of an item can run any more: those of `first`, or all others.
    fn none_runs(&self, item: ItemId, first: bool) -> impl Future<Output = ()> + Send + use<> {
        let (commands, mut gone) = (self.clone(), self.gone.subscribe());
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
        let here =
            here.filter(|command| command.first.is_some() == first).filter_map(|command| command.until);
        here.chain(known.vanished.get(&(item, first)).copied()).max()
    }

    /// Returns the longest time that a command needs to end in peace.
    pub(crate) fn patience(&self) -> Duration {
        let known = self.lock();
        let running = known.items.values().flatten().filter(|command| command.runs);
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
        known.first_ended(item, &command);
        let now = clock::now();
        known.vanished.retain(|_, until| *until > now);
        if let Some(until) = command.until.filter(|_| vanished) {
            let last = known.vanished.entry((item, command.first.is_some())).or_insert(until);
            *last = until.max(*last);
        }
        self.gone.send_replace(());
    }
}

/// The place of one command in the daemon. Dropping it means that the command vanished without a
/// word: then it counts as running until its lease is over.
#[derive(Debug)]
pub struct Seat {
    commands: Commands,
    item: ItemId,
    id: u64,
    told: watch::Receiver<Tenure>,
}

impl Seat {
    /// Returns what the command may do now.
    pub fn now(&mut self) -> Tenure {
        *self.told.borrow_and_update()
    }

    /// Waits until that changes; `None` if the node has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<Tenure> {
        self.told.changed().await.ok()?;
        Some(self.now())
    }

    /// Notes that the command and everything that it started is gone.
    pub fn gone(self) {
        self.commands.remove(self.item, self.id, false);
    }
}

impl Drop for Seat {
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
    const START: Start = Start { grace: Duration::from_secs(10), runs: false, until: None, first: None };

    fn term(until: Time) -> Term {
        Term { until: Some(until), lease: LEASE }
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
        let commands = Commands::default();
        let (mut one, mut other) = (commands.add(ITEM, START), commands.add(ITEM, START));
        assert!(is_done(&mut Box::pin(commands.leave(ITEM))).await, "both wait, and none runs");
        let until = clock::now() + LEASE;
        assert!(commands.update(|_| Tenure::Here(term(until))));
        assert_eq!((one.next().await, other.now()), (Some(Tenure::Here(term(until))), one.now()));
        assert_eq!(commands.running(), BTreeMap::from([(ITEM, 2)]));
        let mut leave = Box::pin(commands.leave(ITEM));
        let later = until + LEASE / 2;
        commands.update(|_| Tenure::Leaving(term(later)));
        assert_eq!(one.next().await, Some(Tenure::Leaving(term(later))), "it may end in peace");
        assert!(!is_done(&mut leave).await);
        one.gone();
        assert!(!is_done(&mut leave).await);
        other.gone();
        leave.await;
        assert!(clock::now() < until, "nobody waits for the end of the lease");
    }

    #[tokio::test]
    async fn a_command_that_vanished_counts_until_its_lease_is_over() {
        let commands = Commands::default();
        let seat = commands.add(ITEM, START);
        let until = clock::now() + Duration::from_millis(60);
        commands.update(|_| Tenure::Here(term(until)));
        drop(seat);
        commands.leave(ITEM).await;
        assert!(clock::now() >= until);
        // One that an earlier life of the daemon let run, too.
        let until = clock::now() + Duration::from_millis(60);
        drop(commands.add(ITEM, Start { runs: true, until: Some(until), ..START }));
        commands.leave(ITEM).await;
        assert!(clock::now() >= until);
    }

    #[test]
    fn a_wrong_number_does_not_keep_an_item_here_for_ever() {
        let commands = Commands::default();
        let until = Some(Time::from_nanos(u64::MAX));
        let _seat = commands.add(ITEM, Start { grace: Duration::MAX, runs: true, until, first: None });
        assert!(commands.runs_until(ITEM, false).unwrap() <= clock::now() + LEASE_MAX);
        assert_eq!(commands.patience(), LONGEST_GRACE);
    }

    /// A frozen command hears nothing, and the fuse ends it when its last lease is over.
    #[tokio::test]
    async fn a_command_that_does_not_end_delays_a_move_for_its_grace_and_a_lease() {
        let commands = Commands::default();
        let mut seat = commands.add(ITEM, Start { grace: Duration::ZERO, ..START });
        let until = clock::now() + Duration::from_millis(60);
        commands.update(|_| Tenure::Here(term(until)));
        let leave = commands.leave(ITEM);
        commands.update(|_| Tenure::Leaving(term(until + LEASE)));
        assert_eq!(seat.now(), Tenure::Leaving(term(until)), "its grace is over, so no renewal helps");
        leave.await;
        assert!(clock::now() >= until);
    }

    /// Otherwise each renewal would wake all commands.
    #[test]
    fn small_steps_of_a_lease_are_not_told() {
        let here = |ms| Tenure::Here(term(Time::from_millis(ms)));
        assert!(!is_worth(here(4_000), here(4_100)));
        assert!(is_worth(here(4_000), here(4_250)));
        assert!(is_worth(here(4_000), Tenure::Away));
        assert!(is_worth(here(4_000), Tenure::Here(Term { until: None, lease: LEASE })));
        assert!(!is_worth(Tenure::Away, Tenure::Away));
    }
}
