//! Writes this server's state in the agreement on the voters (its voter set, its Paxos votes and
//! its token ceiling) to the disk, one version at a time.
//!
//! 1. `VoterAgreement::advance` calls `StateWriter::write`, which queues the bytes.
//! 2. The driver gets them through `take_write`, and writes the file.
//! 3. `on_written` takes the result, and sends the votes that have waited for the disk.
//!
//! A fencing token has to grow with each new holder of an item, even if voters restart. To avoid a
//! write for each token, a voter stores only a *ceiling*, an upper bound for the tokens that it
//! accepts. After a restart, it continues above that ceiling.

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
    /// True if the last write has failed. Only the status reads this, to report a failing disk.
    pub(super) is_failing: bool,
}

impl StateWriter {
    pub(super) const fn new(stored: Option<VoterState>) -> Self {
        Self { stored, writing: None, queued: None, retry_at: Time::ZERO, is_failing: false }
    }

    pub(super) fn has_stored(&self, state: &VoterState) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.revision == state.revision)
    }

    /// Begins to write a state, unless it is stored, another write is under way, or the pause after
    /// a failed write is not over. A skipped state is not remembered: a later call of `advance`
    /// offers the state that is current then.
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

    /// Returns the higher ceiling that this voter should store now, if any (rule V11 in
    /// `rules::voters`). A server that is neither a voter nor a former one stores none.
    ///
    /// The ceiling is normally raised before the tokens reach it. But right after a start (until
    /// `listens_until`), it is raised only if a token really exceeds it. The reason is that the
    /// disk may have been restored from a snapshot. The other servers detect that by a revision
    /// lower than one they have seen, and each write raises the revision, so early writes could
    /// hide it.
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
        // This makes `advance` run again, because the state may have changed during the write.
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
