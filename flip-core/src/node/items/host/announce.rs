//! Repeats the announcements (gratuitous ARP, unsolicited neighbour advertisements) of the
//! addresses that are active here.
//!
//! 1. An operator (`announce_now`) or an event in the cluster (`reannounce`) marks an item as due.
//! 2. The item loop calls `announce_if_due`, which starts the `announce` hook unless the address
//!    may be on another server too.
//! 3. In a handover, `stop_announcing` silences the item.

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::System;
use crate::interface::Effect;
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::host::HostNetwork;

impl Items {
    /// Schedules another announcement of the named item, or of all items that are active here, at
    /// an operator's request. Returns the message for the operator.
    pub(crate) fn announce_now(&mut self, base: &LowerLayers, name: Option<&str>) -> Result<String, String> {
        let found = match name {
            Some(name) => base.cx.items_called(name)?,
            None => base.cx.item_refs().collect(),
        };
        let mut here: Vec<_> =
            found.iter().copied().filter(|at| self.table.item(*at).state == ItemState::Active).collect();
        if let Some(name) = name
            && here.is_empty()
        {
            return Err(self.not_held_here_error(base, name, &found));
        }

        let no_arp_link = here.iter().find_map(|at| self.host.no_arp_link(base, *at));
        here.retain(|at| self.host.no_arp_link(base, *at).is_none());
        if here.is_empty()
            && let Some(name) = name
            && let Some(link) = no_arp_link
        {
            return Ok(format!("{name} was not announced: interface `{link}` does not use ARP or NDP"));
        }

        for at in &here {
            let announcement = &mut self.table.item_mut(*at).announcement;
            announcement.due = true;
            announcement.failures = 0;
            announcement.not_before = None;
            self.table.schedule(*at);
        }

        let me = &base.cx.config.my().id;
        Ok(match name {
            Some(name) => format!("{me} is announcing {name} again"),
            None => format!("{me} is announcing {} items again", here.len()),
        })
    }

    /// Returns the error for an item that is not here, with the servers that hold it.
    pub(crate) fn not_held_here_error(&self, base: &LowerLayers, name: &str, found: &[ItemRef]) -> String {
        let LowerLayers { cx, members, gossip, .. } = base;
        let me = &cx.config.my().id;
        let holders: Vec<_> = cx
            .others()
            .filter(|server| found.iter().any(|at| gossip.is_active_on(members, *server, cx.item_id(*at))))
            .map(|server| cx.config.servers[server].id.as_str())
            .collect();

        if holders.is_empty() {
            format!("{name} is not on {me}, and no live server reports holding it")
        } else {
            format!("{name} is not active on {me}: run this command on {}", holders.join(" and "))
        }
    }

    /// Announces an item again if it is here.
    pub(crate) fn reannounce(&mut self, base: &LowerLayers, id: ItemId) {
        if let Some(at) = base.cx.find_item(id) {
            self.schedule_announcement(base, at);
        }
    }

    /// Announces all items that are here again.
    pub(crate) fn reannounce_all(&mut self, base: &LowerLayers) {
        if base.cx.config.systems.iter().all(System::is_embedded) {
            return;
        }
        for at in self.table.not_in_standby.clone() {
            self.schedule_announcement(base, at);
        }
    }

    fn schedule_announcement(&mut self, base: &LowerLayers, at: ItemRef) {
        // The items of a program that embeds flip are no addresses.
        if self.table.item(at).state == ItemState::Active && !base.cx.config.systems[at.system].is_embedded()
        {
            self.table.item_mut(at).announcement.due = true;
            self.table.schedule(at);
        }
    }

    /// Starts the announcement of an item if one is due and allowed, or schedules it.
    pub(crate) fn announce_if_due(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let now = base.cx.now;
        let silent_until = self.silent_until(base, at);
        let has_neighbours = self.host.no_arp_link(base, at).is_none();

        // The item loop calls this only for an item that stays here. If its announcements were
        // stopped, for example for a handover that did not happen, it is announced again.
        let item = self.table.item_mut(at);
        let was_stopped = std::mem::take(&mut item.announcement.stopped);
        item.announcement.due = has_neighbours && (item.announcement.due || was_stopped);
        if !item.announcement.due {
            return;
        }

        // Three things delay an announcement: `silent_until`, the pause after a failed announcement
        // (`not_before`), and a running hook. The first two end at a known time, so they get a
        // timer.
        let not_before = item.announcement.not_before;
        if let Some(until) = silent_until.max(not_before)
            && until > now
        {
            base.cx.timers.set_earlier(NodeTimer::Item(at), until);
        }

        let is_allowed =
            silent_until.is_none() && item.hooks.running.is_none() && not_before.is_none_or(|end| end <= now);
        if !is_allowed {
            return;
        }
        // Only a limited number of announcements of one system run at a time.
        if !self.table.queue.has_free_announcement_slot(at.system) {
            return self.table.queue.wait_for_announcement_slot(at);
        }

        self.table.item_mut(at).announcement.due = false;
        base.cx.event(Event::Reannounced { item: at });
        self.call_hook(base, at, HookAction::Announce, Reason::HookDone);
    }

