//! Release messages, by which a server tells others that items are down on it. One is sent only
//! after the item is down, and has two effects:
//!
//! - The voters end the server's claim, so that the next holder need not wait until the lease
//!   expires.
//! - The next holder announces the address again (gratuitous ARP), so that clients switch to it.
//!
//! A release names each item with the *counter* of its claim, so that it cannot end a later claim.
//! Once the last of many items is down, one message names the last counter, and ends all claims.

use std::collections::BTreeSet;

use crate::base::id::ItemId;
use crate::base::limits;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::NodeLeases;
use crate::rules::lease::ClaimEpoch;
use crate::wire::items::ItemMessage;
use crate::wire::message::{LeaseRelease, Message};

/// The counter for an item that was not claimed, because it needs no lease.
pub(crate) const NO_CLAIM: u32 = 0;

/// Number of times that a release is sent. If all are lost, the item stays reserved until its lease
/// has ended.
const RELEASE_TRANSMISSIONS: u32 = 3;

/// A release message that is still to be sent, or sent again.
pub(crate) struct PendingRelease {
    /// The ids of the items, each with the counter of its claim, or [`NO_CLAIM`].
    pub(crate) items: Vec<(u64, u32)>,
    /// In place of items, the counter up to which all claims end.
    up_to: Option<u32>,
    transmissions_left: u32,
}

impl PendingRelease {
    pub(crate) const fn is_unsent(&self) -> bool {
        self.transmissions_left == RELEASE_TRANSMISSIONS
    }
}

impl NodeLeases {
    /// Queues a release message for an item that is down here.
    pub(crate) fn queue_release(&mut self, cx: &mut Ctx, id: ItemId, counter: u32) {
        if let Some(last) = self.pending_releases.last_mut()
            && last.is_unsent()
            && last.up_to.is_none()
            && last.items.len() < limits::CLAIMS_PER_DATAGRAM
        {
            last.items.push((id.0, counter));
        } else {
            let items = vec![(id.0, counter)];
            self.pending_releases.push(PendingRelease {
                items,
                up_to: None,
                transmissions_left: RELEASE_TRANSMISSIONS,
            });
        }
        cx.timers.set_earlier(NodeTimer::Lease, cx.now + self.tick_interval());
    }

    /// Sends all queued releases. `holders` has, for each of them, the servers to which its items
    /// belong. The voters get a release only if it ends a claim.
    pub(crate) fn send_releases(&mut self, cx: &mut Ctx, holders: &[BTreeSet<usize>]) {
        let session = self.holder.session();
        let releases = std::mem::take(&mut self.pending_releases);
        debug_assert_eq!(releases.len(), holders.len(), "each release needs its list of holders");

        for (mut release, holders) in releases.into_iter().zip(holders) {
            let mut receivers = holders.clone();
            if release.up_to.is_some() || release.items.iter().any(|(_, counter)| *counter != NO_CLAIM) {
                receivers.extend(cx.lease_granters());
            }
            receivers.remove(&cx.config.me);

            for server in receivers {
                match release.up_to {
                    Some(counter) => {
                        cx.send_item_message(server, &ItemMessage::ReleaseAll { session, counter })
                    }
                    None => cx.send(
                        server,
                        &Message::Release(LeaseRelease { session, items: release.items.clone() }),
                    ),
                }
            }

            release.transmissions_left -= 1;
            if release.transmissions_left > 0 {
                self.pending_releases.push(release);
            }
        }
    }

    /// Replaces several datagrams of releases by one message, if this node has no claim left. A
    /// claim ends only after its item is down, so all items are (R8).
    pub(crate) fn combine_releases(&mut self) {
        if self.holder.count() > 0 || self.pending_releases.len() < 2 {
            return;
        }

        let counters =
            self.pending_releases.iter().flat_map(|release| &release.items).map(|(_, counter)| *counter);
        let Some(last) = counters.max().filter(|counter| *counter != NO_CLAIM) else { return };

        // The releases of items without a lease are for their next holders.
        self.pending_releases.retain_mut(|release| {
            release.items.retain(|(_, counter)| *counter == NO_CLAIM);
            !release.items.is_empty() || release.up_to > Some(last)
        });
        self.pending_releases.push(PendingRelease {
            items: Vec::new(),
            up_to: Some(last),
            transmissions_left: RELEASE_TRANSMISSIONS,
        });
    }

    /// Handles another server's message that it has released all its claims up to `last`.
    pub(crate) fn on_release_all(&mut self, cx: &mut Ctx, from: usize, last: ClaimEpoch) {
        for position in self.voter.release_all(from, last, |position| cx.item_index.id(position)) {
            self.expedite_claim(cx, cx.item_index.id(position));
        }
    }

    /// Handles another server's message that it has released items: ends its claims on them, and
    /// announces those that this node holds again.
    pub(crate) fn on_release(&mut self, cx: &mut Ctx, from: usize, release: &LeaseRelease) {
        for (id, counter) in &release.items {
            let id = ItemId(*id);
            let Some(position) = cx.item_index.find(id) else { continue };
            if *counter != NO_CLAIM {
                let epoch = ClaimEpoch { session: release.session, counter: *counter };
                self.voter.release((position, id), from, epoch);
                // If this node is waiting for the same lease, it asks again at once.
                self.expedite_claim(cx, id);
            }
            cx.changes.reannounce.push(id);
        }
    }
}
