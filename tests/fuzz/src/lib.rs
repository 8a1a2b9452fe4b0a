//! The functions that fuzzers call: one for each parser of foreign data. Each panics if something
//! is wrong, and returns if not. None keeps state after the call.
//!
//! `scripts/dev/fuzz` runs them under libFuzzer, and `tests/tests/basic/fuzz_smoke.rs` runs them on the
//! committed corpus.

mod lua;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use flip_core::Start;
use flip_core::catalog::{self, LocalSettings};
use flip_core::config::{self, Config, ConfigOverrides, ConfigSource};
use flip_core::internal::codec;
use flip_core::internal::join::Joiner;
use flip_core::internal::limits;
use flip_core::internal::stored::{self, StoredFlags, StoredKeys, StoredVoterState};
use flip_core::internal::{HostSetup, NodeSetup, Protocol};
use flip_core::wire::join;
use flip_core::wire::message::{self, Hello, Message, Ping};
use flip_core::wire::ring::KeyRing;
use flip_core::wire::seal::{HEADER_LEN, OVERHEAD, PacketSealer, WIRE_VERSION};
use flip_core::{Input, Node, Output, Time};

/// A function to fuzz.
pub type Target = fn(&[u8]);

/// All functions, with the names of their corpora.
pub const TARGETS: [(&str, Target); 7] = [
    ("packet", packet),
    ("body", body),
    ("frame", frame),
    ("config", config),
    ("state_file", state_file),
    ("item_values", item_values),
    ("lua_values", lua_values),
];

const CLUSTER: &str = r#"{
    "key": "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
    "profile": "fast",
    "servers": {
        "a": {"ip": "192.0.2.1", "systems": ["demo"]},
        "b": {"ip": "192.0.2.2", "systems": ["demo"]},
        "c": {"ip": "192.0.2.3"},
    },
    "cluster": {"system": {"demo": {
        "alive": "memory_up", "down": "memory_down", "data": ["one", "two", "three"],
    }}},
}"#;

fn load(text: &str, id: &str) -> Option<Config> {
    let overrides = ConfigOverrides { id: Some(id), ..ConfigOverrides::default() };
    config::load(&ConfigSource { file: "fuzz", text }, &overrides).ok().map(|loaded| loaded.config)
}

/// Returns the configs of servers a and b.
fn configs() -> &'static [Arc<Config>; 2] {
    static CONFIGS: OnceLock<[Arc<Config>; 2]> = OnceLock::new();
    CONFIGS.get_or_init(|| ["a", "b"].map(|id| Arc::new(load(CLUSTER, id).expect("a good config"))))
}

const START: Time = Time::from_millis(1_000_000);

/// The reaction of a node to one input.
#[derive(Default)]
struct Done {
    datagrams: Vec<(SocketAddr, Vec<u8>)>,
    /// The answer on the stream of the request.
    reply: Option<Vec<u8>>,
    outputs: usize,
}

fn feed(node: &mut Node, input: Input<'_>, now: Time) -> Done {
    node.handle(input, now);
    let mut done = Done::default();
    while let Some(output) = node.poll_output() {
        done.outputs += 1;
        assert!(done.outputs < 1_000, "one input, {} outputs", done.outputs);
        match output {
            Output::Datagram { to, data } => {
                assert!(data.len() <= limits::MAX_DATAGRAM_LEN, "a datagram of {} bytes", data.len());
                done.datagrams.push((to, data));
            }
            Output::StreamReply { data, .. } => done.reply = Some(data),
            _ => {}
        }
    }
    done
}

fn fresh() -> Node {
    let config = &configs()[1];
    let (file, local) = catalog::open(CLUSTER, config, &[]);
    let catalog = catalog::Catalog::new(file);
    let setup = NodeSetup {
        config: Arc::clone(config),
        seed: [7; 32],
        generation: 7,
        wall_clock_ms: 0,
        founder_since: None,
        protocol: Protocol::Agreement { catalog, local, voter_state: StoredVoterState::Empty },
        keys: None,
        flags: None,
        longest_lease: None,
        host: HostSetup::in_process(),
        is_federation: false,
    };
    Node::restore(setup, START)
}

