//! Sends the catalog entries that this node has made to the other servers.
//!
//! 1. When an edit is on this node's disk, `push_own_entries` sends its entries to the servers that
//!    are up, as one *push*.
//! 2. A receiver queues the entries (`receive`), and acknowledges them once they are on its
//!    disk. If it has a later edit of the same entry, it answers that the push is *beaten* instead.
//! 3. The *waiters*, the requesters of the edit, are answered once a majority of the voters has
//!    acknowledged the push (`answer_if_acknowledged`), or when their deadline has passed. With a
//!    `quorum` below the majority, that quorum is enough while the other voters are down.
//! 4. The push is repeated until all servers have acknowledged it, or until its attempts have run
//!    out and nobody waits. A server that has missed it pulls the entries later (`exchange`).

mod receive;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::id::ServerHash;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::catalog::disk::size_of_entry;
use crate::catalog::{CatalogEntry, CatalogKey};
use crate::interface::{CommandFailure, FailureKind};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::exchange::is_spread_by_rumor;
use crate::node::replica::requester::Requester;
use crate::node::replica::{AnswerAfter, EditWaiter, ReplicaManager, WrittenBatch, agreement};
use crate::wire::long::LongMessage;
use crate::wire::message::{CatalogExchange, EntriesAck, EntriesPush, Message};

/// First pause before a push is sent again. It grows with each repetition.
const PUSH_BACKOFF: Duration = Duration::from_millis(100);

/// How much longer the receivers of a long push get for each entry, before it is repeated.
const PER_ENTRY_PUSH_BACKOFF: Duration = Duration::from_micros(100);

/// Number of times that a push is sent if nobody waits for it.
const MAX_PUSH_ATTEMPTS: u32 = 8;

/// How often a push goes to all servers of a large cluster. After that it goes only to the voters.
const MAX_BROADCAST_ATTEMPTS: u32 = 2;

/// The pushes of this node.
#[derive(Default)]
pub(super) struct Pushes {
    /// Those that wait for acknowledgements, by their ids.
    by_id: SortedMap<u64, EntryPush>,
    /// True from the end of a write until its edits are pushed.
    is_expected: bool,
}

impl Pushes {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) const fn expect_push(&mut self) {
        self.is_expected = true;
    }

    /// Returns whether a requester waits for other servers, or may be about to.
    pub(super) fn has_waiters(&self) -> bool {
        self.is_expected || self.by_id.values().any(|push| !push.waiters.is_empty())
    }

    /// Returns the time of the next retransmission, or of the next requester's deadline.
    pub(super) fn due(&self) -> Option<Time> {
        let deadlines = self.by_id.values().flat_map(|push| &push.waiters).map(|waiter| waiter.deadline);
        deadlines.chain(self.by_id.values().filter_map(EntryPush::next_attempt)).min()
    }

    pub(super) fn into_waiters(self) -> impl Iterator<Item = EditWaiter> {
        self.by_id.into_values().flat_map(|push| push.waiters)
    }
}

/// Entries that this node made and that the other servers have to store.
struct EntryPush {
    entries: Vec<CatalogEntry>,
    acked_by: BTreeSet<ServerHash>,
    /// Servers that have stored them but cannot make a config from the catalog.
    not_applied_by: BTreeSet<ServerHash>,
    /// The previous voters, if they changed. A majority of them must have the entries as well.
    former_voters: Option<BTreeSet<ServerHash>>,
    waiters: Vec<EditWaiter>,
    /// How often the push was sent.
    attempts: u32,
    retransmit_at: Time,
}

impl EntryPush {
    /// Returns when the push is sent again; none if it is over. It goes on while a requester waits,
    /// because a voter that gets the entries by a pull does not acknowledge them.
    fn next_attempt(&self) -> Option<Time> {
        (self.attempts < MAX_PUSH_ATTEMPTS || !self.waiters.is_empty()).then_some(self.retransmit_at)
    }
}

/// How many voters have stored a push, and how many have to.
struct AckCounts {
    acks: usize,
    needed: usize,
}