    /// Returns until when an item is not announced, because it may be on another server too.
    fn silent_until(&self, base: &LowerLayers, at: ItemRef) -> Option<Time> {
        // Announcements are suppressed just after this daemon has stalled, because the others may
        // have taken its items meanwhile.
        let suppressed_until = base.members.announcements_suppressed_until(&base.cx, base.cx.now);
        if suppressed_until.is_some() || self.table.item(at).has_transitioned {
            return suppressed_until;
        }

        // The item has not changed its state since the start, so an earlier run of this daemon left
        // it here. Another server may have taken it since, and gets the time to report that.
        base.members.startup_until(&base.cx, base.cx.now)
    }

    /// Stops the announcements of an item that another server is about to take. If this node
    /// announced it after the new holder, clients would come back to this host.
    pub(crate) fn stop_announcing(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let item = self.table.item_mut(at);
        if !item.announcement.stopped {
            item.announcement.stopped = true;
            base.cx.emit(Effect::StopAnnouncing { item: at });
        }
    }
}

impl HostNetwork {
    /// Records the interface without ARP or NDP that an item is `on`; `None` clears the record.
    pub(crate) fn on_no_arp_link(&mut self, base: &LowerLayers, at: ItemRef, on: Option<String>) {
        if let Some(interface) = on
            && base.cx.config.has_item(at)
        {
            self.no_arp_links.insert(at, interface);
        } else {
            self.no_arp_links.remove(&at);
        }
    }

