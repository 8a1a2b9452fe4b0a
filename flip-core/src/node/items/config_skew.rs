//! Items while servers work with different configs (config skew): for a moment while a change
//! spreads, and for as long as a script is missing on one of them, or its file was not read again.
//! By the config of such servers, an item may belong elsewhere than by this one:
//!
//! ```text
//!  it is wanted here, and one of them has it    ─▶ it stays there, unless that one is to be empty
//!  it is here, and belongs to one of them       ─▶ it stays here
//!  it belongs to one of them, and nobody has it ─▶ after a while it goes to one of the others
//!  it is here, and one of them has it too       ─▶ one lets go: first one that does not want it
//! ```
//!
//! Each ping and pong contains a digest of its sender's config. So the pong that proves that a
//! holder is alive also states its config.

use crate::base::event::{Event, ItemState};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits::APART_PAUSE;
use crate::base::time::Time;
use crate::config::{SystemKind, is_of_users};
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;

impl Items {
    /// Returns whether an item belongs only to servers with another config, which may never take
    /// it.
    pub(crate) fn is_left_out(&self, base: &Base, at: ItemRef) -> bool {
        let apart = |server: &usize| base.members.has_other_config(*server);
        !base.members.all_have_this_config()
            && base.cx.config.systems[at.system].kind == SystemKind::Shard
            && !self.holders_now(base, at).is_empty()
            && self.holders_now(base, at).iter().all(apart)
    }

    /// Returns whether another server has an item, and may keep it.
    pub(crate) fn has_another_server(&self, base: &Base, at: ItemRef) -> bool {
        let id = base.cx.item_id(at);
        base.cx.others().any(|server| {
            let state = base.gossip.stated(&base.members, server, id).map(|(state, _)| state);
            base.members.view.is_up(server)
                && (base.members.has_quorum || base.members.is_heard(server))
                && matches!(state, Some(ItemState::Acquiring | ItemState::Active | ItemState::Releasing))
                && !base.gossip.is_to_be_empty(&base.cx, &base.members, server)
        })
    }

    /// Returns whether an item falls to this server, because it belongs only to servers with
    /// another config and none has had it for a while. Servers with either config may come to that
    /// conclusion, so one side waits longer than the other.
    pub(crate) fn inherits(&mut self, base: &mut Base, at: ItemRef) -> bool {
        let first = base.gossip.is_on_first_side(&base.cx, &base.members);
        let since = *self.table.left_out(at).get_or_insert(base.cx.now);
        let until = since + APART_PAUSE * if first { 2 } else { 4 };
        self.ask_successors_again(base, at);
        if base.cx.now < until {
            return false;
        }
        if !self.without_skewed.contains_key(&at.system) {
            let mut usable = base.members.usable_servers(&base.cx, base.members.has_quorum);
            for (server, usable) in usable.iter_mut().enumerate() {
                *usable &= !base.members.has_other_config(server);
            }
            let rest = self.place_over(base, at.system, &usable);
            self.without_skewed.insert(at.system, rest);
        }
        self.without_skewed[&at.system][at.item].contains(&base.cx.config.me)
    }

    /// Asks the servers to which an item belongs for their config again. They report a change by
    /// themselves, but the report may be lost.
    pub(crate) fn ask_successors_again(&mut self, base: &mut Base, at: ItemRef) {
        for server in self.holders_now(base, at).clone() {
            base.members.ask_config(&mut base.cx, server);
        }
        base.cx.timers.set_earlier(Timer::Item(at), base.cx.now + APART_PAUSE);
    }

    /// Notes that another server states that it has an item that is here, as in every planned move.
    pub(crate) fn note_rival(&mut self, base: &Base, id: ItemId) {
        if let Some(at) = base.cx.find(id)
            && base.cx.config.systems[at.system].kind == SystemKind::Shard
            && self.item_state(at).0 == ItemState::Active
        {
            self.table.rival(at).get_or_insert(None);
            self.table.look_at(at);
            // In a planned move, the former holder had it before the new one's hook began.
            let began = self.table.at(at).hooks.began;
            let came_later = |server| {
                let stated = base.gossip.stated(&base.members, server, id);
                matches!(stated, Some((ItemState::Active, since)) if Some(since) > began)
            };
            self.table.at_mut(at).here.taken |= base.cx.others().any(came_later);
        }
    }

