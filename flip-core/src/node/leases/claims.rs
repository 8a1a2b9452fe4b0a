//! Claims, grants and releases of single items (rules R1, R2 and R8).

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;

use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, Timer};
use crate::node::leases::{EAGER, NodeLeases, PendingClaim, RELEASES};
use crate::node::membership::Membership;
use crate::rules::lease::{Answer, Decision};
use crate::wire::message::{Claim, Grant, Message, Release as Released};

impl NodeLeases {
    /// Sends a pending claim at once and a few times more, because the former holder released the
    /// item.
    pub(crate) fn claim_soon(&mut self, cx: &mut Ctx, id: ItemId) {
        let Some(at) = cx.row.find(id) else { return };
        if let Some(wish) = self.wishes.get_mut(&at) {
            wish.next = cx.now;
            wish.eager = 4;
            cx.timers.set(Timer::Lease, cx.now);
        }
    }

    /// Queues the message that an item is gone from here. It goes to the servers to which the item
    /// belongs, which announce it once more (K4), and to the voters if a claim ends by it.
    /// `counter` is that of the claim, or 0 if there was none.
    pub(crate) fn queue_release(&mut self, cx: &mut Ctx, id: ItemId, counter: u32) {
        match self.releases.last_mut() {
            Some((items, RELEASES)) if items.len() < limits::CLAIMS_PER_DATAGRAM => {
                items.push((id.0, counter))
            }
            _ => self.releases.push((vec![(id.0, counter)], RELEASES)),
        }
        cx.timers.set_earlier(Timer::Lease, cx.now + self.step());
    }

    /// Sends all queued releases. `holders` has, for each of them, the servers to which its items
    /// belong.
    pub(crate) fn send_releases(&mut self, cx: &mut Ctx, holders: &[BTreeSet<usize>]) {
        let session = self.holder.session();
        let releases = std::mem::take(&mut self.releases);
        for ((items, left), holders) in releases.iter().zip(holders) {
            let mut told = holders.clone();
            if items.iter().any(|(_, counter)| *counter > 0) {
                told.extend(cx.granters());
            }
            told.remove(&cx.config.me);
            for server in told {
                cx.send(server, &Message::Release(Released { session, items: items.clone() }));
            }
            if *left > 1 {
                self.releases.push((items.clone(), left - 1));
            }
        }
    }

    /// Sends the claims that are due to the voters that have not granted them, and all claims to
    /// voters that disagreed with a renewal.
    pub(crate) fn send_claims(&mut self, cx: &mut Ctx) {
        let due: Vec<_> = self
            .wishes
            .iter()
            .filter(|(at, wish)| wish.next <= cx.now && self.holder.epoch(**at).is_some())
            .map(|(at, _)| *at)
            .collect();
        let step = self.step();
        for at in &due {
            if let Some(wish) = self.wishes.get_mut(at) {
                wish.next = cx.now + if wish.eager > 0 { EAGER } else { step };
                wish.eager = wish.eager.saturating_sub(1);
            }
        }
        let again: Vec<_> =
            if self.disagree.is_empty() { Vec::new() } else { self.holder.claimed().collect() };
        for voter in std::mem::take(&mut self.disagree) {
            if voter == cx.config.me {
                self.claim_own(cx, &again);
            } else {
                self.claim_from(cx, voter, &again);
            }
        }
        if due.is_empty() {
            return;
        }
        let me = cx.config.me;
        for voter in cx.granters() {
            let missing: Vec<_> = due.iter().copied().filter(|at| !self.holder.has(voter, *at)).collect();
            if voter == me {
                self.claim_own(cx, &missing);
            } else {
                self.claim_from(cx, voter, &missing);
            }
        }
        // A claim that all voters granted is not sent again, and one that a quorum granted only
        // rarely.
        let voters = cx.config.voters.clone();
        let rare = self.lease / 4;
        let holder = &self.holder;
        self.wishes.retain(|at, _| !voters.iter().all(|voter| holder.has(*voter, *at)));
        for (at, wish) in &mut self.wishes {
            if holder.deadline(*at).is_some_and(|deadline| deadline > cx.now) && wish.next > cx.now {
                wish.next = wish.next.max(cx.now + rare);
            }
        }
    }

    /// Sends claims on items to another voter.
    pub(crate) fn claim_from(&mut self, cx: &mut Ctx, voter: usize, items: &[usize]) {
        let session = self.holder.session();
        let lease_ms = self.lease_ms();
        let entry = |at: &usize| {
            let epoch = self.holder.epoch(*at)?;
            Some((cx.row.id(*at).0, epoch.counter))
        };
        let items: Vec<_> = items.iter().filter_map(entry).collect();
        if items.is_empty() {
            return;
        }
        for part in items.chunks(limits::CLAIMS_PER_DATAGRAM) {
            let claim = Claim {
                electorate: cx.electorate,
                session,
                sent: cx.now.as_nanos(),
                lease_ms,
                items: part.to_vec(),
            };
            cx.send(voter, &Message::Claim(claim));
        }
        self.renewals.entry(voter).or_default().claimed = Some(cx.now);
    }