/// Returns a node b that knows the session of a, the seals of that a, and the time.
fn acquainted() -> (Node, PacketSealer, Time) {
    let [a, _] = configs();
    let mut seals = PacketSealer::new(Arc::clone(a), KeyRing::new(a.key.clone()), 0x5E55_1011);
    let mut node = fresh();
    let greeted = feed(&mut node, Input::Timeout, START);
    let (_, data) = greeted.datagrams.iter().find(|(to, _)| *to == a.my().addr).expect("a greeting");
    let header = seals.header(data, OVERHEAD, limits::MAX_DATAGRAM_LEN).expect("of this cluster");
    let mut body = Vec::new();
    seals.open(&header, data, &mut body).expect("opens");
    let hello = message::hello(&body).expect("begins with a hello");
    body.clear();
    Message::Hello(Hello { challenge: [0; 8], proof: hello.challenge, wire: WIRE_VERSION }).encode(&mut body);
    Message::Ping(Ping { nonce: 1, generation: 3, facts: 0, config: 0 }).encode(&mut body);
    let data = seal(&mut seals, &body);
    feed(&mut node, Input::Datagram { from: a.my().addr, data: &data }, START);
    assert!(node.view().is_up(0), "a is known");
    (node, seals, START)
}

/// Seals a body for b.
fn seal(seals: &mut PacketSealer, body: &[u8]) -> Vec<u8> {
    let (key, to) = (seals.ring().active(), configs()[1].my().addr);
    seals.seal(to, WIRE_VERSION, key, body, 1)
}

/// Lets a node run for a while after an input.
fn live_on(node: &mut Node, mut now: Time) {
    for _ in 0..8 {
        let Some(at) = node.poll_timeout() else { break };
        now = now.max(at);
        feed(node, Input::Timeout, now);
    }
    assert!(node.status(now).members.len() == 3);
}

/// A datagram from a sender without the key. The first byte selects the sender's address, and
/// whether everything before the session is correct, so that the work behind the noise filter is
/// reached.
pub fn packet(data: &[u8]) {
    let Some((&how, data)) = data.split_first() else { return };
    let [a, _] = configs();
    let mut data = data.to_vec();
    if how & 0x80 != 0 && data.len() >= HEADER_LEN {
        let mut seals = PacketSealer::new(Arc::clone(a), KeyRing::new(a.key.clone()), 1);
        data[..HEADER_LEN].copy_from_slice(&seal(&mut seals, b"")[..HEADER_LEN]);
    }
    let from = if how & 1 == 0 { a.my().addr } else { SocketAddr::from(([198, 51, 100, 1], 9)) };
    let mut node = fresh();
    let before = node.status(START).live;
    for _ in 0..2 {
        let done = feed(&mut node, Input::Datagram { from, data: &data }, START);
        let out: usize = done.datagrams.iter().map(|(_, answer)| answer.len()).sum();
        assert!(out <= data.len(), "{out} bytes for {}", data.len());
    }
    assert_eq!(node.status(START).live, before, "somebody without the key is nobody");
}

/// The body of a datagram from a member, who has the key.
pub fn body(data: &[u8]) {
    if let Ok(messages) = message::decode_all(data) {
        let mut again = Vec::new();
        for message in &messages {
            message.encode(&mut again);
        }
        assert_eq!(message::decode_all(&again).as_ref(), Ok(&messages));
    }
    if data.len() + OVERHEAD > limits::MAX_DATAGRAM_LEN {
        return;
    }
    let (mut node, mut seals, now) = acquainted();
    let data = seal(&mut seals, data);
    feed(&mut node, Input::Datagram { from: configs()[0].my().addr, data: &data }, now);
    live_on(&mut node, now);
}

/// Returns the answer of a node to a frame. The driver asks the node's filter before it reads one.
fn ask(node: &mut Node, frame: &[u8], now: Time) -> Option<Vec<u8>> {
    let reply = feed(node, Input::StreamRequest { conn: 1, data: frame }, now).reply;
    if reply.is_some() {
        let head = frame.first_chunk().expect("nothing shorter than a header is answered");
        assert_eq!(
            node.filter().frame(head, frame.len()),
            Ok(()),
            "answered, but the driver would refuse it"
        );
    }
    reply
}

/// The frames of a stream, from members with the key and from others.
pub fn frame(data: &[u8]) {
    let (mut node, mut seals, now) = acquainted();
    ask(&mut node, data, now);
    feed(&mut node, Input::StreamReply { data }, now);
    let sealed = seal(&mut seals, data);
    ask(&mut node, &sealed, now);
    let sealed = seal(&mut seals, data);
    feed(&mut node, Input::StreamReply { data: &sealed }, now);
    if let Ok(question) = codec::decode::<join::JoinRequestFrame>(data) {
        join(&mut node, question, now);
    }
    if let Ok(answer) = codec::decode::<join::JoinResponseFrame>(data) {
        let Config { key, cluster_id, .. } = &*configs()[0];
        let sealed = join::seal(key, cluster_id, join::JoinDirection::Answer, &answer, [1; 24]);
        let _ = Joiner::new(&configs()[0], &serde_json::Map::new(), answer.attempt).answer(&sealed);
    }
    live_on(&mut node, now);
}

