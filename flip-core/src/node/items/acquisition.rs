//! The preconditions for taking an item that placement has assigned to this server.
//!
//! The step of such an item calls `Items::take_wait`, which returns the first precondition that
//! is not met, as a `TakeWait`. That function has no side effects, so that `flip why` can use it
//! too. `Items::wait_to_take` then sends the request or sets the timer that can end the wait.
//!
//! An item with a *lease* (a majority's grant to hold it until a time) skips most preconditions,
//! because the lease excludes other holders. For other items, this node relies on the *facts* of
//! its peers, in which each peer lists the items that it holds. An item's *home* is the server to
//! which it belongs while all are up. `first` names commands that run before an item's address is
//! added.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::holder_probe::HolderProbeStep;
use crate::node::membership::cases::OPPOSING_BALLOT_WINDOWS;
use crate::wire::items::ITEM_MESSAGE_VERSION;
use crate::wire::voters::AGREEMENT_VERSION;

/// How long an item of a new system waits until a voter has written its home to the catalog. It is
/// longer than the first voters may take for that.
const FIRST_HOME_TIMEOUT: Duration = Duration::from_secs(30);

/// Why this node does not yet take an item that is assigned to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TakeWait {
    /// The newest facts of the given server are missing, and that server may have the item.
    MissingFacts(usize),
    /// There is no quorum, and the given server answers and holds the item by another config.
    Holder(usize),
    /// The given server holds the item by another config, and keeps it.
    OtherConfig(usize),
    /// The given server has to stop the commands of `first` before they start here.
    Stop(usize),
    /// The given server holds the item, and has to answer a ping first.
    HolderPong(usize),
    /// The given server holds the item, and this node has not received the cluster's flags yet. An
    /// operator may have drained this node while it was away.
    Flags(usize),
    /// The given server may still have an address of the item, under the lease of a former config.
    FormerLease(usize),
    /// Another host may answer for the item.
    Probe(HolderProbeStep),
    /// The item is about to get its first home, at the latest at this time.
    Home(Time),
    /// Another version of its system is in use.
    OtherVersion,
    /// The lease is missing, or too short.
    Lease,
}

