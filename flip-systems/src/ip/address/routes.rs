//! Routes and rules that exist only together with their address.
//!
//! The config may give an address routes and policy rules. They are added after the address and
//! deleted with it. The module `route_repair` restores them if another program deletes them.
//!
//! Each route and rule carries the daemon's *mark* as its protocol number
//! (`ip route show proto 102`). So flip never deletes those of other programs, and a restarted
//! daemon finds what its previous run left behind.
//!
//! A *prefix route* is the route to the address's own network. `sync_prefix_routes` adds it where
//! the host has no address of its own in that network.
//!
//! `item` is an index into `AddressState::items`.

use std::io;
use std::net::IpAddr;

use flip_core::config::IpRoute;
use netlink_packet_route::route::RouteFlags;
use rustix::io::Errno;

use super::AddressOwner;
use super::route_message::{
    ANY_LINK, RT_TABLE_MAIN, RouteKey, RuleKey, is_marked, lookup_ifindex, route_key, route_message,
    rule_key, rule_message,
};
use crate::ip::AddressState;
use crate::ip::tcp::drain::hidden_address;
use crate::linux::interfaces::{has_subnet, is_link_local};

/// A route that the address `address_index` needs, with the link of that address.
struct PendingRoute {
    address_index: usize,
    route: IpRoute,
    ifindex: u32,
}

impl AddressState {
    /// Adds the routes and rules of an item that is here. Its existing ones are replaced.
    pub(crate) fn add_routes(&mut self, item: usize) -> Result<(), String> {
        let address_indexes = self.items[item].addresses.clone();
        let mut routes = Vec::new();
        for address_index in address_indexes.clone() {
            // The kernel may have dropped the prefix route, as it does when a link goes down.
            // Clearing the flag makes `sync_prefix_routes` add the route again.
            self.addresses[address_index].has_prefix_route = false;
            let Some(ifindex) = self.link_at(address_index).map(|link| link.index) else { continue };
            for route in &self.addresses[address_index].routes {
                routes.push(PendingRoute { address_index, route: route.clone(), ifindex });
            }
        }

        // Adding a route fails if it exists, so flip's earlier copy is deleted first.
        for PendingRoute { route, ifindex, .. } in &routes {
            let message = route_message(route, lookup_ifindex(route.via, *ifindex), self.mark);
            self.netlink.delete_route(message).map_err(|error| explain_add_error(route, &error))?;
        }

        // A gateway may be reachable only through a prefix route.
        self.sync_prefix_routes(address_indexes.clone());
        self.add_pending_routes(routes)?;

        for address_index in address_indexes {
            self.replace_rules(address_index)?;
        }
        Ok(())
    }

