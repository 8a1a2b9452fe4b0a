//! Writes this server's state in the agreement on the voters (its voter set, its Paxos votes and
//! its token ceiling) to the disk, one version at a time.
//!
//! 1. `VoterAgreement::advance` calls `StateWriter::write`, which queues the bytes.
//! 2. The driver gets them through `take_write`, and writes the file.
//! 3. `on_written` takes the result, and sends the votes that have waited for the disk.
//!
//! The *ceiling* is a stored upper bound for the fencing tokens that this voter accepts. A
//! restarted voter continues above it, so that tokens grow without a write for each.

use std::time::Duration;

use super::VoterAgreement;
use crate::base::time::Time;
use crate::node::items::base::LowerLayers;
use crate::wire::voters::VoterState;

/// Pause after a write has failed.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The versions of the state that are on the disk and on their way to it.
pub(super) struct StateWriter {
    pub(super) stored: Option<VoterState>,
    writing: Option<VoterState>,
    /// The bytes of `writing`, until the driver has taken them.
    queued: Option<Vec<u8>>,
    retry_at: Time,
    /// True if the last write has failed.
    pub(super) is_failing: bool,
}

impl StateWriter {
    pub(super) const fn new(stored: Option<VoterState>) -> Self {
        Self { stored, writing: None, queued: None, retry_at: Time::ZERO, is_failing: false }
    }

    pub(super) fn has_stored(&self, state: &VoterState) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.revision == state.revision)
    }

    /// Begins to write a state, unless it is stored or another write is under way.
    pub(super) fn write(&mut self, state: &VoterState, now: Time) {
        if self.writing.is_none() && !self.has_stored(state) && now >= self.retry_at {
            self.queued = Some(state.encode());
            self.writing = Some(state.clone());
        }
    }
}

impl VoterAgreement {
    /// Returns the bytes that must replace the stored state in one step.
    pub(crate) const fn take_write(&mut self) -> Option<Vec<u8>> {
        self.writer.queued.take()
    }

    /// Returns the higher ceiling that this voter should store now, if any (rule V11). Right after
    /// a start, it waits until a token really exceeds the old ceiling. Each write raises the
    /// state's revision, and only a low revision shows the others that this disk is a restored
    /// snapshot.
    pub(crate) fn token_ceiling_to_store(&self, base: &LowerLayers) -> Option<u64> {
        let counter = &base.leases.token_counter;
        let ceiling = self.state.token_ceiling;
        let raised = counter.raised_ceiling(ceiling)?;

        let is_due = counter.highest > ceiling || base.cx.now >= self.listens_until;
        (is_due && self.set()?.involves(&base.cx.config.my().id)).then_some(raised)
    }

    /// Handles the end of a write.
    pub(crate) fn on_written(&mut self, base: &mut LowerLayers, succeeded: bool) {
        let written = self.writer.writing.take();
        self.writer.is_failing = !succeeded;
        self.is_due = true;

        if succeeded && let Some(written) = written {
            base.leases.set_stored_ceiling(&mut base.cx, written.token_ceiling);
            self.writer.stored = Some(written);
            self.send_votes(base);
        } else {
            self.writer.retry_at = base.cx.now + WRITE_RETRY_DELAY;
        }
    }
}