    /// Claims items from this node itself, as a voter.
    pub(crate) fn claim_own(&mut self, cx: &mut Ctx, items: &[usize]) {
        let me = cx.config.me;
        if !items.is_empty() {
            self.store_lease(cx, self.lease);
        }
        for at in items {
            let Some(epoch) = self.holder.epoch(*at) else { continue };
            let id = cx.row.id(*at);
            let decision = self.voter.claim((*at, id), me, epoch, self.lease, cx.now);
            let (answer, refuses) = match decision {
                Decision::Granted => (Answer::Granted, None),
                Decision::Refused(wait) => (Answer::Refused, Some(wait)),
                Decision::Stale => (Answer::Refused, None),
            };
            cx.history.answered(id, cx.config.servers[me].short, refuses, cx.now);
            self.holder.answered(me, (*at, id), epoch.counter, cx.now, answer, cx.now);
            self.note_grant(*at, answer, cx.now);
        }
        cx.news.items = true;
    }

    /// Notes when a claim got its first grant.
    pub(crate) fn note_grant(&mut self, at: usize, answer: Answer, now: Time) {
        if answer == Answer::Granted
            && let Some(wish) = self.wishes.get_mut(&at)
        {
            wish.granted.get_or_insert(now);
        }
    }

    /// Returns the claims that some voters granted a while ago, but no quorum.
    pub(crate) fn split_votes(&self, now: Time) -> Vec<usize> {
        let patience = self.lease / 4;
        let is_split = |at: usize, wish: &PendingClaim| {
            wish.granted.is_some_and(|since| now.since(since) > patience)
                && self.kernel[at].is_none()
                && self.holder.epoch(at).is_some()
                && self.holder.deadline(at).is_none_or(|deadline| deadline <= now)
        };
        self.wishes.iter().filter(|(at, wish)| is_split(**at, wish)).map(|(at, _)| *at).collect()
    }

    /// Gives up a claim, and claims the item again after a random pause.
    pub(crate) fn claim_later(&mut self, cx: &mut Ctx, at: ItemRef) {
        self.release_lease(cx, at);
        let pause = Duration::from_millis(cx.rng.random_range(0..500));
        self.wishes.insert(cx.row.at(at), PendingClaim::new(cx.now + pause));
        cx.timers.set_earlier(Timer::Item(at), cx.now + pause);
    }

    /// Handles a holder's claim, as a voter.
    pub(crate) fn on_claim(&mut self, cx: &mut Ctx, members: &mut Membership, from: usize, claim: &Claim) {
        if claim.electorate != cx.electorate {
            members.note_difference(cx, from);
            return;
        }
        if !cx.grants(cx.config.me) || claim.items.len() > limits::CLAIMS_PER_DATAGRAM {
            return;
        }
        let lease = Duration::from_millis(u64::from(claim.lease_ms)).min(limits::LEASE_MAX);
        self.store_lease(cx, lease);
        let mut grant =
            Grant { session: claim.session, sent: claim.sent, granted: Vec::new(), refused: Vec::new() };
        for (id, counter) in &claim.items {
            let Some(at) = cx.row.find(ItemId(*id)) else { continue };
            let epoch = crate::rules::lease::Epoch { session: claim.session, counter: *counter };
            match self.voter.claim((at, ItemId(*id)), from, epoch, lease, cx.now) {
                Decision::Granted => {
                    cx.tally.leases.granted += 1;
                    grant.granted.push((*id, *counter));
                }
                Decision::Refused(wait) => {
                    cx.tally.leases.refused += 1;
                    let wait = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
                    grant.refused.push((*id, *counter, wait));
                }
                Decision::Stale => {}
            }
        }
        cx.send(from, &Message::Grant(grant));
    }

    /// Handles a voter's answer to a claim of this node.
    pub(crate) fn on_grant(&mut self, cx: &mut Ctx, voter: usize, grant: &Grant) {
        if grant.session != self.holder.session() {
            return;
        }
        self.renewals.entry(voter).or_default().claimed = None;
        let sent = Time::from_nanos(grant.sent);
        for (id, counter) in &grant.granted {
            if let Some(at) = cx.row.find(ItemId(*id)) {
                self.holder.answered(voter, (at, ItemId(*id)), *counter, sent, Answer::Granted, cx.now);
                self.note_grant(at, Answer::Granted, cx.now);
                cx.history.answered(ItemId(*id), cx.config.servers[voter].short, None, cx.now);
                cx.tally.leases.got += 1;
            }
        }
        let most = self.lease / 16;
        for (id, counter, wait) in &grant.refused {
            let Some(at) = cx.row.find(ItemId(*id)) else { continue };
            self.holder.answered(voter, (at, ItemId(*id)), *counter, sent, Answer::Refused, cx.now);
            cx.tally.leases.denied += 1;
            let refuses = Some(Duration::from_millis(u64::from(*wait)));
            cx.history.answered(ItemId(*id), cx.config.servers[voter].short, refuses, cx.now);
            if self.holder.epoch(at).is_some() {
                let pause = Duration::from_millis(u64::from(*wait)).min(most);
                let again = cx.now + pause;
                let wish = self.wishes.entry(at).or_insert(PendingClaim::new(again));
                if wish.eager == 0 {
                    wish.next = wish.next.max(again);
                }
                cx.timers.set_earlier(Timer::Lease, wish.next);
            }
        }
        cx.news.items = true;
    }

    /// Handles another server's message that items are gone from there: ends its claims on them,
    /// and has items that are here announced again.
    pub(crate) fn on_release(&mut self, cx: &mut Ctx, from: usize, release: &Released) {
        for (id, counter) in &release.items {
            if let Some(at) = cx.row.find(ItemId(*id)) {
                let epoch = crate::rules::lease::Epoch { session: release.session, counter: *counter };
                if *counter > 0 {
                    self.voter.release((at, ItemId(*id)), from, epoch);
                    self.claim_soon(cx, ItemId(*id));
                }
                cx.news.reannounce.push(ItemId(*id));
            }
        }
    }
}
