//! Nodes in this process, on loopback: the guarantees for a program that embeds one.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::{Config, ConfigOverrides, ConfigSource};
use flip_core::event::Event;
use flip_core::{Node, Time};
use flip_lab::local::free_port;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::registry::Registry;
use super::*;
use crate::system::memory::Memory;

/// Longer than any step here takes on a busy machine.
const LONG: Duration = Duration::from_secs(30);

impl Handle {
    async fn adopt(&self, config: Config) {
        self.request(move |_, driver| driver.enqueue([flip_core::Input::Config(Arc::new(config))])).await;
    }
}

/// Returns a server on a free port of loopback, with one item in memory.
fn alone(memory: &Memory) -> Builder {
    let text = serde_json::json!({
        "servers": {"a": {"ip": "127.0.0.1", "port": free_port(), "systems": ["m"]}},
        "cluster": {"system": {"m": {"alive": "memory_up", "down": "memory_down", "data": ["x"]}}},
    });
    let mut registry = Registry::default();
    registry.register(memory.clone());
    let source = ConfigSource { file: "test", text: &text.to_string() };
    let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
    Flip::from_text(&source, &overrides, registry).unwrap().0
}

fn with_fixed_config(config: &Arc<Config>, memory: &Memory) -> Builder {
    let mut registry = Registry::default();
    registry.register(memory.clone());
    Flip::builder(Arc::clone(config)).registry(registry)
}

fn on_runtime(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(LONG, test).await.expect("in time") });
}

/// Waits until the node reports its item as active.
async fn active(events: &mut tokio::sync::broadcast::Receiver<crate::NodeEvent>) {
    use flip_core::event::ItemState;
    while !matches!(events.recv().await.unwrap().event, Event::Item { to: ItemState::Active, .. }) {}
}

#[test]
fn a_node_is_spawned_asked_and_leaves() {
    // The loop is spawned on a runtime with several threads, so it must be `Send`.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let memory = Memory::default();
    let builder = alone(&memory);
    let test = async move {
        let flip = builder.start().await.unwrap();
        let node = flip.handle();
        let mut events = node.events();
        let run = tokio::spawn(flip.run());
        active(&mut events).await;
        assert_eq!(node.status().await.unwrap().items[0].wanted, ["a"]);
        assert_eq!(memory.up().len(), 1);
        let refused = node.drain("nobody").await.unwrap_err();
        assert!(matches!(&refused, CommandError::Refused(why) if why.contains("nobody")), "{refused:?}");
        node.drain("a").await.unwrap();
        node.undrain("a").await.unwrap();
        node.leave();
        node.ended().await;
        assert_eq!(run.await.unwrap().unwrap(), NodeExit::Left);
        assert!(memory.up().is_empty(), "it let go of what it held");
        assert_eq!(node.drain("a").await, Err(CommandError::Ended));
        assert_eq!(node.status().await, None);
        while let Ok(_) | Err(RecvError::Lagged(_)) = events.recv().await {}
        assert!(matches!(node.events().recv().await, Err(RecvError::Closed)));
    };
    runtime.block_on(async { timeout(LONG, test).await.expect("in time") });
}

#[test]
fn an_aborted_or_dropped_node_releases_no_item_and_frees_its_ports() {
    on_runtime(async {
        let memory = Memory::default();
        let builder = alone(&memory);
        let config = builder.handle().config();
        for drop_it in [false, true] {
            let flip = with_fixed_config(&config, &memory).start().await.unwrap();
            let node = flip.handle();
            let mut events = node.events();
            let run = tokio::spawn(flip.run());
            active(&mut events).await;
            if drop_it {
                run.abort();
            } else {
                node.abort();
                // This comes too late.
                node.leave();
                assert_eq!(run.await.unwrap().unwrap(), NodeExit::Aborted);
            }
            node.ended().await;
            assert_eq!(memory.up().len(), 1, "it is where it was");
        }
    });
}

#[test]
fn a_leave_request_from_before_the_start_counts() {
    on_runtime(async {
        let flip = alone(&Memory::default()).start().await.unwrap();
        flip.handle().leave();
        assert_eq!(flip.run().await.unwrap(), NodeExit::Left);
    });
}