impl ReplicaManager {
    /// Sends entries that this node made and stored to all servers that are up. Answers the
    /// requesters that wait only for the local disk.
    pub(crate) fn push_own_entries(&mut self, base: &mut LowerLayers, written: WrittenBatch) {
        self.replica.pushes.is_expected = false;
        let WrittenBatch { own_entries: own, waiters, former_voters, .. } = written;
        let (local, waiters): (Vec<_>, Vec<_>) =
            waiters.into_iter().partition(|waiter| waiter.answer_after != AnswerAfter::Majority);

        for waiter in local {
            // The entries of the batch may be those of another request.
            let has_entries = !own.is_empty() && waiter.answer_after == AnswerAfter::LocalWrite;
            let suffix = if has_entries { " (saved on this server; replicating to the others)" } else { "" };
            self.answer_edit(base, waiter.requester, Ok(waiter.description + suffix));
        }

        if own.is_empty() {
            for waiter in waiters {
                self.answer_edit(base, waiter.requester, Ok(waiter.description + " (nothing changed)"));
            }
            return;
        }

        let replica = &mut self.replica;
        let id = replica.store.take_id();
        let push = EntryPush {
            entries: own,
            acked_by: BTreeSet::from([base.cx.own_hash()]),
            not_applied_by: BTreeSet::new(),
            former_voters,
            waiters,
            attempts: 0,
            retransmit_at: base.cx.now,
        };

        debug_assert!(!replica.pushes.by_id.contains_key(&id), "push {id} must have an id of its own");
        replica.pushes.by_id.insert(id, push);
        self.answer_if_acknowledged(base, id);
        self.retransmit_pushes(base);
        self.schedule_catalog_timer(base);
    }

    /// Sends pushes that are due again, and answers requesters whose deadline has passed.
    pub(crate) fn retransmit_pushes(&mut self, base: &mut LowerLayers) {
        let replica = &mut self.replica;

        let mut due = Vec::new();
        let mut late = Vec::new();
        for (id, push) in replica.pushes.by_id.iter_mut() {
            if push.waiters.iter().any(|waiter| waiter.deadline <= base.cx.now) {
                late.push(*id);
            }
            if push.next_attempt().is_some_and(|at| at <= base.cx.now) {
                push.attempts += 1;
                push.retransmit_at = base.cx.now + push_backoff(base, push);
                due.push(*id);
            }
        }

        for id in late {
            self.expire_waiters(base, id);
        }
        for id in due {
            self.send_push(base, id);
            self.answer_if_acknowledged(base, id);
        }

        let replica = &mut self.replica;
        replica.pushes.by_id.retain(|_, push| push.next_attempt().is_some());
    }

    /// Sends a push to the servers that are up and have not stored it.
    fn send_push(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.pushes.by_id.get(&id) else { return };

        let mut missing = base.members.up_others(&base.cx);
        missing.retain(|server| !push.acked_by.contains(&base.cx.hash_of(*server)));
        // In a large cluster, sending to everybody is expensive. So late attempts, and big batches
        // that the members pass on to each other ("by rumor"), go only to the servers that vote or
        // grant leases.
        let is_repeated = base.cx.is_large_cluster() && push.attempts > MAX_BROADCAST_ATTEMPTS;
        if is_repeated || is_spread_by_rumor(&base.cx, push.entries.len()) {
            reached!("large library cluster: entries went only to the voters");
            // The others fetch what they lack, once a digest shows them that their catalog differs.
            missing.retain(|server| base.cx.config.voters.contains(server) || base.cx.grants_leases(*server));
        }

        let entries = push.entries.clone();
        let size: usize = entries.iter().map(size_of_entry).sum();
        if size > limits::MAX_CATALOG_DATAGRAM_LEN {
            for server in missing {
                self.push_by_stream(base, server, id, &entries);
            }
            return;
        }

        let message = Message::Entries(EntriesPush { push: id, entries });
        for server in missing {
            base.cx.send(server, &message);
        }
    }

