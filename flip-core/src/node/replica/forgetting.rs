//! Removes members that have stayed away for `forget_after` (rule V14 in `rules::voters`). If such
//! a member returns, `readmission` takes it back.
//!
//! The removal is an ordinary edit, except for a special writer in its stamp. That writer makes it
//! lose against a concurrent edit, and shows the returning server that no operator has removed it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::event::Event;
use crate::base::voter_set::VoterSet;
use crate::catalog::balance::homes_after_removal;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::requester::Requester;
use crate::node::replica::{EditRequest, ReplicaManager, RequestedChange};

impl ReplicaManager {
    /// Removes the members that are overdue. A member stays if the voter set involves it, if this
    /// voter has promised it a lease, or if it may still have an item whose `down` hook failed.
    pub(crate) fn forget_members(&mut self, base: &mut LowerLayers, set: &VoterSet, forget_after: Duration) {
        let LowerLayers { cx, members, gossip, leases } = &*base;
        let replica = &mut self.replica;

        let overdue: BTreeSet<_> = cx
            .others()
            .filter(|server| {
                let spec = &cx.config.servers[*server];
                members.is_due_for_removal(cx, *server)
                    && !spec.retired
                    && !set.involves(&spec.id)
                    && !leases.has_promised_to(*server, cx.now)
                    && !gossip.has_unclean_item(cx, *server)
            })
            .collect();
        // The removal waits for a later call while another change of the catalog is under way or
        // cannot be written, or while this catalog may lack edits.
        let is_idle = !replica.is_busy() && !replica.applier.is_pending() && replica.store.error().is_none();
        if overdue.is_empty() || !is_idle || !replica.catalog.is_complete() {
            return;
        }

        // The items of these members have failed over already. Their present holders become their
        // homes, so that the removal does not move them again.
        replica.queued.homes = homes_after_removal(
            &cx.config,
            |server| overdue.contains(&server),
            |at| {
                let item = cx.item_id(at);
                gossip.facts.reporters(item).find(|server| gossip.is_active_on(members, *server, item))
            },
        );

        let ids = overdue.iter().map(|server| cx.server_name(*server)).collect();
        let request = EditRequest::internal(RequestedChange::RemoveAbsent(ids, forget_after), cx.now);
        replica.queued.requests.push_back(EditRequest { requester: Requester::Forget, ..request });
        self.write_next(base);
    }
}

pub(super) fn log_removal(cx: &mut Ctx, result: Result<String, String>) {
    let by = format!("server {}", cx.config.my().id);
    let from = cx.local_addr().to_string();
    cx.event(Event::Asked { by, from, what: "forget".into(), result });
}
