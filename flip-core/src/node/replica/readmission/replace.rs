//! Puts the catalog that a `Rejoin` has brought in the place of this server's own.
//!
//! 1. `store_replacement` carries this server's edits over to it, and writes it to the disk.
//! 2. `switch_catalog` continues with a new replica of that catalog.

use crate::catalog::{self, Catalog};
use crate::interface::Alert;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::apply::ApplyUrgency;
use crate::node::replica::exchange::PeerCatalogs;
use crate::node::replica::{Replica, ReplicaManager, WriteBatch, WrittenBatch};

impl ReplicaManager {
    /// Begins to write the fetched catalog, if there is one and the disk is free.
    pub(in crate::node::replica) fn store_replacement(&mut self, cx: &mut Ctx) {
        let history = self.history();
        let replica = &mut self.replica;
        if replica.store.is_writing() {
            return;
        }
        let Some(mut catalog) = self.readmission.replacement.take() else { return };

        catalog.set_file(catalog.file().localized(&replica.local));
        let left_out = catalog.carry_over(&replica.catalog, history, &replica.local);

        // This server may have been removed again while it fetched the catalog. The catalog is then
        // dropped, and a later call of `rejoin` starts over.
        let config = catalog::config(&catalog, &replica.local);
        if !config.is_ok_and(|config| config.me < config.servers.len()) {
            return;
        }
        if !left_out.is_empty() {
            cx.emit(Alert::SystemsNotMerged { systems: left_out });
        }

        let batch = WriteBatch { replacement: Some(catalog), ..WriteBatch::default() };
        cx.emit(replica.store.begin(batch, &replica.catalog));
    }

    /// Goes on with a catalog that has replaced the former one on the disk.
    pub(in crate::node::replica) fn switch_catalog(
        &mut self,
        base: &mut LowerLayers,
        catalog: Catalog,
    ) -> WrittenBatch {
        let fresh = Replica::new(catalog, self.replica.local.clone(), self.replica.generation);
        let former = std::mem::replace(&mut self.replica, fresh);
        // The new replica forgets how far the former catalog was exchanged with others. It keeps
        // what does not depend on the catalog: the counter of ids, the means to check edits, the
        // requests and reloads that still wait, and the state of the agreement on the voters.
        let replica = &mut self.replica;
        replica.store = former.store.successor();
        replica.retained_privileges = former.retained_privileges;
        replica.scripts = former.scripts;
        replica.inquiries = former.inquiries;
        replica.queued.requests = former.queued.requests;
        replica.file_merges.keep_reloads_of(former.file_merges);
        replica.agreement = former.agreement;
        // Entries that were fetched from other servers went into the former catalog, so those
        // fetches no longer count.
        replica.agreement.finished_pull_start.clear();
        // The new catalog becomes the running config at once, and its digest goes to the members.
        replica.applier.request(ApplyUrgency::Immediate);
        replica.peers = PeerCatalogs::unannounced(base.cx.now);

        let count = replica.catalog.count();
        self.readmission.end();
        base.members.forget_removal(&mut base.cx);

        // These edits were sent out from the former catalog, and still wait for acknowledgements.
        // The new replica does not track them, so their requesters get an answer now.
        for waiter in former.pushes.into_waiters() {
            let progress = format!(
                "{}, but this server had to rejoin its cluster; check the config, and repeat the edit \
                 if it is missing",
                waiter.description
            );
            self.answer_unconfirmed(base, waiter.requester, progress);
        }
        WrittenBatch { count, apply_now: true, ..WrittenBatch::default() }
    }
}

impl Replica {
    pub(super) fn is_storing_replacement(&self) -> bool {
        self.store.batch().is_some_and(|batch| batch.replacement.is_some())
    }
}