    /// Sends a push that is too long for a datagram.
    fn push_by_stream(&mut self, base: &mut LowerLayers, server: usize, push: u64, entries: &[CatalogEntry]) {
        let brief = self.catalog_digest();

        let size: usize = entries.iter().map(size_of_entry).sum();
        // If the push is too long even for one frame of a stream, only the digest is sent. It makes
        // the other server fetch the entries page by page.
        if size > 2 * limits::MAX_CATALOG_PAGE_LEN {
            return base.cx.send(server, &Message::Catalog(brief));
        }

        // The message for comparing catalogs also carries long pushes. The fields for a comparison
        // stay empty, and `false` says that no response is expected: the acknowledgement is a
        // message of its own.
        let entries = entries.to_vec();
        let exchange =
            CatalogExchange { brief, sums: Vec::new(), after: None, file: None, entries, push, asker: 0 };
        base.cx.send_long_request(server, LongMessage::Exchange(exchange), false);
    }

    /// Handles the acknowledgement of a push.
    pub(crate) fn on_entries_ack(&mut self, base: &mut LowerLayers, server: usize, ack: EntriesAck) {
        let peer = base.cx.hash_of(server);
        let replica = &mut self.replica;
        let Some(push) = replica.pushes.by_id.get_mut(&ack.push) else { return };

        if ack.beaten {
            let waiters = std::mem::take(&mut push.waiters);
            replica.pushes.by_id.remove(&ack.push);
            for EditWaiter { requester, description, .. } in waiters {
                let why = "but another server changed the same entry concurrently and overwrote this change; \
                           check the entry and retry";
                let failure = CommandFailure::new(FailureKind::Overwritten, format!("{description}, {why}"));
                self.answer_edit(base, requester, Err(failure));
            }
        } else {
            push.acked_by.insert(peer);
            // The server has stored the entries, but they make no valid config there, for instance
            // because it lacks a script.
            if !ack.runs {
                push.not_applied_by.insert(peer);
            }
            self.answer_if_acknowledged(base, ack.push);
        }
        self.schedule_catalog_timer(base);
    }

    /// Handles a leave message. From a removed server it counts as an acknowledgement: that server
    /// leaves because it has stored its removal, and may exit before it acknowledges.
    pub(crate) fn on_leave(&mut self, base: &mut LowerLayers, server: usize) {
        let replica = &mut self.replica;
        if !base.cx.config.servers[server].retired {
            return;
        }

        let peer = base.cx.hash_of(server);
        let mut pushes = Vec::new();
        for (id, push) in replica.pushes.by_id.iter_mut() {
            if push.former_voters.as_ref().is_some_and(|former| former.contains(&peer)) {
                push.acked_by.insert(peer);
                pushes.push(*id);
            }
        }
        for id in pushes {
            self.answer_if_acknowledged(base, id);
        }
    }

    /// Answers the requesters of all pushes that enough voters have stored, after a change of the
    /// voters.
    pub(super) fn answer_acknowledged_pushes(&mut self, base: &mut LowerLayers) {
        for id in Vec::from_iter(self.replica.pushes.by_id.keys().copied()) {
            self.answer_if_acknowledged(base, id);
        }
    }

    /// Answers the requesters of a push if enough voters have stored it.
    fn answer_if_acknowledged(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.pushes.by_id.get(&id) else { return };

        let AckCounts { acks, needed } = self.ack_counts(base, push);
        let is_acked_by_all = push.acked_by.len() >= self.adoption.wanted.servers.len();
        let voters = base.cx.config.voters.len();
        let caveats = describe_caveats(&base.cx, push);
        let changes_voters =
            base.cx.voting.set().is_some() && push.entries.iter().any(agreement::concerns_voters);
        let minority = describe_minority(base, push, acks).filter(|_| acks < needed);

        let replica = &mut self.replica;
        let Some(push) = replica.pushes.by_id.get_mut(&id) else { return };
        let is_done = |waiter: &mut EditWaiter| {
            acks >= needed || (minority.is_some() && waiter.requester.is_external())
        };
        let waiters: Vec<_> = push.waiters.extract_if(.., is_done).collect();
        // Even if all servers of the new config have acknowledged, the waiters may still need the
        // acknowledgement of a removed voter.
        if is_acked_by_all && push.waiters.is_empty() {
            replica.pushes.by_id.remove(&id);
        }

        for mut waiter in waiters {
            waiter.description += &match &minority {
                Some(warning) => {
                    format!(" (saved on {acks} of {voters} voters){caveats}; warning: {warning}")
                }
                None => caveats.clone(),
            };
            // An operator's change of the voters is answered only when the voters have agreed on
            // it. Joining servers and this node's own requests do not wait for that.
            if changes_voters && matches!(waiter.requester, Requester::Command(_)) {
                self.await_voters(waiter);
            } else {
                self.answer_edit(base, waiter.requester, Ok(waiter.description));
            }
        }
    }

