//! Whole nodes in one process on loopback, for `flip-bench membership`: with the core, the seal and
//! real UDP and TCP sockets, but without hooks.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, Server, Timing};
use flip_core::event::Event;
use flip_core::id::ShortId;
use flip_core::{Input, Node, Output, Start, Time};
use flip_lab::local::free_port;
use flip_systems::clock;
use flip_systems::stream::{self, StreamEvent};
use flip_systems::udp::{RECV_BUFFER_SIZE, UdpEvent, UdpPort};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

/// The reports of a node to the benchmark.
#[derive(Debug, Default)]
pub struct Seen {
    /// The number of members that it sees as up, itself included.
    pub up: Cell<usize>,
    /// The first time at which it saw all servers as up.
    pub complete: Cell<Option<Time>>,
    /// Its verdicts: the position of the server, and the time.
    pub down: RefCell<Vec<(usize, Time)>>,
    /// The goodbyes that it received: the position of the server, and the time.
    pub left: RefCell<Vec<(usize, Time)>>,
    /// The numbers of datagrams and of payload bytes that it sent.
    pub sent: Cell<(u64, u64)>,
}

enum Order {
    Leave,
    /// The host freezes: its socket stays open, but nobody reads it, and there are no ICMP errors.
    Freeze,
}

/// One running node.
pub struct Running {
    /// The reports of the node.
    pub seen: Rc<Seen>,
    orders: mpsc::UnboundedSender<Order>,
    task: JoinHandle<()>,
    listener: JoinHandle<()>,
}

impl Running {
    /// Asks the node to say goodbye.
    pub fn leave(&self) {
        let _ = self.orders.send(Order::Leave);
    }

    /// Silences the node without closing its sockets, like a host that is cut off.
    pub fn freeze(&self) {
        let _ = self.orders.send(Order::Freeze);
        self.listener.abort();
    }

