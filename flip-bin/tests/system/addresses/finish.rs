//! Open connections stay with the former holder of an address after a planned move (`finish`): real
//! daemons, a service on each host, and clients that go on talking.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use flip_core::event::ItemState;
use flip_core::internal::outages::OutageReport;
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Who, host_ip, host_ip6, vip, vip6};
use flip_tests::until::{until, until_logged};

use crate::support::run::{Daemons, Outcome, Run};
use crate::support::{self, TIMEOUT};

const PORT: u16 = 4000;
/// A `finish` that no test waits for.
const LONG: u64 = 600_000;

/// Starts hosts that share these addresses. The first one holds them.
fn cluster(hosts: usize, addresses: &[IpAddr], finish: u64) -> Cluster {
    let spec = ClusterSpec {
        args: vec!["--log-level".to_owned(), "debug".to_owned()],
        arbiters: 1,
        ..ClusterSpec::new(hosts, 1, "balanced")
    };
    let mut config = spec.config();
    let system = &mut config["cluster"]["system"]["ip"];
    system["data"] = serde_json::json!([{ "name": "web", "ip": addresses }]);
    system["config"]["finish"] = finish.into();
    let mut cluster = Cluster::prepare(spec, support::flip()).unwrap();
    cluster.set_config(&config).unwrap();
    for n in 0..=hosts {
        cluster.restart(n).unwrap();
    }
    cluster.wait_healthy(TIMEOUT).unwrap();
    until_held(&cluster, 0);
    // It listens for both families at once, like most services.
    for host in 0..hosts {
        let listen = || TcpListener::bind(("::", PORT));
        let listener = cluster.lab().enter(Who::Host(host), listen).unwrap().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                std::thread::spawn(move || answer(stream, u8::try_from(host).unwrap()));
            }
        });
    }
    cluster
}

/// Answers each byte with the number of the host.
fn answer(mut stream: TcpStream, host: u8) {
    let mut asked = [0];
    while stream.read_exact(&mut asked).is_ok() && stream.write_all(&[host]).is_ok() {}
}

/// A connection of a client.
struct Client(TcpStream);

impl Client {
    fn connect(cluster: &Cluster, who: Who, address: IpAddr) -> Self {
        let to = SocketAddr::new(address, PORT);
        let stream = cluster.lab().enter(who, || TcpStream::connect_timeout(&to, TIMEOUT)).unwrap().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self(stream)
    }

    /// Returns the host that answers.
    fn ask(&mut self) -> Result<usize, ErrorKind> {
        let mut host = [0];
        let asked = self.0.write_all(&[1]).and_then(|()| self.0.read_exact(&mut host));
        asked.map(|()| host[0].into()).map_err(|error| error.kind())
    }

    /// Returns the error that ends the connection while the client only waits.
    fn wait(&mut self) -> ErrorKind {
        self.0.read(&mut [0]).expect_err("nobody sends anything").kind()
    }
}

/// Waits until one host has the item, and no other one.
fn until_held(cluster: &Cluster, host: usize) {
    let holders = || {
        let items = cluster.status(1).unwrap().items;
        items[0].holders.iter().map(|one| (one.server.clone(), one.state)).collect::<Vec<_>>()
    };
    let wanted = [(format!("h{host}"), ItemState::Active)];
    until(
        &format!("only h{host} has the item"),
        TIMEOUT,
        || format!("{:?}", holders()),
        || holders() == wanted,
    );
}

/// Returns everything that a host has for older connections: addresses, routes, rules, tables.
fn left(cluster: &Cluster, host: usize) -> String {
    let of = |program: &str, args: &[&str]| {
        let mut command = cluster.lab().command(Who::Host(host), program).unwrap();
        command.args(args).run().stdout
    };
    let lo = of("ip", &["-o", "address", "show", "dev", "lo"]);
    let lo: Vec<_> =
        lo.lines().filter(|line| !line.contains("127.0.0.1") && !line.contains("::1/128")).collect();
    let rules = [of("ip", &["rule"]), of("ip", &["-6", "rule"])].concat();
    let rules: Vec<_> =
        rules.lines().filter(|line| line.contains("iif") || line.starts_with("11:")).collect();
    let routes = of("ip", &["route", "show", "table", "1718380912"]);
    let tables = of("nft", &["list", "tables"]);
    let tables: Vec<_> = tables.lines().filter(|line| line.contains("flip-older")).collect();
    format!("{}{}{routes}{}", lo.join("\n"), rules.join("\n"), tables.join("\n"))
}

fn until_nothing_is_left(cluster: &Cluster, hosts: usize) {
    let all = || (0..hosts).map(|host| left(cluster, host)).collect::<String>();
    until("nothing is left of older connections", TIMEOUT, all, || all().is_empty());
}

