//! Handover requests: the *successor*, to which placement now assigns an item, asks the present
//! holder to release the item.
//!
//! They are only for items that need a lease. The planned move of such an item has a gap, because
//! the holder releases it before the successor gets the lease. If the holder did so on its own
//! while the two servers still placed the item differently, nobody would take it. A request proves
//! that the successor is claiming the item.
//!
//! A holder that must release all its items (it is drained, inactive or leaving) does not wait.

use std::time::Duration;

use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::ItemTable;
use crate::node::items::table::local_item::ReceivedRequest;
use crate::wire::items::ItemMessage;

/// The pause between two requests for an item, unless this node is overloaded.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// For how long a request counts. The successor may have ceased to want the item since.
const REQUEST_TTL: Duration = Duration::from_millis(500);

/// The successor's request for an item, as its holder sees it.
pub(super) enum HandoverRequestStatus {
    /// The server to which the item is assigned has just asked for it.
    Received,
    /// No recent request has arrived, and the holder waits for one.
    Awaited,
    /// The holder does not wait for a request.
    NotAwaited,
}

/// The requests that this node sends when the steps of the present input are done.
#[derive(Debug, Default)]
pub(crate) struct HandoverRequests {
    /// The ids of the items that each holder is asked to release.
    by_holder: SortedMap<usize, Vec<u64>>,
}

impl Items {
    /// Records a server's request for items. Their next steps decide whether to release them.
    pub(crate) fn on_handover_request(&mut self, base: &LowerLayers, from: usize, ids: &[u64]) {
        for at in ids.iter().filter_map(|id| base.cx.find_item(ItemId(*id))) {
            let request = ReceivedRequest { from: base.cx.hash_of(from), received_at: base.cx.now };
            self.table.item_mut(at).holding.last_handover_request = Some(request);
            self.table.schedule(at);
        }
    }

    /// Returns whether the successor has asked for an item, or need not ask.
    pub(super) fn handover_request_status(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> HandoverRequestStatus {
        let LowerLayers { cx, members, gossip, .. } = base;
        let Some(&successor) = self.assignment.assigned_holders(base, at).first() else {
            return HandoverRequestStatus::NotAwaited;
        };
        if gossip.must_release_all(cx, members, cx.config.me) {
            return HandoverRequestStatus::NotAwaited;
        }

        match self.table.item(at).holding.last_handover_request {
            Some(ReceivedRequest { from, received_at })
                if from == cx.hash_of(successor) && now.since(received_at) <= REQUEST_TTL =>
            {
                HandoverRequestStatus::Received
            }
            _ => HandoverRequestStatus::Awaited,
        }
    }
}

impl HandoverRequests {
    /// Asks the holder of an item that is assigned here to release it, repeatedly until it does.
    pub(crate) fn request_handover(&mut self, base: &mut LowerLayers, table: &mut ItemTable, at: ItemRef) {
        let holders = base.gossip.other_holders(&base.cx, &base.members, at);
        if holders.is_empty() {
            return;
        }

        let next_request = &mut table.item_mut(at).acquisition.next_request;
        if *next_request <= base.cx.now {
            *next_request = base.cx.now + REQUEST_INTERVAL;
            for holder in holders {
                self.by_holder.entry(holder).or_default().push(base.cx.item_id(at).0);
            }
        }
        base.cx.timers.set_earlier(NodeTimer::Item(at), *next_request);
    }

    /// Sends the requests that `request_handover` has queued while the node handled its present
    /// input.
    pub(crate) fn send_handover_requests(&mut self, base: &mut LowerLayers) {
        for (holder, ids) in std::mem::take(&mut self.by_holder) {
            for part in ids.chunks(limits::CLAIMS_PER_DATAGRAM) {
                base.cx.send_item_message(holder, &ItemMessage::HandoverRequest(part.to_vec()));
            }
        }
    }
}
