//! Tests with tables: the wanted and the existing state, and the expected steps.

use flip_core::config::IpItem;

use super::link_choice::auto_link;
use super::*;
use crate::linux::interfaces::Mac;

/// `lo`, `eth0` and `eth1`, and `off`, which is down.
fn links() -> LinkTable {
    let link = |index, name: &str, up| {
        KernelLink::of_kind(index, name, up, index > 1, Some(Mac([2, 0, 0, 0, 0, 1])))
    };
    [link(1, "lo", true), link(2, "eth0", true), link(3, "eth1", true), link(4, "off", false)]
        .map(|link| (link.index, link))
        .into()
}

/// Parses the addresses of an item, in the notation of `data`.
fn item(texts: &str) -> IpItem {
    let part = |text| IpItem::parse(text, &Interface::Name("eth0".into())).unwrap().parts.remove(0);
    IpItem { parts: texts.split(' ').map(part).collect() }
}

fn wanted(item: &IpItem) -> Vec<WantedAddress<'_>> {
    let parts = item.parts.iter();
    parts
        .map(|part| WantedAddress {
            net: part.net,
            interface: &part.interface,
            ifindex: None,
            installed: None,
            macvlan: None,
        })
        .collect()
}

/// Parses existing addresses: `us 10.0.0.1/24@2`, with the index of the link.
fn actual(text: &str) -> Vec<InterfaceAddress> {
    let one = |text: &str| {
        let (owner, place) = text.split_once(' ').unwrap();
        let (net, index) = place.split_once('@').unwrap();
        let owner = match owner {
            "us" => AddressOwner::ThisDaemon,
            "sibling" => AddressOwner::SiblingDaemon,
            _ => AddressOwner::Host,
        };
        InterfaceAddress {
            net: net.parse().unwrap(),
            ifindex: index.parse().unwrap(),
            owner,
            cstamp: 0,
            dad_failed: false,
        }
    };
    text.split(", ").filter(|text| !text.is_empty()).map(one).collect()
}

fn show(steps: &[PlanStep]) -> String {
    let one = |step: &PlanStep| match *step {
        PlanStep::Set { position: part, net, ifindex: index } => format!("set {part} {net}@{index}"),
        PlanStep::Delete { position: part, net, ifindex: index } => format!("delete {part} {net}@{index}"),
        PlanStep::DeleteMacvlan { ifindex: index } => format!("unlink {index}"),
        PlanStep::CreateMacvlan { position: part, parent } => format!("link {part}@{parent}"),
    };
    steps.iter().map(one).collect::<Vec<_>>().join(", ")
}

#[test]
fn taking_an_item() {
    for (item_text, there, expected) in [
        ("10.0.0.1", "", "set 0 10.0.0.1/32@2"),
        ("10.0.0.1@lo", "", "set 0 10.0.0.1/32@1"),
        // Its network is a separate route.
        ("10.0.0.1/24", "", "set 0 10.0.0.1/32@2"),
        ("fd00::1/64", "", "set 0 fd00::1/64@2"),
        (
            "10.0.0.1/24 fd00::1@eth1 10.1.0.1/24@eth1",
            "",
            "set 0 10.0.0.1/32@2, set 1 fd00::1/128@3, set 2 10.1.0.1/32@3",
        ),
        // The same address is set again, which extends its lifetime.
        ("10.0.0.1", "us 10.0.0.1/32@2", "set 0 10.0.0.1/32@2"),
        // An entry with another prefix goes. Addresses of the host, of a sibling and of
        // another item stay.
        (
            "10.0.0.1/24",
            "other 10.0.0.1/25@2, us 10.0.0.1/24@2, sibling 10.0.0.1/26@2, us 10.0.0.1/27@3, us 10.0.0.9/24@2",
            "set 0 10.0.0.1/32@2, delete 0 10.0.0.1/24@2",
        ),
        ("10.0.0.1@auto", "other 10.0.0.7/24@3", "set 0 10.0.0.1/32@3"),
    ] {
        let item = item(item_text);
        let steps = install_steps(&wanted(&item), &links(), &actual(there));
        assert_eq!(steps.map(|steps| show(&steps)).as_deref(), Ok(expected), "{item_text} where {there}");
    }
}

