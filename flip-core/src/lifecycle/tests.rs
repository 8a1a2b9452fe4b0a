//! The decisions of a life cycle, against one member that is a real node.

use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};

use super::blocked::merge_catalogs;
use super::*;
use crate::base::limits;
use crate::catalog::{self, Catalog, CatalogKey, CatalogRecord, LamportStamp};
use crate::config::{self, ConfigOverrides, ConfigSource};
use crate::interface::{Input, Output, StateWrite};
use crate::node::Node;

const START: Time = Time::from_millis(1000);

fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], config::DEFAULT_PORT))
}

fn server(file: &Value, catalog: Option<Catalog>) -> Server {
    let text = file.to_string();
    let source = ConfigSource { file: "config", text: &text };
    let overrides = ConfigOverrides::default();
    let (config, entry, seeds) = if config::is_join_config(&text) {
        let file = config::load_join_config(&source, &overrides).unwrap();
        (file.config, Some(file.entry), file.members)
    } else {
        (config::load(&source, &overrides).unwrap().config, None, Vec::new())
    };

    let (layer, local) = catalog::open(&text, &config, &[]);
    let stored = StoredMembership { catalog, ..StoredMembership::default() };
    Server::new(ServerFile { config, layer, local, entry, seeds }, stored)
}

/// Returns the file of one of the servers a and b.
fn pair(id: &str) -> Value {
    json!({"id": id, "servers": {"a": {"ip": "10.0.0.1"}, "b": {"ip": "10.0.0.2"}}})
}

/// Returns the file of b as a seed that may found a cluster alone.
fn seed(join: &str) -> Value {
    json!({"id": "b", "bind": "10.0.0.2", "join": [join], "bootstrap_expect": 1})
}

fn record(value: Option<&str>, count: u64) -> CatalogRecord {
    let stamp = LamportStamp { count, writer: 1 };
    CatalogRecord { value: value.map(Into::into), stamp, born: stamp, bound: None }
}

/// Returns the catalog of a cluster that has only the server a.
fn catalog_of_a() -> Catalog {
    let file = json!({"id": "a", "servers": {"a": {"ip": "10.0.0.1"}}});
    Catalog::new(server(&file, None).file.layer)
}

fn start_node(server: &Server, seed_addresses: Vec<SocketAddr>) -> Node {
    let mut local = server.file.local.clone();
    let startup = server.startup(&mut local, &|_| true).unwrap();
    let stored = StoredNodeState::EMPTY;
    let run =
        NodeRun { startup, local, seed_addresses, stored, generation: 1, wall_clock_ms: 1, entropy: [1; 32] };
    Node::restore(server.node_setup(run), START)
}

/// Passes an input to a node whose writes succeed at once. Returns its other outputs.
fn feed(node: &mut Node, input: Input<'_>, now: Time) -> Vec<Output> {
    node.handle(input, now);
    let mut others = Vec::new();
    while let Some(output) = node.poll_output() {
        match output {
            Output::Store(StateWrite::Catalog { id, .. }) => {
                node.handle(Input::CatalogStored { id, result: Ok(()) }, now);
            }
            Output::Store(StateWrite::VoterState(_)) => {
                node.handle(Input::VoterStateStored { succeeded: true }, now);
            }
            output => others.push(output),
        }
    }
    others
}

/// A life cycle with its surroundings. It reaches itself, and a member at 10.0.0.1 if there is one.
struct Run {
    lifecycle: Lifecycle,
    now: Time,
    member: Option<Node>,
    /// The address that the host has.
    ip: IpAddr,
    asked: Vec<SocketAddr>,
    reasons: Vec<WaitReason>,
    stored: Option<Catalog>,
    result: Option<Result<(), JoinError>>,
}

impl Run {
    fn new(server: Server, join_timeout: Option<Duration>) -> Self {
        Self {
            lifecycle: Lifecycle::new(server, join_timeout, [2; 32], START),
            now: START,
            member: None,
            ip: addr(2).ip(),
            asked: Vec::new(),
            reasons: Vec::new(),
            stored: None,
            result: None,
        }
    }

    fn with_member(mut self, file: &Value) -> Self {
        self.member = Some(start_node(&server(file, None), Vec::new()));
        self
    }

    fn run_for(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while self.result.is_none() && self.now < end {
            if let Some(member) = &mut self.member {
                feed(member, Input::Timeout, self.now);
            }
            self.give(LifecycleInput::Timeout);
            self.now += Duration::from_millis(50);
        }
    }