#[test]
#[ignore = "system"]
fn connections_go_on_across_drains_and_nothing_is_left_of_them() {
    let addresses = [vip(0), vip6(0)];
    let cluster = cluster(2, &addresses, LONG);
    let connect = |address: &IpAddr| Client::connect(&cluster, Who::Client, *address);
    let mut clients: Vec<_> = addresses.iter().map(|address| (connect(address), 0)).collect();
    for (from, to) in [(0, 1), (1, 0), (0, 1)] {
        // After an undrain, the item goes home.
        let command = if from == 0 { "drain" } else { "undrain" };
        cluster.flip(0, &[command]).ok();
        until_held(&cluster, to);
        for address in &addresses {
            let mut new = connect(address);
            assert_eq!(new.ask(), Ok(to), "{address}");
            // A program on the former holder reaches the new one.
            let ask = || Client::connect(&cluster, Who::Host(from), *address).ask();
            let found = || format!("{address}: {:?}\n{}\n{}", ask(), left(&cluster, from), cluster.log(from));
            until("the former holder hides its service", TIMEOUT, found, || ask() == Ok(to));
            clients.push((new, to));
        }
        for (client, host) in &mut clients {
            assert_eq!(client.ask(), Ok(*host), "connected to h{host}, {from} to {to}");
        }
    }
    clients.clear();
    until_nothing_is_left(&cluster, 2);
}

#[test]
#[ignore = "system"]
fn a_drain_that_waits_ends_with_the_last_connection_or_resets_the_rest() {
    let addresses = [vip(0), vip6(0)];
    let cluster = cluster(2, &addresses, LONG);
    let (mut clients, host) = connect(&cluster, &addresses);
    assert_eq!(host, 0);

    // Without --wait it only says what is left, and all servers know it.
    cluster.flip(0, &["drain"]).ok().warns("2 open connections are still served by h0");
    for host in 0..2 {
        let known = || cluster.flip(host, &["status"]).stdout;
        until("the status names them", TIMEOUT, known, || known().contains("2 older connections at h0"));
    }
    cluster.flip(0, &["metrics"]).prints("flip_older_connections 2");

    // One ends by itself, the time of the other is up.
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| cluster.flip(0, &["drain", "--wait", "5s"]));
        drop(clients.pop());
        assert_eq!(clients[0].ask(), Ok(0));
        waits.join().unwrap().ok().warns("1 open connection is still served");
    });
    assert_eq!(clients[0].ask(), Err(ErrorKind::ConnectionReset));
    let began = Instant::now();
    let out = cluster.flip(0, &["drain", "--wait", "10m"]);
    assert!(out.is_ok() && out.stderr.is_empty() && began.elapsed() < TIMEOUT / 2, "{out:?}");
    until_nothing_is_left(&cluster, 2);
}

/// Connects to all addresses of a cluster, and returns the host that has them.
fn connect(cluster: &Cluster, addresses: &[IpAddr]) -> (Vec<Client>, usize) {
    let connect = |address: &IpAddr| Client::connect(cluster, Who::Client, *address);
    let mut clients: Vec<_> = addresses.iter().map(connect).collect();
    let host = clients[0].ask().unwrap();
    assert!(clients.iter_mut().all(|client| client.ask() == Ok(host)));
    (clients, host)
}

#[test]
#[ignore = "system"]
fn connections_get_a_reset_when_their_time_is_up() {
    let addresses = [vip(0), vip6(0)];
    let cluster = cluster(2, &addresses, 5000);
    let (mut clients, host) = connect(&cluster, &addresses);
    cluster.flip(host, &["drain"]).ok();
    clients.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(host)));
    // They wait for an answer that nobody sends.
    clients.iter_mut().for_each(|client| assert_eq!(client.wait(), ErrorKind::ConnectionReset));
    until_nothing_is_left(&cluster, 2);
}

#[test]
#[ignore = "system"]
fn two_former_holders_serve_connections_at_once_and_a_third_one_ends_them() {
    let addresses = [vip(0), vip6(0)];
    let cluster = cluster(4, &addresses, LONG);
    let tell = |command: &str, host: usize| {
        cluster.flip(4, &[command, &format!("h{host}")]).ok();
    };
    let go_on = |clients: &mut [Client], host: usize| {
        clients.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(host), "connected to h{host}"));
    };
    // The address moves from server to server, and each keeps what it has.
    let (mut first, one) = connect(&cluster, &addresses);
    tell("drain", one);
    let (mut second, two) = connect(&cluster, &addresses);
    tell("drain", two);
    let (mut third, three) = connect(&cluster, &addresses);
    assert!(one != two && two != three && one != three);
    go_on(&mut first, one);
    go_on(&mut second, two);

    // The one in between has no connections any more.
    drop(second);
    let reported = || cluster.flip(three, &["status"]).stdout;
    let is_named = |host: usize| reported().contains(&format!("2 older connections at h{host}"));
    until("the one in between is done", TIMEOUT, reported, || is_named(one) && !is_named(two));
    go_on(&mut first, one);

    tell("drain", three);
    let (mut fourth, four) = connect(&cluster, &addresses);
    go_on(&mut first, one);
    go_on(&mut third, three);
    tell("undrain", two);
    tell("drain", four);
    first.iter_mut().for_each(|client| assert_eq!(client.wait(), ErrorKind::ConnectionReset));
    go_on(&mut third, three);
    go_on(&mut fourth, four);
}