#[test]
fn an_item_with_an_unusable_link_has_no_steps() {
    for (item_text, there, expected) in [
        ("10.0.0.1@wan", "", "no interface wan; available: lo, eth0, eth1, off"),
        ("10.0.0.1 fd00::1@wan", "", "no interface wan; available: lo, eth0, eth1, off"),
        ("10.0.0.1 fd00::1@off", "", "interface off is down: bring it up"),
        (
            "10.0.0.1@auto",
            "",
            "cannot auto-detect the interface for 10.0.0.1: no interface has a subnet; set `interface`",
        ),
        (
            "10.0.0.1@auto",
            "other 10.1.0.7/24@2, other 10.2.0.7/32@2, other fd00::1/64@3, us 10.0.0.8/24@3",
            "cannot auto-detect the interface for 10.0.0.1: the address is not in any local subnet \
             (10.1.0.0/24 on eth0); set `interface`",
        ),
        (
            "10.0.0.1@auto",
            "other 10.0.0.7/24@2, other 10.0.0.8/24@3",
            "cannot auto-detect the interface for 10.0.0.1: interfaces eth0 and eth1 are on the same subnet; set `interface`",
        ),
        ("10.0.0.1@auto", "other 10.0.0.7/24@4", "interface off is down: bring it up"),
    ] {
        let item = item(item_text);
        let error = install_steps(&wanted(&item), &links(), &actual(there));
        assert_eq!(error.map_err(|r| r.to_string()), Err(expected.to_owned()), "{item_text} where {there}");
    }
}

#[test]
fn auto_is_the_link_with_the_longest_network() {
    for (address, there, expected) in [
        ("10.0.0.1", "other 10.0.0.7/8@2, other 10.0.0.8/24@3", Some(3)),
        ("10.0.0.1", "other 10.0.0.7/24@2, other 10.0.0.8/8@3", Some(2)),
        ("10.0.0.1", "other 10.0.0.7/24@2, other 10.0.0.8/24@2", Some(2)),
        ("fd00::1", "other fd00::7/64@3, other 10.0.0.7/24@2", Some(3)),
        // Addresses of flip do not count, because they move; neither does the wanted address
        // itself, nor one without a network.
        ("10.0.0.1", "us 10.0.0.7/24@2, sibling 10.0.0.8/24@2", None),
        ("10.0.0.1", "other 10.0.0.1/24@2", None),
        ("10.0.0.1", "other 10.0.0.1/32@2", None),
        // The link has vanished meanwhile.
        ("10.0.0.1", "other 10.0.0.7/24@77", None),
    ] {
        let found = auto_link(address.parse().unwrap(), &links(), &actual(there)).ok().map(|link| link.index);
        assert_eq!(found, expected, "{address} where {there}");
    }
}

#[test]
fn an_automatically_chosen_link_is_kept() {
    let (links, auto) = (links(), Interface::Auto);
    let net: IpNet = "10.0.0.1/32".parse().unwrap();
    for (at, there, expected) in [
        (None, "", None),
        (Some(3), "", Some(3)),
        // Its network moved while the address is here: it is searched on the link where it was
        // added.
        (Some(3), "other 10.0.0.7/24@2", Some(3)),
        (Some(77), "other 10.0.0.7/24@2", Some(2)),
        // Added by a previous run.
        (None, "us 10.0.0.1/32@3", Some(3)),
        (None, "us 10.0.0.1/32@3, other 10.0.0.7/24@2", Some(2)),
        (None, "other 10.0.0.1/32@3", None),
    ] {
        let wanted = WantedAddress { net, interface: &auto, ifindex: at, installed: None, macvlan: None };
        assert_eq!(wanted.current_ifindex(&links, &actual(there)), expected, "{at:?} where {there}");
    }
}

