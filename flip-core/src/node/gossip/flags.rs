//! Stores and spreads the two kinds of *flags* (`marks` on the wire):
//!
//! - *Drained*, of a server: an operator keeps items away from it.
//! - *Unclean*, of an item on a server: the item could not be released there, so no other server
//!   may take it.
//!
//! All servers keep all flags on their disks, and any server may change any flag. Each change
//! raises the flag's version, and the highest version wins. So a cleared flag stays in the store,
//! where it overrides older copies. A change is sent to all servers three times, and the periodic
//! comparison of digests repairs what is still lost.
//!
//! The version of a drained flag is at least the wall clock in seconds. So of two commands on
//! servers that have not heard of each other's, the later one wins. An unclean flag only counts its
//! changes, because a confirmation must not clear a failure that the operator has not seen.
//!
//! An unclean flag of a script's item outlives the item's removal, because another item may have got
//! its resources. It is kept for as long as the server remembers the item's definition.
//!
//! A flag names its server by its short id, which may change with the config.

use std::collections::BTreeSet;

use crate::base::event::{Event, ItemState};
use crate::base::hash::finalize_u64;
use crate::base::id::{ItemId, ShortId};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::config::index_map::IndexMap;
use crate::interface::StateWrite;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::wire::message::{Flag, Message};
use crate::wire::stored::StoredFlags;

/// All flags.
#[derive(Debug, Default)]
pub(crate) struct FlagStore {
    by_subject: SortedMap<FlagSubject, FlagValue>,
    /// The items that are unclean on any server. This is an index of `by_subject`, because the
    /// placement looks up every item.
    unclean: BTreeSet<u64>,
    /// Number of times that the flags are still to be sent again.
    retransmits_left: u32,
    /// True if the flags on the disk are out of date.
    dirty: bool,
}

/// The server or item that a flag is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FlagSubject {
    /// The server's short id.
    server: u16,
    /// The item of an unclean flag; none for the drained flag.
    item: Option<u64>,
}

/// The value of a flag. Of two values the higher version wins, and then the one that is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct FlagValue {
    version: u32,
    set: bool,
}

impl Gossip {
    /// Sets or clears a flag, and sends it to all servers. With an `item`, it is that item's
    /// unclean flag on the server. Without one, it is the server's drained flag.
    pub(crate) fn set_flag(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        server: usize,
        item: Option<ItemId>,
        set: bool,
    ) {
        let server = cx.config.servers[server].short.0;
        let item = item.map(|id| id.0);
        let version =
            self.flags.by_subject.get(&FlagSubject { server, item }).map_or(0, |value| value.version);
        // A clock that does not fit is ignored, because no version could follow the highest one.
        let clock = if item.is_none() { u32::try_from(cx.wall_clock_seconds()).unwrap_or(0) } else { 0 };
        let flag = Flag { server, item, version: version.saturating_add(1).max(clock), set };

        self.flags.retransmits_left = 2;
        self.merge_flags(cx, &[flag]);
        self.send_flags(cx, members);
    }

    /// Sends all flags to the servers that are up, and schedules the next repetition.
    pub(crate) fn send_flags(&mut self, cx: &mut Ctx, members: &Membership) {
        let all = self.flags.all();
        for to in members.up_others(cx) {
            for part in all.chunks(limits::FLAGS_PER_DATAGRAM) {
                cx.send(to, &Message::Marks(part.to_vec()));
            }
        }

        if self.flags.retransmits_left > 0 {
            self.flags.retransmits_left -= 1;
            cx.timers.set(NodeTimer::Flags, cx.now + limits::BROADCAST_RETRANSMIT_INTERVAL);
        }
    }

    /// Handles the flags of another server.
    pub(crate) fn on_flags(&mut self, cx: &mut Ctx, members: &Membership, from: usize, mut flags: Vec<Flag>) {
        // A short id may mean another server in the sender's config. Such flags are dropped, and
        // the comparison of digests brings them again once the configs are equal.
        flags.retain(|flag| !members.is_ambiguous(cx, from, flag.server));
        self.merge_flags(cx, &flags);
    }

