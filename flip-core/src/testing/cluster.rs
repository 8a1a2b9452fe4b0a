//! Test nodes with one checked item. Their datagrams arrive at once, and so do results of calls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{CheckKind, Config};
use crate::io::{CheckFault, Input, Neighbour, Output};
use crate::node::{Node, Start};
use crate::testing;

/// The result of a node's health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckAnswer {
    Well,
    Sick,
    /// Only the first of an item's checks fails.
    FirstFails,
    /// The service reports a different role.
    Other,
    /// Inconclusive: no connection is left.
    Full,
    /// With success, after that many milliseconds.
    Slow(u64),
    Never,
}

/// A provider that routes an item to the node that asked last. A move takes time, and goes on
/// without the node that asked for it.
#[derive(Default)]
pub(crate) struct Provider {
    pub(crate) routed_to: Option<usize>,
    pub(crate) move_time: Duration,
    pub(crate) moving: Option<(Time, usize)>,
    /// It answers neither `alive` nor `observe`.
    pub(crate) is_throttled: bool,
    pub(crate) alive_calls: Vec<usize>,
    pub(crate) observe_calls: Vec<usize>,
}

impl Provider {
    pub(crate) fn routes_to(&mut self, node: usize, now: Time) -> Option<bool> {
        if let Some((_, to)) = self.moving.take_if(|(end, _)| *end <= now) {
            self.routed_to = Some(to);
        }
        (!self.is_throttled).then_some(self.routed_to == Some(node))
    }

    /// Returns whether the node has the item, and else asks for it.
    fn alive(&mut self, node: usize, now: Time) -> bool {
        self.alive_calls.push(node);
        let has_it = self.routes_to(node, now);
        if has_it == Some(false) {
            self.moving.get_or_insert((now + self.move_time, node));
        }
        has_it == Some(true)
    }
}

/// The nodes, and the conditions under which they run.
pub(crate) struct TestCluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) answers: Vec<CheckAnswer>,
    /// True for each node that is cut off from all others.
    pub(crate) cut: Vec<bool>,
    /// Two nodes that do not reach each other, though the others reach both.
    pub(crate) apart: Option<[usize; 2]>,
    /// Stopped nodes, with the datagrams that wait in their sockets.
    pub(crate) frozen: BTreeMap<usize, Vec<(std::net::SocketAddr, Vec<u8>)>>,
    pub(crate) now: Time,
    pub(crate) late: BTreeMap<(Time, usize), u64>,
    pub(crate) events: Vec<(usize, Event)>,
    pub(crate) ran: Vec<Vec<Time>>,
    /// The node on which hooks fail to bring an item up.
    pub(crate) broken: Option<usize>,
    /// The provider of a script's item. It plays the `alive` hooks and `observe`.
    pub(crate) provider: Option<Provider>,
    /// Length of the longest datagrams that arrive.
    pub(crate) longest: usize,
    /// The node whose host answers for the items on the network, whether its daemon runs or not.
    pub(crate) answers_on_wire: Option<usize>,
}

pub(crate) const MS: fn(u64) -> Duration = Duration::from_millis;

impl TestCluster {
    /// Starts a node for each letter of `ids`. `change` adjusts their configs.
    pub(crate) fn new(ids: &str, change: impl Fn(&mut Config)) -> Self {
        let now = Time::from_millis(1000);
        let nodes: Vec<_> = ids.chars().map(|id| Self::node(ids, id, 1, now, &change)).collect();
        let count = nodes.len();
        let mut cluster = Self {
            nodes,
            answers: vec![CheckAnswer::Well; count],
            cut: vec![false; count],
            apart: None,
            frozen: BTreeMap::new(),
            now,
            late: BTreeMap::new(),
            events: Vec::new(),
            ran: vec![Vec::new(); count],
            broken: None,
            provider: None,
            longest: usize::MAX,
            answers_on_wire: None,
        };
        for node in 0..count {
            cluster.feed(node, Input::Timeout);
        }
        cluster
    }

    /// Returns a node for the letter `id`.
    pub(crate) fn node(
        ids: &str,
        id: char,
        generation: u64,
        now: Time,
        change: &impl Fn(&mut Config),
    ) -> Node {
        testing::use_cheap_seal();
        let mut config = testing::config(ids, &id.to_string());
        config.systems[0].items = testing::items(1);
        config.systems[0].items[0].checks = vec![testing::check(CheckKind::Lua { script: "x".into() })];
        change(&mut config);
        let seed = [u8::try_from(config.me).expect("few"); 32];
        Node::new(Arc::new(config), Start { generation, seed, keys: None }, now)
    }

