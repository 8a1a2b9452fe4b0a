//! The interfaces of addresses and everything that comes with them, with the real kernel and real
//! neighbours: links with their own hardware addresses, source addresses, routes and rules, bridges
//! and VLANs.

use std::process::Command;
use std::time::{Duration, Instant};

use flip_core::config::{Config, IpItem, Ipv4Scope};
use flip_systems::Registry;
use flip_systems::internal::Systems;
use tokio::time::timeout;

use crate::support::net::hosts::*;
use crate::support::net::*;

const MAC: [u8; 6] = [0, 0, 0x5e, 0, 1, 7];
const MAC_TEXT: &str = "00:00:5e:00:01:07";

fn change_ips(config: &mut Config, mut change: impl FnMut(&mut IpItem)) {
    config.systems[0].items.update_all(|item| item.ip.iter_mut().for_each(&mut change));
}

fn with_mac(mut config: Config) -> Config {
    change_ips(&mut config, |ip| ip.parts.iter_mut().for_each(|part| part.mac = Some(MAC)));
    config
}

/// Returns the links that flip created here.
fn own_links() -> Vec<String> {
    let all = ip_json("link show");
    let names = all.as_array().unwrap().iter().map(|link| link["ifname"].as_str().unwrap().to_owned());
    names.filter(|name| name.starts_with("flip")).collect()
}

fn route_json(arguments: &str) -> Vec<String> {
    let all = ip_json(arguments);
    all.as_array().unwrap().iter().map(|route| route["dst"].as_str().unwrap().to_owned()).collect()
}

/// Returns the address and the hardware address of an ARP packet's sender.
fn arp_sender(frame: &[u8]) -> Option<([u8; 4], [u8; 6])> {
    (frame.get(12..14)? == [0x08, 0x06])
        .then(|| Some((frame.get(28..32)?.try_into().ok()?, frame.get(22..28)?.try_into().ok()?)))?
}

#[test]
#[ignore = "system"]
fn neighbours_need_to_learn_nothing_when_a_virtual_hardware_address_moves() {
    in_namespace(|| async {
        let [a, b] = lan();
        let config = with_mac(groups("v0", &[&[V4, V6]]));
        a.open(&config);
        b.open(&config);
        let mut wire = Wire::tap("br0");
        a.alive(0).unwrap();
        assert!(answers(V4) && answers(V6));
        assert_eq!([V4, V6].map(neighbour), [MAC_TEXT, MAC_TEXT].map(|mac| Some(mac.to_owned())));
        // The host's own address uses the host's hardware address.
        assert!(answers("10.9.0.1"));
        assert_ne!(neighbour("10.9.0.1").unwrap(), MAC_TEXT);

        for (to, from) in [(&b, &a), (&a, &b)] {
            // A host that resolves its neighbours does not do so in the item's name.
            to.run(|| drop(ip("neigh flush dev v0")));
            to.alive(0).unwrap();
            from.down(0).unwrap();
            assert!(answers(V4) && answers(V6));
            assert_eq!([V4, V6].map(neighbour), [MAC_TEXT, MAC_TEXT].map(|mac| Some(mac.to_owned())));
            // A new question gets the same answer, from one host.
            ip("neigh flush dev br0");
            assert!(answers(V4) && answers(V6));
            assert_eq!([V4, V6].map(neighbour), [MAC_TEXT, MAC_TEXT].map(|mac| Some(mac.to_owned())));
            from.run(|| assert_eq!(own_links(), [] as [String; 0]));
        }
        let (mut seen, end) = (0, tokio::time::Instant::now() + Duration::from_millis(100));
        while let Ok((_, frame)) = tokio::time::timeout_at(end, wire.next()).await {
            if let Some((sender, mac)) = arp_sender(&frame)
                && sender == [10, 9, 0, 5]
            {
                assert_eq!(mac, MAC, "{frame:02x?}");
                seen += 1;
            }
        }
        assert!(seen >= 3, "{seen} ARP packets from the address");
    });
}