    /// Merges flags, and reports those that change. Ignores servers and items that this node does
    /// not know.
    fn merge_flags(&mut self, cx: &mut Ctx, flags: &[Flag]) {
        for flag in flags {
            let Some(server) = cx.config.server_index(ShortId(flag.server)) else { continue };
            if flag.item.is_some_and(|id| !keeps_flags_of(cx, ItemId(id))) {
                continue;
            }

            // A new version is stored even if the value stays. Otherwise this server would come
            // back from a restart with a version that an older change can beat.
            self.flags.dirty |= self.flags.is_newer(flag);
            let has_changed = self.flags.merge(flag);
            if !has_changed {
                continue;
            }
            cx.changes.needs_placement = true;

            match flag.item.map(|id| cx.find_item(ItemId(id))) {
                None => cx.event(Event::Drained { server, drained: flag.set }),
                // An event can only name an item of the config.
                Some(None) => {}
                Some(Some(at)) => {
                    cx.event(Event::Unclean { server, item: at, unclean: flag.set });
                    if server == cx.config.me && !flag.set {
                        // The item layer has to learn that the item counts as released here.
                        cx.changes.confirmed.push(at);
                    }
                }
            }
        }
    }

    /// True while an operator keeps items away from a server.
    pub(crate) fn is_drained(&self, cx: &Ctx, server: usize) -> bool {
        self.flags.is_set(cx.config.servers[server].short.0, None)
    }

    /// Returns the server on which an item may still be, though it should not. Until that is
    /// settled, no other server may take it.
    pub(crate) fn unclean_on(&self, cx: &Ctx, item: ItemId) -> Option<usize> {
        if !self.flags.unclean.contains(&item.0) {
            return None;
        }
        cx.config.servers.iter().position(|server| self.flags.is_set(server.short.0, Some(item.0)))
    }

    /// Returns the live server on which an item is unclean without a flag, because the watchdog is
    /// armed for it (R17).
    pub(crate) fn awaits_reset_on(&self, cx: &Ctx, members: &Membership, item: ItemId) -> Option<usize> {
        let at = cx.find_item(item)?;
        if !cx.config.item_at(at).needs_watchdog || self.unclean_on(cx, item).is_some() {
            return None;
        }

        let others = self.other_reporters(cx, item).filter(|server| members.view.is_up(*server));
        let is_unclean = |server: &usize| self.last_reported_state(*server, item) == Some(ItemState::Unclean);
        others.chain([cx.config.me]).find(is_unclean)
    }

    /// Returns the server on which an item is unclean, with a flag or without.
    pub(crate) fn failed_stop_on(&self, cx: &Ctx, members: &Membership, item: ItemId) -> Option<usize> {
        self.unclean_on(cx, item).or_else(|| self.awaits_reset_on(cx, members, item))
    }

    /// Returns the items that may still be on some server, though they should not.
    pub(crate) fn unclean_items(&self) -> impl Iterator<Item = ItemId> {
        self.flags.unclean.iter().copied().map(ItemId)
    }

    /// Returns whether any item may still be on a server, though it should not.
    pub(crate) fn has_unclean_item(&self, cx: &Ctx, server: usize) -> bool {
        let short = cx.config.servers[server].short.0;
        self.flags.unclean.iter().any(|item| self.flags.is_set(short, Some(*item)))
    }

    /// Restores the last content of `StateWrite::Flags` from an earlier generation, except for
    /// flags of servers and items that this node does not know.
    pub(crate) fn load_flags(&mut self, cx: &Ctx, stored: &StoredFlags) {
        for flag in &stored.0 {
            let is_known = cx.config.server_index(ShortId(flag.server)).is_some()
                && flag.item.is_none_or(|item| keeps_flags_of(cx, ItemId(item)));
            if is_known {
                self.flags.merge(flag);
            }
        }
    }

