//! Tests with both ends on loopback. The server is a, at 127.0.0.1; b, at 127.0.0.2, is a member as
//! well.

use std::time::Instant;

use flip_core::config::{self, Config, ConfigOverrides, ConfigSource};
use flip_core::wire::ring::KeyRing;
use flip_core::wire::seal::{OVERHEAD, PacketSealer, WIRE_VERSION};
use tokio::sync::{mpsc, watch};

use super::*;

const CLUSTER: &str = r#"{
    "key": "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
    "servers": {"a": {"ip": "127.0.0.1"}, "b": {"ip": "127.0.0.2"}, "c": {"ip": "192.0.2.1"}},
}"#;
const B: [u8; 4] = [127, 0, 0, 2];
const STRANGER: [u8; 4] = [127, 0, 0, 9];

fn seals(id: &str) -> PacketSealer {
    let overrides = ConfigOverrides { id: Some(id), ..ConfigOverrides::default() };
    let loaded = config::load(&ConfigSource { file: "test", text: CLUSTER }, &overrides);
    let config: Config = loaded.expect("a good config").config;
    let ring = KeyRing::new(config.key.clone());
    PacketSealer::new(Arc::new(config), ring, 7)
}

/// Builds a frame of b with a body of this length.
fn frame(len: usize) -> Vec<u8> {
    let mut seals = seals("b");
    let body: Vec<u8> = (0..len).map(|n| n.to_le_bytes()[0]).collect();
    seals.seal("127.0.0.1:2200".parse().expect("an address"), WIRE_VERSION, seals.ring().active(), &body, 1)
}

/// Starts a server. Returns its address, and the frames that it hands in.
async fn served() -> (SocketAddr, mpsc::Receiver<StreamEvent>, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let addr = listener.local_addr().expect("bound");
    let (frames, inbox) = mpsc::channel(32);
    let filter = watch::Sender::new(Arc::clone(seals("a").filter())).subscribe();
    (addr, inbox, tokio::spawn(serve(listener, filter, frames)))
}

async fn connect(from: [u8; 4], to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((from, 0).into()).expect("an address of loopback");
    socket.connect(to).await.expect("a listener")
}

/// Returns everything that the other end sends before it closes the connection, and how long that
/// took.
async fn rest(mut stream: TcpStream) -> (Vec<u8>, Duration) {
    let (start, mut rest) = (Instant::now(), Vec::new());
    // A reset counts as an end.
    let _ = timeout(EXCHANGE_TIMEOUT * 2, stream.read_to_end(&mut rest)).await.expect("closed in time");
    (rest, start.elapsed())
}

/// The next frame, which must be a request.
async fn request(inbox: &mut mpsc::Receiver<StreamEvent>) -> (Vec<u8>, oneshot::Sender<Vec<u8>>) {
    match timeout(EXCHANGE_TIMEOUT, inbox.recv()).await.expect("in time") {
        Some(StreamEvent::Request { data, reply }) => (data, reply),
        other => panic!("found {other:?}, expected a request"),
    }
}

#[tokio::test]
async fn the_largest_frame_comes_back() {
    let (addr, mut inbox, _server) = served().await;
    let (frames, mut answers) = mpsc::channel(1);
    let data = frame(MAX_FRAME_LEN - OVERHEAD);
    tokio::spawn(ask(B.into(), addr, data.clone(), frames));
    let (asked, reply) = request(&mut inbox).await;
    assert!(asked == data, "the request is what was sent");
    reply.send(asked).expect("the connection waits");
    match timeout(EXCHANGE_TIMEOUT, answers.recv()).await.expect("in time") {
        Some(StreamEvent::Reply(answer)) => assert!(answer == data, "the answer is what was sent"),
        other => panic!("found {other:?}, expected a reply"),
    }
}

#[tokio::test]
async fn a_refused_request_closes_the_connection_without_a_response() {
    let (addr, mut inbox, _server) = served().await;
    let (frames, mut answers) = mpsc::channel(1);
    tokio::spawn(ask(B.into(), addr, frame(100), frames));
    let (asked, reply) = request(&mut inbox).await;
    assert_eq!(asked, frame(100));
    drop(reply);
    let event = timeout(EXCHANGE_TIMEOUT, answers.recv()).await.expect("in time");
    assert!(matches!(event, Some(StreamEvent::Failed { to, .. }) if to == addr), "no reply is handed in");
}

