//! Graceful leave: lets the other servers mark this node as left at once, without failure
//! detection.
//!
//! 1. A node that stops gets a `LeaveState`, and the item layer releases its items.
//! 2. `start_leave` sends the leave message to every member that is up.
//! 3. `retransmit_leave` repeats the message until all have acknowledged it, or the attempts are
//!    used up. Then it tells the driver that the node has stopped.
//!
//! `accept_leave` is the receiving side.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::Peer;
use crate::base::limits;
use crate::base::time::Time;
use crate::interface::{Output, StopReason};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::wire::message::{Leave, Message};

/// The departure of this node, which was asked to leave or has to.
#[derive(Debug, Default, Hash)]
pub(crate) struct LeaveState {
    /// When the departure began.
    pub(crate) since: Time,
    /// When a successor has last taken an item over; none if none has.
    pub(crate) last_handover: Option<Time>,
    /// When the config has last got a new server during the departure. `voters/stopping.rs` then
    /// waits anew, so that this server has time to come up.
    pub(crate) admitted_at: Option<Time>,
    /// Members that have not acknowledged the leave message; none until the items are released.
    pub(crate) unacknowledged: Option<BTreeSet<usize>>,
    pub(crate) attempts: u32,
    /// True while the leave message has to wait: the edit that removes this server has no majority
    /// yet, or the others still need this server's vote. After the leave message, they would
    /// neither ask nor answer this server.
    pub(crate) holds_back_leave_message: bool,
    /// The address of another daemon with this id. If there is one, this node sends no leave
    /// message.
    pub(crate) duplicate_at: Option<SocketAddr>,
    /// True once the driver was told that the node has stopped.
    pub(crate) done: bool,
}

impl Membership {
    /// Handles the leave message of a server. `generation` numbers the run of its daemon that has
    /// left.
    pub(crate) fn accept_leave(&mut self, cx: &mut Ctx, server: usize, generation: u64) {
        if server == cx.config.me {
            return;
        }
        let is_new = self.view.left(server, generation, cx.now);
        if !is_new {
            return;
        }

        // Failure detection is done with this server: SWIM (the gossip protocol) learns that it is
        // down, and an open case and its pings end.
        self.swim.declare_down(Peer { id: cx.config.servers[server].short, generation }, cx.now);
        self.drop_case(cx, server);
        self.pings.gone(server);
        // A server that has left no longer counts as one whose state differs from this node's.
        cx.history.record_digest_comparison(cx.hash_of(server), false, cx.now);
        cx.event(Event::MemberLeft { server, generation });
        cx.changes.needs_placement = true;
    }

    /// Records that a server has acknowledged this node's leave message.
    pub(crate) fn on_leave_ack(&mut self, cx: &mut Ctx, server: usize, leave: Leave) {
        if leave.generation == cx.generation
            && let Some(waiting) = self.leaving.as_mut().and_then(|leaving| leaving.unacknowledged.as_mut())
        {
            waiting.remove(&server);
            if waiting.is_empty() {
                self.retransmit_leave(cx);
            }
        }
    }

    /// Sends the leave message to all members that are up, after the items were released. If
    /// another daemon has this id, this node reports that and sends no leave message.
    pub(crate) fn start_leave(&mut self, cx: &mut Ctx) {
        let up: BTreeSet<_> = self.up_others(cx).into_iter().collect();
        let Some(leaving) = &mut self.leaving else { return };
        if let Some(other) = leaving.duplicate_at {
            if !leaving.done {
                leaving.done = true;
                cx.emit(Output::Stopped(StopReason::Duplicate(other)));
            }
        } else if leaving.unacknowledged.is_none() && !leaving.holds_back_leave_message {
            leaving.unacknowledged = Some(up);
            self.retransmit_leave(cx);
        }
    }

    /// Sends the leave message to all members that have not acknowledged it. Finishes if there are
    /// none, or after the last retransmission.
    pub(crate) fn retransmit_leave(&mut self, cx: &mut Ctx) {
        let gone: BTreeSet<_> = cx.others().filter(|server| self.is_gone(*server)).collect();
        let Some(leaving) = &mut self.leaving else { return };
        let Some(waiting) = &mut leaving.unacknowledged else { return };
        waiting.retain(|server| !gone.contains(server));
        if leaving.done {
            return;
        }

        if waiting.is_empty() || leaving.attempts > limits::MAX_RETRANSMITS {
            if !waiting.is_empty() {
                reached!("leave: timed out waiting for a peer");
            }
            leaving.done = true;
            cx.emit(Output::Stopped(StopReason::Left));
            return;
        }

        leaving.attempts += 1;
        let attempts = leaving.attempts;
        let waiting = waiting.clone();
        for server in &waiting {
            cx.send(*server, &Message::Leave(Leave { generation: cx.generation }));
        }
        // Every fourth attempt also goes by TCP, in the protocol for non-members: a server that
        // stays silent may have removed this one, and then refuses its datagrams.
        if attempts % 4 == 3 {
            self.report_release_by_stream(cx, &waiting);
        }

        let pause = Duration::from_millis(10) * attempts;
        cx.timers.set(NodeTimer::Leave, cx.now + pause);
    }
}