    /// Stores the flags if the current input has changed any: one write for all changes.
    pub(crate) fn store_flags(&mut self, cx: &mut Ctx) {
        if std::mem::take(&mut self.flags.dirty) {
            cx.emit(StateWrite::Flags(StoredFlags(self.flags.all())));
        }
    }

    /// Sets the drained flag of a server. Returns the answer for the operator.
    pub(crate) fn drain(&mut self, cx: &mut Ctx, members: &Membership, id: &str) -> Result<String, String> {
        let server = cx.config.server_called(id)?;
        let was_drained = self.is_drained(cx, server);

        // As in `undrain`, the version is raised even if the value stays.
        self.set_flag(cx, members, server, None, true);
        if was_drained {
            Ok(format!("{id} is already drained"))
        } else if cx.config.rules.drained_as_last_resort {
            Ok(format!(
                "{id} is drained: until you run `flip undrain {id}`, it holds only items that no other \
                 server can"
            ))
        } else {
            Ok(format!(
                "{id} is drained: its items move to other servers, and it receives no items until you run \
                 `flip undrain {id}`"
            ))
        }
    }

    /// Clears the drained flag of a server. Returns the answer for the operator.
    pub(crate) fn undrain(&mut self, cx: &mut Ctx, members: &Membership, id: &str) -> Result<String, String> {
        let server = cx.config.server_called(id)?;
        let was_drained = self.is_drained(cx, server);

        // A server that is down may have "drained" on its disk, so an undrain always raises the
        // version.
        self.set_flag(cx, members, server, None, false);
        if was_drained {
            Ok(format!("{id} is eligible for items again"))
        } else {
            Ok(format!("{id} is not drained"))
        }
    }

    /// Clears all unclean flags of an item, because an operator made sure that it is released.
    /// Returns the answer for the operator.
    pub(crate) fn confirm_released(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        name: &str,
    ) -> Result<String, String> {
        let mut found: Vec<_> = cx.definitions.formerly_called(name).collect();
        match cx.items_called(name) {
            Ok(items) => found.extend(items.into_iter().map(|at| cx.item_id(at))),
            Err(why) if found.is_empty() => return Err(why),
            Err(_) => {}
        }
        if found.iter().all(|id| self.failed_stop_on(cx, members, *id).is_none()) {
            return Err(format!("{name} is not marked unclean; nothing to confirm"));
        }

        for id in &found {
            // A holder learns of this from the end of its flag, so it needs one.
            if let Some(server) = self.awaits_reset_on(cx, members, *id) {
                self.set_flag(cx, members, server, Some(*id), true);
            }
            while let Some(server) = self.unclean_on(cx, *id) {
                self.set_flag(cx, members, server, Some(*id), false);
            }
        }
        Ok(format!("{name} is marked as released; another server can now take it over"))
    }
}

impl FlagStore {
    fn is_set(&self, server: u16, item: Option<u64>) -> bool {
        self.by_subject.get(&FlagSubject { server, item }).is_some_and(|value| value.set)
    }

    /// Returns whether a flag would replace the known one.
    fn is_newer(&self, flag: &Flag) -> bool {
        let known = self
            .by_subject
            .get(&FlagSubject { server: flag.server, item: flag.item })
            .copied()
            .unwrap_or_default();
        FlagValue { version: flag.version, set: flag.set } > known
    }

    /// Merges a flag, unless a newer version is known. Returns true if this changes its value.
    pub(crate) fn merge(&mut self, flag: &Flag) -> bool {
        if !self.is_newer(flag) {
            return false;
        }

        let was_set = self.is_set(flag.server, flag.item);
        let subject = FlagSubject { server: flag.server, item: flag.item };
        self.by_subject.insert(subject, FlagValue { version: flag.version, set: flag.set });
        if flag.set == was_set {
            return false;
        }

        if let Some(item) = flag.item {
            if is_unclean_anywhere(&self.by_subject, item) {
                self.unclean.insert(item);
            } else {
                self.unclean.remove(&item);
            }
        }
        true
    }