#[test]
fn a_program_is_notified_of_events_turns_and_the_end() {
    #[derive(Default)]
    struct ProgramCalls {
        started: Vec<u64>,
        /// As of the last turn.
        generation: u64,
        left: bool,
    }
    struct RecordingProgram(Arc<Mutex<ProgramCalls>>);
    impl Program for RecordingProgram {
        fn event(&mut self, event: &Event, config: &Config, _: Time) {
            assert_eq!(config.my().id, "a");
            if let Event::Started { generation } = event {
                self.0.lock().unwrap().started.push(*generation);
            }
        }
        fn turn(&mut self, node: &Node, _: Time) {
            self.0.lock().unwrap().generation = node.generation();
        }
        fn left(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
            Box::pin(async { self.0.lock().unwrap().left = true })
        }
    }
    on_runtime(async {
        let seen = Arc::new(Mutex::new(ProgramCalls::default()));
        let builder = alone(&Memory::default()).program(RecordingProgram(Arc::clone(&seen)));
        let flip = builder.start().await.unwrap();
        let node = flip.handle();
        let mut events = node.events();
        let leave = async {
            active(&mut events).await;
            node.leave();
        };
        let (end, ()) = tokio::join!(flip.run(), leave);
        assert_eq!(end.unwrap(), NodeExit::Left);
        let seen = seen.lock().unwrap();
        assert_eq!(seen.started, [seen.generation]);
        assert!(seen.left);
    });
}

#[test]
fn errors_at_the_start_name_their_cause() {
    on_runtime(async {
        let memory = Memory::default();
        let builder = alone(&memory);
        let config = builder.handle().config();
        let first = builder.bind().await.unwrap();
        let error = Flip::builder(config).start().await.err().unwrap();
        assert!(matches!(error, Error::Bind(_)), "{error:?}");
        assert!(error.to_string().contains("another process"), "{error}");
        drop(first);

        let text = r#"{"servers": {"a": "127.0.0.1"}, "cluster": {"system": {"s": {"alive": "mine_up", "data": ["x"]}}}}"#;
        let source = ConfigSource { file: "f.json", text };
        let error = Flip::from_text(&source, &ConfigOverrides::default(), Registry::default()).err().unwrap();
        assert!(error.to_string().contains("mine_up") && error.to_string().contains("f.json"), "{error}");
    });
}

/// A system that records the messages that it receives, and answers those with topic 200.
struct EchoSystem {
    bus: Arc<crate::system::bus::Bus>,
    received: tokio::sync::mpsc::UnboundedSender<(usize, u8, Vec<u8>)>,
}

impl crate::system::System for EchoSystem {
    fn alive(&self, _: usize, _: &crate::system::Context) -> crate::system::HookFuture {
        Box::pin(std::future::ready(Ok(())))
    }
    fn down(&self, _: usize, _: &crate::system::Context) -> crate::system::HookFuture {
        Box::pin(std::future::ready(Ok(())))
    }
    fn observe(&self) -> crate::system::ObserveFuture {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        if topic == 200 {
            assert!(self.bus.send(Some(from), 201, data.to_vec()));
        }
        self.received.send((from, topic, data.to_vec())).unwrap();
    }
}

struct EchoHandler {
    bus: std::sync::mpsc::Sender<Arc<crate::system::bus::Bus>>,
    received: tokio::sync::mpsc::UnboundedSender<(usize, u8, Vec<u8>)>,
}