#[test]
fn releasing_an_item() {
    for (item_text, there, expected) in [
        ("10.0.0.1", "", ""),
        ("10.0.0.1", "us 10.0.0.1/32@2", "delete 0 10.0.0.1/32@2"),
        // Addresses of the host itself stay.
        ("10.0.0.1", "other 10.0.0.1/24@2", ""),
        ("10.0.0.1", "us 10.0.0.1/32@2, other 10.0.0.1/24@2", "delete 0 10.0.0.1/32@2"),
        ("10.0.0.1", "sibling 10.0.0.1/32@2, us 10.0.0.1/32@3, us 10.0.0.2/32@2", ""),
        (
            "10.0.0.1 10.0.0.1@eth1",
            "us 10.0.0.1/32@3, us 10.0.0.1/32@2",
            "delete 1 10.0.0.1/32@3, delete 0 10.0.0.1/32@2",
        ),
        ("10.0.0.1@wan", "us 10.0.0.1/32@2", ""),
    ] {
        let item = item(item_text);
        let steps = removal_steps(wanted(&item).into_iter().enumerate(), &links(), &actual(there));
        assert_eq!(show(&steps), expected, "{item_text} where {there}");
    }
}

#[test]
fn existing_addresses_are_ours_or_the_hosts() {
    let item = item("10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4@wan 10.0.0.5");
    let mut there = actual(
        "other 10.0.0.1/24@2, us 10.0.0.1/32@2, sibling 10.0.0.2/32@2, us 10.0.0.3/32@3, us 10.0.0.4/32@2, \
         other 10.0.0.5/32@2",
    );
    let nothing = AddressMatch::default();
    let both = AddressMatch { ours: Some(there[1]), host_copy: Some(there[0]) };
    let of_host = AddressMatch { ours: None, host_copy: Some(there[5]) };
    let matches = |wanted: Vec<WantedAddress<'_>>, there: &[InterfaceAddress]| {
        match_addresses(wanted.into_iter(), &links(), there)
    };
    assert_eq!(matches(wanted(&item), &there), [both, nothing, nothing, nothing, of_host]);
    // Another program changed an address that this daemon had added, and with it the mark. It still
    // counts as the same one until the kernel creates it again.
    let known = || {
        let mut wanted = wanted(&item);
        (wanted[4].ifindex, wanted[4].installed) = (Some(2), Some((wanted[4].net, 0)));
        wanted
    };
    assert_eq!(matches(known(), &there)[4], AddressMatch { ours: Some(there[5]), host_copy: None });
    there[5].cstamp = 7;
    assert_eq!(matches(known(), &there)[4].host_copy, Some(there[5]));
}

/// Items are separated by `;`. Addresses that are kept have a `+`.
#[test]
fn leftovers_of_a_previous_run() {
    for (items, there, expected) in [
        ("10.0.0.1", "us 10.0.0.1/32@2", "+10.0.0.1/32@2"),
        (
            "10.0.0.1",
            "us 10.0.0.1/24@2, us 10.0.0.1/32@3, us 10.0.0.9/32@2",
            "-10.0.0.1/24@2 -10.0.0.1/32@3 -10.0.0.9/32@2",
        ),
        ("10.0.0.1", "other 10.0.0.1/32@2, sibling 10.0.0.2/32@2", ""),
        // An incomplete item is useless.
        (
            "10.0.0.1 fd00::1@eth1;10.0.0.2",
            "us 10.0.0.1/32@2, us 10.0.0.2/32@2",
            "-10.0.0.1/32@2 +10.0.0.2/32@2",
        ),
        ("10.0.0.1 fd00::1@eth1", "us 10.0.0.1/32@2, us fd00::1/128@3", "+10.0.0.1/32@2 +fd00::1/128@3"),
        ("10.0.0.1 fd00::1@eth1", "us 10.0.0.1/32@2, other fd00::1/64@3", "-10.0.0.1/32@2"),
        ("10.0.0.1 fd00::1@eth1", "us 10.0.0.1/32@2, us fd00::1/64@3", "-10.0.0.1/32@2 -fd00::1/64@3"),
        ("10.0.0.1 fd00::1@eth1", "us 10.0.0.1/32@2, sibling fd00::1/128@3", "-10.0.0.1/32@2"),
        ("10.0.0.1@auto", "us 10.0.0.1/32@3, other 10.0.0.7/24@3", "+10.0.0.1/32@3"),
        ("10.0.0.1@auto", "us 10.0.0.1/32@3, other 10.0.0.7/24@2", "-10.0.0.1/32@3"),
    ] {
        let items: Vec<_> = items.split(';').map(item).collect();
        let all: Vec<_> = items.iter().flat_map(wanted).collect();
        let mut next = 0;
        let ranges = items.iter().map(|item| {
            next += item.parts.len();
            next - item.parts.len()..next
        });
        let there = actual(there);
        let sorted = classify_leftovers(&all, ranges, &links(), &there);
        let show = |LeftoverEntry { entry: b, is_kept: kept }: &LeftoverEntry<'_>| {
            format!("{}{}@{}", if *kept { '+' } else { '-' }, b.net, b.ifindex)
        };
        assert_eq!(sorted.iter().map(show).collect::<Vec<_>>().join(" "), expected, "{items:?}");
    }
}

