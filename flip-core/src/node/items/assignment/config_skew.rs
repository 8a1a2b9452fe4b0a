//! Config skew: servers run different configs, and so may disagree on where an item belongs. Skew
//! is brief while a change spreads, and lasts while a server lacks a script or has not reloaded its
//! file.
//!
//! With "a skewed server" for one whose config differs from this node's, the rules are:
//!
//! ```text
//!  assigned here, held by a skewed server   ─▶ stays there, unless that one must release all items
//!  held here, assigned to a skewed server   ─▶ stays here
//!  assigned to a skewed server, and unheld  ─▶ "stranded": another server later "inherits" it
//!  held both here and by a skewed server    ─▶ one releases it, preferably not the assigned one
//! ```
//!
//! Each ping and pong contains a digest of its sender's config. So the pong that proves that a
//! holder is alive also identifies its config.
//!
//! The functions here are called from an item's step. A server "must release all items" if it is
//! drained, inactive or leaving. A *sharded* item has one holder at a time.

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits::CONFIG_SKEW_DELAY;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::Items;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;

/// The servers that may inherit a stranded item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Heirs {
    SameConfig,
    ThisServer,
}

impl Items {
    /// Schedules a look for stranded items, because this node or a peer has changed its config.
    /// That takes a pass over all items, so a large cluster first gives the change time to spread.
    pub(crate) fn on_config_skew_changed(&mut self, base: &mut LowerLayers) {
        if !base.cx.can_be_overloaded() {
            self.look_for_stranded_items(base);
        } else if !base.members.all_have_this_config() {
            reached!("scale: the search for stranded items was put off");
            base.cx.timers.set_earlier(NodeTimer::Inheritance, base.cx.now + CONFIG_SKEW_DELAY);
        }
    }

    /// Schedules a step of each stranded item, or another look if it is too early for that.
    pub(crate) fn look_for_stranded_items(&mut self, base: &mut LowerLayers) {
        if !self.assignment.may_inherit(base) && !base.members.all_have_this_config() {
            base.cx.timers.set_earlier(NodeTimer::Inheritance, inheritance_start(&base.cx));
        }
        for at in self.assignment.stranded_items(base) {
            self.table.schedule(at);
        }
    }

    /// Returns whether another server has an item, and may keep it.
    pub(crate) fn is_held_by_another(&self, base: &LowerLayers, at: ItemRef) -> bool {
        base.other_reporters(at).any(|server| {
            let state = base.published_state(server, at);
            base.members.view.is_up(server)
                && (base.members.has_quorum || base.members.is_responsive(server))
                && matches!(state, Some(ItemState::Acquiring | ItemState::Active | ItemState::Releasing))
                && !base.gossip.must_release_all(&base.cx, &base.members, server)
        })
    }

    /// Returns whether this server now inherits a stranded item, and starts the wait for that on
    /// the first call. After the wait, the item is placed over the servers that run this node's
    /// config.
    ///
    /// The servers of both configs may find the item stranded. So the side that wins a tiebreak
    /// waits for twice `CONFIG_SKEW_DELAY`, and the other side for four times that delay.
    pub(crate) fn try_inherit(&mut self, base: &mut LowerLayers, at: ItemRef) -> bool {
        let since = *self.table.item_mut(at).acquisition.stranded_since.get_or_insert(base.cx.now);
        self.assignment.poll_successor_configs(base, at);

        let now = base.cx.now;
        let has_waited_enough = now >= since + CONFIG_SKEW_DELAY * 4
            || (now >= since + CONFIG_SKEW_DELAY * 2
                && base.gossip.wins_config_tiebreak(&base.cx, &base.members));
        if !has_waited_enough {
            return false;
        }

        // The heir may not know of the skew: a server whose config lacks the heir does not answer it.
        // So the others take their turns afterwards.
        let me = base.cx.config.me;
        let turn = since + CONFIG_SKEW_DELAY * (8 + me as u32);
        let has_turn = now >= turn && !base.gossip.must_release_all(&base.cx, &base.members, me);
        self.is_heir(base, at, Heirs::SameConfig) || (has_turn && self.is_heir(base, at, Heirs::ThisServer))
    }

    /// Returns whether an item comes here if its system is placed over the `heirs`.
    fn is_heir(&mut self, base: &mut LowerLayers, at: ItemRef, heirs: Heirs) -> bool {
        let me = base.cx.config.me;
        let key = (at.system, heirs);
        if !self.assignment.heir_placements.contains_key(&key) {
            let mut usable = base.members.usable_servers(&base.cx, base.members.has_quorum);
            for (server, usable) in usable.iter_mut().enumerate() {
                *usable &= match heirs {
                    Heirs::SameConfig => !base.members.has_other_config(server),
                    Heirs::ThisServer => server == me,
                };
            }
            let placement = self.place_over(base, at.system, &usable);
            self.assignment.heir_placements.insert(key, placement);
        }
        self.assignment.heir_placements[&key].holders(at.item).contains(&me)
    }
}

impl Assignment {
    /// Returns whether an item belongs only to servers with another config, which may never take
    /// it.
    pub(crate) fn is_stranded_by_skew(&self, base: &LowerLayers, at: ItemRef) -> bool {
        if base.members.all_have_this_config() || base.cx.config.systems[at.system].kind != SystemKind::Shard
        {
            return false;
        }

        let holders = self.assigned_holders(base, at);
        !holders.is_empty() && holders.iter().all(|server| base.members.has_other_config(*server))
    }

    /// Returns whether this node may begin to inherit stranded items. While the config of a large
    /// cluster changes, most servers have another one, so nearly all items would look stranded to
    /// all of them.
    pub(crate) fn may_inherit(&self, base: &LowerLayers) -> bool {
        base.cx.now >= inheritance_start(&base.cx)
    }

    /// Returns whether an item is stranded, and this node may begin to inherit it.
    pub(crate) fn is_stranded(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.may_inherit(base) && self.is_stranded_by_skew(base, at)
    }

    /// Returns the items that may be stranded, if this node may begin to inherit them.
    pub(crate) fn stranded_items(&self, base: &LowerLayers) -> Vec<ItemRef> {
        let skewed = base.members.servers_with_other_config().filter(|_| self.may_inherit(base));
        skewed.flat_map(|server| self.assigned_to(server)).collect()
    }

    /// Asks the servers to which an item belongs for their config again. They report a change by
    /// themselves, but the report may be lost.
    pub(crate) fn poll_successor_configs(&self, base: &mut LowerLayers, at: ItemRef) {
        for server in self.assigned_holders(base, at).to_vec() {
            base.members.probe_config(&mut base.cx, server);
        }
        base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + CONFIG_SKEW_DELAY);
    }
}

/// Returns the time from which stranded items may be inherited; see [`Items::may_inherit`].
fn inheritance_start(cx: &Ctx) -> Time {
    if cx.can_be_overloaded() { cx.config_changed_at + CONFIG_SKEW_DELAY } else { Time::ZERO }
}