#[test]
#[ignore = "system"]
fn connections_get_a_reset_soon_after_the_death_of_their_server() {
    let addresses = [vip(0), vip6(0)];
    let cluster = cluster(2, &addresses, LONG);
    let (mut clients, _) = connect(&cluster, &addresses);
    cluster.flip(0, &["drain"]).ok();
    clients.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0)));
    cluster.lab().cut(0).unwrap();
    let cut = Instant::now();
    clients.iter_mut().for_each(|client| assert_eq!(client.ask(), Err(ErrorKind::ConnectionReset)));
    println!("a reset {:?} after the death of the host", cut.elapsed());
    // A daemon alone may be silent for ten seconds.
    assert!(cut.elapsed() < Duration::from_secs(9), "{:?}", cut.elapsed());
}

#[test]
#[ignore = "system"]
fn what_others_delete_is_put_back_and_a_release_leaves_nothing() {
    let addresses = [vip(0), vip6(0)];
    let mut cluster = cluster(2, &addresses, LONG);
    let (mut older, _) = connect(&cluster, &addresses);
    cluster.flip(0, &["drain"]).ok();
    let (mut newer, _) = connect(&cluster, &addresses);
    let run = |host: usize, program: &str, args: &[&str]| {
        let mut command = cluster.lab().command(Who::Host(host), program).unwrap();
        command.args(args).run().ok();
    };
    // A host may save its firewall now, and load it again.
    run(1, "sh", &["-c", "set -e; nft list ruleset > /tmp/$$; nft -c -f /tmp/$$; rm /tmp/$$"]);
    run(1, "nft", &["flush", "ruleset"]);
    until_logged(&cluster, &[1], &["another program changed the nftables forwarding table"], TIMEOUT);
    for family in ["-4", "-6"] {
        run(0, "ip", &[family, "rule", "delete", "priority", "10"]);
    }
    let rules = || left(&cluster, 0);
    until("the rules are back", TIMEOUT, rules, || rules().matches("iif").count() == 2);
    older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0)));
    newer.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(1)));

    // A daemon that stops in order leaves the connections alone, also with the command of its unit.
    cluster.term(0).unwrap();
    cluster.wait_exit(0, TIMEOUT).unwrap();
    release(&cluster, 0, &["--unless-restarted"]).ok();
    older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0)));
    release(&cluster, 0, &[]).prints("removed the draining address");
    assert_eq!(left(&cluster, 0), "");
}

#[test]
#[ignore = "system"]
fn a_stop_in_order_breaks_no_connection() {
    /// Longer than a server may be silent that was not stopped in order.
    const SILENCE: Duration = Duration::from_secs(12);
    let addresses = [vip(0), vip6(0)];
    let mut cluster = cluster(2, &addresses, LONG);
    let (mut older, _) = connect(&cluster, &addresses);
    cluster.term(0).unwrap();
    assert!(cluster.wait_exit(0, TIMEOUT).unwrap().success());
    let (mut newer, host) = connect(&cluster, &addresses);
    assert_eq!(host, 1);
    std::thread::sleep(SILENCE);
    let log = cluster.log(1);
    older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0), "{log}"));
    // The next life takes the address back, with all of its connections.
    cluster.restart(0).unwrap();
    until_held(&cluster, 0);
    older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0)));
    let log = [cluster.log(0), cluster.log(1)].join("\n---\n");
    newer.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(1), "{log}"));
}

/// Runs `flip release` on a host.
fn release(cluster: &Cluster, host: usize, args: &[&str]) -> Outcome {
    let state = cluster.socket(host).parent().and_then(Path::parent).unwrap().to_owned();
    let mut command = cluster.lab().command(Who::Host(host), support::flip()).unwrap();
    command.arg("release").args(args).arg("--state-dir").arg(state).run()
}