    /// Returns how many voters have stored a push, and how many have to.
    fn ack_counts(&self, base: &LowerLayers, push: &EntryPush) -> AckCounts {
        let has_acked = |server| push.acked_by.contains(&base.cx.hash_of(server));
        let voters = &base.cx.config.voters;
        let acks = voters.iter().filter(|voter| has_acked(**voter)).count();

        // If the voters change, a majority of the previous voters has to store the push as well.
        // `cx.voting` knows them once the change is agreed, and before that the push names them.
        let missing_by_push = push.former_voters.as_ref().map_or(0, |former| {
            let former_acks = former.intersection(&push.acked_by).count();
            quorum::majority(former.len()).saturating_sub(former_acks)
        });
        let former_missing = missing_by_push.max(base.cx.voting.former_missing(has_acked));

        AckCounts { acks, needed: quorum::majority(voters.len()).max(acks + former_missing) }
    }

    /// Answers the requesters of a push whose deadline has passed.
    fn expire_waiters(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.pushes.by_id.get(&id) else { return };
        let AckCounts { acks, needed } = self.ack_counts(base, push);
        let voters = base.cx.config.voters.len();
        let Some(push) = self.replica.pushes.by_id.get_mut(&id) else {
            return;
        };

        let late: Vec<_> = push.waiters.extract_if(.., |waiter| waiter.deadline <= base.cx.now).collect();
        for EditWaiter { requester, description, .. } in late {
            let progress = format!(
                "{description}, but the change is saved on only {acks} of {voters} voters ({needed} are \
                 needed); the other servers will be updated when they reconnect"
            );
            self.answer_unconfirmed(base, requester, progress);
        }
    }
}

/// Returns the pause after a push was sent. With many servers or items it doubles: an answer is
/// more likely to be late than lost.
fn push_backoff(base: &LowerLayers, push: &EntryPush) -> Duration {
    let attempts = push.attempts.min(MAX_PUSH_ATTEMPTS);
    let factor = if base.cx.can_be_overloaded() { 2 << attempts.min(3) } else { attempts };
    PUSH_BACKOFF * factor + PER_ENTRY_PUSH_BACKOFF * push.entries.len() as u32
}

/// Returns a warning if the config lets the `acks` voters that have stored a push act without a
/// majority, as in a pair with `"quorum": 1`, and all other voters are down.
fn describe_minority(base: &LowerLayers, push: &EntryPush, acks: usize) -> Option<String> {
    let LowerLayers { cx, members, .. } = base;
    let is_quorum = (cx.config.quorum..quorum::majority(cx.config.voters.len())).contains(&acks);
    // The cluster's settings mostly change for other reasons than their list of voters.
    let is_about_vote =
        |entry: &CatalogEntry| entry.0 != CatalogKey::Cluster && agreement::concerns_voters(entry);
    let changes_voters = push.former_voters.is_some() || push.entries.iter().any(is_about_vote);
    if !is_quorum || !members.has_quorum || changes_voters {
        return None;
    }

    let missing: Vec<_> =
        cx.other_voters().filter(|voter| !push.acked_by.contains(&cx.hash_of(*voter))).collect();
    missing.iter().all(|voter| members.is_gone(*voter)).then(|| {
        let ids = cx.ids(&missing).join(" and ");
        format!("until {ids} can be reached again, the change is lost if this server loses its disk")
    })
}

/// Describes where a stored push does not take effect as usual.
fn describe_caveats(cx: &Ctx, push: &EntryPush) -> String {
    let not_applied: Vec<_> =
        push.not_applied_by.iter().filter_map(|server| cx.server_with(*server)).collect();
    if not_applied.is_empty() {
        return String::new();
    }

    let ids = cx.ids(&not_applied).join(" and ");
    format!(", but applying it failed on {ids}: the previous config is still active there; see `flip status`")
}
