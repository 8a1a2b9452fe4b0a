//! The decision table of an item on this server: `next` maps the item's state, and what is
//! demanded of the item, to an action. It is a pure function, which each step of an item calls.
//!
//! ```text
//!  all parts of the node ─▶ ItemDemand ──────────┐
//!                                                ├─▶ next ─▶ NextStep ─▶ actions.rs carries it out
//!  the item's own entry ──▶ ItemSituation ───────┘
//! ```
//!
//! A `Failing` item was given up here for a while.

use crate::base::event::{ItemState, Reason};
use crate::io::HookAction;
use crate::node::items::demand::ItemDemand;

/// An item on this server, as far as its next step depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ItemSituation {
    pub(crate) state: ItemState,
    /// It is on the host although it should not be.
    pub(crate) stray: bool,
    /// It needs a lease (`"isolated": "drop"`).
    pub(crate) needs_lease: bool,
    /// It needs a lease and has none. An active item may be in that state for a while after the
    /// config has changed it to "drop".
    pub(crate) awaits_lease: bool,
    /// There is a quorum, or the item may be taken without one.
    pub(crate) may_be_taken: bool,
    /// Its `down` hook has failed as often as the config allows.
    pub(crate) retries_exhausted: bool,
    /// While it is being released, `Alive` may bring it back without a successful `Down` first.
    /// That is false if this server is giving it up, or if another server may have it.
    pub(crate) may_return: bool,
}

/// The next step of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// It stays as it is.
    NoChange,
    /// It is not here, and this server stops trying to get it: probes and the claim on its lease
    /// end.
    CancelAcquisition,
    /// A hook runs, for this reason.
    Run(HookAction, Reason),
    /// A hook runs, for the cause of the move that placement has decided.
    RunForPlacement(HookAction),
    /// The `down` hook runs again, and the item stays unclean meanwhile.
    RetryDown,
    /// It changes its state without a hook.
    Become(ItemState, Reason),
    /// It is no longer `Failing`, and returns to `Standby`.
    Recover,
    /// It comes here, once the preconditions are met.
    Acquire,
    /// It comes here if none of the servers to which it is assigned takes it in time.
    Inherit,
    /// Its lease is claimed.
    ClaimLease,
    /// It stays, and is repaired and announced if necessary.
    Keep,
    /// It stays, and is not announced.
    KeepUnannounced,
    /// This server probes the network, and keeps the item only if no other host answers for it.
    ProbeForOtherHolder,
    /// It stays for now, while its successor finds out whether it is any better.
    AwaitSuccessor,
    /// It goes, once another server has it.
    HandOver,
    /// It is released because this server shuts down, if possible once another server has it.
    ShutDown,
}