#[test]
#[ignore = "system"]
fn a_crash_of_either_daemon_breaks_no_connection() {
    let addresses = [vip(0), vip6(0)];
    let mut cluster = cluster(2, &addresses, LONG);
    let (mut older, _) = connect(&cluster, &addresses);
    cluster.flip(0, &["drain"]).ok();
    let (mut newer, _) = connect(&cluster, &addresses);
    for host in [0, 1] {
        cluster.kill(host).unwrap();
        older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0), "h{host} is dead"));
        newer.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(1), "h{host} is dead"));
        cluster.restart(host).unwrap();
        cluster.wait_settled(TIMEOUT).unwrap();
        until_held(&cluster, 1);
        // Longer than a former holder may be silent.
        let reported = || cluster.flip(1, &["status"]).stdout;
        until("it is told again", TIMEOUT, reported, || reported().contains("2 older connections at h0"));
        older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0), "h{host} is back"));
        newer.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(1), "h{host} is back"));
    }
    // New lives know what the last ones left.
    drop((older, newer));
    until_nothing_is_left(&cluster, 2);
}

#[test]
#[ignore = "system"]
fn connections_end_with_the_move_where_the_network_drops_senders_that_it_does_not_know() {
    let addresses = [vip(0), vip6(0)];
    let cluster = cluster(2, &addresses, LONG);
    // As many clouds do: a server sends only from its own addresses, and from shared ones.
    let own = format!("ip saddr != {{ {}, {} }} drop", host_ip(Who::Host(1)), vip(0));
    let own6 = format!("ip6 saddr & ffff:ffff:: != {{ ::, fe80::, {} }} drop", network_of(vip6(0)));
    let guard = format!(
        "add table bridge guard\nadd chain bridge guard in {{ type filter hook prerouting priority 0; }}\n\
         add rule bridge guard in iifname p1 {own}\nadd rule bridge guard in iifname p1 {own6}\n"
    );
    let mut command = cluster.lab().command(Who::Bridge, "nft").unwrap();
    command.arg(&guard).run().ok();

    let (mut older, _) = connect(&cluster, &addresses);
    cluster.flip(0, &["drain"]).ok();
    let log = cluster.log(1);
    assert!(log.contains("open connections will be dropped"), "{log}");
    older.iter_mut().for_each(|client| assert_eq!(client.ask(), Err(ErrorKind::ConnectionReset)));
    let (mut newer, host) = connect(&cluster, &addresses);
    assert_eq!(host, 1);
    newer.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(1)));
}

/// Returns the first two groups of an IPv6 address, as a network.
fn network_of(address: IpAddr) -> String {
    address.to_string().split(':').next().map(|first| format!("{first}::")).unwrap()
}

#[test]
#[ignore = "system"]
fn connections_to_containers_go_on() {
    let addresses = [vip(0), vip6(0)];
    let cluster = cluster(2, &addresses, LONG);
    // As a published port does: no socket of the host has the address.
    for host in 0..2 {
        let (own, own6) = (host_ip(Who::Host(host)), host_ip6(Who::Host(host)));
        let rules = format!(
            "add table inet ports\n\
             add chain inet ports in {{ type nat hook prerouting priority -100; }}\n\
             add rule inet ports in ip daddr {} tcp dport {PORT} dnat ip to {own}\n\
             add rule inet ports in ip6 daddr {} tcp dport {PORT} dnat ip6 to {own6}\n",
            vip(0),
            vip6(0),
        );
        let mut command = cluster.lab().command(Who::Host(host), "nft").unwrap();
        command.arg(&rules).run().ok();
    }
    let (mut older, _) = connect(&cluster, &addresses);
    cluster.flip(0, &["drain"]).ok();
    let (mut newer, host) = connect(&cluster, &addresses);
    assert_eq!(host, 1);
    older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0)));
    // They are ordinary ones again when the address is back.
    cluster.flip(0, &["undrain"]).ok();
    until_held(&cluster, 0);
    older.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(0)));
    newer.iter_mut().for_each(|client| assert_eq!(client.ask(), Ok(1)));
    drop((older, newer));
    until_nothing_is_left(&cluster, 2);
}

#[test]
#[ignore = "system"]
fn a_host_that_finishes_connections_is_no_second_holder_in_the_outages() {
    let cluster = cluster(2, &[vip(0)], LONG);
    let mut client = Client::connect(&cluster, Who::Client, vip(0));
    assert_eq!(client.ask(), Ok(0));
    cluster.flip(0, &["drain"]).ok();
    until_held(&cluster, 1);

    let report = || cluster.flip(1, &["outages", "--json"]).json::<OutageReport>();
    // The report leaves shorter overlaps out.
    let end = report().to_ms + 1500;
    until("the record is long enough", TIMEOUT, || cluster.log(1), || report().to_ms > end);

    assert_eq!(client.ask(), Ok(0));
    let outages = report().outages;
    assert!(outages.iter().all(|outage| outage.had.two_ms == 0), "{outages:?}");
}