impl Items {
    /// Returns what this node waits for before it takes an item; none if it may take it now.
    pub(crate) fn take_wait(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<TakeWait> {
        if let Some(wait) = self.home_wait(base, at, now) {
            return Some(wait);
        }

        let leased = base.needs_lease(at);
        // An item that is `Acquiring` retries a failed hook. It has passed the other checks before,
        // and only repeats the network probe and the check of its lease.
        let retried = self.item_state(at).0 == ItemState::Acquiring;
        if !retried && self.waiting_versions.contains(&at.system) {
            return Some(TakeWait::OtherVersion);
        }

        // An item with a lease needs none of this: the lease excludes other holders.
        if !leased && !retried {
            let LowerLayers { cx, members, gossip, leases } = base;
            let is_new = !self.table.slot(at).was_held;
            if let Some(server) = leases.former_holder(cx, members, gossip, at, is_new, now) {
                return Some(TakeWait::FormerLease(server));
            }
            if let Some(server) = self.possible_holder(base, at, now) {
                return Some(TakeWait::MissingFacts(server));
            }
            if let Some(wait) = self.holder_wait(base, at, now).or_else(|| stop_wait(base, at)) {
                return Some(wait);
            }
        }

        if let Some(step) = self.probe_wait(base, at, now) {
            return Some(TakeWait::Probe(step));
        }
        (leased && !base.leases.may_take(&base.cx, &base.members, at, now)).then_some(TakeWait::Lease)
    }

    /// Returns the wait of a new system until a voter has written the homes of its items. If
    /// members took the items earlier, they would claim and release most of them at each join.
    fn home_wait(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<TakeWait> {
        let slot = self.table.slot(at);
        let until = slot.known_since + FIRST_HOME_TIMEOUT;
        let is_new = self.table.awaits_homes[at.system] && !slot.was_held && now < until;

        let expects_round = is_new && base.cx.config.frozen.is_none() && base.expects_balancer();
        expects_round.then_some(TakeWait::Home(until))
    }

    /// Returns what this node waits for before it takes an item from its present holder in a
    /// planned move. A node that was cut off a moment ago still sees a quorum. So the holder first
    /// has to answer a ping that was sent after the move was decided.
    fn holder_wait(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<TakeWait> {
        // A holder may keep the item if it runs another config, by which the item may be its own.
        // Such a holder is looked at first.
        let keeps = |holder: usize| base.gossip.may_keep(&base.cx, &base.members, holder);
        let holders = base.gossip.other_holders(&base.cx, &base.members, at);
        let holder = holders.iter().find(|holder| keeps(**holder)).or(holders.first()).copied()?;
        if !base.members.has_quorum {
            let is_kept = base.members.is_responsive(holder) && keeps(holder);
            return is_kept.then_some(TakeWait::Holder(holder));
        }

        let must_release = base.gossip.must_release_all(&base.cx, &base.members, holder);
        if !base.gossip.sync.knows_flags && !must_release {
            return Some(TakeWait::Flags(holder));
        }

        let since = self.table.at(at).acquisition.wanted_since.unwrap_or(now);
        let proven = base.members.last_proven_alive(holder).filter(|proven| *proven >= since);
        if proven.is_some() && keeps(holder) {
            return Some(TakeWait::OtherConfig(holder));
        }

        // `since` may belong to an earlier move that was put off, so the answer has to be recent
        // too.
        let recent = now - (base.cx.config.timing.window() + limits::BROADCAST_RETRANSMIT_INTERVAL);
        // A pong of the same instant as `since` cannot answer a ping that was sent after `since`.
        let has_answered = proven.is_some_and(|proven| proven >= recent) && since < now;
        if has_answered || is_drained_behind_others(base, holder, since, now) {
            return None;
        }
        Some(TakeWait::HolderPong(holder))
    }

    /// Sends the request that can end the wait, and schedules the next step of the item.
    pub(crate) fn wait_to_take(&mut self, base: &mut LowerLayers, at: ItemRef, wait: TakeWait) {
        match wait {
            TakeWait::Stop(_) => base.retry_step_later(at),
            TakeWait::MissingFacts(_) => {
                reached!("takeover: blocked by a missing item list from a live server");
                base.retry_step_later(at);
            }
            TakeWait::Holder(_) => {}
            TakeWait::OtherConfig(holder) => {
                self.table.at_mut(at).acquisition.wanted_since.get_or_insert(base.cx.now);
                // The holder reports a change of its config, but the report may be lost.
                base.members.probe_config(&mut base.cx, holder);
                base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + limits::CONFIG_SKEW_DELAY);
            }
            TakeWait::HolderPong(holder) => {
                let since = *self.table.at_mut(at).acquisition.wanted_since.get_or_insert(base.cx.now);
                base.members.ping_holder(&mut base.cx, at, holder, since);
            }
            TakeWait::Flags(holder) => {
                base.gossip.request_state(&mut base.cx, &base.members, holder);
                base.retry_step_later(at);
            }
            TakeWait::FormerLease(server) => {
                if server != base.cx.config.me && base.members.view.is_up(server) {
                    base.members.probe_config(&mut base.cx, server);
                }
                base.retry_step_later(at);
            }
            TakeWait::Probe(step) => self.run_holder_probe(base, at, step),
            TakeWait::Home(until) => base.cx.timers.set_earlier(NodeTimer::StepAll, until),
            TakeWait::OtherVersion => self.cancel_acquisition(base, at),
            TakeWait::Lease => base.leases.request_lease(&mut base.cx, at),
        }
    }

    /// Cancels the acquisition of an item: its holder and the network are not probed again, and a
    /// claim on its lease ends.
    pub(crate) fn cancel_acquisition(&mut self, base: &mut LowerLayers, at: ItemRef) {
        debug_assert!(
            matches!(self.item_state(at).0, ItemState::Standby | ItemState::Failing),
            "R8: a claim ends only while its item is down"
        );

        if let Some(item) = self.table.touched_mut(at) {
            item.acquisition.wanted_since = None;
            item.acquisition.holder_probe = None;
        }
        if base.needs_lease(at) {
            base.leases.release_lease(&mut base.cx, at);
        }
    }
}

/// Returns whether a drained holder is heard by other voters. Their reports replace the holder's
/// pong if they are newer than the move (`since`), because they also prove that this node is not
/// cut off.
fn is_drained_behind_others(base: &LowerLayers, holder: usize, since: Time, now: Time) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    // The holder learns from the others that this node is alive only if the holder is a voter, and
    // older releases do not act on that.
    let will_release =
        cx.config.voters.contains(&holder) && !members.answers_below_version(holder, ITEM_MESSAGE_VERSION);

    gossip.is_drained(cx, holder)
        && will_release
        && now >= since + cx.config.timing.window() * OPPOSING_BALLOT_WINDOWS
        && members.is_heard_indirectly(cx, holder, now)
}

/// Returns the wait for a server that still runs the commands of an item's `first`. A server of an
/// older release is not waited for: it waits for its successor, so neither would go on.
fn stop_wait(base: &LowerLayers, at: ItemRef) -> Option<TakeWait> {
    let system = &base.cx.config.systems[at.system];
    let is_exclusive = system.kind == SystemKind::Shard && !system.items[at.item].first.is_empty();
    if !is_exclusive {
        return None;
    }

    let running_on = base.other_reporters(at).find(|server| {
        base.members.is_up_and_responsive(*server)
            && !base.members.answers_below_version(*server, AGREEMENT_VERSION)
            && matches!(base.published_state(*server, at), Some(ItemState::Active | ItemState::Releasing))
    });
    running_on.map(TakeWait::Stop)
}
