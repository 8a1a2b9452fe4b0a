//! The findings for given hosts and items.

use super::*;
use crate::config::{IpItem, Item};
use crate::testing;

fn address(name: &str, ip: IpItem) -> Item {
    let mut item = Item::plain("ip", name);
    item.ip = Some(ip);
    item
}

fn nic(name: &str, addresses: &[&str]) -> Nic {
    let address =
        |text: &&str| NicAddress { net: text.parse().expect("an address"), duplicate: DadState::None };
    Nic {
        name: name.to_owned(),
        has_neighbours: true,
        addresses: addresses.iter().map(address).collect(),
        arp_ignore: 1,
        arp_announce: 2,
        ..Nic::default()
    }
}

/// Returns all findings for one item, with the interface that the config names.
fn reported(nics: &[Nic], item: &str, interface: &str) -> Vec<String> {
    let mut config = testing::config("ab", "a");
    config.systems[0].alive = HANDLERS[0].0.into();
    let ip = IpItem::parse(item, &Interface::of(interface)).expect("an address");
    config.systems[0].items = [address(item, ip)].into_iter().collect();
    let all = findings(&HostNetwork { nics: nics.to_vec(), fixed: None }, &config);
    all.into_iter().map(|found| format!("{}; {}", found.text, found.help)).collect()
}

#[test]
fn a_firewall_that_names_interfaces_has_to_name_those_of_flip() {
    let mut config = testing::config("ab", "a");
    let mut ip = IpItem::parse("10.0.0.9", &Interface::of("auto")).expect("an address");
    ip.parts[0].mac = Some([0, 0, 0x5e, 0, 1, 7]);
    config.systems[0].items = [address("10.0.0.9", ip)].into_iter().collect();
    let host = HostNetwork { nics: vec![nic("eth0", &["10.0.0.1/24"])], fixed: None };
    let reported = |config: &Config, names: &[&str]| {
        let named = names.iter().map(|name| (*name).to_owned()).collect();
        check_firewall(&host, config, || named).map(|found| found.text)
    };
    for fine in [&["lo"][..], &[], &["eth0", "flip*"], &["eth0", "*"], &["eth0", "flip0a0b0c0d-0"]] {
        assert_eq!(reported(&config, fine), None, "{fine:?}");
    }
    let text = reported(&config, &["lo", "eth0"]).expect("packets are dropped");
    assert!(text.contains("the firewall drops packets for 10.0.0.9"), "{text}");
    config.systems[0].items.edit(0).ip.as_mut().unwrap().parts[0].mac = None;
    assert_eq!(reported(&config, &["lo", "eth0"]), None, "it comes in by eth0 itself");
}

/// In a container, flip cannot make the settings for an item with its own MAC address.
#[test]
fn read_only_sysctls_are_reported_with_the_command_for_the_host() {
    let mut config = testing::config("ab", "a");
    config.systems[0].alive = HANDLERS[0].0.into();
    let reported = |config: &Config, fixed, arp_ignore| {
        let nic = Nic { arp_ignore, ..nic("eth0", &["10.0.0.1/24", "fd00::1/64"]) };
        let found = findings(&HostNetwork { nics: vec![nic], fixed }, config);
        found.into_iter().map(|found| found.help.split_once(" -w ").unwrap().1.to_owned()).collect::<Vec<_>>()
    };
    let wrong = ReadOnlySysctls { ipv6_off: true, rp_filter: 1, ..ReadOnlySysctls::default() };
    let right = ReadOnlySysctls { arp_ignore: 1, arp_announce: 2, ..ReadOnlySysctls::default() };
    let (ignore, filter) = ("net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.rp_filter=2");
    let all = format!("{ignore} net.ipv4.conf.all.arp_announce=2 {filter}");
    let ipv6 = "net.ipv6.conf.default.disable_ipv6=0";
    for (item, fixed, arp_ignore, expected) in [
        ("10.0.0.9", None, 0, None),
        ("10.0.0.9", Some(wrong), 1, Some(all.as_str())),
        ("10.0.0.9", Some(right), 0, Some(ignore)),
        ("10.0.0.9", Some(right), 1, None),
        ("fd00::9", Some(wrong), 0, Some(ipv6)),
        ("fd00::9", Some(right), 0, None),
    ] {
        let mut ip = IpItem::parse(item, &Interface::of("eth0")).expect("an address");
        ip.parts[0].mac = Some([0, 0, 0x5e, 0, 1, 7]);
        let items = [address(item, ip), Item::plain("ip", "x")];
        config.systems[0].items = items.into_iter().collect();
        let expected: Vec<_> = expected.into_iter().map(str::to_owned).collect();
        assert_eq!(reported(&config, fixed, arp_ignore), expected, "{item} {fixed:?}");
        config.systems[0].items.edit(0).ip.as_mut().unwrap().parts[0].mac = None;
        assert_eq!(reported(&config, fixed, arp_ignore), [] as [&str; 0], "flip has nothing to set");
    }
}

