//! Servers by host name: what nodes do while a name does not resolve, or resolves to a wrong or old
//! address.

use std::net::{IpAddr, Ipv4Addr};

use super::*;
use crate::config::{HostName, IsolationPolicy, ResolvedHosts};

const fn ip(last: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, last))
}

/// Returns a network without nodes, in which these names resolve.
fn lan_with_dns(known: &[(&str, u8)]) -> TestCluster {
    let mut lan = empty_lan();
    lan.dns.names = known.iter().map(|(name, last)| ((*name).to_owned(), vec![ip(*last)])).collect();
    lan
}

/// Returns the config of a cluster in which each server has a host name, as server `me` has it at
/// its start: it knows its own address and these answers.
fn named(ids: &str, me: &str, own: u8, known: &str) -> Config {
    let mut config = testing::config(ids, me);
    for server in config.servers.iter_mut() {
        let name = format!("{}.net", server.id);
        server.host = Some(HostName { name: name.into(), leads_to: Arc::from([]) });
        server.addr.set_port(2200);
    }
    ResolvedHosts::read(known).at(ip(own)).apply(&mut config);
    config
}

fn sees_all(lan: &TestCluster) -> bool {
    lan.nodes().all(|node| node.view().all_up() && node.has_quorum())
}

#[test]
fn servers_find_each_other_by_name_and_then_ask_no_more() {
    let mut lan = lan_with_dns(&[("a.net", 1), ("b.net", 2), ("c.net", 3)]);
    for (own, id) in (1..).zip(["a", "b", "c"]) {
        lan.add_node(named("abc", id, own, ""));
    }
    lan.run(5 * SECOND);
    assert!(sees_all(&lan), "{:?}", lan.events);
    assert!(lan.nodes().all(|node| node.status(lan.now).hints.is_empty()));
    let asked = lan.effects.lookups.len();
    assert!(
        (3..=6).contains(&asked),
        "each node asks for two names, unless it was found first: {:?}",
        lan.effects.lookups
    );
    lan.run(60 * SECOND);
    assert_eq!(lan.effects.lookups.len(), asked, "all is well");
    assert!(lan.tap.record.iter().all(|packet| !packet.to.ip().is_unspecified()));
}

/// With `quorum: 1`, and with `isolated: take`, a server takes the items of one that is silent. A
/// server that was never asked is not silent.
#[test]
fn nobody_takes_items_alone_because_a_name_was_not_found() {
    for quorum in [1, 2] {
        let mut lan = empty_lan();
        let mut config = named("ab", "a", 1, "");
        config.quorum = quorum;
        config.systems[0].items = testing::items(2);
        config.systems[0].items.update_all(|item| item.policy.isolated = IsolationPolicy::Take);
        lan.add_node(config);
        lan.run(90 * SECOND);
        let status = lan[0].status(lan.now);
        assert!(status.items.iter().all(|item| item.holders.is_empty()), "{:?}", status.items);
        assert!(lan.tap.record.is_empty() && lan.verdicts() == 0, "there is nobody to ask: {:?}", lan.events);
        let hint = "cannot resolve b.net (server b): Name or service not known; until the name resolves, \
                    this server cannot take over items without a quorum";
        assert!(status.hints.iter().any(|shown| shown.starts_with(hint)), "{:?}", status.hints);
        let pauses: Vec<_> =
            lan.effects.lookups.windows(2).map(|two| two[1].0.since(two[0].0).as_secs()).collect();
        assert!(pauses.is_sorted() && pauses.len() < 9 && pauses.last() > Some(&20), "{pauses:?}");

        // The name resolves to a host that does not answer: that is silence.
        lan.dns.names.insert("b.net".into(), vec![ip(2)]);
        lan.run(90 * SECOND);
        let status = lan[0].status(lan.now);
        assert!(status.items.iter().all(|item| !item.holders.is_empty()), "{:?}", status.items);
    }
}

/// A majority that hears each other may judge the third server, as it may if the network is cut. So
/// a dead server whose name is gone keeps nothing down.
#[test]
fn a_majority_continues_without_a_server_that_nobody_finds() {
    let mut lan = lan_with_dns(&[("a.net", 1), ("b.net", 2)]);
    for (own, id) in (1..).zip(["a", "b"]) {
        let mut config = named("abc", id, own, "");
        config.systems[0].items = testing::items(3);
        lan.add_node(config);
    }
    lan.run(10 * SECOND);
    let status = lan[0].status(lan.now);
    assert!(status.items.iter().all(|item| !item.holders.is_empty()), "{:?}", status.items);
}

#[test]
fn the_last_answers_do_while_the_resolver_is_down() {
    let mut lan = empty_lan();
    let known = "a.net 10.0.0.1\nb.net 10.0.0.2\nc.net 10.0.0.3\n";
    for (own, id) in (1..).zip(["a", "b", "c"]) {
        lan.add_node(named("abc", id, own, known));
    }
    lan.run(5 * SECOND);
    assert!(sees_all(&lan) && !lan.effects.lookups.is_empty());
    assert!(lan.nodes().all(|node| node.status(lan.now).hints.is_empty()), "nothing is wrong now");
}

/// A machine is rebuilt with another address, and knows none of the others. They ask again, and
/// find it.
#[test]
fn a_server_that_moves_is_found_by_its_name() {
    let mut lan = lan_with_dns(&[("a.net", 1), ("b.net", 2), ("c.net", 3)]);
    for (own, id) in (1..).zip(["a", "b", "c"]) {
        lan.add_node(named("abc", id, own, ""));
    }
    lan.run(5 * SECOND);
    lan.power_off(2);
    lan.dns.names.insert("c.net".into(), vec![ip(9)]);
    lan.run(10 * SECOND);
    let address = |lan: &TestCluster| lan[0].status(lan.now).members[2].address.clone();
    assert_eq!(address(&lan), "10.0.0.9:2200");
    // It finds nobody by itself.
    lan.dns.names.clear();
    lan.hosts[2].config = Some(named("abc", "c", 9, ""));
    lan.start(2);
    lan.run(10 * SECOND);
    assert!(sees_all(&lan), "{:?}", lan.events);
    assert!(lan.nodes().all(|node| node.config().servers[2].host.is_some()), "the name stays");
}

/// One greeting is enough to find a server. Its name, which is found later, changes nothing.
#[test]
fn a_server_that_speaks_first_needs_no_name() {
    let mut lan = empty_lan();
    lan.add_node(named("ab", "a", 1, ""));
    lan.add_node(named("ab", "b", 2, "a.net 10.0.0.1"));
    lan.run(5 * SECOND);
    assert!(sees_all(&lan) && !lan[0].config().servers[1].is_resolved());
    let found = |name: &str, last| Input::LookedUp { name: name.to_owned(), result: Ok(vec![ip(last)]) };
    lan.handle(0, found("b.net", 2));
    assert!(lan[0].config().servers[1].is_resolved());
    lan.run(20 * SECOND);
    assert!(sees_all(&lan) && lan.verdicts() == 0, "{:?}", lan.events);
    assert!(lan.nodes().all(|node| node.status(lan.now).hints.is_empty()));
}