    /// Passes an input and all that follows from it. Returns the reply, if it was a request.
    fn give(&mut self, input: LifecycleInput) -> Option<Vec<u8>> {
        let ip = self.ip;
        self.lifecycle.handle(input, self.now, &|addr| addr.ip() == ip);

        let mut reply = None;
        for output in Vec::from_iter(std::iter::from_fn(|| self.lifecycle.poll_output())) {
            match output {
                LifecycleOutput::Resolve { id, .. } => {
                    self.give(LifecycleInput::Resolved { id, result: Err("no such name".into()) });
                }
                LifecycleOutput::Exchange { id, to, data } => {
                    let result = self.exchange(to, data);
                    self.give(LifecycleInput::Response { id, result });
                }
                LifecycleOutput::Reply { data } => reply = Some(data),
                LifecycleOutput::ReceiveDatagram
                | LifecycleOutput::AcceptConnections
                | LifecycleOutput::StoreVote(_) => {}
                LifecycleOutput::StoreCatalog(catalog) => self.stored = Some(*catalog),
                LifecycleOutput::Waiting(reason) => self.reasons.push(reason),
                LifecycleOutput::Done(result) => self.result = Some(result),
            }
        }
        reply
    }

    fn exchange(&mut self, to: SocketAddr, data: Vec<u8>) -> Result<Vec<u8>, ExchangeError> {
        self.asked.push(to);
        if to == addr(2) {
            return self.give(LifecycleInput::Request { data }).ok_or(ExchangeError::Closed);
        }

        let Some(member) = self.member.as_mut().filter(|_| to == addr(1)) else {
            return Err(ExchangeError::Unreachable("no route to host".into()));
        };
        for output in feed(member, Input::StreamRequest { conn: 1, data: &data }, self.now) {
            if let Output::StreamReply { data, .. } = output {
                return Ok(data);
            }
        }
        Err(ExchangeError::Closed)
    }

    fn has_stored_server(&self, id: &str) -> bool {
        self.stored.as_ref().is_some_and(|catalog| catalog.value(&CatalogKey::Server(id.into())).is_some())
    }
}

#[test]
fn a_listed_server_resumes_without_asking_anybody() {
    let server = server(&pair("b"), None);
    assert!(server.can_resume(&|_| true));

    let mut run = Run::new(server, None);
    run.run_for(1);
    assert_eq!(run.result, Some(Ok(())));
    assert!(run.asked.is_empty() && run.stored.is_none());
}

#[test]
fn a_server_without_seeds_cannot_join() {
    let mut run = Run::new(server(&json!({"id": "b", "bind": "10.0.0.2"}), None), None);
    run.run_for(1);
    assert_eq!(run.result, Some(Err(JoinError::NoSeeds)));
}

#[test]
fn a_server_asks_the_other_seeds_in_turn_until_its_time_is_over() {
    let file = json!({"id": "b", "bind": "10.0.0.2", "join": ["10.0.0.2", "10.0.0.3", "10.0.0.4"]});
    let mut run = Run::new(server(&file, None), Some(Duration::from_millis(3500)));
    run.run_for(10_000);

    assert_eq!(run.asked, [3, 4, 3, 4].map(addr));
    assert!(matches!(run.result, Some(Err(JoinError::Failed(_)))), "{:?}", run.result);
}

#[test]
fn a_seed_listens_before_it_founds_a_cluster() {
    let mut run = Run::new(server(&seed("10.0.0.2"), None), None);
    run.run_for(900);
    assert_eq!(run.result, None);
    assert!(run.reasons.is_empty(), "{:?}", run.reasons);

    run.run_for(5000);
    assert_eq!(run.result, Some(Ok(())));
    assert!(run.has_stored_server("b"));
}

#[test]
fn a_seed_joins_the_cluster_whose_beacon_it_hears() {
    let alone = json!({"id": "a", "servers": {"a": {"ip": "10.0.0.1"}}});
    let mut run = Run::new(server(&seed("10.0.0.2"), None), None).with_member(&alone);
    run.run_for(500);
    for _ in 0..120 {
        run.give(LifecycleInput::Datagram { from: addr(1) });
        run.run_for(250);
    }

    assert_eq!(run.result, Some(Ok(())), "{:?}", run.reasons);
    assert!(run.has_stored_server("a") && run.has_stored_server("b"));
}

