//! Determines the necessary steps from the wanted and the existing state, without any system call.
//!
//! ```text
//! addresses of an item ─┐
//! links of the host    ─┼─► take / release / leftovers ─► ordered steps ─► World carries them out
//! addresses that it has ┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;

use flip_core::config::Interface;
use ipnet::IpNet;

use super::macvlan::OwnLink;
use super::{Bound, Maker, on_link};
use crate::linux::interfaces::{Link, missing};

/// The links of this host, by index.
pub(crate) type Links = BTreeMap<u32, Link>;

/// The index of the interface `lo`, which is the same in each network namespace. flip's copy of an
/// address is there while another tool has the address too (the module `both`).
pub(crate) const LOOPBACK: u32 = 1;

/// An address that should be here, or may be.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WantedAddress<'a> {
    pub(crate) net: IpNet,
    pub(crate) interface: &'a Interface,
    /// The index of the link on which it was added or found.
    pub(crate) at: Option<u32>,
    /// The address that was added or found there, and when the kernel created it.
    pub(crate) known: Option<(IpNet, u32)>,
    /// The link that is created for it on that interface.
    pub(crate) own: Option<&'a OwnLink>,
}

impl WantedAddress<'_> {
    /// Returns whether flip added an address, and not the host's owner. It recognises its mark, or
    /// the address that this daemon remembers.
    fn is_ours(&self, b: &Bound) -> bool {
        match b.maker {
            Maker::Us => true,
            Maker::Sibling => false,
            Maker::Other => (self.at, self.known) == (Some(b.index), Some((b.net, b.born))),
        }
    }
}

/// One step of a plan. `part` is the position of its address in the list of wanted ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanStep {
    /// Adds the address, or extends its lifetime if it exists.
    Set { part: usize, net: IpNet, index: u32 },
    /// Deletes the address.
    Delete { part: usize, net: IpNet, index: u32 },
    /// Announces the address to the neighbours.
    Announce { part: usize, index: u32 },
    /// Deletes an item's own link.
    Unlink { index: u32 },
    /// Creates the address's own link on `parent`.
    Link { part: usize, parent: u32 },
}

/// The reason why an item cannot be brought up: the interface of one of its addresses is unusable.
/// In this case there are no steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PlanRefusal {
    /// There is no link of this name.
    Missing { interface: String, there: Vec<String> },
    /// The link is switched off.
    Down { interface: String },
    /// The interface is `auto`, and no link has a network that contains the address.
    NoNetwork { address: IpAddr, networks: Vec<String> },
    /// The interface is `auto`, and several links have the same network that contains the address.
    Ambiguous { address: IpAddr, interfaces: Vec<String> },
}

impl fmt::Display for PlanRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing { interface, there } => {
                f.write_str(&missing(interface, there.iter().map(String::as_str)))
            }
            Self::Down { interface } => write!(f, "interface {interface} is down: bring it up"),
            Self::NoNetwork { address, networks } if networks.is_empty() => write!(
                f,
                "no interface for {address} (auto): none has an address with a network; name the interface"
            ),
            Self::NoNetwork { address, networks } => write!(
                f,
                "no interface for {address} (auto): the interfaces have only the networks {}; name the \
                 interface",
                networks.join(", ")
            ),
            Self::Ambiguous { address, interfaces } => write!(
                f,
                "no interface for {address} (auto): {} have the same network; name one of them",
                interfaces.join(" and ")
            ),
        }
    }
}