    /// Returns all flags as they are sent and stored.
    pub(crate) fn all(&self) -> Vec<Flag> {
        let flags = self.by_subject.iter();
        flags
            .map(|(&FlagSubject { server, item }, &FlagValue { version, set })| Flag {
                server,
                item,
                version,
                set,
            })
            .collect()
    }

    /// Gives the flags the short ids of another config.
    pub(crate) fn renumber(&mut self, to: &IndexMap) {
        if !to.changes_short_ids() {
            return;
        }

        let mut of_dropped_servers = Vec::new();
        for (subject, value) in std::mem::take(&mut self.by_subject) {
            match to.short_id(ShortId(subject.server)) {
                Some(short) => {
                    self.by_subject.insert(FlagSubject { server: short.0, ..subject }, value);
                }
                None if value.set => of_dropped_servers.push((subject, value.version)),
                None => {}
            }
        }

        // These flags belong to removed servers whose short ids now stand for other servers. Nodes
        // with the previous config still send them, so the new owner's flag gets a higher version,
        // which overrides them.
        for (subject, version) in of_dropped_servers {
            let own = self.by_subject.entry(subject).or_default();
            own.version = version.saturating_add(1).max(own.version);
        }
        self.dirty |= !self.by_subject.is_empty();
    }

    /// Forgets the flags of servers and items that are not `known`.
    pub(crate) fn retain(&mut self, known: impl Fn(ShortId, Option<ItemId>) -> bool) {
        let count = self.by_subject.len();
        self.by_subject.retain(|subject, _| known(ShortId(subject.server), subject.item.map(ItemId)));

        // On the disk, they would apply again after a restart, if their server has returned.
        self.dirty |= self.by_subject.len() < count;
        self.unclean.retain(|item| is_unclean_anywhere(&self.by_subject, *item));
    }

    /// Returns a hash of all flags, to compare them with those of other servers.
    pub(crate) fn digest(&self, cx: &Ctx) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip marks v1");
        for (FlagSubject { server, item }, FlagValue { version, set }) in &self.by_subject {
            // Servers forget a removed item at different times.
            if !set && item.is_some_and(|item| cx.find_item(ItemId(item)).is_none()) {
                continue;
            }
            hasher.update(&server.to_be_bytes());
            hasher.update(&item.unwrap_or_default().to_be_bytes());
            hasher.update(&[u8::from(item.is_some()), u8::from(*set)]);
            hasher.update(&version.to_be_bytes());
        }
        finalize_u64(&hasher)
    }
}

/// Returns whether this node keeps the unclean flags of an item.
pub(super) fn keeps_flags_of(cx: &Ctx, item: ItemId) -> bool {
    cx.item_index.find(item).is_some() || cx.definitions.has_ended_definition(item)
}

