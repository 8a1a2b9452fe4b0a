//! `flip release`: removes the addresses, routes, rules, links and nftables tables that a stopped
//! or killed daemon has left on this host. They are recognised by their *mark*, a protocol number
//! that differs between the daemons (*siblings*) of one host.

use std::io;
use std::ops::RangeInclusive;

use super::{AddressOwner, InterfaceAddress, macvlan, route_message};
use crate::ip::address;
use crate::ip::tcp::drain::{self, hidden_address};
use crate::linux::interfaces::KernelLink;
use crate::linux::netlink::{NOT_FOUND, Netlink};
use crate::linux::netlink_socket::ignore_errors;

/// How many times the kernel's addresses are listed at most, to find those that were added
/// meanwhile.
const MAX_SCAN_ROUNDS: usize = 5;

/// An object of flip that was found on this host.
#[derive(Debug)]
pub struct RemovalResult {
    /// A description for the operator: `192.0.2.7/32 on eth0`, `the link flip1a2b3c4d-0`.
    pub what: String,
    /// The reason why it still exists; `None` if it was removed.
    pub error: Option<io::Error>,
}

/// Removes addresses, rules, routes and links that carry flip's marks from this network namespace:
/// those of the daemon that has this many `siblings` before it on its host
/// (`system::SystemAssignment`), or those of every daemon. No such daemon may be running, because
/// it would restore them.
///
/// # Errors
/// When the kernel cannot list them; then nothing or only a part was removed.
pub fn release(siblings: Option<usize>) -> io::Result<Vec<RemovalResult>> {
    let mut removed = release_items(siblings)?;
    removed.extend(drain::release(address::marks(siblings))?);
    Ok(removed)
}

/// Like [`release`], but keeps what is needed for the connections that this host is still draining
/// after a planned move. The kernel expires that state by itself, and the next daemon adopts it.
///
/// # Errors
/// As [`release`].
pub fn release_items(siblings: Option<usize>) -> io::Result<Vec<RemovalResult>> {
    let mut netlink = Netlink::open()?;
    let links = netlink.links()?;
    let mut removed = remove_addresses(&mut netlink, &links, siblings)?;

    let marks = address::marks(siblings);
    // These tables are the fence, so they go after the addresses. An error is expected on a kernel
    // without nftables.
    if let Err(error) = crate::ip::fence::delete_tables(marks.clone()) {
        tracing::debug!(%error, "cannot delete the nftables tables");
    }
    removed.extend(remove_rules_and_routes(&mut netlink, &marks)?);

    for link in links.iter().filter(|link| marks.clone().any(|mark| macvlan::is_created_by(link, mark))) {
        let error = netlink.delete_link(link.index).or_else(ignore_errors(NOT_FOUND)).err();
        removed.push(RemovalResult { what: format!("the link {}", link.name), error });
    }
    Ok(removed)
}

fn remove_addresses(
    netlink: &mut Netlink,
    links: &[KernelLink],
    siblings: Option<usize>,
) -> io::Result<Vec<RemovalResult>> {
    let mark = address::mark(siblings.unwrap_or(0));
    let mut removed: Vec<RemovalResult> = Vec::new();
    for _ in 0..MAX_SCAN_ROUNDS {
        let mut found_any = false;
        for message in netlink.addresses()? {
            let Some(kernel_entry) = InterfaceAddress::from_message(&message, mark) else { continue };
            let is_ours = match kernel_entry.owner {
                AddressOwner::ThisDaemon => true,
                AddressOwner::SiblingDaemon => siblings.is_none(),
                AddressOwner::Host => false,
            };
            if !is_ours {
                continue;
            }

            let name =
                links.iter().find(|link| link.index == kernel_entry.ifindex).map_or("?", |link| &link.name);
            let what = format!("{} on {name}", kernel_entry.net);
            let has_failed_before = removed.iter().any(|done| done.what == what && done.error.is_some());
            if has_failed_before {
                continue;
            }
            found_any = true;

            let deleted =
                netlink.delete_address(address::delete_request(kernel_entry.net, kernel_entry.ifindex));
            let error = deleted.or_else(ignore_errors(&[libc::EADDRNOTAVAIL])).err();
            removed.retain(|done| done.what != what);
            removed.push(RemovalResult { what, error });
        }
        if !found_any {
            break;
        }
    }
    Ok(removed)
}

/// Removes the rules and routes with these marks, except those of connection draining.
fn remove_rules_and_routes(
    netlink: &mut Netlink,
    marks: &RangeInclusive<u8>,
) -> io::Result<Vec<RemovalResult>> {
    let mut routes = netlink.routes()?;
    routes.retain(|route| marks.contains(&u8::from(route.header.protocol)));
    routes.retain(|route| !marks.clone().any(|mark| hidden_address::is_drain_route(route, mark)));
    let mut rules = netlink.rules()?;
    rules.retain(|rule| route_message::is_marked(rule, marks));
    rules.retain(|rule| !marks.clone().any(|mark| hidden_address::is_drain_rule(rule, mark)));

    let mut removed = Vec::new();
    for rule in rules {
        let what = route_message::describe_rule(&rule);
        removed.push(RemovalResult { what, error: netlink.delete_rule(rule).err() });
    }
    for route in routes {
        let what = route_message::describe_route(&route);
        removed.push(RemovalResult { what, error: netlink.delete_route(route).err() });
    }
    Ok(removed)
}