/// Returns the next step of an item. The first arm that matches counts, so their order matters.
pub(crate) const fn next(item: ItemSituation, demand: ItemDemand) -> NextStep {
    use HookAction::{Alive, Down};
    use ItemDemand::{
        AwaitsSuccessor, Banned, CoexistsWithExternalCopy, ExternalCopyMayHaveMoved, ExternallyOwned, Gone,
        Here, LeaseExpired, NoLink, OwnAddressLost, Shutdown, Stranded, Unhealthy,
    };
    use ItemState::{Acquiring, Active, Failing, Releasing, Standby, Unclean};
    use NextStep::{
        Acquire, AwaitSuccessor, Become, CancelAcquisition, ClaimLease, HandOver, Inherit, Keep,
        KeepUnannounced, NoChange, ProbeForOtherHolder, Recover, RetryDown, Run, RunForPlacement, ShutDown,
    };
    match (item.state, demand) {
        (_, Shutdown { stays: true }) => NoChange,

        (Standby, Gone(reason)) if item.stray => Run(Down, reason),
        (Standby, Gone(_) | Shutdown { .. }) => CancelAcquisition,
        (Standby | Acquiring, CoexistsWithExternalCopy) => Run(Alive, Reason::Home),
        // A stray item that needs a lease is here without one, so it goes even if it belongs here.
        // Any other stray item that belongs here is simply taken.
        (Standby, _) if item.stray && item.needs_lease => Run(Down, Reason::Drift),
        (Standby, Here) if item.may_be_taken => Acquire,
        (Standby, Stranded) => Inherit,
        (Standby, _) if item.stray => Run(Down, Reason::Drift),
        (Standby, NoLink { .. }) => Become(Failing, Reason::Unusable),
        (Standby, Unhealthy) => Become(Failing, Reason::HealthCheck),
        (Standby, Banned) => Become(Failing, Reason::HookFailed),
        (Standby, _) => CancelAcquisition,

        (Acquiring | Active, Gone(reason)) => Run(Down, reason),
        (Acquiring | Active, Shutdown { .. }) => ShutDown,
        (Active, CoexistsWithExternalCopy) => KeepUnannounced,
        (Active, ExternalCopyMayHaveMoved) => ProbeForOtherHolder,
        (Acquiring | Active, ExternallyOwned) => Run(Down, Reason::Conflict),
        (Active, AwaitsSuccessor) => AwaitSuccessor,
        (Acquiring | Active, NoLink { stays: true }) => NoChange,
        (Acquiring | Active, OwnAddressLost | NoLink { .. }) => Run(Down, Reason::Unusable),
        (Acquiring | Active, Unhealthy) => Run(Down, Reason::HealthCheck),
        (Acquiring | Active, LeaseExpired) => Run(Down, Reason::LeaseLost),

        // Steps happen between hooks, so `Acquiring` means that `Alive` is to be tried again.
        // Without a quorum nothing moves, so the retry waits for the end of the partition.
        (Acquiring, _) if !item.needs_lease && !item.may_be_taken => NoChange,
        (Acquiring, Here) => Acquire,
        (Acquiring, _) => RunForPlacement(Down),

        (Active, Here) if item.awaits_lease => ClaimLease,
        (Active, _) if item.awaits_lease => RunForPlacement(Down),
        (Active, Here) => Keep,
        (Active, _) => HandOver,

        // Likewise, `Releasing` means that the `Down` hook has failed.
        (Releasing, Shutdown { .. }) if item.retries_exhausted => NoChange,
        (Releasing, Shutdown { .. }) => Run(Down, Reason::Shutdown),
        (Releasing, Here) if item.may_be_taken && item.may_return && !item.needs_lease => {
            RunForPlacement(Alive)
        }
        (Releasing, _) => Run(Down, Reason::HookFailed),

        (Failing, Gone(reason)) => Become(Standby, reason),
        (Failing, Shutdown { .. }) => NoChange,
        (Failing, NoLink { .. } | Unhealthy | Banned) => CancelAcquisition,
        (Failing, _) => Recover,

        (Unclean, Shutdown { .. }) if item.retries_exhausted => NoChange,
        (Unclean, _) => RetryDown,
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    const TABLE: &str = include_str!("next.txt");

    fn row(name: &str, cells: [String; 6]) -> String {
        let mut row = format!("{name:<17}");
        cells.iter().for_each(|cell| write!(row, " {cell:<22}").expect("text"));
        row.trim_end().to_owned()
    }

    fn cell(step: NextStep) -> String {
        match step {
            NextStep::NoChange => "-".to_owned(),
            NextStep::Run(action, reason) => format!("{}: {}", action.name(), reason.name()),
            NextStep::RunForPlacement(action) => format!("{}: by placement", action.name()),
            NextStep::Become(state, reason) => format!("{state:?}: {}", reason.name()),
            NextStep::Recover => "Standby: recovered".to_owned(),
            step => format!("{step:?}"),
        }
    }

    /// A change of a rule changes a cell of `next.txt`.
    #[test]
    fn the_table_is_as_it_was_reviewed() {
        let demands = [
            ("gone", ItemDemand::Gone(Reason::Removed)),
            ("shutdown", ItemDemand::Shutdown { stays: false }),
            ("shutdown, stays", ItemDemand::Shutdown { stays: true }),
            ("beside", ItemDemand::CoexistsWithExternalCopy),
            ("doubtful", ItemDemand::ExternalCopyMayHaveMoved),
            ("left to host", ItemDemand::ExternallyOwned),
            ("taken by others", ItemDemand::OwnAddressLost),
            ("no link", ItemDemand::NoLink { stays: false }),
            ("no link anywhere", ItemDemand::NoLink { stays: true }),
            ("unproven", ItemDemand::Unproven),
            ("unhealthy", ItemDemand::Unhealthy),
            ("banned", ItemDemand::Banned),
            ("lease over", ItemDemand::LeaseExpired),
            ("here", ItemDemand::Here),
            ("unclaimed", ItemDemand::Stranded),
            ("elsewhere", ItemDemand::Elsewhere),
        ];
        let states = [
            ItemState::Standby,
            ItemState::Acquiring,
            ItemState::Active,
            ItemState::Releasing,
            ItemState::Failing,
            ItemState::Unclean,
        ];
        let plain = ItemSituation {
            state: ItemState::Standby,
            stray: false,
            needs_lease: false,
            awaits_lease: false,
            may_be_taken: true,
            retries_exhausted: false,
            may_return: true,
        };
        let variants = [
            ("plain", plain),
            ("no quorum", ItemSituation { may_be_taken: false, ..plain }),
            ("stray", ItemSituation { stray: true, ..plain }),
            ("leased", ItemSituation { needs_lease: true, ..plain }),
            ("leased, stray", ItemSituation { needs_lease: true, stray: true, ..plain }),
            ("awaits lease", ItemSituation { needs_lease: true, awaits_lease: true, ..plain }),
            ("exhausted", ItemSituation { retries_exhausted: true, may_return: false, ..plain }),
        ];
        let mut table = String::new();
        let mut first: Vec<[String; 6]> = Vec::new();
        for (name, item) in variants {
            writeln!(table, "{}", row(name, states.map(|state| format!("{state:?}")))).expect("text");
            for (at, (name, demand)) in demands.into_iter().enumerate() {
                let mut cells = states.map(|state| cell(next(ItemSituation { state, ..item }, demand)));
                let Some(plain) = first.get(at) else {
                    writeln!(table, "{}", row(name, cells.clone())).expect("text");
                    first.push(cells);
                    continue;
                };
                // Of the other variants, only what differs from a plain item.
                if *plain != cells {
                    cells.iter_mut().zip(plain).filter(|(cell, plain)| cell == plain).for_each(
                        |(cell, _)| {
                            "=".clone_into(cell);
                        },
                    );
                    writeln!(table, "{}", row(name, cells)).expect("text");
                }
            }
            table.push('\n');
        }
        if std::env::var_os("FLIP_BLESS").is_some() {
            std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/src/node/items/steps/next.txt"), &table)
                .expect("a file");
            return;
        }
        assert_eq!(table, TABLE, "if the new table is right, run this test with FLIP_BLESS=1");
    }
}