    /// Notes the items here that a server states to have too.
    pub(crate) fn note_rivals(&mut self, base: &Base, server: usize) {
        let held = &base.gossip.facts.of(server).held;
        let active = held.iter().filter(|(_, (state, _))| *state == ItemState::Active);
        for id in active.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.note_rival(base, id);
        }
    }

    /// Returns what becomes of an item that other servers have too; none if there are no such
    /// servers. First the servers that do not want it release it: all but one of them, then that
    /// one. Then those that want it by different configs do so, all but one.
    pub(crate) fn rivalry(&self, base: &Base, at: ItemRef, now: Time) -> Option<Rivalry> {
        let since = self.table.at(at).here.rival?;
        let id = base.cx.item_id(at);
        let has = |server: &usize| {
            base.members.view.is_up(*server)
                && base.gossip.states(&base.members, *server, id, ItemState::Active)
        };
        let (rivals, unheard): (Vec<_>, Vec<_>) =
            base.cx.others().filter(has).partition(|server| base.members.is_heard(*server));
        if rivals.is_empty() {
            return (!unheard.is_empty()).then_some(Rivalry::Silent);
        }
        let wanted = self.holders_now(base, at).contains(&base.cx.config.me);
        // Among the servers with this config, only one wants the item once all know the same facts.
        let against = rivals.iter().filter(|server| !wanted || base.members.has_other_config(**server));
        let against = against.map(|server| base.cx.config.servers[*server].short).min();
        let first = against.is_none_or(|other| base.cx.config.my().short < other);
        let pause = match (wanted, first) {
            (false, false) => 1,
            (false, true) => 2,
            (true, false) => 3,
            // A server that has another config may not have stated it yet.
            (true, true) => 4,
        };
        // An item that belonged here until a moment ago may be on a planned move, so the pause
        // begins then.
        let since = since.unwrap_or(now);
        let until = since.max(self.table.unwanted(at).unwrap_or(since)) + APART_PAUSE * pause;
        if against.is_some() && !(wanted && first) && now >= until {
            return Some(Rivalry::Yields);
        }
        Some(Rivalry::Waits { until, rivals })
    }

    /// Settles which server keeps an item that others have too. Returns true if this one has to
    /// release it. If it keeps the item, and another one's script may have taken it away from here,
    /// its own scripts run again.
    pub(crate) fn settle_rivalry(&mut self, base: &mut Base, at: ItemRef) -> bool {
        let now = base.cx.now;
        let rivalry = self.rivalry(base, at, now);
        let rival = self.table.rival(at);
        *rival = match rivalry {
            None => None,
            // A silent server may be heard again, and then both have the item.
            Some(Rivalry::Silent) => Some(None),
            Some(Rivalry::Waits { .. } | Rivalry::Yields) => Some(Some(rival.flatten().unwrap_or(now))),
        };
        if rivalry.is_none() && std::mem::take(&mut self.table.at_mut(at).here.taken) {
            self.table.at_mut(at).found.adopted |= is_of_users(&base.cx.config.systems[at.system].alive);
            base.cx.event(Event::Kept { item: at });
        }
        if let Some(Rivalry::Waits { until, rivals }) = &rivalry {
            if now >= *until {
                rivals.iter().for_each(|server| base.members.ask_config(&mut base.cx, *server));
            }
            base.cx.timers.set_earlier(Timer::Item(at), (*until).max(now + APART_PAUSE));
        }
        rivalry == Some(Rivalry::Yields)
    }
}

/// The fate of an item that this server has, and others too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rivalry {
    /// They are not heard, or no quorum is in sight: nobody can tell yet.
    Silent,
    /// One of them may release it until then.
    Waits { until: Time, rivals: Vec<usize> },
    /// This server has to release it.
    Yields,
}