    /// Returns the interface of an item, if announcements reach nobody there.
    pub(super) fn no_arp_link(&self, base: &LowerLayers, at: ItemRef) -> Option<&str> {
        // An item has no neighbours if the config puts all its addresses on `lo`.
        if !base.cx.has_neighbours(at) {
            return Some("lo");
        }
        self.no_arp_links.get(&at).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use crate::base::event::{Event, ItemState};
    use crate::base::id::ItemRef;
    use crate::base::limits;
    use crate::base::time::Time;
    use crate::config::{Interface, IpItem, ReleaseMechanism, SystemKind};
    use crate::interface::{Effect, Input, Output};
    use crate::io::{AddressResponder, Command, HookAction, HookCall};
    use crate::node::{Node, Start};
    use crate::testing;

    struct SingleNode {
        node: Node,
        now: Time,
        hooks: Vec<HookCall>,
        events: Vec<Event>,
        answers: Vec<Result<String, String>>,
    }

    impl SingleNode {
        /// Returns a node that holds this many addresses.
        fn new(items: usize) -> Self {
            Self::with(items, None)
        }

        /// Like [`SingleNode::new`]; each item has these addresses.
        fn with(items: usize, addresses: Option<IpItem>) -> Self {
            let mut config = testing::config("ab", "a");
            config.quorum = 1;
            config.systems[0].items = testing::items(items);
            config.systems[0].items.update_all(|item| item.ip = addresses.clone());
            config.systems[0].kind = SystemKind::Replicate;
            config.systems[0].release = ReleaseMechanism::Kernel;
            let now = Time::from_millis(1000);
            let node = Node::new(Arc::new(config), Start { generation: 1, seed: [5; 32], keys: None }, now);
            let (hooks, events, answers) = (Vec::new(), Vec::new(), Vec::new());
            let mut single = Self { node, now, hooks, events, answers };
            single.feed(Input::Timeout);
            assert_eq!(
                single.node.parts.items.table.local_state(ItemRef { system: 0, item: 0 }),
                ItemState::Standby
            );
            // No server answers, so the node takes its items when it has waited for long enough.
            let until = now + single.node.parts.base.cx.startup_grace();
            while let Some(due) = single.node.poll_timeout().filter(|due| *due <= until) {
                single.now = due;
                single.feed(Input::Timeout);
            }
            single.end();
            single
        }

        /// Passes an input to the node, and keeps the outputs that the tests look at.
        fn feed(&mut self, input: Input<'_>) {
            self.node.handle(input, self.now);
            while let Some(output) = self.node.poll_output() {
                match output {
                    Output::Hook(call) => self.hooks.push(call),
                    Output::Effect(Effect::Event(event)) => self.events.push(event),
                    Output::Response { result, .. } => {
                        self.answers.push(result.map_err(|failure| failure.message))
                    }
                    _ => {}
                }
            }
        }

        /// Ends all running hooks with success, and returns them.
        fn end(&mut self) -> Vec<(HookAction, usize)> {
            let mut ended = Vec::new();
            while let Some(call) = self.hooks.pop() {
                ended.push((call.action, call.item.item));
                self.feed(Input::HookDone { hook: call.id, result: Ok(()) });
                // With many items, steps wait for a timer.
                while self.hooks.is_empty() && self.node.poll_timeout() <= Some(self.now) {
                    self.feed(Input::Timeout);
                }
            }
            ended.sort_by_key(|(_, item)| *item);
            ended
        }

        fn announce(&mut self, item: Option<&str>) -> Result<String, String> {
            let command = Command::Announce { item: item.map(str::to_owned) };
            self.feed(Input::Command { request: 1, command });
            self.answers.pop().expect("an answer")
        }

        fn confirmed(&mut self, item: usize, answered: AddressResponder) -> Vec<Event> {
            self.events.clear();
            self.feed(Input::Confirmed { item: ItemRef { system: 0, item }, by: 1, answered });
            std::mem::take(&mut self.events)
        }
    }

    #[test]
    fn what_is_here_is_announced_on_demand() {
        let mut single = SingleNode::new(2);
        assert_eq!(single.announce(Some("1")), Ok("a is announcing 1 again".into()));
        assert_eq!(single.end(), [(HookAction::Announce, 1)]);
        assert_eq!(single.announce(None), Ok("a is announcing 2 items again".into()));
        assert_eq!(single.end(), [(HookAction::Announce, 0), (HookAction::Announce, 1)]);
        assert!(single.announce(Some("7")).unwrap_err().contains("no item 7"));
        single.feed(Input::Leave);
        single.end();
        let refused = single.announce(Some("0")).unwrap_err();
        assert_eq!(refused, "0 is not on a, and no live server reports holding it");
        assert_eq!(single.announce(None), Ok("a is announcing 0 items again".into()));
        assert_eq!(single.end(), []);
    }

    #[test]
    fn what_is_on_lo_is_not_announced() {
        let on = |interface| IpItem::parse("192.0.2.1", &Interface::of(interface)).unwrap();
        for (interface, expected, hooks) in [
            ("eth0", "a is announcing 0 again", 1),
            ("lo", "0 was not announced: interface `lo` does not use ARP or NDP", 0),
        ] {
            let mut single = SingleNode::with(1, Some(on(interface)));
            assert_eq!(single.announce(Some("0")), Ok(expected.into()));
            assert_eq!(single.hooks.len(), hooks);
            assert_eq!(single.node.status(single.now).items[0].announced.is_some(), hooks > 0);
        }
    }

    #[test]
    fn what_is_on_a_link_without_arp_is_not_announced() {
        let mut single = SingleNode::new(1);
        let item = ItemRef { system: 0, item: 0 };
        let link = |single: &SingleNode| {
            single.node.status(single.now).items[0].announced.clone().unwrap().no_arp_on
        };
        single.feed(Input::Quiet { item, on: Some("wg0".to_owned()) });
        assert_eq!(link(&single).as_deref(), Some("wg0"));
        let expected = "0 was not announced: interface `wg0` does not use ARP or NDP";
        assert_eq!(single.announce(Some("0")), Ok(expected.into()));
        assert_eq!(single.hooks.len(), 0);
        single.feed(Input::Quiet { item, on: None });
        assert_eq!(link(&single), None);
        assert_eq!(single.announce(Some("0")), Ok("a is announcing 0 again".into()));
    }

    #[test]
    fn of_many_items_some_are_announced_at_once_and_the_others_in_their_turn() {
        let many = 2 * limits::REANNOUNCE_BATCH_SIZE + 1;
        let mut single = SingleNode::new(many);
        single.announce(None).unwrap();
        single.feed(Input::Timeout);
        assert_eq!(single.hooks.len(), limits::REANNOUNCE_BATCH_SIZE);
        let first = single.hooks.remove(0);
        single.feed(Input::HookDone { hook: first.id, result: Ok(()) });
        assert_eq!(single.hooks.len(), limits::REANNOUNCE_BATCH_SIZE);
        let others: BTreeSet<_> = single.end().into_iter().map(|(_, item)| item).collect();
        assert!(others.len() == many - 1 && !others.contains(&first.item.item));
        assert_eq!(
            single.events.iter().filter(|event| matches!(event, Event::Reannounced { .. })).count(),
            many
        );
    }

    #[test]
    fn many_waiting_items_that_need_nothing_take_several_turns() {
        let many = 2 * limits::MAX_ITEMS_PER_TURN;
        let mut single = SingleNode::new(many);
        let waiting = |single: &SingleNode| single.node.parts.items.table.queue.waiting_count();
        let mut turns = 0..10;
        while waiting(&single) > 0 || single.node.poll_timeout() <= Some(single.now) {
            turns.next().expect("the node comes to rest");
            single.feed(Input::Timeout);
            single.end();
        }
        for item in 0..many {
            single.node.parts.items.table.queue.wait_for_announcement_slot(ItemRef { system: 0, item });
        }

        single.feed(Input::Timeout);
        assert_eq!(waiting(&single), limits::MAX_ITEMS_PER_TURN);

        single.feed(Input::Timeout);
        assert_eq!(waiting(&single), 0);
    }

    #[test]
    fn a_report_of_a_member_is_an_event_and_shown_in_the_status() {
        let mut single = SingleNode::new(2);
        let shown = |single: &SingleNode| single.node.status(single.now).items[0].announced.clone();
        let nothing = crate::report::status::AnnouncementStatus::default();
        assert_eq!(shown(&single), Some(nothing));
        let item = ItemRef { system: 0, item: 0 };
        let mac = [2, 0, 0, 0, 0, 7];
        let events = single.confirmed(0, AddressResponder::Other(mac));
        assert_eq!(events, [Event::AnsweredByOther { item, by: 1, mac }]);
        assert_eq!(single.confirmed(0, AddressResponder::Other(mac)).len(), 1, "and again");
        let status = shown(&single).unwrap();
        assert_eq!(status.other.as_deref(), Some("02:00:00:00:00:07"));
        assert_eq!((status.confirmed_by, status.seen_by.as_deref()), (None, Some("b")));
        let problems =
            |single: &SingleNode| single.node.status(single.now).problems().collect::<Vec<_>>().join("\n");
        let problem = "0 on a: another host answers for it (02:00:00:00:00:07): remove the duplicate address from that host";
        assert!(problems(&single).contains(problem), "{}", problems(&single));
        assert_eq!(single.confirmed(0, AddressResponder::Here), [Event::Confirmed { item, by: 1 }]);
        assert_eq!(single.confirmed(0, AddressResponder::Here), [], "nothing new");
        assert_eq!(shown(&single).unwrap().confirmed_by.as_deref(), Some("b"));
        assert!(!problems(&single).contains("another host"), "{}", problems(&single));
        // The MAC address of the item itself may be in use.
        let text = crate::config::describe_mac_conflict([0, 0, 0x5e, 0, 1, 51], [10, 0, 0, 254].into());
        single.feed(Input::SameMac { item, with: Some(text.clone()) });
        let same = &format!("0 on a: {text}");
        assert!(problems(&single).contains(same), "{}", problems(&single));
        single.feed(Input::SameMac { item, with: None });
        assert!(!problems(&single).contains(same), "{}", problems(&single));
        // After a conflict, this has to be confirmed anew. A conflict that is known stays.
        let conflict = |single: &mut SingleNode| {
            single.feed(Input::Conflict { item, with: "02:00:00:00:00:07".to_owned(), give_up: false });
        };
        conflict(&mut single);
        assert_eq!(shown(&single).unwrap().confirmed_by, None);
        single.confirmed(0, AddressResponder::Other(mac));
        conflict(&mut single);
        assert!(problems(&single).contains(problem), "{}", problems(&single));
        assert_eq!(single.confirmed(0, AddressResponder::Here), [Event::Confirmed { item, by: 1 }]);
        // Reports about unknown items or from unknown servers are ignored.
        single.feed(Input::Confirmed {
            item: ItemRef { system: 9, item: 0 },
            by: 1,
            answered: AddressResponder::Here,
        });
        single.feed(Input::Confirmed { item, by: 99, answered: AddressResponder::Here });
        // After another announcement, a member has to confirm the item again.
        single.announce(Some("0")).unwrap();
        assert_eq!(shown(&single).unwrap().confirmed_by, None);
        single.end();
        single.confirmed(0, AddressResponder::Here);
        single.feed(Input::Leave);
        assert_eq!(single.end().len(), 2);
        assert_eq!(single.node.parts.items.table.local_state(item), ItemState::Standby);
        assert_eq!(single.confirmed(0, AddressResponder::Here), [], "it is not here any more");
        assert_eq!(shown(&single), None);
    }
}