#[test]
#[ignore = "system"]
fn a_link_of_its_own_is_made_kept_and_removed() {
    in_namespace(|| async {
        let config = with_mac(groups("v0", &[&[V4, V6, "10.9.1.5@v1"]]));
        let systems = Systems::open(&config).unwrap();
        for _ in 0..2 {
            alive(&systems, 0).await.unwrap();
            let links = own_links();
            assert_eq!(links.len(), 2, "one on each interface: {links:?}");
        }
        let links = own_links();
        let on = links.iter().find(|link| !bound(link, V4).is_empty()).expect("one has the address").clone();
        assert_eq!(bound(&on, V6).len(), 1);
        assert_eq!(bound("v0", V4).len(), 0);
        let shown = &ip_json(&format!("-d link show dev {on}"))[0];
        assert_eq!((&shown["address"], &shown["link"]), (&MAC_TEXT.into(), &"v0".into()));
        assert_eq!(shown["linkinfo"]["info_kind"], "macvlan");
        let shown = ip_json(&format!("addr show dev {on} scope global"));
        // Addresses of another scope are empty objects there.
        let addresses = shown[0]["addr_info"].as_array().unwrap().iter();
        let addresses = addresses.filter(|address| address["local"].is_string()).count();
        assert_eq!(addresses, 2, "none of the kernel's making");

        // The link is deleted from outside.
        ip(&format!("link del {on}"));
        assert_eq!(systems.drift().await, (item(0), false));
        alive(&systems, 0).await.unwrap();
        assert_eq!((own_links().len(), bound(&on, V4).len()), (2, 1));
        assert_eq!(here(&systems).await, [true]);

        // The next life finds it, and keeps it while it is in the config.
        drop(systems);
        let systems = Systems::open(&config).unwrap();
        assert_eq!(here(&systems).await, [true]);
        assert_eq!(own_links().len(), 2);
        drop(systems);
        let systems = Systems::open(&groups("v0", &[&["10.9.0.6"]])).unwrap();
        assert_eq!(own_links(), [] as [String; 0]);
        assert_eq!(here(&systems).await, [false]);
        drop(systems);

        // A failed hook leaves no link behind, and neither does a stop.
        let systems = Systems::open(&with_mac(groups("v0", &[&[V4, "10.9.1.5@wan"]]))).unwrap();
        assert_eq!(alive(&systems, 0).await.unwrap_err(), "no interface wan; available: lo, v1, v0");
        assert_eq!(own_links(), [] as [String; 0]);
        let systems = Systems::open(&config).unwrap();
        alive(&systems, 0).await.unwrap();
        down(&systems, 0).await.unwrap();
        assert_eq!(own_links(), [] as [String; 0]);
        // Two items have the same hardware address: the kernel refuses the second one, and nothing
        // of it is left.
        let systems = Systems::open(&with_mac(groups("v0", &[&[V4], &["10.9.0.6"]]))).unwrap();
        alive(&systems, 0).await.unwrap();
        let error = alive(&systems, 1).await.unwrap_err();
        assert!(error.contains("cannot create macvlan flip") && error.contains("on v0"), "{error}");
        assert_eq!(own_links().len(), 1);
    });
}

#[test]
#[ignore = "system"]
fn a_link_of_its_own_speaks_ipv6_if_the_item_does() {
    in_namespace(|| async {
        let off = |interface: &str| {
            let path = format!("/proc/sys/net/ipv6/conf/{interface}/disable_ipv6");
            std::fs::read_to_string(path).unwrap().trim() == "1"
        };
        for default in ["0", "1"] {
            std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", default).unwrap();
            for (items, is_off) in [(&[V4][..], true), (&[V4, V6], false), (&[V6], false)] {
                let systems = Systems::open(&with_mac(groups("v0", &[items]))).unwrap();
                alive(&systems, 0).await.unwrap();
                assert_eq!(off(&own_links()[0]), is_off, "{items:?}, {default} by default");
                down(&systems, 0).await.unwrap();
            }
        }
    });
}

/// udev writes the general settings of sysctl.d when it finds a new interface.
#[test]
#[ignore = "system"]
fn the_settings_of_its_link_are_kept_against_sysctl_files() {
    in_namespace(|| async {
        let systems = Systems::open(&with_mac(config("v0", &["10.9.0.5"]))).unwrap();
        alive(&systems, 0).await.unwrap();
        make_rp_filter_strict();
        until_rp_filter_is_loose().await;
    });
}

#[test]
#[ignore = "system"]
fn the_settings_of_its_link_are_restored_though_the_notice_was_lost() {
    in_namespace(|| async {
        let systems = Systems::open(&with_mac(config("v0", &[V4]))).unwrap();
        alive(&systems, 0).await.unwrap();
        overrun("");
        make_rp_filter_strict();
        until_rp_filter_is_loose().await;
    });
}