    /// Adds routes, in as many rounds as they need: one route may make the gateway of another
    /// reachable.
    fn add_pending_routes(&mut self, mut routes: Vec<PendingRoute>) -> Result<(), String> {
        while !routes.is_empty() {
            let before = routes.len();
            let mut unreachable = None;
            for pending in std::mem::take(&mut routes) {
                match self.add_route_of(pending.address_index, &pending.route, pending.ifindex) {
                    Ok(()) => {}
                    Err(error) if is_unreachable(&error) => {
                        unreachable.get_or_insert(explain_add_error(&pending.route, &error));
                        routes.push(pending);
                    }
                    Err(error) => return Err(explain_add_error(&pending.route, &error)),
                }
            }

            if routes.len() == before
                && let Some(error) = unreachable
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Adds a route of an address. If the kernel finds no way to the gateway on the address's link,
    /// there is one more attempt: with the flag `onlink` if the gateway has to be on that link, and
    /// otherwise on whichever link reaches the gateway.
    pub(super) fn add_route_of(
        &mut self,
        address_index: usize,
        wanted: &IpRoute,
        ifindex: u32,
    ) -> io::Result<()> {
        let mut message = route_message(wanted, ifindex, self.mark);
        match self.netlink.add_route(message.clone()) {
            Err(error)
                if is_unreachable(&error) && self.is_gateway_on_link(address_index, wanted.via, ifindex) =>
            {
                message.header.flags |= RouteFlags::Onlink;
                self.netlink.add_route(message)
            }
            Err(error) if is_unreachable(&error) => {
                // `lookup_ifindex` leaves the link open, unless the gateway is link-local.
                self.netlink.add_route(route_message(wanted, lookup_ifindex(wanted.via, ifindex), self.mark))
            }
            added => added,
        }
    }

    /// Returns whether a gateway must be on the link itself: it is in the network of the address,
    /// or the host has no network there in which it could be.
    fn is_gateway_on_link(&mut self, address_index: usize, via: Option<IpAddr>, ifindex: u32) -> bool {
        let Some(via) = via else { return false };
        if self.addresses[address_index].net.contains(&via) {
            return true;
        }

        let Ok(kernel_entries) = self.load_addresses() else { return false };
        let host_has_network = kernel_entries.iter().any(|entry| {
            entry.ifindex == ifindex
                && entry.owner == AddressOwner::Host
                && entry.net.addr().is_ipv4() == via.is_ipv4()
                && has_subnet(entry.net)
                && !is_link_local(entry.net.addr())
        });
        !host_has_network
    }

    fn replace_rules(&mut self, address_index: usize) -> Result<(), String> {
        let net = self.addresses[address_index].net;
        for rule in &self.addresses[address_index].rules {
            let message = rule_message(rule, net, self.mark);
            // The rule is deleted first, because the kernel would add a rule without a priority
            // twice.
            let deleted = self.netlink.delete_rule(message.clone());
            deleted.and_then(|()| self.netlink.add_rule(message)).map_err(|error| {
                format!("cannot add the routing rule for {} to table {}: {error}", net.addr(), rule.table)
            })?;
        }
        Ok(())
    }

    /// Deletes the routes and rules of an item. The address itself is already gone, and with it the
    /// routes that had it as their source.
    pub(crate) fn delete_routes(&mut self, item: usize) {
        for address_index in self.items[item].addresses.clone() {
            let ifindex = self.link_at(address_index).map(|link| link.index);
            let address = &self.addresses[address_index];
            for rule in &address.rules {
                if let Err(error) = self.netlink.delete_rule(rule_message(rule, address.net, self.mark)) {
                    tracing::warn!(%error, "cannot delete a routing rule for {}", address.net.addr());
                }
            }

            for route in address.all_routes() {
                let ifindex = match ifindex {
                    Some(ifindex) => lookup_ifindex(route.via, ifindex),
                    // A route over another link outlasts the link of the address.
                    None if route.via.is_some() => ANY_LINK,
                    // A route without a gateway has vanished with its link.
                    None => continue,
                };
                if let Err(error) = self.netlink.delete_route(route_message(route, ifindex, self.mark)) {
                    tracing::warn!(%error, "cannot delete a route for {}", address.net.addr());
                }
            }
            self.addresses[address_index].has_prefix_route = false;
        }
    }

    /// Deletes the routes and rules of a previous run, unless they belong to items whose addresses
    /// were kept.
    pub(crate) fn remove_leftover_routes(&mut self) -> io::Result<()> {
        let mut routes: Vec<RouteKey> = Vec::new();
        let mut rules: Vec<RuleKey> = Vec::new();
        for managed in self.items.iter().filter(|managed| managed.present) {
            for address in &self.addresses[managed.addresses.clone()] {
                let Some(ifindex) = self.link_of(address).map(|link| link.index) else { continue };
                let wanted = address.routes.iter().chain(&address.prefix_route);
                routes
                    .extend(wanted.filter_map(|route| route_key(&route_message(route, ifindex, self.mark))));
                rules.extend(
                    address.rules.iter().map(|rule| rule_key(&rule_message(rule, address.net, self.mark))),
                );
            }
        }

        // The routes and rules for draining connections after a move have the same mark. They
        // belong to `hidden_address`, and are skipped here.
        let mut removed = 0;
        for message in self.netlink.routes()? {
            let is_ours = u8::from(message.header.protocol) == self.mark
                && !hidden_address::is_drain_route(&message, self.mark);
            if is_ours && route_key(&message).is_none_or(|key| !routes.contains(&key)) {
                self.netlink.delete_route(message)?;
                removed += 1;
            }
        }

        for message in self.netlink.rules()? {
            let is_ours = is_marked(&message, &(self.mark..=self.mark))
                && !hidden_address::is_drain_rule(&message, self.mark);
            if is_ours && !rules.contains(&rule_key(&message)) {
                self.netlink.delete_rule(message)?;
                removed += 1;
            }
        }

        if removed > 0 {
            tracing::info!("removed {removed} routes and rules left by a previous run");
        }
        Ok(())
    }
}

/// Returns whether the kernel refused a route because its gateway is unreachable.
fn is_unreachable(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NETUNREACH | Errno::HOSTUNREACH))
}

/// Explains to the operator why a route was not added.
fn explain_add_error(wanted: &IpRoute, error: &io::Error) -> String {
    let why = match (Errno::from_io_error(error), wanted.via) {
        (Some(Errno::EXIST), _) => "a route not managed by flip already exists".to_owned(),
        (_, Some(via)) if is_unreachable(error) => {
            format!("gateway {via} is unreachable: {error}")
        }
        _ => error.to_string(),
    };
    format!("cannot add the route to {} in table {}: {why}", wanted.to, wanted.table.unwrap_or(RT_TABLE_MAIN))
}
