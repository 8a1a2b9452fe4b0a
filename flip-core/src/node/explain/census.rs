//! Sorts the items into classes, so that an answer about thousands of them need not examine each.
//!
//! An item is *regular* if it has no settings that concern placement, nothing is wrong with it, and
//! at most one server reports it. The regular items that agree in their system, policy, assigned
//! server, reporting server and state form a *class*. All that the status says of one of them is
//! true of the others, except for names and times. So only the first of each class is *examined*,
//! with all irregular items.

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, ItemProperty};
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;

/// The classes of a node's items at one moment.
pub(super) struct Census {
    /// By system, then by item.
    rows: Vec<Vec<Row>>,
    classes: Vec<Class>,
    /// The irregular items and the first of each class, in listed order.
    examined: Vec<ItemRef>,
}

pub(super) struct Class {
    pub(super) first: ItemRef,
    pub(super) len: usize,
}

#[derive(Clone, Copy)]
enum Row {
    /// No server has been found to report the item so far.
    Unreported,
    /// One server reports it, and since then.
    Reported {
        report: Report,
        since: Time,
    },
    Regular {
        class: u32,
        since: Time,
    },
    Irregular,
}

/// The state of an item on a server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Report {
    server: u32,
    state: ItemState,
}

/// The properties that the items of a class share, besides their system.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ClassKey {
    report: Option<Report>,
    assigned: Option<usize>,
    policy: IsolationPolicy,
}

impl Census {
    pub(super) fn examined(&self) -> &[ItemRef] {
        &self.examined
    }

    /// Returns the class of an item, and since when it has had its state; none if it is irregular.
    pub(super) fn class_of(&self, at: ItemRef) -> Option<(&Class, Time)> {
        let Row::Regular { class, since } = self.rows[at.system][at.item] else { return None };
        Some((&self.classes[class as usize], since))
    }

    /// Returns the examined item that stands for an item.
    pub(super) fn representative(&self, at: ItemRef) -> ItemRef {
        self.class_of(at).map_or(at, |(class, _)| class.first)
    }

    /// Returns for how many items an examined one stands.
    pub(super) fn weight(&self, at: ItemRef) -> usize {
        self.class_of(at).map_or(1, |(class, _)| class.len)
    }
}

impl Observer<'_> {
    pub(super) fn census(&self) -> Census {
        let config = &self.base.cx.config;
        let mut rows = self.reported_rows();
        for at in self.items_with_remarks() {
            rows[at.system][at.item] = Row::Irregular;
        }

        let (mut classes, mut examined) = (Vec::<Class>::new(), Vec::new());
        for (system, (spec, rows)) in config.systems.iter().zip(&mut rows).enumerate() {
            let mut numbers: SortedMap<ClassKey, usize> = SortedMap::new();
            for (item, (definition, row)) in spec.items.iter().zip(rows).enumerate() {
                let at = ItemRef { system, item };
                let assigned = self.items.assignment.assigned_holders(self.base, at);
                let (report, since) = match *row {
                    Row::Unreported if assigned.len() <= 1 => (None, Time::ZERO),
                    Row::Reported { report, since } if assigned.len() <= 1 => (Some(report), since),
                    _ => {
                        examined.push(at);
                        continue;
                    }
                };

                let policy = definition.policy.isolated;
                let key = ClassKey { report, assigned: assigned.first().copied(), policy };
                let class = *numbers.entry(key).or_insert_with(|| {
                    examined.push(at);
                    classes.push(Class { first: at, len: 0 });
                    classes.len() - 1
                });
                classes[class].len += 1;
                *row = Row::Regular { class: class as u32, since };
            }
        }
        Census { rows, classes, examined }
    }

    /// Returns a row for each item, by what this server has, and what the others report.
    fn reported_rows(&self) -> Vec<Vec<Row>> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut rows: Vec<_> =
            cx.config.systems.iter().map(|spec| vec![Row::Unreported; spec.items.len()]).collect();
        let mut report = |at: ItemRef, server: usize, (state, since): (ItemState, Time), is_well: bool| {
            let row = &mut rows[at.system][at.item];
            let report = Report { server: server as u32, state };
            let is_alone = is_well && matches!(row, Row::Unreported);
            *row = if is_alone { Row::Reported { report, since } } else { Row::Irregular };
        };

        for server in cx.others().filter(|server| members.view.is_live(*server)) {
            let held = gossip.current_facts(members, server).into_iter().flat_map(|facts| &facts.held);
            for (id, state) in held {
                let Some(at) = cx.find_item(*id) else { continue };
                report(at, server, *state, true);
            }
        }

        for &at in &self.items.table.with_local_state {
            let item = self.items.table.item(at);
            let has_remark =
                item.hooks.error.is_some() || self.items.table.monitor_fault(self.base, at).is_some();
            if has_remark || item.state != ItemState::Standby {
                report(at, cx.config.me, (item.state, item.since), !has_remark);
            }
        }
        rows
    }

    /// Returns the items that differ from the others by their settings, or by something
    /// that is known of them.
    fn items_with_remarks(&self) -> impl Iterator<Item = ItemRef> {
        let LowerLayers { cx, gossip, leases, .. } = self.base;
        let properties = [ItemProperty::Constrained, ItemProperty::Addressed, ItemProperty::Retired];
        let by_settings = properties.into_iter().flat_map(|property| cx.config.items_with(property));

        let problems =
            (0..cx.config.servers.len()).flat_map(|server| self.reported_problems(server).into_keys());
        let with_problem = problems
            .filter_map(|subject| subject.split_once('/').map(|(system, item)| ItemId::of(system, item)));
        let in_use = leases.commands.keys().chain(gossip.draining_connections.keys()).copied();
        let external = Vec::from_iter(self.items.host.host_item_owners(self.base).items());
        let ids = with_problem.chain(gossip.unclean_items()).chain(in_use).chain(external);

        let by_health = cx.config.checked_items().chain(self.items.fitness.items_with_faults(self.base));
        let noted = self.items.host.items_without_arp().chain(ids.filter_map(|id| cx.find_item(id)));
        by_settings.chain(by_health).chain(noted)
    }
}