impl crate::system::Handler for EchoHandler {
    fn alive(&self) -> &str {
        "talk_up"
    }
    fn down(&self) -> &str {
        "talk_down"
    }
    fn open(
        &self,
        systems: &[crate::system::SystemAssignment<'_>],
        _: &Arc<crate::system::Drift>,
        bus: &Arc<crate::system::bus::Bus>,
    ) -> Result<crate::system::OpenedSystems, crate::system::OpenError> {
        self.bus.send(Arc::clone(bus)).unwrap();
        let one = || Arc::new(EchoSystem { bus: Arc::clone(bus), received: self.received.clone() }) as _;
        Ok(crate::system::OpenedSystems {
            systems: systems.iter().map(|_| one()).collect(),
            leftovers: Vec::new(),
        })
    }
}

#[test]
#[ignore = "system"]
fn systems_of_two_nodes_exchange_messages() {
    on_runtime(async {
        let server = || serde_json::json!({"ip": "127.0.0.1", "port": free_port(), "systems": ["t"]});
        let text = serde_json::json!({
            "servers": {"a": server(), "b": server()},
            "profile": "fast",
            "cluster": {"system": {"t": {"alive": "talk_up", "down": "talk_down", "data": ["x"]}}},
        })
        .to_string();
        let mut inboxes = Vec::new();
        let mut buses = Vec::new();
        let mut nodes = Vec::new();
        for id in ["a", "b"] {
            let (bus, bus_receiver) = std::sync::mpsc::channel();
            let (received, inbox) = tokio::sync::mpsc::unbounded_channel();
            let mut registry = Registry::default();
            registry.register(EchoHandler { bus, received });
            let overrides = ConfigOverrides { id: Some(id), ..ConfigOverrides::default() };
            let builder =
                Flip::from_text(&ConfigSource { file: "test", text: &text }, &overrides, registry).unwrap().0;
            let flip = builder.start().await.unwrap();
            buses.push(bus_receiver.recv().unwrap());
            inboxes.push(inbox);
            let node = flip.handle();
            let events = node.events();
            tokio::spawn(flip.run());
            nodes.push((node, events));
        }
        for (_, events) in &mut nodes {
            while !matches!(events.recv().await.unwrap().event, Event::MemberUp { .. }) {}
        }
        assert_eq!(buses.iter().map(|bus| bus.members()).collect::<Vec<_>>(), [[1], [0]]);
        // Both know each other, so messages arrive; on loopback none is lost.
        assert!(buses[0].send(None, 200, b"hello".to_vec()));
        assert_eq!(inboxes[1].recv().await.unwrap(), (0, 200, b"hello".to_vec()));
        assert_eq!(inboxes[0].recv().await.unwrap(), (1, 201, b"hello".to_vec()), "the answer");
    });
}

#[test]
#[ignore = "system"]
fn a_task_that_ends_or_panics_is_started_again_and_down_waits_for_its_end() {
    struct Guard(Arc<Mutex<Vec<&'static str>>>);
    impl Drop for Guard {
        fn drop(&mut self) {
            self.0.lock().unwrap().push("dropped");
        }
    }
    on_runtime(async {
        let (starts, mut started) = tokio::sync::mpsc::unbounded_channel();
        let notes = Arc::new(Mutex::new(Vec::new()));
        let (seen, tries) = (Arc::clone(&notes), std::sync::atomic::AtomicUsize::new(0));
        let mut registry = Registry::default();
        registry.register_tasks("job", move |task| {
            let n = tries.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            starts.send((task.item, task.position, task.config["depth"].clone())).unwrap();
            let guard = Guard(Arc::clone(&seen));
            async move {
                let _guard = guard;
                match n {
                    0 => {}
                    1 => panic!("as the test wants it"),
                    _ => std::future::pending().await,
                }
            }
        });
        let text = serde_json::json!({
            "servers": {"a": {"ip": "127.0.0.1", "port": free_port(), "systems": ["job"]}},
            "cluster": {"system": {"job": {"data": ["x"], "config": {"depth": 3}}}},
        });
        let node = Flip::node("a", &text.to_string(), registry).unwrap().spawn().await.unwrap();
        for _ in 0..3 {
            assert_eq!(started.recv().await.unwrap(), ("x".to_owned(), 0, serde_json::json!(3)));
        }
        assert_eq!(notes.lock().unwrap().len(), 2, "the last one runs");
        node.leave();
        node.ended().await;
        assert_eq!(notes.lock().unwrap().len(), 3, "it was gone before the node left");
    });
}

#[test]
#[ignore = "system"]
fn a_task_has_a_fencing_token_only_under_a_lease() {
    for (isolated, has_token) in [("drop", true), ("keep", false)] {
        on_runtime(async {
            let (tokens, mut token) = tokio::sync::mpsc::unbounded_channel();
            let mut registry = Registry::default();
            registry.register_tasks("job", move |_| {
                tokens.send(crate::system::fencing_token()).unwrap();
                std::future::pending()
            });
            let text = serde_json::json!({
                "servers": {"a": {"ip": "127.0.0.1", "port": free_port(), "systems": ["job"]}},
                "cluster": {"system": {"job": {"data": ["x"], "isolated": isolated}}},
            });
            let builder = Flip::node("a", &text.to_string(), registry).unwrap();
            let node = builder.spawn().await.unwrap();
            assert_eq!(token.recv().await.unwrap().is_some(), has_token, "{isolated}");
            node.leave();
            node.ended().await;
        });
    }
}

#[test]
fn a_file_may_name_what_the_program_registered_and_scripts() {
    on_runtime(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        let text = serde_json::json!({
            "servers": {"a": {"ip": "127.0.0.1", "port": free_port(), "systems": ["job", "s"]}},
            "cluster": {"system": {"job": {"data": ["x"]}, "s": {"alive": "s", "down": "s", "data": ["y"]}}},
        });
        std::fs::write(&path, text.to_string()).unwrap();
        std::fs::create_dir(dir.path().join("scripts")).unwrap();
        let script = "return {alive = function() end, down = function() end}";
        std::fs::write(dir.path().join("scripts/s.lua"), script).unwrap();
        let mut registry = Registry::default();
        registry.register_tasks("job", |_| std::future::pending());
        let (builder, _) = Flip::from_file(&path, Some("a"), registry).unwrap();
        let handle = builder.handle();
        let mut events = handle.events();
        let node = builder.spawn().await.unwrap();
        active(&mut events).await;
        active(&mut events).await;
        node.leave();
        node.ended().await;

        let error = Flip::from_file(&path, Some("a"), Registry::default()).err().unwrap();
        assert!(error.to_string().contains("job_up"), "{error}");
        let nowhere = Flip::from_file(&dir.path().join("none"), None, Registry::default()).err().unwrap();
        assert!(matches!(&nowhere, Error::File(why) if why.contains("cannot read the config")), "{nowhere}");
    });
}

/// The loop switches to another config: hooks run only for new and for removed items, and events
/// carry the config to which their positions refer.
#[test]
fn a_node_that_runs_takes_another_config() {
    use flip_core::HookAction::{Alive, Down};
    use flip_core::config::Item;
    use flip_core::event::ItemState;
    on_runtime(async {
        let memory = Memory::default();
        let flip = with_fixed_config(&alone(&memory).handle().config(), &memory).start().await.unwrap();
        let node = flip.handle();
        let mut events = node.events();
        let run = tokio::spawn(flip.run());
        active(&mut events).await;
        let first = memory.calls();
        assert_eq!(first.len(), 1);

        // A new item is added before the existing one, and a new system before the existing one.
        let mut config = (*node.config()).clone();
        config.systems[0].items.rewrite(|items| items.insert(0, Item::plain("m", "new")));
        let mut more = config.systems[0].clone();
        (more.name, more.items) = ("more".to_owned(), [Item::plain("more", "x")].into_iter().collect());
        config.systems.insert(0, more);
        config.servers[0].systems = vec![0, 1];
        node.adopt(config.clone()).await;
        let mut came = Vec::new();
        while came.len() < 2 {
            let event = events.recv().await.unwrap();
            if let Event::Item { item, to: ItemState::Active, .. } = event.event {
                let system = &event.config.systems[item.system];
                came.push((system.name.clone(), system.items[item.item].name.clone()));
            }
        }
        came.sort();
        assert_eq!(came, [("m".to_owned(), "new".to_owned()), ("more".to_owned(), "x".to_owned())]);
        let calls = memory.calls();
        assert_eq!(calls.len(), 3, "and nothing else was called: {calls:?}");
        assert!(calls[1..].iter().all(|(_, action)| *action == Alive));
        assert_eq!(node.config().systems.len(), 2);
        let status = node.status().await.unwrap();
        assert!(status.healthy() && status.items.len() == 3);

        // Both are removed again.
        config.systems.remove(0);
        config.systems[0].items.rewrite(|items| items.remove(0));
        config.servers[0].systems = vec![0];
        node.adopt(config).await;
        while memory.up().len() > 1 {
            tokio::task::yield_now().await;
        }
        while node.config().systems.len() > 1 || node.config().systems[0].items.len() > 1 {
            tokio::task::yield_now().await;
        }
        let calls = memory.calls();
        assert_eq!(calls.iter().filter(|(_, action)| *action == Down).count(), 2);
        assert_eq!(memory.up().into_iter().next(), Some(first[0].0), "the first was never touched");

        // A server that is removed from the config releases everything and ends.
        let mut none = (*node.config()).clone();
        let mut other = none.servers[0].clone();
        other.id = "other".to_owned();
        other.short = flip_core::id::ShortId::of("other");
        other.addr.set_port(1);
        none.servers = vec![other].into();
        none.me = 1;
        node.adopt(none).await;
        assert_eq!(run.await.unwrap().unwrap(), NodeExit::Left);
        assert!(memory.up().is_empty());
    });
}

#[test]
fn a_request_is_repeated_if_a_node_with_the_key_closes_the_connection() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::mpsc;