#[test]
fn macvlans_are_planned() {
    let mac = Mac([0, 0, 0x5e, 0, 1, 7]);
    let own = [MacvlanLink { name: "flip-0".into(), mac }, MacvlanLink { name: "flip-1".into(), mac }];
    let there = |mac, parent, up| {
        let mut link = KernelLink::of_kind(9, "flip-0", up, true, Some(mac));
        link.parent = Some(parent);
        link
    };
    let other = Mac([2, 0, 0, 0, 0, 9]);
    for (item_text, owns, there, addresses, expected) in [
        ("10.0.0.1", &[0][..], None, "", "link 0@2"),
        ("10.0.0.1 10.0.0.2 fd00::1@eth1", &[0, 0, 1], None, "", "link 0@2, link 2@3"),
        ("10.0.0.1", &[0], Some(there(mac, 2, true)), "", ""),
        ("10.0.0.1", &[0], Some(there(other, 2, true)), "", "unlink 9, link 0@2"),
        ("10.0.0.1", &[0], Some(there(mac, 3, true)), "", "unlink 9, link 0@2"),
        ("10.0.0.1", &[0], Some(there(mac, 2, false)), "", "unlink 9, link 0@2"),
        ("10.0.0.1@auto", &[0], None, "other 10.0.0.7/24@3", "link 0@3"),
        ("10.0.0.1@auto", &[0], Some(there(mac, 2, true)), "other 10.0.0.7/24@3", ""),
        ("10.0.0.1@auto", &[0], Some(there(mac, 77, true)), "other 10.0.0.7/24@3", "unlink 9, link 0@3"),
        ("10.0.0.1@off", &[0], None, "", "interface off is down: bring it up"),
        ("10.0.0.1@wan", &[0], None, "", "no interface wan; available: lo, eth0, eth1, off"),
    ] {
        let item = item(item_text);
        let mut wanted = wanted(&item);
        wanted.iter_mut().zip(owns).for_each(|(wanted, at)| wanted.macvlan = Some(&own[*at]));
        let mut links = links();
        links.extend(there.map(|link| (link.index, link)));
        let steps = macvlan_steps(&wanted, &links, &actual(addresses));
        let shown = steps.map_or_else(|error| error.to_string(), |steps| show(&steps));
        assert_eq!(shown, expected, "{item_text} where {addresses}");
    }
}

#[test]
fn an_address_with_a_virtual_mac_is_only_on_its_macvlan() {
    let own = MacvlanLink { name: "flip-0".into(), mac: Mac([0, 0, 0x5e, 0, 1, 7]) };
    let item = item("10.0.0.1");
    let wanted = [WantedAddress { macvlan: Some(&own), ..wanted(&item)[0] }];
    let there = actual("us 10.0.0.1/32@2, us 10.0.0.1/32@9");
    let mut links = links();
    let error = install_steps(&wanted, &links, &there).unwrap_err();
    assert_eq!(error.to_string(), "no interface flip-0; available: lo, eth0, eth1, off");
    assert_eq!(removal_steps(wanted.into_iter().enumerate(), &links, &there), []);
    links.insert(9, KernelLink::of_kind(9, "flip-0", true, true, Some(own.mac)));
    let steps = install_steps(&wanted, &links, &there).unwrap();
    assert_eq!(show(&steps), "set 0 10.0.0.1/32@9");
    let steps = removal_steps(wanted.into_iter().enumerate(), &links, &there);
    assert_eq!(show(&steps), "delete 0 10.0.0.1/32@9");
    // The same address without an own link, from a previous run, does not belong to it.
    let left = classify_leftovers(&wanted, std::iter::once(0..1), &links, &there);
    assert_eq!(
        left.iter().map(|left| (left.entry.ifindex, left.is_kept)).collect::<Vec<_>>(),
        [(2, false), (9, true)]
    );
}