    /// Hands an input to a node, and carries out everything that follows from it.
    pub(crate) fn feed(&mut self, node: usize, input: Input<'_>) {
        self.nodes[node].handle(input, self.now);
        let mut busy = VecDeque::from([node]);
        while let Some(from) = busy.pop_front() {
            while let Some((item, _)) = self.nodes[from].poll_observation() {
                let provider = self.provider.as_mut().expect("a provider");
                provider.observe_calls.push(from);
                self.nodes[from].observed(item, provider.routes_to(from, self.now), self.now);
                self.nodes[from].handle(Input::Timeout, self.now);
            }
            while let Some(output) = self.nodes[from].poll_output() {
                match output {
                    Output::Datagram { to, data } => {
                        let addr = self.nodes[from].parts.base.cx.config.my().addr;
                        let to = usize::from(
                            to.port() - self.nodes[0].parts.base.cx.config.servers[0].addr.port(),
                        );
                        if let Some(waiting) = self.frozen.get_mut(&to) {
                            waiting.push((addr, data));
                        } else if !self.cut[from]
                            && !self.cut[to]
                            && self.apart.is_none_or(|two| !(two.contains(&from) && two.contains(&to)))
                            && data.len() <= self.longest
                        {
                            self.nodes[to].handle(Input::Datagram { from: addr, data: &data }, self.now);
                            busy.push_back(to);
                        }
                    }
                    Output::Hook(call) => {
                        let fails = self.broken == Some(from) && call.action == crate::io::HookAction::Alive;
                        let mut result = if fails { Err("it is broken".to_owned()) } else { Ok(()) };
                        if let Some(provider) = &mut self.provider
                            && call.action == crate::io::HookAction::Alive
                            && !provider.alive(from, self.now)
                        {
                            self.nodes[from].request_delay(call.id, MS(500));
                            result = Err("the provider moves it".to_owned());
                        }
                        self.nodes[from].handle(Input::HookDone { hook: call.id, result }, self.now);
                        busy.push_back(from);
                    }
                    Output::Check(call) => {
                        self.ran[from].push(self.now);
                        let result = match self.answers[from] {
                            CheckAnswer::Well => Ok(()),
                            CheckAnswer::FirstFails if call.check.check > 0 => Ok(()),
                            CheckAnswer::Sick | CheckAnswer::FirstFails => {
                                Err(CheckFault::Failed("no answer".to_owned()))
                            }
                            CheckAnswer::Other => Err(CheckFault::OtherRole("it is a standby".to_owned())),
                            CheckAnswer::Full => Err(CheckFault::NotAsked("no connection left".to_owned())),
                            CheckAnswer::Slow(ms) => {
                                self.late.insert((self.now + MS(ms), from), call.id);
                                continue;
                            }
                            CheckAnswer::Never => continue,
                        };
                        self.nodes[from].handle(Input::Checked { id: call.id, result }, self.now);
                        busy.push_back(from);
                    }
                    Output::Refresh(call) => {
                        let done = Input::Refreshed { id: call.id, gone: Vec::new() };
                        self.nodes[from].handle(done, self.now);
                        busy.push_back(from);
                    }
                    Output::Look { item } => {
                        let other = self.answers_on_wire.filter(|host| *host != from);
                        let answered = other.map(|server| Neighbour { server: Some(server), mac: [2; 6] });
                        self.nodes[from].handle(Input::Looked { item, answered }, self.now);
                        busy.push_back(from);
                    }
                    Output::Event(event) => self.events.push((from, event)),
                    _ => {}
                }
            }
        }
    }

    pub(crate) fn freeze(&mut self, node: usize) {
        self.frozen.insert(node, Vec::new());
    }

    /// Continues as a driver does after a pause: first with the timers that are due, then with the
    /// datagrams that waited.
    pub(crate) fn thaw(&mut self, node: usize) {
        let waiting = self.frozen.remove(&node).unwrap_or_default();
        self.feed(node, Input::Timeout);
        for (from, data) in waiting {
            self.feed(node, Input::Datagram { from, data: &data });
        }
    }

    /// Lets time pass, and handles everything that is due.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        loop {
            let next = (0..self.nodes.len())
                .filter(|node| !self.frozen.contains_key(node))
                .filter_map(|node| Some((self.nodes[node].poll_timeout()?, node)))
                .min()
                .filter(|(at, _)| *at <= end);
            let late = self.late.first_key_value().map(|(key, _)| *key).filter(|(at, _)| *at <= end);
            match (next, late) {
                (None, None) => break,
                (Some((at, node)), late) if late.is_none_or(|late| at <= late.0) => {
                    self.now = self.now.max(at);
                    self.feed(node, Input::Timeout);
                }
                (_, Some((at, node))) => {
                    self.now = self.now.max(at);
                    let id = self.late.remove(&(at, node)).expect("it is the first");
                    self.feed(node, Input::CheckDone { id, result: Ok(()) });
                }
                (Some(_), None) => unreachable!("a timer without anything late was taken above"),
            }
        }
        self.now = end;
    }

    pub(crate) fn state(&self, node: usize) -> ItemState {
        self.nodes[node].parts.item_state(ITEM).0
    }

    /// Returns the ids of the servers on which a node wants each item of the first system.
    pub(crate) fn placed(&self, node: usize) -> Vec<Vec<String>> {
        let status = self.nodes[node].status(self.now);
        status.items.into_iter().map(|item| item.wanted).collect()
    }

    pub(crate) fn states(&self) -> Vec<ItemState> {
        (0..self.nodes.len()).map(|node| self.state(node)).collect()
    }

    pub(crate) fn holders(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.state(*node) == ItemState::Active).collect()
    }

    /// Returns whether each health event of a node reported success, in order.
    pub(crate) fn health_events(&self, node: usize) -> Vec<bool> {
        let events = self.events.iter().filter(|(from, _)| *from == node);
        events
            .filter_map(|(_, event)| match event {
                Event::Health { healthy, .. } => Some(*healthy),
                _ => None,
            })
            .collect()
    }
}

pub(crate) const ITEM: ItemRef = ItemRef { system: 0, item: 0 };