    struct Forward(mpsc::UnboundedSender<ProgramRequest>);
    impl Program for Forward {
        fn asked(&mut self, request: ProgramRequest) {
            let _ = self.0.send(request);
        }
    }
    on_runtime(async {
        let (sender, mut requests) = mpsc::unbounded_channel();
        let flip = alone(&Memory::default()).program(Forward(sender)).start().await.unwrap();
        let node = flip.handle();
        let config = node.config();
        tokio::spawn(flip.run());
        tokio::spawn(async move {
            while let Some(request) = requests.recv().await {
                node.answer(&request, "pong".to_owned()).await;
            }
        });
        // The first connection brings the challenge. The second one ends without a response, as it
        // does when the node restarts.
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy_addr, node_addr) = (proxy.local_addr().unwrap(), config.my().addr);
        tokio::spawn(async move {
            for number in 1..10 {
                let (mut client, _) = proxy.accept().await.unwrap();
                if number == 2 {
                    client.shutdown().await.unwrap();
                    let _ = client.read_to_end(&mut Vec::new()).await;
                } else {
                    let mut server = TcpStream::connect(node_addr).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                }
            }
        });
        let cluster = (&config.key, config.cluster_id.as_str());
        let response = crate::net::join::ask_program(proxy_addr, cluster, "ping", LONG).await;
        assert_eq!(response.as_deref(), Ok("pong"));
    });
}