#[test]
#[ignore = "system"]
fn the_settings_of_its_link_are_restored_though_the_first_route_replaces_the_subscription() {
    in_namespace(|| async {
        let mut config = with_mac(config("v0", &[V4]));
        let mut systems = Systems::open(&config).unwrap();
        alive(&systems, 0).await.unwrap();

        // The notice is still unread when the config changes.
        make_rp_filter_strict();
        config.systems[0].items.push(routed().systems[0].items[1].clone());
        assert!(systems.adopt(&Registry::default(), &config).is_empty());
        until_rp_filter_is_loose().await;
    });
}

#[test]
#[ignore = "system"]
fn the_settings_of_a_link_that_an_earlier_run_left_are_restored() {
    in_namespace(|| async {
        let config = with_mac(config("v0", &[V4]));
        let systems = Systems::open(&config).unwrap();
        alive(&systems, 0).await.unwrap();
        drop(systems);

        make_rp_filter_strict();
        let _systems = Systems::open(&config).unwrap();
        until_rp_filter_is_loose().await;
    });
}

fn rp_filter_path() -> String {
    format!("/proc/sys/net/ipv4/conf/{}/rp_filter", own_links()[0])
}

fn make_rp_filter_strict() {
    // The larger of the two values counts, and a new network may inherit that of the host.
    std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "0").unwrap();
    std::fs::write(rp_filter_path(), "1").unwrap();
}

async fn until_rp_filter_is_loose() {
    let path = rp_filter_path();
    while std::fs::read_to_string(&path).unwrap().trim() != "2" {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
#[ignore = "system"]
fn a_virtual_address_is_never_the_source_of_a_connection() {
    in_namespace(|| async {
        let [a, _b] = lan();
        ip("addr add 10.77.0.1/32 dev lo");
        ip("link set lo up");
        let mut config =
            groups("v0", &[&[V4], &[V6], &["10.9.0.6/24"], &["2001:db8:9::6/64"], &["10.9.0.7/28"]]);
        // Its network is a part of the host's. Without `noprefixroute` the kernel would add a route
        // to it with this address as the source.
        config.systems[0].items.edit(4).ip.as_mut().unwrap().parts[0].noprefixroute = true;
        a.open(&config);
        for item in 0..5 {
            a.alive(item).unwrap();
        }
        a.run(|| drop(ip(&format!("route add default via {CLIENT}"))));
        for (to, from) in [(CLIENT, "10.9.0.1"), (CLIENT6, "2001:db8:9::1"), ("10.77.0.1", "10.9.0.1")] {
            assert_eq!(a.source_seen_at(to).to_string(), from, "to {to}");
        }

        // The host's own address is removed and added again, so that it is the last one.
        a.down(2).unwrap();
        a.run(|| {
            ip("addr del 10.9.0.1/24 dev v0");
            ip("addr del 2001:db8:9::1/64 dev v0");
            ip("addr add 10.9.0.1/24 dev v0");
            ip("addr add 2001:db8:9::1/64 dev v0 nodad");
            ip(&format!("route replace default via {CLIENT}"));
        });
        for (to, from) in [(CLIENT, "10.9.0.1"), (CLIENT6, "2001:db8:9::1"), ("10.77.0.1", "10.9.0.1")] {
            assert_eq!(a.source_seen_at(to).to_string(), from, "to {to}, the own address being the last");
        }

        // A route without a next hop uses the first address of the link. That is the host's own
        // again soon after it was added anew.
        let mut config = groups("v0", &[&[V4]]);
        for scope in [Ipv4Scope::Global, Ipv4Scope::Host] {
            change_ips(&mut config, |ip| ip.parts[0].scope = scope);
            a.run(|| {
                ip("addr flush dev v0");
                ip("addr add 10.9.0.1/24 dev v0");
            });
            a.open(&config);
            a.alive(0).unwrap();
            a.run(|| {
                ip("addr del 10.9.0.1/24 dev v0");
                ip("addr add 10.9.0.1/24 dev v0");
                ip("route replace 10.77.0.1/32 dev v0");
            });
            while a.source_seen_at("10.77.0.1").to_string() != "10.9.0.1" {
                tokio::task::yield_now().await;
            }
            assert!(answers(V4), "it is answered all the same");
            a.down(0).unwrap();
        }
    });
}

/// Returns the config of a server with these items on `v0`, beside two others in the test's networks.
fn written(data: &str) -> Config {
    let text = format!(
        r#"{{"id": "n", "servers": {{"n": {{"ip": "127.0.0.1", "systems": ["ip"]}},
        "m": {{"ip": "10.9.0.2"}}, "o": {{"ip": "2001:db8:9::2"}}}}, "cluster": {{"system":
        {{"ip": {{"config": {{"interface": "v0", "probe": 0}}, "data": [{data}]}}}}}}}}"#
    );
    let source = flip_core::config::ConfigSource { file: "cluster.json", text: &text };
    flip_core::config::load(&source, &flip_core::config::ConfigOverrides::default())
        .expect("a good config")
        .config
}