#[test]
fn each_problem_is_reported_with_its_remedy() {
    let eth0 = || nic("eth0", &["10.0.0.1/24", "fd00::1/64"]);
    let eth1 = || nic("eth1", &["10.1.0.1/24"]);
    let twin = |arp_ignore| Nic { arp_ignore, ..nic("eth1", &["10.0.0.2/24"]) };
    let other_name = Nic { altnames: vec!["enp0s3".into()], ..eth0() };
    let proxy = Nic { proxy_arp: true, ..eth0() };
    let with = |duplicate| {
        let mut nic = eth0();
        nic.addresses.push(NicAddress { net: "fd00::9/64".parse().unwrap(), duplicate });
        nic
    };
    // The host, the item, its interface; a part of each expected finding.
    let lo = || Nic { has_neighbours: false, ..nic("lo", &["127.0.0.1/8"]) };
    let off = || Nic { ipv6_off: true, ..eth0() };
    let table: [(&[Nic], &str, &str, &[&str]); 23] = [
        (&[off()], "fd00::9", "eth0", &["so this server cannot hold fd00::9; run: sysctl -w net.ipv6"]),
        (&[off()], "10.0.0.9", "eth0", &[]),
        (&[eth0(), lo()], "10.0.0.9", "lo", &["clients will take about 30 s to detect a failover"]),
        (&[eth0(), lo()], "198.51.100.9", "lo", &[]),
        (&[eth0()], "10.0.0.9", "eth0", &[]),
        (&[eth0()], "10.0.0.9/24", "eth0", &[]),
        (&[eth0()], "10.0.0.9", "auto", &[]),
        (&[eth0()], "fd00::9", "eth0", &[]),
        (&[other_name], "10.9.0.9", "enp0s3", &["10.9.0.9 is outside the subnets of eth0 (10.0.0.0/24)"]),
        (&[eth0()], "10.9.0.9", "eth0", &["if the servers are in different networks, see docs/routed.md"]),
        (&[eth0(), eth1()], "10.1.0.9", "eth0", &["use interface eth1, which is on the matching"]),
        (&[eth0()], "10.9.0.9/24", "eth0", &[]),
        (&[nic("eth0", &[])], "10.9.0.9", "eth0", &[]),
        (&[eth0()], "10.0.0.0", "eth0", &["10.0.0.0 is the network address of 10.0.0.0/24 on eth0"]),
        (&[eth0()], "10.0.0.255", "eth0", &["10.0.0.255 is the broadcast address of 10.0.0.0/24 on eth0"]),
        (&[eth0(), twin(1)], "10.0.0.9", "eth0", &[]),
        (&[eth0(), twin(0)], "10.0.0.9", "eth0", &["eth1 is in the same subnet as eth0"]),
        (&[eth0(), twin(0)], "fd00::9", "eth0", &[]),
        (&[proxy], "10.0.0.9", "eth0", &["net.ipv4.conf.eth0.proxy_arp=0"]),
        (&[with(DadState::None)], "fd00::9", "eth0", &[]),
        (&[with(DadState::Tentative)], "fd00::9", "eth0", &["fd00::9 on eth0 is tentative"]),
        (
            &[with(DadState::Failed)],
            "fd00::9",
            "eth0",
            &["fd00::9 on eth0 failed duplicate address detection"],
        ),
        (&[eth0()], "10.0.0.9", "eth7", &[]),
    ];
    for (nics, item, interface, expected) in table {
        let found = reported(nics, item, interface);
        let as_expected = |(found, part): (&String, &&str)| found.contains(part);
        let right = found.len() == expected.len() && found.iter().zip(expected).all(as_expected);
        assert!(right, "{item} on {interface}: {found:?}");
    }
}

/// A server in a cloud has a private address, and the cloud translates a public one to it.
#[test]
fn a_public_address_that_the_host_lacks_may_be_translated() {
    let lo = || nic("lo", &["127.0.0.1/8"]);
    for (own, here, expected) in [
        ("203.0.113.1", &["172.31.1.10/20"][..], true),
        ("203.0.113.1", &["100.64.0.9/24", "fd00::1/64", "169.254.0.7/16"], true),
        ("203.0.113.1", &["172.31.1.10/20", "203.0.113.1/32"], false),
        ("203.0.113.1", &["198.51.100.7/24"], false),
        ("203.0.113.1", &[], false),
        ("10.0.0.1", &["172.31.1.10/20"], false),
        ("2001:db8::1", &["172.31.1.10/20"], false),
    ] {
        let mut config = testing::config("ab", "a");
        let me = config.me;
        config.servers[me].addr.set_ip(own.parse().unwrap());
        let host = HostNetwork { nics: vec![lo(), nic("eth0", here)], fixed: None };
        let found = findings(&host, &config);
        let is_reported = found.iter().any(|found| found.item.is_none() && found.help.contains("NAT"));
        assert_eq!(is_reported, expected, "{own} {here:?}: {found:?}");
    }
}
