//! Removes everything that a daemon has left behind.

use std::io;

use rustix::io::Errno;

use super::{Bound, Maker};
use super::{macvlan, routes};
use crate::ip::address;
use crate::ip::tcp::older::{self, unseen};
use crate::linux::interfaces::Link;
use crate::linux::netlink::Netlink;

/// How often the list is read again, to find addresses that were added meanwhile.
const ROUNDS: usize = 5;

/// An object of flip that was found on this host.
#[derive(Debug)]
pub struct Removed {
    /// A description for the operator: `192.0.2.7/32 on eth0`, `the link flip1a2b3c4d-0`.
    pub what: String,
    /// The reason why it still exists; `None` if it was removed.
    pub error: Option<io::Error>,
}

/// Removes addresses, rules, routes and links that carry flip's marks from this network namespace:
/// those of the daemon that has this many `siblings` before it on its host (`system::Assigned`), or
/// those of every daemon. No such daemon may be running, because it would restore them.
///
/// # Errors
/// When the kernel cannot list them; then nothing or only a part was removed.
pub fn release(siblings: Option<usize>) -> io::Result<Vec<Removed>> {
    let mut removed = release_items(siblings)?;
    removed.extend(older::release(address::marks(siblings))?);
    Ok(removed)
}

/// Like [`release`], but keeps what open connections need that stayed on this host after a planned
/// move. The kernel ends them in time, and the next daemon takes them over.
///
/// # Errors
/// As [`release`].
pub fn release_items(siblings: Option<usize>) -> io::Result<Vec<Removed>> {
    let mut netlink = Netlink::open()?;
    let links: Vec<_> = netlink.links()?.iter().filter_map(Link::from_message).collect();
    let mark = address::mark(siblings.unwrap_or(0));
    let mut removed: Vec<Removed> = Vec::new();
    for _ in 0..ROUNDS {
        let ours = |bound: &Bound| match bound.maker {
            Maker::Us => true,
            Maker::Sibling => siblings.is_none(),
            Maker::Other => false,
        };
        let addresses = netlink.addresses()?;
        let bound = addresses.iter().filter_map(|message| Bound::from_message(message, mark)).filter(ours);
        let mut found = false;
        for bound in bound {
            let name = links.iter().find(|link| link.index == bound.index).map_or("?", |link| &link.name);
            let what = format!("{} on {name}", bound.net);
            if removed.iter().any(|done| done.what == what && done.error.is_some()) {
                continue;
            }
            found = true;
            // Without this, deleting it might delete addresses of others too.
            super::lifetime::promote_secondaries(name);
            let error = match netlink.delete_address(address::delete(bound.net, bound.index)) {
                Ok(()) => None,
                Err(error) if Errno::from_io_error(&error) == Some(Errno::ADDRNOTAVAIL) => None,
                Err(error) => Some(error),
            };
            removed.retain(|done| done.what != what);
            removed.push(Removed { what, error });
        }
        if !found {
            break;
        }
    }
    let marks = address::marks(siblings);
    if let Err(error) = crate::ip::fence::remove(marks.clone()) {
        tracing::debug!(%error, "no table of nftables to delete");
    }
    let (mut routes, mut rules) = routes::marked(&mut netlink, &marks)?;
    routes.retain(|(route, _)| !marks.clone().any(|mark| unseen::belongs_here(route, mark)));
    rules.retain(|(rule, _)| !marks.clone().any(|mark| unseen::is_rule(rule, mark)));
    for (rule, what) in rules {
        let error = netlink.delete_rule(rule).or_else(routes::gone).err();
        removed.push(Removed { what, error });
    }
    for (route, what) in routes {
        let error = netlink.delete_route(route).or_else(routes::gone).err();
        removed.push(Removed { what, error });
    }
    for link in links.iter().filter(|link| marks.clone().any(|mark| macvlan::is_own(link, mark))) {
        let error = netlink.delete_link(link.index).or_else(routes::gone).err();
        removed.push(Removed { what: format!("the link {}", link.name), error });
    }
    Ok(removed)
}