/// Returns the steps that bring up an item: for all its addresses, or a refusal if one has no
/// usable link. An address that flip added with another prefix is removed.
///
/// `bound` only has to be complete if an interface is `auto`, or if one of the addresses already
/// exists.
pub(crate) fn take(
    wanted: &[WantedAddress<'_>],
    links: &Links,
    bound: &[Bound],
) -> Result<Vec<PlanStep>, PlanRefusal> {
    let chosen: Vec<_> =
        wanted.iter().map(|wanted| choose(wanted, links, bound)).collect::<Result<_, _>>()?;
    let mut steps = Vec::with_capacity(3 * wanted.len());
    let places = || wanted.iter().zip(&chosen).enumerate();
    steps.extend(places().map(|(part, (w, link))| PlanStep::Set {
        part,
        net: on_link(w.net),
        index: link.index,
    }));
    for (part, (wanted, link)) in places() {
        let others = bound.iter().filter(|b| {
            (b.index, b.net.addr()) == (link.index, wanted.net.addr())
                && b.net != on_link(wanted.net)
                && wanted.is_ours(b)
        });
        steps.extend(others.map(|b| PlanStep::Delete { part, net: b.net, index: b.index }));
    }
    let told = places().filter(|(_, (_, link))| link.announces());
    steps.extend(told.map(|(part, (_, link))| PlanStep::Announce { part, index: link.index }));
    Ok(steps)
}

/// Returns the steps that create the item's own links. Existing ones stay if they are correct. All
/// addresses on one link use the interface of the first.
pub(crate) fn own_links(
    wanted: &[WantedAddress<'_>],
    links: &Links,
    bound: &[Bound],
) -> Result<Vec<PlanStep>, PlanRefusal> {
    let mut steps = Vec::new();
    let mut made = BTreeSet::new();
    for (part, wanted) in wanted.iter().enumerate() {
        let Some(own) = wanted.own.filter(|own| made.insert(own.name.as_str())) else { continue };
        let there = named(&own.name, links);
        // An existing link stays on its interface, even if the host's networks have changed.
        let kept = there.and_then(|there| links.get(&there.parent?)).filter(|parent| parent.up);
        let parent = match (wanted.interface, kept) {
            (Interface::Auto, Some(parent)) => parent,
            (Interface::Auto | Interface::Name(_), _) => parent(wanted, links, bound)?,
        };
        let is_right =
            |there: &&Link| (there.mac, there.parent, there.up) == (Some(own.mac), Some(parent.index), true);
        if there.filter(is_right).is_some() {
            continue;
        }
        steps.extend(there.map(|there| PlanStep::Unlink { index: there.index }));
        steps.push(PlanStep::Link { part, parent: parent.index });
    }
    Ok(steps)
}

/// Returns the steps that remove those of these addresses that flip added. Addresses of the host
/// itself and of siblings stay.
pub(crate) fn release<'a>(
    wanted: impl Iterator<Item = (usize, WantedAddress<'a>)>,
    links: &Links,
    bound: &[Bound],
) -> Vec<PlanStep> {
    let mut places: BTreeMap<(u32, IpAddr), Vec<(usize, WantedAddress<'a>)>> = BTreeMap::new();
    for (part, wanted) in wanted {
        if let Some(index) = place(&wanted, links, bound) {
            for index in BTreeSet::from([index, LOOPBACK]) {
                places.entry((index, wanted.net.addr())).or_default().push((part, wanted));
            }
        }
    }
    let mut steps = Vec::new();
    for b in bound {
        let parts = places.get(&(b.index, b.net.addr())).into_iter().flatten();
        let ours = parts.filter(|(_, wanted)| wanted.is_ours(b));
        steps.extend(ours.map(|(part, _)| PlanStep::Delete { part: *part, net: b.net, index: b.index }));
    }
    steps
}

/// The existing entries for an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct There {
    /// The one that flip added.
    pub(crate) ours: Option<Bound>,
    /// The one that the host's owner added.
    pub(crate) of_host: Option<Bound>,
}

/// Returns the existing entries for each address. The prefix does not matter, because the host
/// answers for the address in any case.
pub(crate) fn found<'a>(
    wanted: impl Iterator<Item = WantedAddress<'a>>,
    links: &Links,
    bound: &[Bound],
) -> Vec<There> {
    let mut by_place: BTreeMap<(u32, IpAddr), Vec<&Bound>> = BTreeMap::new();
    let mut of_host: BTreeMap<IpAddr, &Bound> = BTreeMap::new();
    // The host does not answer for an address that failed duplicate address detection.
    for b in bound.iter().filter(|b| b.maker != Maker::Sibling && !b.failed) {
        by_place.entry((b.index, b.net.addr())).or_default().push(b);
        if b.maker == Maker::Other {
            of_host.insert(b.net.addr(), b);
        }
    }
    let find = |w: WantedAddress<'_>| {
        let on = |index: Option<u32>| {
            let there = index.and_then(|index| by_place.get(&(index, w.net.addr())));
            there.map_or(&[][..], Vec::as_slice)
        };
        let there = on(place(&w, links, bound));
        let find = |there: &[&Bound], ours| there.iter().find(|b| w.is_ours(b) == ours).map(|b| **b);
        There {
            ours: find(there, true).or_else(|| find(on(Some(LOOPBACK)), true)),
            // An address with a link of its own may be on one of another tool, with any name.
            of_host: find(there, false).or_else(|| {
                w.own.and_then(|_| of_host.get(&w.net.addr()).filter(|b| !w.is_ours(b)).map(|b| **b))
            }),
        }
    };
    wanted.map(find).collect()
}

