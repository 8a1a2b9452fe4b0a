//! TCP connections across a move: real daemons, real sockets of a service on each host, and a
//! client that waits.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Who, host_ip, vip, vip6};
use flip_tests::until::{until, until_logged};

use crate::support::{TIMEOUT, flip};

/// Longer than a tickle with all its rounds, for tests in which nothing must happen.
const LONG: Duration = Duration::from_secs(5);
const PORT: u16 = 4000;

/// Starts three hosts that share an address, which h0 holds.
fn cluster(address: IpAddr, settings: &[&str]) -> Cluster {
    let spec = ClusterSpec {
        args: vec!["--log-level".to_owned(), "debug".to_owned()],
        ..ClusterSpec::new(3, 1, "fast")
    };
    let mut config = spec.config();
    let system = &mut config["cluster"]["system"]["ip"];
    system["data"] = serde_json::json!([address]);
    for setting in settings {
        system["config"][*setting] = true.into();
    }
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    for n in 0..3 {
        cluster.restart(n).unwrap();
    }
    cluster.wait_healthy(TIMEOUT).unwrap();
    assert_eq!(cluster.holder(address), Some(0));
    cluster
}

/// Runs a test for both families at the same time.
fn for_each_family(test: impl Fn(IpAddr) + Sync) {
    std::thread::scope(|scope| {
        for address in [vip(0), vip6(0)] {
            let test = &test;
            scope.spawn(move || test(address));
        }
    });
}

/// Runs a service on a host, which greets each client and keeps the connection. It listens for both
/// families at once, like most services, so that its IPv4 connections are those of IPv6 sockets.
fn serve(cluster: &Cluster, host: usize) -> Receiver<TcpStream> {
    let listener = cluster.lab().enter(Who::Host(host), || TcpListener::bind(("::", PORT))).unwrap().unwrap();
    let (accepted, streams) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            if stream.write_all(&[u8::try_from(host).unwrap()]).is_err() || accepted.send(stream).is_err() {
                return;
            }
        }
    });
    streams
}

/// Connects from the client, and returns the host that greeted it.
fn connect(cluster: &Cluster, address: IpAddr) -> (TcpStream, usize) {
    let to = SocketAddr::new(address, PORT);
    let connect = || TcpStream::connect_timeout(&to, TIMEOUT);
    let mut stream = cluster.lab().enter(Who::Client, connect).unwrap().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut greeting = [0];
    stream.read_exact(&mut greeting).unwrap();
    (stream, greeting[0].into())
}

/// Returns the error that a client gets within `limit` while it only waits.
fn learns(mut stream: &TcpStream, limit: Duration) -> Option<ErrorKind> {
    stream.set_read_timeout(Some(limit)).unwrap();
    match stream.read(&mut [0]) {
        Ok(length) => panic!("{length} bytes of a service that says nothing"),
        Err(error) if [ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&error.kind()) => None,
        Err(error) => Some(error.kind()),
    }
}

/// Returns the error that a client gets after it has sent something.
fn sends(mut stream: &TcpStream) -> Option<ErrorKind> {
    stream.write_all(b"still there?").unwrap();
    learns(stream, TIMEOUT)
}

/// Runs `flip drain` for a host.
fn drain(cluster: &Cluster, host: usize) {
    let mut command = cluster.lab().command(Who::Host(host), flip().to_str().unwrap()).unwrap();
    command.args(["drain", &format!("h{host}"), "--socket"]).arg(cluster.socket(host));
    command.stdin(Stdio::null()).stdout(Stdio::null());
    assert!(cluster.lab().spawn(command).unwrap().wait(TIMEOUT).unwrap().success());
}

/// Cuts off the host that holds the address, after a client has connected. Returns the client's
/// connection.
fn die(cluster: &Cluster, address: IpAddr, tickle: bool) -> TcpStream {
    let _services: Vec<_> = (0..3).map(|host| serve(cluster, host)).collect();
    let (client, greeted) = connect(cluster, address);
    assert_eq!(greeted, 0);
    if tickle {
        // The holder has told the others about its client.
        let said = format!("address={address} ");
        for other in [1, 2] {
            until_logged(cluster, &[other], &["list of connected clients", &said, "clients=1"], TIMEOUT);
        }
    }
    cluster.lab().cut(0).unwrap();
    cluster.wait_settled_among(&[1, 2], TIMEOUT).unwrap();
    client
}