    /// Kills the node: its sockets close, and the kernel reports that to every sender.
    pub fn kill(&self) {
        self.task.abort();
        self.listener.abort();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the configs of a cluster of `count` servers on loopback.
#[must_use]
pub fn configs(count: usize, timing: &Timing) -> Vec<Config> {
    let servers: Vec<_> = (0..count)
        .map(|n| {
            let id = format!("node{n}");
            Server {
                host: None,
                short: ShortId::of(&id),
                addr: (Ipv4Addr::LOCALHOST, free_port()).into(),
                more: Vec::new(),
                systems: Vec::new(),
                priority: u64::MAX,
                retired: false,
                id,
            }
        })
        .collect();
    let plain = Config { timing: timing.clone(), ..Config::plain(servers, Vec::new()) };
    (0..count).map(|me| Config { me, ..plain.clone() }).collect()
}

/// Starts a node. Must be called within a `LocalSet`.
///
/// # Errors
/// When its sockets cannot be bound.
pub async fn start(config: Arc<Config>, generation: u64, seed: u64) -> anyhow::Result<Running> {
    let addr = config.my().addr;
    let port = UdpPort::bind(addr)?;
    let listener = TcpListener::bind(addr).await?;
    let (orders, inbox) = mpsc::unbounded_channel();
    let seen = Rc::new(Seen::default());
    let frames = mpsc::channel(32);
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_be_bytes());
    let node = Node::new(config, Start { generation, seed: bytes, keys: None }, clock::now());
    // Neither its keys nor its config will change.
    let filter = watch::Sender::new(Arc::clone(node.filter())).subscribe();
    let listener = tokio::spawn(stream::serve(listener, filter, frames.0.clone()));
    let driver = Driver { node, port, seen: seen.clone(), frames, replies: Vec::new() };
    let task = tokio::task::spawn_local(driver.run(inbox));
    Ok(Running { seen, orders, task, listener })
}

struct Driver {
    node: Node,
    port: UdpPort,
    seen: Rc<Seen>,
    frames: (mpsc::Sender<StreamEvent>, mpsc::Receiver<StreamEvent>),
    replies: Vec<Option<oneshot::Sender<Vec<u8>>>>,
}

impl Driver {
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Order>) {
        self.feed(Input::Timeout);
        loop {
            // Datagrams that have arrived come first: after a pause of this process, an answer that
            // waits in the socket must not count as missing.
            self.receive();
            let now = clock::now();
            let due = self.node.poll_timeout();
            if due.is_some_and(|due| due <= now) {
                self.feed(Input::Timeout);
            }
            let due = self.node.poll_timeout();
            let pause = due.map_or(Duration::from_secs(60), |at| at.since(clock::now()));
            tokio::select! {
                biased;
                _ = self.port.readable() => {}
                order = inbox.recv() => match order {
                    Some(Order::Leave) => self.feed(Input::Leave),
                    Some(Order::Freeze) | None => std::future::pending().await,
                },
                Some(frame) = self.frames.1.recv() => match frame {
                    StreamEvent::Request { data, reply } => {
                        self.replies.push(Some(reply));
                        let conn = self.replies.len() as u64 - 1;
                        self.feed(Input::StreamRequest { conn, data: &data });
                    }
                    StreamEvent::Reply(data) => self.feed(Input::StreamReply { data: &data }),
                    StreamEvent::Failed { to, fault } => self.feed(Input::StreamFailed { to, fault }),
                },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Reads the datagrams in the socket, up to a limit.
    fn receive(&mut self) {
        let mut buffer = [0; RECV_BUFFER_SIZE];
        for _ in 0..256 {
            match self.port.try_recv(&mut buffer) {
                Some(UdpEvent::Datagram { from, len }) => {
                    self.feed(Input::Datagram { from, data: &buffer[..len] });
                }
                Some(UdpEvent::Unreachable { addr }) => self.feed(Input::Unreachable { addr }),
                None => break,
            }
        }
    }

    fn feed(&mut self, input: Input<'_>) {
        let now = clock::now();
        self.node.handle(input, now);
        while let Some(output) = self.node.poll_output() {
            self.carry_out(output, now);
        }
    }

    fn carry_out(&mut self, output: Output, now: Time) {
        match output {
            Output::Datagram { to, data } => {
                let (count, bytes) = self.seen.sent.get();
                self.seen.sent.set((count + 1, bytes + data.len() as u64));
                self.port.send_to(&data, to);
            }
            Output::Event(event) => match event {
                Event::MemberUp { .. } => {
                    let up =
                        self.node.view().iter().filter(|r| r.life == flip_core::view::Liveness::Up).count();
                    self.seen.up.set(up);
                    if up == self.node.config().servers.len() && self.seen.complete.get().is_none() {
                        self.seen.complete.set(Some(now));
                    }
                }
                Event::MemberDown { server, .. } => self.seen.down.borrow_mut().push((server, now)),
                Event::MemberLeft { server, .. } => self.seen.left.borrow_mut().push((server, now)),
                _ => {}
            },
            Output::Stream { to, data } => {
                let own = self.node.config().my().addr.ip();
                tokio::spawn(stream::ask(own, to, data, self.frames.0.clone()));
            }
            Output::StreamReply { conn, data } => {
                let waiting = usize::try_from(conn).ok().and_then(|conn| self.replies.get_mut(conn));
                if let Some(reply) = waiting.and_then(Option::take) {
                    let _ = reply.send(data);
                }
            }
            Output::Hook(_)
            | Output::Check(_)
            | Output::Post(_)
            | Output::Hush { .. }
            | Output::Look { .. }
            | Output::StoreLease(_)
            | Output::StoreGeneration(_)
            | Output::Left
            | Output::Cancel { .. }
            | Output::Refresh(_)
            | Output::PingWitness { .. }
            | Output::Done { .. }
            | Output::Late { .. }
            | Output::Heard { .. }
            | Output::StoreKeys(_)
            | Output::StoreMarks(_)
            | Output::StoreCatalog { .. }
            | Output::Config(_)
            | Output::Refused { .. } => {}
        }
    }
}