#[test]
fn a_seed_ignores_a_sender_that_is_no_member() {
    let stranger = json!({"id": "a", "cluster_id": "other", "servers": {"a": {"ip": "10.0.0.1"}}});
    let mut run = Run::new(server(&seed("10.0.0.2"), None), None).with_member(&stranger);
    for _ in 0..20 {
        run.give(LifecycleInput::Datagram { from: addr(1) });
        run.run_for(250);
    }

    assert_eq!(run.result, Some(Ok(())), "{:?}", run.reasons);
    assert_eq!(run.asked.iter().filter(|to| **to == addr(1)).count(), 1);
}

#[test]
fn a_member_sends_beacons_to_the_present_addresses_of_its_seeds() {
    let file = json!({"id": "a", "bind": "10.0.0.1", "join": ["seeds.example"], "bootstrap_expect": 1});
    let mut node = start_node(&server(&file, Some(catalog_of_a())), Vec::new());
    let mut now = START;

    for seeds in [[2, 3], [4, 5]] {
        let mut last_beacons = Vec::new();
        for _ in 0..12 {
            now += limits::SEED_BEACON_INTERVAL;
            last_beacons.clear();
            for output in feed(&mut node, Input::Timeout, now) {
                match output {
                    Output::Datagram { to, data } if data.is_empty() => last_beacons.push(to),
                    Output::Lookup { name } => {
                        let result = Ok([1, seeds[0], seeds[1]].map(|host| addr(host).ip()).to_vec());
                        feed(&mut node, Input::LookedUp { name, result }, now);
                    }
                    _ => {}
                }
            }
        }

        last_beacons.sort_unstable();
        assert_eq!(last_beacons, seeds.map(addr));
    }
}

#[test]
fn a_forgotten_seed_never_founds_and_joins_through_a_former_member() {
    let mut run = Run::new(server(&seed("seeds.example"), Some(catalog_of_a())), None);
    run.run_for(10_000);
    assert_eq!(run.result, None);
    assert!(!run.asked.is_empty() && run.asked.iter().all(|to| *to == addr(1)), "{:?}", run.asked);

    let mut run = run.with_member(&json!({"id": "a", "servers": {"a": {"ip": "10.0.0.1"}}}));
    run.run_for(30_000);
    assert_eq!(run.result, Some(Ok(())), "{:?}", run.reasons);
    assert!(run.has_stored_server("b"));
}

#[test]
fn a_server_starts_when_its_address_appears() {
    let mut run = Run::new(server(&pair("b"), None), None);
    run.ip = addr(9).ip();
    run.run_for(5000);
    assert_eq!(run.reasons, [WaitReason::AddressMissing { id: "b".into(), ip: addr(2).ip() }]);
    assert_eq!(run.result, None);

    run.ip = addr(2).ip();
    run.run_for(300);
    assert_eq!(run.result, Some(Ok(())));
}

#[test]
fn a_removed_server_waits_until_a_member_lists_it_again() {
    let mut removed = Catalog::new(server(&pair("b"), None).file.layer);
    // Edits of an entry of the file are bound to its version.
    let bound = Some(0);
    removed.merge(CatalogKey::Server("b".into()), CatalogRecord { bound, ..record(None, 1) });
    let mut run = Run::new(server(&pair("b"), Some(removed.clone())), None).with_member(&pair("a"));
    run.run_for(5000);

    // The member has not heard of the removal, which does not undo it.
    let command = "flip server add b 10.0.0.2".to_owned();
    assert!(
        matches!(&run.reasons[..], [WaitReason::Removed { command: told, .. }] if told.starts_with(&command))
    );
    assert_eq!(run.result, None);

    let mut added = removed;
    let entry = CatalogRecord { bound, ..record(Some(r#"{"ip":"10.0.0.2"}"#), 2) };
    added.merge(CatalogKey::Server("b".into()), entry);
    run.member = Some(start_node(&server(&pair("a"), Some(added)), Vec::new()));
    run.run_for(5000);
    assert_eq!(run.result, Some(Ok(())));
    assert!(run.has_stored_server("b"));
}

#[test]
fn a_merge_keeps_the_edits_of_both_catalogs() {
    let key = |id: &str| CatalogKey::Server(id.into());
    let (mut known, mut current) = (catalog_of_a(), catalog_of_a());
    known.merge(key("b"), record(Some(r#"{"ip":"10.0.0.2"}"#), 1));
    current.merge(key("c"), record(Some(r#"{"ip":"10.0.0.3"}"#), 2));
    current.set_complete(true);

    let merged = merge_catalogs(&known, &current);
    assert!(merged.value(&key("b")).is_some() && merged.value(&key("c")).is_some());
    assert_eq!(merged.is_complete(), known.is_complete(), "a fetch does not make a disk count");
}