/// Returns our own addresses, and whether each is kept: those of items that are completely here, as
/// configured. An incomplete item is useless, and its other addresses may be elsewhere. `items` are
/// ranges of `wanted`.
pub(crate) fn leftovers<'b>(
    wanted: &[WantedAddress<'_>],
    items: impl Iterator<Item = Range<usize>>,
    links: &Links,
    bound: &'b [Bound],
) -> Vec<(&'b Bound, bool)> {
    let places: Vec<_> = wanted.iter().map(|wanted| place(wanted, links, bound)).collect();
    let has = |part: usize, b: &Bound| {
        (places[part] == Some(b.index) || b.index == LOOPBACK)
            && b.net.addr() == wanted[part].net.addr()
            && b.maker == Maker::Us
            // Earlier releases added it with its network.
            && [on_link(wanted[part].net), wanted[part].net, IpNet::from(b.net.addr())].contains(&b.net)
    };
    let whole = items.filter(|parts| parts.clone().all(|part| bound.iter().any(|b| has(part, b))));
    let whole: BTreeSet<_> = whole
        .flatten()
        .flat_map(|part| bound.iter().filter(move |b| has(part, b)))
        .map(|b| (b.index, b.net))
        .collect();
    let ours = bound.iter().filter(|b| b.maker == Maker::Us);
    ours.map(|b| (b, whole.contains(&(b.index, b.net)))).collect()
}

/// Returns the link on which to put an address.
pub(crate) fn choose<'l>(
    wanted: &WantedAddress<'_>,
    links: &'l Links,
    bound: &[Bound],
) -> Result<&'l Link, PlanRefusal> {
    match wanted.own {
        Some(own) => usable(&own.name, links),
        None => parent(wanted, links, bound),
    }
}

/// Returns the host's interface for an address.
fn parent<'l>(
    wanted: &WantedAddress<'_>,
    links: &'l Links,
    bound: &[Bound],
) -> Result<&'l Link, PlanRefusal> {
    match wanted.interface {
        Interface::Name(name) => usable(name, links),
        Interface::Auto => usable(&auto(wanted.net.addr(), links, bound)?.name, links),
    }
}

fn usable<'l>(name: &str, links: &'l Links) -> Result<&'l Link, PlanRefusal> {
    let Some(link) = named(name, links) else {
        let there = links.values().map(|link| link.name.clone()).collect();
        return Err(PlanRefusal::Missing { interface: name.to_owned(), there });
    };
    if link.up { Ok(link) } else { Err(PlanRefusal::Down { interface: link.name.clone() }) }
}

/// Returns the link on which an address is, or on which it would be searched.
pub(crate) fn place(wanted: &WantedAddress<'_>, links: &Links, bound: &[Bound]) -> Option<u32> {
    if let Some(own) = wanted.own {
        return named(&own.name, links).map(|link| link.index);
    }
    match wanted.interface {
        Interface::Name(name) => named(name, links).map(|link| link.index),
        Interface::Auto => wanted
            .at
            .filter(|at| links.contains_key(at))
            .or_else(|| auto(wanted.net.addr(), links, bound).ok().map(|link| link.index))
            .or_else(|| {
                let ours = |b: &&Bound| b.maker == Maker::Us && b.net.addr() == wanted.net.addr();
                bound.iter().find(ours).map(|b| b.index)
            }),
    }
}

/// Returns the link with this name. The kernel guarantees that names are unique.
pub(crate) fn named<'l>(name: &str, links: &'l Links) -> Option<&'l Link> {
    links.values().find(|link| link.is_called(name))
}

/// Returns the link whose own network contains the address, with the longest prefix, as the host's
/// routes would choose. Addresses that flip added do not count, because they move.
fn auto<'l>(address: IpAddr, links: &'l Links, bound: &[Bound]) -> Result<&'l Link, PlanRefusal> {
    let networks = || {
        bound.iter().filter(|b| {
            b.maker == Maker::Other
                && b.net.prefix_len() < b.net.max_prefix_len()
                && b.net.addr() != address
                && links.contains_key(&b.index)
        })
    };
    let holding = || networks().filter(|b| b.net.contains(&address));
    let Some(longest) = holding().map(|b| b.net.prefix_len()).max() else {
        let of_family = networks().filter(|b| b.net.addr().is_ipv4() == address.is_ipv4());
        let named = of_family.map(|b| format!("{} on {}", b.net.trunc(), links[&b.index].name));
        return Err(PlanRefusal::NoNetwork { address, networks: named.collect() });
    };
    let best: BTreeSet<u32> = holding().filter(|b| b.net.prefix_len() == longest).map(|b| b.index).collect();
    match best.first() {
        Some(index) if best.len() == 1 => Ok(&links[index]),
        Some(_) | None => {
            let interfaces = best.iter().map(|index| links[index].name.clone()).collect();
            Err(PlanRefusal::Ambiguous { address, interfaces })
        }
    }
}

#[cfg(test)]
mod tests;