/// Asks as a server that joins, with the challenge that the node expects: without it the node looks
/// at nothing.
fn join(node: &mut Node, mut question: join::JoinRequestFrame, now: Time) {
    let Config { key, cluster_id, .. } = &*configs()[0];
    for _ in 0..2 {
        let sealed = join::seal(key, cluster_id, join::JoinDirection::Question, &question, [1; 24]);
        let Some(reply) = ask(node, &sealed, now) else { return };
        let opened =
            join::open::<join::JoinResponseFrame>([key], cluster_id, join::JoinDirection::Answer, &reply);
        match opened.expect("sealed for who asks").1.said {
            join::JoinResponse::Challenge(challenge) => question.challenge = challenge,
            _ => return,
        }
    }
    panic!("the challenge was returned and is not believed");
}

/// A config file.
pub fn config(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let source = ConfigSource { file: "fuzz", text };
    let _ = config::key_file_path(&source);
    let overrides = ConfigOverrides { host_name: Some("a.example"), ..ConfigOverrides::default() };
    if let Ok(joining) = config::load_join_config(&source, &overrides) {
        assert!(joining.config.my().addr.port() != 0);
    }
    match config::load(&source, &overrides) {
        Ok(loaded) => run(loaded.config),
        Err(problems) => {
            assert!(!problems.is_empty(), "a refusal without a reason");
            for problem in problems {
                let _ = problem.to_string();
            }
        }
    }
}

/// The files of a state dir: as they are, and behind a correct checksum, which no fuzzer guesses.
pub fn state_file(data: &[u8]) {
    if let Ok(generation) = stored::generation(data) {
        assert_eq!(stored::generation(format!("{generation}\n").as_bytes()), Ok(generation));
    }
    stored_file(data);
    stored_file(&catalog::disk::file_with_raw_frame(data));
    if let Ok(text) = std::str::from_utf8(data) {
        stored_file(&stored::with_checksum(text.to_owned()));
    }
}

fn stored_file(data: &[u8]) {
    if let Ok((catalog, torn)) = catalog::disk::read(data) {
        let again =
            catalog::disk::read(&catalog::disk::encode_file(&catalog)).expect("what was written is read");
        assert!(!again.1 && again.0.digest() == catalog.digest());
        assert!(!torn || !data.is_empty());
        let key = configs()[1].key.clone();
        let _ = catalog::config(&catalog, &LocalSettings::alone("b", key));
    }
    if let Ok(keys) = StoredKeys::from_bytes(data) {
        assert_eq!(StoredKeys::from_bytes(&keys.to_bytes()), Ok(keys));
    }
    if let Ok(marks) = StoredFlags::from_bytes(data) {
        assert_eq!(StoredFlags::from_bytes(&marks.to_bytes()), Ok(marks));
    }
}

thread_local! {
    static LUA: mlua::Lua = mlua::Lua::new();
}

/// The items of a system, as JSON: in a config that is otherwise correct, and on their way to a
/// hook in Lua.
pub fn item_values(data: &[u8]) {
    let Ok(value) = serde_json::from_slice::<serde_json::Value>(data) else { return };
    LUA.with(|lua| lua::there_and_back(lua, &value));
    for (alive, down) in [("ip_up", "ip_down"), ("memory_up", "memory_down")] {
        let system = serde_json::json!({
            "alive": alive, "down": down, "config": {"interface": "lo"}, "data": value,
        });
        let text = serde_json::json!({
            "key": "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
            "servers": {"a": {"ip": "192.0.2.1", "systems": ["s"]}, "b": {"ip": "192.0.2.2"}},
            "cluster": {"system": {"s": system}},
        });
        if let Some(config) = load(&text.to_string(), "a") {
            run(config);
        }
    }
}

/// Values that a script returns.
pub fn lua_values(data: &[u8]) {
    LUA.with(|lua| lua::made_by_a_script(lua, data));
}

/// Checks that an accepted config can be run.
fn run(config: Config) {
    let servers = config.servers.len();
    let mut node = Node::new(Arc::new(config), Start { generation: 1, seed: [1; 32], keys: None }, START);
    feed(&mut node, Input::Timeout, START);
    assert_eq!(node.status(START).members.len(), servers);
}
