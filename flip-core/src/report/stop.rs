//! Decides when `flip item stop` has ended.

use super::why::{ItemExplanation, WaitReason};
use crate::base::event::ItemState;

/// How far the stop of an item has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopProgress<'a> {
    /// A server may still run it.
    Pending,
    /// It is unclean on this server.
    Failed(&'a str),
    /// It has no holder.
    Stopped {
        /// A silent server that has had it, and has not confirmed its stop.
        unconfirmed_on: Option<&'a str>,
    },
}

impl<'a> StopProgress<'a> {
    /// Reads it from the explanation of an item that an operator has stopped.
    #[must_use]
    pub fn of(why: &'a ItemExplanation) -> Self {
        let holds = |state| matches!(state, ItemState::Acquiring | ItemState::Active | ItemState::Releasing);
        let mut is_pending = why.holders.iter().any(|holder| holds(holder.state));
        let mut unconfirmed_on = None;

        if let Some(holder) = why.holders.iter().find(|holder| holder.state == ItemState::Unclean) {
            return Self::Failed(&holder.server);
        }
        for wait in &why.waits {
            match wait {
                WaitReason::Unclean { on } => return Self::Failed(on),
                WaitReason::Stopping { .. } => is_pending = true,
                WaitReason::UnconfirmedStop { on } => unconfirmed_on = Some(on.as_str()),
                _ => {}
            }
        }
        if is_pending { Self::Pending } else { Self::Stopped { unconfirmed_on } }
    }
}
