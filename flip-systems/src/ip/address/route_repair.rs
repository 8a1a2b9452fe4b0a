//! Restores the routes and policy rules of items after another program has deleted them.
//!
//! The handler of netlink notifications calls this for each deletion, and for all routes after
//! notifications were lost. Each entry point returns the affected items, which the caller reports
//! to the core. The *mark* is the protocol number on this daemon's routes and rules.
//!
//! `item` is an index into `AddressState::items`.

use std::collections::BTreeSet;
use std::time::Duration;

use flip_core::config::IpRoute;
use netlink_packet_route::route::RouteMessage;
use netlink_packet_route::rule::RuleMessage;
use rustix::io::Errno;

use super::route_message::{
    RuleKey, describe_route, describe_rule, is_marked, route_key, route_message, rule_key, rule_message,
};
use crate::ip::AddressState;
use crate::linux::clock;
use crate::linux::netlink::Netlink;

/// The minimum time between two log lines about routes that other programs delete.
const ROUTE_LOSS_WARNING_INTERVAL: Duration = Duration::from_secs(10);

impl AddressState {
    /// Restores a route with our mark that another program has deleted. Returns the items that had
    /// lost it, for the caller to report to the core.
    pub(crate) fn on_route_deleted(&mut self, deleted: &RouteMessage) -> BTreeSet<usize> {
        let key = route_key(deleted);
        self.restore_matching_routes(|route| key.is_some() && route_key(route) == key, |_| false)
    }

    /// Like [`Self::on_route_deleted`], for a rule with any mark.
    pub(crate) fn on_rule_deleted(&mut self, deleted: &RuleMessage) -> BTreeSet<usize> {
        let key = rule_key(deleted);
        self.restore_matching_routes(|_| false, |rule| rule_key(rule) == key)
    }

    /// Restores all missing routes and rules, after notifications were lost. Returns the items that
    /// had lost any.
    pub(crate) fn restore_all_routes(&mut self) -> BTreeSet<usize> {
        self.restore_matching_routes(|_| true, |_| true)
    }

    /// Restores the matching routes and rules that are missing, and returns their items. A route is
    /// checked by adding it, because a dump of all routes is long on a router. Rules are dumped:
    /// they are few, and one without a priority would be added twice.
    fn restore_matching_routes(
        &mut self,
        matches_route: impl Fn(&RouteMessage) -> bool,
        matches_rule: impl Fn(&RuleMessage) -> bool,
    ) -> BTreeSet<usize> {
        let mut affected_items = BTreeSet::new();
        let mut own_rules = OwnRules::Unread;
        for item in 0..self.items.len() {
            if !self.items[item].present {
                continue;
            }

            for address_index in self.items[item].addresses.clone() {
                let Some(ifindex) = self.link_at(address_index).map(|link| link.index) else { continue };
                let mark = self.mark;
                let address = &self.addresses[address_index];
                let routes: Vec<_> = address
                    .all_routes()
                    .filter(|wanted| matches_route(&route_message(wanted, ifindex, mark)))
                    .cloned()
                    .collect();
                let rules: Vec<_> = address
                    .rules
                    .iter()
                    .map(|wanted| rule_message(wanted, address.net, mark))
                    .filter(&matches_rule)
                    .collect();

                for route in routes {
                    if let Some(lost) = self.restore_route(address_index, &route, ifindex) {
                        self.record_lost_route(item, &lost, &mut affected_items);
                    }
                }
                for rule in rules {
                    if let Some(lost) = self.restore_rule(rule, &mut own_rules) {
                        self.record_lost_route(item, &lost, &mut affected_items);
                    }
                }
            }
        }
        affected_items
    }

    /// Adds a route again. Returns its description if it was missing.
    fn restore_route(&mut self, address_index: usize, route: &IpRoute, ifindex: u32) -> Option<String> {
        let description = describe_route(&route_message(route, ifindex, self.mark));
        // EEXIST proves that the route was not lost. After any other result the core repairs the
        // item, and that repair reports a lasting error.
        let added = self.add_route_of(address_index, route, ifindex);
        let existed = added.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::EXIST));
        if existed { None } else { Some(description) }
    }

    /// Adds a rule again if it is missing, and returns its description in that case.
    fn restore_rule(&mut self, rule: RuleMessage, own_rules: &mut OwnRules) -> Option<String> {
        if !own_rules.lacks(&rule, &mut self.netlink, self.mark) {
            return None;
        }

        let description = describe_rule(&rule);
        // If this fails, the repair of the item reports the reason.
        let _ = self.netlink.add_rule(rule);
        Some(description)
    }

    fn record_lost_route(&mut self, item: usize, what: &str, items: &mut BTreeSet<usize>) {
        items.insert(item);

        let now = clock::now();
        let is_due = self.route_loss_warned_at.is_none_or(|at| now.since(at) >= ROUTE_LOSS_WARNING_INTERVAL);
        if is_due {
            self.route_loss_warned_at = Some(now);
            tracing::warn!(item = self.items[item].name, "another program deleted {what}: restoring it");
        }
    }
}

/// The rules that carry one mark, which are read from the kernel when they are first needed.
enum OwnRules {
    Unread,
    Read(Vec<RuleKey>),
    Unavailable,
}

impl OwnRules {
    /// Returns whether the kernel lacks a rule; false also if it cannot list them.
    fn lacks(&mut self, rule: &RuleMessage, netlink: &mut Netlink, mark: u8) -> bool {
        if matches!(self, Self::Unread) {
            *self = match netlink.rules() {
                Ok(rules) => Self::Read(
                    rules.iter().filter(|rule| is_marked(rule, &(mark..=mark))).map(rule_key).collect(),
                ),
                Err(_) => Self::Unavailable,
            };
        }

        match self {
            Self::Read(keys) => !keys.contains(&rule_key(rule)),
            Self::Unread | Self::Unavailable => false,
        }
    }
}