/// Returns whether the unclean flag of an item is set for any server.
fn is_unclean_anywhere(flags: &SortedMap<FlagSubject, FlagValue>, item: u64) -> bool {
    flags.iter().any(|(subject, value)| subject.item == Some(item) && value.set)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::time::Time;
    use crate::config::{Config, Server};
    use crate::interface::{Input, Output, StateWrite};
    use crate::io::Command;
    use crate::node::{Node, Start};
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    fn config(ids: &[&str]) -> Config {
        let mut config = testing::config("a", "a");
        let model = config.my().clone();
        let shorts = ShortId::of_all(ids.iter().copied());
        let servers =
            ids.iter().zip(shorts).map(|(id, short)| Server { id: (*id).into(), short, ..model.clone() });
        config.servers = Vec::from_iter(servers).into();
        config
    }

    fn drained(server: &Server) -> Flag {
        Flag { server: server.short.0, item: None, version: 1, set: true }
    }

    #[test]
    fn a_flag_stays_with_its_server_when_short_ids_change() {
        let (both, second) = (config(&["web326", "web866"]), config(&["web866"]));
        let short = second.my().short.0;
        assert_eq!(both.servers[0].short.0, short);

        let mut flags = FlagStore::default();
        flags.merge(&drained(&both.servers[1]));
        flags.renumber(&IndexMap::new(&both, &second));
        assert!(flags.is_set(short, None));

        flags.renumber(&IndexMap::new(&second, &both));
        assert!(flags.is_set(both.servers[1].short.0, None));
        assert!(!flags.is_set(short, None));
    }

    #[test]
    fn the_flag_of_a_removed_server_does_not_pass_on_with_its_short_id() {
        let (both, second) = (config(&["web326", "web866"]), config(&["web866"]));
        let flag = drained(&both.servers[0]);

        let mut flags = FlagStore::default();
        flags.merge(&flag);
        flags.renumber(&IndexMap::new(&both, &second));
        flags.merge(&flag);

        assert!(!flags.is_set(second.my().short.0, None));
    }

    #[test]
    fn the_later_command_wins_although_its_server_has_missed_the_earlier_one() {
        let set_drained = |cluster: &mut TestCluster, node: usize, is_drained: bool| {
            let server = "c".to_owned();
            let command = if is_drained { Command::Drain { server } } else { Command::Undrain { server } };
            cluster.ask(node, command);
            cluster.run(MS(3000));
        };

        for (at_first, later) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut cluster =
                TestCluster::new("abc", |config| config.systems[0].items.edit(0).checks.clear());
            cluster.run(MS(1000));
            if at_first {
                set_drained(&mut cluster, 0, true);
            }

            cluster.cut_off(&[2]);
            set_drained(&mut cluster, 2, !later);
            set_drained(&mut cluster, 0, later);
            cluster.reconnect(2);
            cluster.run(MS(20_000));

            for node in cluster.nodes() {
                let base = &node.parts.base;
                assert_eq!(base.gossip.is_drained(&base.cx, 2), later, "drained at first: {at_first}");
            }
        }
    }

    #[test]
    fn the_drain_of_a_removed_server_does_not_return_from_a_disk() {
        let mut cluster = TestCluster::new("abc", |config| config.systems[0].items.edit(0).checks.clear());
        let add = r#"[{"set_server": {"id": "d", "value": {"ip": "10.0.0.4"}}}]"#;
        cluster.run(MS(5000));
        cluster.edit(0, add);
        cluster.ask(0, Command::Drain { server: "d".to_owned() });
        cluster.run(MS(5000));

        for edit in [r#"[{"remove_server": {"id": "d"}}]"#, add] {
            cluster.edit(0, edit);
            cluster.run(MS(60_000));
        }
        cluster.kill(1);
        cluster.start(1);
        cluster.run(MS(20_000));

        for node in cluster.nodes() {
            let base = &node.parts.base;
            assert!(!base.gossip.is_drained(&base.cx, base.cx.config.server_called("d").unwrap()));
        }
    }

    #[test]
    fn an_undrain_that_only_raises_the_version_is_stored() {
        let now = Time::from_millis(1000);
        let start = Start { generation: 1, seed: [5; 32], keys: None };
        let mut node = Node::new(Arc::new(testing::config("a", "a")), start, now);

        node.handle(Input::Command { request: 1, command: Command::Undrain { server: "a".into() } }, now);

        let stored = std::iter::from_fn(|| node.poll_output()).find_map(|output| match output {
            Output::Store(StateWrite::Flags(flags)) => Some(flags.0),
            _ => None,
        });
        let stored = stored.expect("the flags are written");
        assert_eq!((stored[0].version, stored[0].set), (1, false));
    }
}