/// Returns a config in which the address has its own routing table, so that answers leave over the
/// test's network.
fn routed() -> Config {
    written(
        r#"{"ip": "10.9.0.5", "routes": [{"to": "default", "via": "10.9.0.100", "table": 100, "src": "10.9.0.5"}],
         "rules": [{"table": 100, "priority": 1000}, {"to": "10.77.0.1", "table": 100, "priority": 1001}]},
        {"ip": "2001:db8:9::5", "routes": [{"to": "2001:db8:77::/64", "via": "2001:db8:9::100"}],
         "rules": [{"table": 100}]}"#,
    )
}

fn rules() -> usize {
    let count = |text: String| text.lines().filter(|line| line.contains("lookup 100")).count();
    count(ip("rule show")) + count(ip("-6 rule show"))
}

#[test]
#[ignore = "system"]
fn routes_and_rules_come_and_go_with_their_address() {
    in_namespace(|| async {
        let [a, _b] = lan();
        ip("addr add 10.77.0.1/32 dev lo");
        ip("link set lo up");
        a.open(&routed());
        a.run(|| drop(ip("route add 10.78.0.0/16 dev v0 table 100")));
        for _ in 0..2 {
            a.alive(0).unwrap();
            a.alive(1).unwrap();
        }
        a.run(|| {
            assert_eq!(route_json("route show table 100 proto 102"), ["default"]);
            assert_eq!(route_json("-6 route show proto 102"), ["2001:db8:77::/64"]);
            assert_eq!(rules(), 3);
        });
        assert_eq!(a.source_seen_at("10.77.0.1").to_string(), V4, "by its rule, its route and its source");
        assert_eq!(a.source_seen_at(CLIENT).to_string(), "10.9.0.1");

        // They disappear with the link, and come back with it.
        a.run(|| {
            ip("link set v0 down");
            ip("link set v0 up");
        });
        let mut back = false;
        for _ in 0..100 {
            let (tell, told) = std::sync::mpsc::channel();
            a.run(move || tell.send(route_json("route show table 100 proto 102") == ["default"]).unwrap());
            back = told.recv().unwrap();
            if back {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(back, "the route is not there again");
        a.run(|| drop(ip("route add 10.78.0.0/16 dev v0 table 100")));

        a.down(0).unwrap();
        a.down(1).unwrap();
        a.run(|| {
            assert_eq!(route_json("route show table 100"), ["10.78.0.0/16"], "somebody else's stays");
            assert_eq!(rules(), 0);
            assert_eq!(ip("-6 route show proto 102"), "");
        });
    });
}

#[test]
#[ignore = "system"]
fn an_address_has_its_label_and_is_still_known_as_flips() {
    in_namespace(|| async {
        let config = written(r#"{"ip": ["10.78.0.9/24", "2001:db8:78::9"], "label": "eth0:vip"}"#);
        let labelled = || ip("-o address show label eth0:vip");

        let systems = Systems::open(&config).unwrap();
        for _ in 0..2 {
            alive(&systems, 0).await.unwrap();
            assert!(labelled().contains("10.78.0.9/32") && labelled().lines().count() == 1, "{}", labelled());
        }

        // A later run of the daemon recognises the address, and so removes it.
        drop(systems);
        let systems = Systems::open(&config).unwrap();
        assert!(labelled().contains("10.78.0.9/32"), "{}", labelled());
        down(&systems, 0).await.unwrap();
        assert_eq!(labelled(), "");
    });
}

/// The host has no address of its own on the link, as on the uplink of a pair of gateways.
#[test]
#[ignore = "system"]
fn a_gateway_is_reached_by_what_comes_with_the_address() {
    in_namespace(|| async {
        const BY_NETWORK: &str = r#""routes": [{"to": "default", "via": "10.78.0.1"}]"#;
        let items = [
            format!(r#"{{"ip": "10.78.0.9/24", {BY_NETWORK}}}"#),
            format!(r#"{{"ip": "10.78.0.9/24", "noprefixroute": true, {BY_NETWORK}}}"#),
            format!(r#"{{"ip": "10.78.0.9", {BY_NETWORK}}}"#),
            // The network is that of another address of the group, or a route that comes later.
            format!(r#"{{"ip": [{{"ip": "10.78.0.8", {BY_NETWORK}}}, "10.78.0.9/24"]}}"#),
            r#"{"ip": "10.78.0.9/24", "routes": [
                {"to": "default", "via": "10.79.0.1"}, {"to": "10.79.0.0/24", "via": "10.78.0.1"}]}"#
                .to_owned(),
            r#"{"ip": "10.78.0.9/24", "rules": [{"table": 100}],
                "routes": [{"to": "default", "via": "10.78.0.1", "src": "10.78.0.9", "table": 100}]}"#
                .to_owned(),
        ];
        let v6 = |item: &String| {
            let item = item.replace("/24", "/64").replace("10.79.0.0", "2001:db8:79::");
            item.replace("10.78.0.", "2001:db8:78::").replace("10.79.0.", "2001:db8:79::")
        };
        let both = items.iter().map(|item| ("", item.clone())).chain(items.iter().map(|i| ("-6 ", v6(i))));
        for (family, item) in both {
            let systems = Systems::open(&written(&item)).unwrap();
            for _ in 0..2 {
                alive(&systems, 0).await.unwrap_or_else(|error| panic!("{item}: {error}"));
                let routes = route_json(&format!("{family}route show table all proto 102"));
                assert!(routes.contains(&"default".to_owned()), "{item}: {routes:?}");
            }
            assert_eq!(timeout(Duration::from_millis(50), systems.drift()).await.ok(), None, "{item}");
            down(&systems, 0).await.unwrap();
            assert_eq!(ip(&format!("{family}route show table all proto 102")), "", "{item}");
        }
    });
}

/// As in many clouds: each host has a single address, and reaches all others through a gateway.
#[test]
#[ignore = "system"]
fn a_network_of_clients_changes_no_way_to_another_server() {
    in_namespace(|| async {
        for (family, own, gateway) in
            [("", "10.9.0.1/32", "10.9.0.254"), ("-6 ", "2001:db8:9::1/128", "2001:db8:9::fe")]
        {
            ip(&format!("addr add {own} dev v0"));
            ip(&format!("{family}route add {gateway} dev v0"));
            ip(&format!("{family}route add default via {gateway} dev v0 onlink"));
        }
        let systems = Systems::open(&written(r#""10.9.0.9/24", "2001:db8:9::9/64""#)).unwrap();
        for (item, server, gateway) in [(0, "10.9.0.2", "10.9.0.254"), (1, "2001:db8:9::2", "2001:db8:9::fe")]
        {
            alive(&systems, item).await.unwrap();
            assert_eq!(ip_json(&format!("route get {server}"))[0]["gateway"], gateway);
        }
        assert_eq!(ip_json("route get 10.9.0.77")[0]["prefsrc"], "10.9.0.1");
    });
}

/// Deletes each of them, then all of them, and adds others.
#[test]
#[ignore = "system"]
fn a_route_or_rule_that_somebody_deletes_is_back_and_told_of() {
    in_namespace(|| async {
        ip("addr add 10.9.0.1/24 dev v0");
        ip("addr add 2001:db8:9::1/64 dev v0 nodad");
        let systems = Systems::open(&routed()).unwrap();
        alive(&systems, 0).await.unwrap();
        alive(&systems, 1).await.unwrap();
        let there = || {
            let v4 = route_json("route show table 100 proto 102");
            let v6 = route_json("-6 route show proto 102");
            (v4, v6, rules())
        };
        let all = there();
        assert_eq!((all.0.len(), all.1.len(), all.2), (1, 1, 3));
        for (deletes, item) in [
            ("route del default table 100", 0),
            ("route flush table 100", 0),
            ("rule del priority 1001", 0),
            ("rule del to 10.77.0.1 lookup 100", 0),
            ("-6 route del 2001:db8:77::/64", 1),
            ("-6 rule del lookup 100", 1),
        ] {
            ip(deletes);
            let begin = Instant::now();
            let (at, present) = timeout(Duration::from_secs(5), systems.drift()).await.expect(deletes);
            let after = begin.elapsed();
            assert_eq!((at.item, present), (item, false), "{deletes}");
            assert_eq!(there(), all, "{deletes}: back before anybody was asked");
            assert!(after < Duration::from_millis(100), "{deletes}: {after:?}");
            // The core repairs the item, which causes no new report.
            alive(&systems, item).await.unwrap();
        }
        // Other routes and rules may come and go without a report. The same is true for those that
        // flip removes itself.
        ip("route add 10.99.0.0/16 dev v0 table 100 proto static");
        ip("route del 10.99.0.0/16 table 100");
        ip("rule add to 10.98.0.1 lookup 100");
        ip("rule del to 10.98.0.1 lookup 100");
        down(&systems, 0).await.unwrap();
        alive(&systems, 0).await.unwrap();
        let more = timeout(Duration::from_millis(300), systems.drift()).await;
        assert!(more.is_err(), "{more:?}");
        assert_eq!(there(), all);
    });
}

#[test]
#[ignore = "system"]
fn routes_of_an_earlier_life_are_found_by_their_number() {
    in_namespace(|| async {
        ip("addr add 10.9.0.1/24 dev v0");
        ip("addr add 2001:db8:9::1/64 dev v0 nodad");
        let config = routed();
        let systems = Systems::open(&config).unwrap();
        alive(&systems, 0).await.unwrap();
        alive(&systems, 1).await.unwrap();
        drop(systems);
        let systems = Systems::open(&config).unwrap();
        assert_eq!(here(&systems).await, [true, true]);
        assert_eq!(
            (route_json("route show table 100 proto 102").len(), rules()),
            (1, 3),
            "kept with the address"
        );
        drop(systems);
        let mut other = config.clone();
        other.systems[0].items.rewrite(|items| items.remove(0));
        let systems = Systems::open(&other).unwrap();
        assert_eq!(here(&systems).await, [true]);
        assert_eq!((ip("route show table 100 proto 102"), rules()), (String::new(), 1));
        drop(systems);

        // If a route cannot be added, the previous steps are undone.
        let mut wrong = config;
        wrong.systems[0].items.edit(0).ip.as_mut().unwrap().parts[0].routes[0].via =
            Some([10, 200, 0, 1].into());
        let systems = Systems::open(&wrong).unwrap();
        let error = alive(&systems, 0).await.unwrap_err();
        assert!(error.starts_with("cannot add the route to 0.0.0.0/0 in table 100: "), "{error}");
        assert_eq!((bound("v0", V4).len(), rules()), (0, 1));
        // An existing route that is not flip's is not replaced.
        ip("route add default via 10.9.0.9 table 100");
        let systems = Systems::open(&routed()).unwrap();
        let error = alive(&systems, 0).await.unwrap_err();
        assert!(error.ends_with("a route not managed by flip already exists"), "{error}");
        assert!(ip("route show table 100").contains("via 10.9.0.9"));
    });
}

#[test]
#[ignore = "system"]
fn a_route_takes_the_interface_that_reaches_its_gateway() {
    in_namespace(|| async {
        ip("link add other type veth peer name other-end");
        ip("link set other up");
        ip("link set other-end up");
        for (link, network) in [("v0", 9), ("other", 8)] {
            ip(&format!("addr add 10.{network}.0.1/24 dev {link}"));
            ip(&format!("addr add 2001:db8:{network}::1/64 dev {link} nodad"));
        }
        for (family, address, to, via) in [
            ("", "10.9.0.9", "10.50.0.0/16", "10.8.0.254"),
            ("-6 ", "2001:db8:9::9", "2001:db8:50::/64", "2001:db8:8::fe"),
        ] {
            let config =
                written(&format!(r#"{{"ip": "{address}", "routes": [{{"to": "{to}", "via": "{via}"}}]}}"#));
            let route = || ip(&format!("{family}route show {to}"));
            let systems = Systems::open(&config).unwrap();
            alive(&systems, 0).await.unwrap();
            assert!(route().contains("dev other"), "{}", route());
            drop(systems);
            let systems = Systems::open(&config).unwrap();
            assert!(route().contains("dev other"), "a restart keeps it");
            alive(&systems, 0).await.unwrap();
            ip(&format!("{family}route del {to}"));
            systems.drift().await;
            assert!(route().contains("dev other"), "it is restored");
            down(&systems, 0).await.unwrap();
            assert_eq!(route(), "");
        }
    });
}

#[test]
#[ignore = "system"]
fn a_bridge_is_an_interface_like_any_other() {
    in_namespace(|| async {
        let [a, b] = lan();
        // Host 1 has its addresses on a bridge, with its cable as a port.
        a.run(|| {
            ip("addr flush dev v0");
            ip("link add br1 type bridge");
            ip("link set br1 up");
            ip("link set v0 master br1");
            ip("addr add 10.9.0.1/24 dev br1");
        });
        a.open(&groups("auto", &[&["10.9.0.5@br1"], &["10.9.0.6"]]));
        a.alive(0).unwrap();
        a.alive(1).unwrap();
        assert!(answers("10.9.0.5") && answers("10.9.0.6"), "by name, and as the one with the network");
        a.run(|| assert_eq!((bound("br1", "10.9.0.5").len(), bound("br1", "10.9.0.6").len()), (1, 1)));
        let of_bridge = neighbour("10.9.0.5");
        assert!(answers("10.9.0.1"));
        assert_eq!(of_bridge, neighbour("10.9.0.1"));
        a.down(0).unwrap();
        b.open(&groups("v0", &[&["10.9.0.5"]]));
        b.alive(0).unwrap();
        assert!(answers("10.9.0.5"));
        assert_ne!(neighbour("10.9.0.5"), of_bridge, "told to the neighbours");
    });
}

#[test]
#[ignore = "needs root, and a kernel with 802.1Q, which those of many virtual machines lack"]
fn a_vlan_is_an_interface_like_any_other() {
    in_namespace(|| async {
        let [_a, b] = lan();
        ip("link add link br0 name br0.7 type vlan id 7");
        ip("link set br0.7 up");
        ip("addr add 10.7.0.100/24 dev br0.7");
        b.run(|| {
            ip("link add link v0 name v0.7 type vlan id 7");
            ip("link set v0.7 up");
        });
        b.open(&groups("v0.7", &[&["10.7.0.5/24"]]));
        b.alive(0).unwrap();
        assert!(answers("10.7.0.5"));
    });
}

#[test]
#[ignore = "system"]
fn a_service_can_listen_on_an_address_that_is_elsewhere() {
    in_namespace(|| async {
        ip("addr add 2001:db8:9::1/64 dev v0 nodad");
        let all = [V4, V6].map(|address| format!("[{address}]:443").replace("[10.9.0.5]", "10.9.0.5"));
        for address in &all {
            std::net::TcpListener::bind(address).unwrap_err();
        }
        let _systems = Systems::open(&config("v0", &[V4, V6])).unwrap();
        for address in &all {
            std::net::TcpListener::bind(address).unwrap();
        }
    });
}

#[test]
#[ignore = "system"]
fn a_firewall_that_shuts_out_a_link_of_flip_is_found() {
    in_namespace(|| async {
        ip("addr add 10.9.0.1/24 dev v0");
        let config = with_mac(config("v0", &[V4]));
        let found = |rule: &str, policy: &str| {
            let text = format!(
                "flush ruleset\ntable inet filter {{\n chain input {{\n  type filter hook input priority 0; policy \
                 {policy};\n  {rule}\n }}\n}}\n"
            );
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, &text).unwrap();
            let output = Command::new("nft").arg("-f").arg(file.path()).output().unwrap();
            assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
            let all = flip_systems::internal::host::findings(&config).into_iter();
            all.filter(|found| found.text.contains("firewall")).count()
        };
        for (rule, policy, expected) in [
            ("iifname \"v0\" accept", "drop", 1),
            ("iifname { \"lo\", \"v0\" } tcp dport 443 accept", "drop", 1),
            ("iifname \"v0\" accept", "accept", 0),
            ("iifname { \"lo\", \"v0\" } accept; iifname \"flip*\" accept", "drop", 0),
            ("tcp dport 443 accept", "drop", 0),
            ("oifname \"v0\" accept", "drop", 0),
        ] {
            assert_eq!(found(rule, policy), expected, "{rule}, policy {policy}");
        }
    });
}