#[tokio::test]
async fn a_foreign_frame_is_refused_by_its_first_bytes() {
    let (addr, mut inbox, _server) = served().await;
    let huge = u32::try_from(MAX_FRAME_LEN).expect("small").to_be_bytes();
    let too_long = u32::try_from(MAX_FRAME_LEN + 1).expect("small").to_be_bytes();
    let good = frame(0);
    let mut forged = good.clone();
    forged[5] ^= 1;
    for (what, len, head) in [("forged", huge, &forged), ("too long", too_long, &good)] {
        let mut stream = connect(B, addr).await;
        stream.write_all(&[&len[..], &head[..HEADER_LEN]].concat()).await.expect("sent");
        // The server waits neither for the rest of the frame nor for the time limit.
        let (rest, took) = rest(stream).await;
        assert!(rest.is_empty() && took < HEADER_TIMEOUT, "{what}: {rest:?} after {took:?}");
    }
    // A client that sends more than is read gets the same answer.
    forged.resize(MAX_FRAME_LEN, 0);
    let refused = exchange(Some(B.into()), addr, &forged).await.map_err(|error| error.kind());
    assert_eq!(refused, Err(io::ErrorKind::UnexpectedEof));
    assert!(inbox.try_recv().is_err());
}

#[tokio::test]
async fn a_frame_that_ends_early_is_not_handed_in() {
    let (addr, mut inbox, _server) = served().await;
    let data = frame(100);
    let len = u32::try_from(data.len()).expect("small").to_be_bytes();
    for sent in [0, 2, 4, 4 + HEADER_LEN - 1, 4 + HEADER_LEN, data.len()] {
        let mut stream = connect(B, addr).await;
        stream.write_all(&[&len[..], &data].concat()[..sent]).await.expect("sent");
        stream.shutdown().await.expect("closed");
        assert!(rest(stream).await.0.is_empty(), "{sent} bytes were answered");
    }
    assert!(inbox.try_recv().is_err());
    // The server still works.
    let (frames, _answers) = mpsc::channel(1);
    tokio::spawn(ask(B.into(), addr, data.clone(), frames));
    assert_eq!(request(&mut inbox).await.0, data);
}

/// An eavesdropper on the network knows the header of a frame, and can send the beginning of one.
#[tokio::test]
#[ignore = "system"]
async fn a_flood_of_connections_does_not_keep_a_member_waiting() {
    let (addr, mut inbox, _server) = served().await;
    let data = frame(100);
    let prefix =
        [&u32::try_from(MAX_FRAME_LEN).expect("small").to_be_bytes()[..], &data[..HEADER_LEN]].concat();
    let mut flood = Vec::new();
    for host in 0..2 * limiter::SHARED_SLOTS {
        let from = [127, 0, 1, u8::try_from(host).expect("few")];
        for _ in 0..limiter::MAX_CONNECTIONS_PER_ADDRESS {
            let mut stream = connect(from, addr).await;
            stream.write_all(&prefix).await.expect("sent");
            flood.push(stream);
        }
    }
    for _ in 0..10 * limiter::MAX_CONNECTIONS_PER_ADDRESS {
        flood.push(connect(STRANGER, addr).await);
    }
    let start = Instant::now();
    let (frames, mut answers) = mpsc::channel(1);
    tokio::spawn(ask(B.into(), addr, data.clone(), frames));
    let (asked, reply) = request(&mut inbox).await;
    reply.send(asked).expect("the connection waits");
    assert!(matches!(answers.recv().await, Some(StreamEvent::Reply(answer)) if answer == data));
    assert!(start.elapsed() < HEADER_TIMEOUT, "it took {:?}", start.elapsed());
}

/// A server that joins comes from an unknown address, and must not wait for silent clients.
#[tokio::test]
#[ignore = "system"]
async fn silent_peers_of_one_address_do_not_keep_strangers_waiting() {
    let (addr, mut inbox, _server) = served().await;
    let mut silent = Vec::new();
    for _ in 0..10 * limiter::MAX_CONNECTIONS_PER_ADDRESS {
        silent.push(connect(STRANGER, addr).await);
    }
    let start = Instant::now();
    let (frames, _answers) = mpsc::channel(1);
    tokio::spawn(ask([127, 0, 0, 10].into(), addr, frame(100), frames));
    assert_eq!(request(&mut inbox).await.0, frame(100));
    assert!(start.elapsed() < HEADER_TIMEOUT, "it took {:?}", start.elapsed());
    // The silent clients are disconnected after a second.
    for stream in silent {
        assert!(rest(stream).await.1 < EXCHANGE_TIMEOUT);
    }
}

#[tokio::test]
async fn a_closed_port_is_reported_as_a_failure() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let addr = listener.local_addr().expect("bound");
    drop(listener);
    let (frames, mut answers) = mpsc::channel(1);
    ask(B.into(), addr, Vec::new(), frames).await;
    assert!(matches!(answers.recv().await, Some(StreamEvent::Failed { to, .. }) if to == addr));
}

/// The network drops full packets: the question arrives, and the answer does not.
#[tokio::test]
#[ignore = "system"]
async fn a_stuck_response_is_told_apart_from_an_unreachable_peer() {
    let (addr, mut inbox, _server) = served().await;
    let asked = tokio::spawn(async move { exchange(Some(B.into()), addr, &frame(100)).await });
    let _kept = request(&mut inbox).await;
    assert!(StuckExchange::is(&asked.await.unwrap().unwrap_err()));
}