#[test]
#[ignore = "system"]
fn with_tickle_an_idle_client_learns_of_a_dead_holder() {
    for_each_family(|address| {
        let cluster = cluster(address, &["tickle"]);
        let client = die(&cluster, address, true);
        assert_eq!(learns(&client, LONG), Some(ErrorKind::ConnectionReset), "{address}");
        let told =
            |n: usize| cluster.log(n).matches("resetting client connections to the former holder").count();
        // A thread of its own writes the log, so the line may come later than the client's error.
        let found = || format!("{} and {}", told(1), told(2));
        until("one resets the clients, once", TIMEOUT, found, || told(1) + told(2) > 0);
        assert_eq!(told(1) + told(2), 1, "{address}");
    });
}

#[test]
#[ignore = "system"]
fn without_tickle_an_idle_client_learns_nothing_until_it_sends() {
    for_each_family(|address| {
        let cluster = cluster(address, &[]);
        let client = die(&cluster, address, false);
        assert_eq!(learns(&client, LONG), None, "{address}");
        assert_eq!(sends(&client), Some(ErrorKind::ConnectionReset), "{address}");
    });
}

#[test]
#[ignore = "system"]
fn with_kill_connections_a_planned_move_resets_clients_at_once() {
    for_each_family(|address| {
        let cluster = cluster(address, &["kill_connections"]);
        let services: Vec<_> = (0..3).map(|host| serve(&cluster, host)).collect();
        let (client, greeted) = connect(&cluster, address);
        assert_eq!(greeted, 0);
        let served = services[0].recv_timeout(TIMEOUT).unwrap();
        // A connection to another address of the same host stays.
        let (other, _) = connect(&cluster, host_ip(Who::Host(0)).into());
        drain(&cluster, 0);
        assert_eq!(learns(&client, TIMEOUT), Some(ErrorKind::ConnectionReset), "{address}");
        assert_eq!(
            learns(&served, TIMEOUT),
            Some(ErrorKind::ConnectionAborted),
            "the service's end of {address}"
        );
        cluster.wait_settled(TIMEOUT).unwrap();
        let (_, greeted) = connect(&cluster, address);
        assert_ne!(greeted, 0, "{address}");
        assert_eq!(learns(&other, Duration::from_millis(100)), None, "another address of the host");
        let log = cluster.log(0);
        assert!(log.contains("connections ended"), "{log}");
    });
}

#[test]
#[ignore = "system"]
fn with_tickle_a_planned_move_resets_clients_too() {
    for_each_family(|address| {
        let cluster = cluster(address, &["tickle"]);
        let _services: Vec<_> = (0..3).map(|host| serve(&cluster, host)).collect();
        let (client, _) = connect(&cluster, address);
        let said = format!("address={address} ");
        for other in [1, 2] {
            until_logged(&cluster, &[other], &[&said, "clients=1"], TIMEOUT);
        }
        drain(&cluster, 0);
        assert_eq!(learns(&client, TIMEOUT), Some(ErrorKind::ConnectionReset), "{address}");
    });
}

#[test]
#[ignore = "system"]
fn a_connection_across_a_planned_move_ends_with_its_next_data_at_the_latest() {
    for_each_family(|address| {
        let cluster = cluster(address, &[]);
        let _services: Vec<_> = (0..3).map(|host| serve(&cluster, host)).collect();
        let (client, _) = connect(&cluster, address);
        drain(&cluster, 0);
        cluster.wait_settled(TIMEOUT).unwrap();
        // The host that the address has left ends its side. IPv6 lets it tell the client.
        let learned = learns(&client, Duration::from_secs(1));
        assert_eq!(learned.or_else(|| sends(&client)), Some(ErrorKind::ConnectionReset), "{address}");
    });
}
