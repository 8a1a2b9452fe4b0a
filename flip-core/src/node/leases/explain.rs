//! Describes the lease of an item for `flip why`: which voters have granted or refused this node's
//! claim, and to whom this node, as a voter, has promised the item.

use std::collections::BTreeSet;

use crate::base::id::ItemRef;
use crate::base::time::{Time, millis};
use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;
use crate::report::why::{LeaseExplanation, RefusedLease};

impl NodeLeases {
    /// Returns the state of an item's lease, with the voters that granted or refused it.
    pub(crate) fn explain(&self, cx: &Ctx, at: ItemRef, now: Time) -> LeaseExplanation {
        let position = cx.item_index.at(at);
        // A claim proposes a fencing token. Grants count only once the voters have also accepted
        // that token, which clears `proposed`.
        let token = &self.tokens[position];
        let deadline = if token.proposed.is_none() { self.holder.deadline(position) } else { None };

        let granters: BTreeSet<_> = self.holder.granted_by(position).collect();
        let granted = cx
            .config
            .voters
            .iter()
            .filter(|voter| granters.contains(*voter) && !token.lacks_vote_of(**voter, now));
        let refused = cx.config.voters.iter().filter_map(|voter| {
            let wait = cx.history.refused_for(cx.item_id(at), cx.hash_of(*voter), now)?;
            Some(RefusedLease { voter: cx.server_name(*voter), for_ms: millis(wait) })
        });

        let promised_to = if cx.is_voter() { self.voter.promised_to(position, now) } else { None };
        // After its start, a voter grants nothing until its earlier promises must have ended.
        let quarantine = self.quarantine_remaining(now);

        LeaseExplanation {
            claimed: self.is_claimed(position),
            held_for_ms: deadline.filter(|until| *until > now).map(|until| millis(until.since(now))),
            needed: self.holder.needed(),
            granted: granted.map(|voter| cx.server_name(*voter)).collect(),
            refused: refused.collect(),
            promised_to: promised_to.map(|to| cx.server_name(to)),
            silent_for_ms: (cx.is_voter() && !quarantine.is_zero()).then(|| millis(quarantine)),
        }
    }
}
