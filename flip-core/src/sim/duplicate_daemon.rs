//! A second daemon under the id of one that runs (fault matrix row 33). It must be refused and
//! learn where the first one is, and may hold nothing. The first one learns of it as well, and
//! continues.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::config_change::sees;
use super::process::DaemonRun;
use super::world::SimWorld;
use super::world_event::WorldEvent;
use crate::base::event::Event;
use crate::base::limits::DUPLICATE_ID_WINDOW;
use crate::base::time::Time;
use crate::config::{Config, ResolvedHosts};
use crate::interface::{Effect, Input, Output, StateWrite, StopReason};
use crate::io::HookAction;
use crate::lifecycle::{Server, StoredMembership, StoredNodeState};
use crate::node::Node;
use crate::node::setup::NodeSetup;
use crate::rules::lease::{max_requested_lease, quarantine_duration};

/// How long it may take until it is refused, if it reaches a server that knows the first one: its
/// peer discovery in the slowest profile, and a moment.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the person who started it by mistake watches it.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(6);
/// How long the first one must have run before all others have to know it.
const DISCOVERY_DELAY: Duration = Duration::from_secs(3);

/// How long until a daemon that was refused is started again.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// A second daemon.
pub(super) struct SimDuplicateDaemon {
    /// The host on which it runs.
    host: usize,
    /// The server whose id it has.
    server: usize,
    addr: SocketAddr,
    since: Time,
    /// Servers that had learned of the first one just before.
    known_by: Vec<usize>,
    /// The daemon. None once it has ended.
    node: Option<Box<Node>>,
    /// When its timer fires. Wake-ups at other times are outdated.
    wakes_at: Time,
    /// True once somebody has reported that there are two, and where.
    reported: bool,
    /// True once a server that had lost contact with the first one has taken it for that one. The
    /// order of their addresses then decides which of the two yields.
    accepted: bool,
    /// True if the first one had seen a quorum. If not, it counts as the newer one.
    was_first_known: bool,
    /// When each host last received from it.
    heard: Vec<Option<Time>>,
}

impl SimDuplicateDaemon {
    /// Returns whether a host has received from it since then.
    fn was_heard(&self, since: Time) -> bool {
        self.heard.iter().any(|at| *at >= Some(since))
    }
}

/// The number of an attacker's own address. No daemon runs there.
pub(super) const ATTACKER_HOST: usize = usize::MAX;

impl SimWorld {
    /// Starts a daemon with the id of `server` at `host`, if that server's own daemon runs.
    pub(super) fn start_second(&mut self, host: usize, server: usize) {
        let first = &self.hosts[server];
        let here = &self.hosts[host];
        let known = self.checker.runs_since(server).is_some_and(|at| self.now.since(at) >= DISCOVERY_DELAY);
        if !known || !first.runs(self.now) || !here.powered || here.asleep.is_some() {
            return;
        }
        let mut seed = [0; 32];
        self.rng.fill(&mut seed);
        let number = self.seconds.len();
        // On the same machine the port of the first one is taken, and on others that of another
        // daemon.
        let port = 2_300 + u16::try_from(number).unwrap_or(0);
        let addr = SocketAddr::new(here.addr.ip(), port);
        let generation = first.stored.unwrap_or(1) + self.rng.random_range(0..1_000);
        let stored = StoredNodeState { keys: first.keys.clone(), ..StoredNodeState::EMPTY };
        let setup = self.setup_of_second(
            server,
            addr,
            DaemonRun { stored, generation, wall_clock_ms: generation, entropy: seed },
        );
        let mut node =
            Box::new(Node::restore_at_scale(setup, super::scale::current(), here.clock.local(self.now)));
        let was_first_known = first.node.as_ref().is_some_and(|node| node.parts.base.members.ever_had_quorum);
        if first.next_release {
            node.speak_next_version();
        }
        self.note(None, || format!("a second daemon runs as n{server}, at {addr}"));
        let since = self.now;
        // In large clusters not all servers talk to each other, and gossip spreads the news.
        let known_by = (0..self.hosts.len())
            .filter(|other| match self.hosts[*other].heard.get(server) {
                Some(heard) => heard.is_some_and(|at| since.since(at) < DISCOVERY_DELAY),
                None => true,
            })
            .collect();
        let heard = vec![None; self.hosts.len()];
        self.seconds.push(SimDuplicateDaemon {
            host,
            server,
            addr,
            since,
            known_by,
            node: Some(node),
            wakes_at: since,
            reported: false,
            accepted: false,
            was_first_known,
            heard,
        });
        self.queue.push(self.now + REFUSAL_TIMEOUT, WorldEvent::JudgeSecond(number));
        self.feed_second(number, Input::Timeout);
    }

    /// Returns the setup of a daemon that has the config file of `server`, but another address.
    fn setup_of_second(&self, server: usize, addr: SocketAddr, run: DaemonRun) -> NodeSetup {
        let config = &self.hosts[server].config;
        let mut setup = match &self.catalogs {
            Some(catalogs) => {
                let stored =
                    StoredMembership { hosts: ResolvedHosts::in_config(config), ..Default::default() };
                let server = Server::new(catalogs.server_file(server, &config.key), stored);
                self.setup_with_catalog(&server, run).expect("the first daemon has started with this file")
            }
            None => run.without_catalog(Config { me: server, ..Config::clone(config) }),
        };

        Arc::make_mut(&mut setup.config).servers[server].addr = addr;
        setup.host.is_fenced = false;
        setup
    }

    /// Ends all second daemons.
    pub(super) fn end_seconds(&mut self) {
        for second in &mut self.seconds {
            second.node = None;
        }
    }

    /// Returns the machine on which a host or a second daemon runs.
    pub(super) fn machine(&self, number: usize) -> usize {
        number.checked_sub(self.hosts.len()).map_or(number, |second| self.seconds[second].host)
    }

    /// Returns the address from which a host, a second daemon or an attacker sends.
    pub(super) fn addr_of(&self, number: usize) -> SocketAddr {
        match number.checked_sub(self.hosts.len()) {
            None => self.hosts[number].addr,
            Some(_) if number == ATTACKER_HOST => SocketAddr::from(([198, 51, 100, 1], 9)),
            Some(second) => self.seconds[second].addr,
        }
    }

    pub(super) fn transmit_to_second(&mut self, from: usize, to: SocketAddr, data: Vec<u8>) {
        if let Some(second) = self.seconds.iter().position(|second| second.addr == to) {
            self.transmit(from, self.hosts.len() + second, data);
        }
    }

    pub(super) fn arrive_at_second(&mut self, from: usize, to: usize, data: &[u8]) {
        let from = self.addr_of(from);
        self.feed_second(to - self.hosts.len(), Input::Datagram { from, data });
    }

    /// Notes that a host has received from a second daemon. An attacker does not count as one.
    pub(super) fn heard_second(&mut self, host: usize, from: usize) {
        let number = from - self.hosts.len();
        if let Some(second) = self.seconds.get_mut(number) {
            second.heard[host] = Some(self.now);
            self.note_acceptance(host, number);
        }
    }

    /// Notes whether a host that cannot know better has taken a second daemon for the first one.
    fn note_acceptance(&mut self, host: usize, number: usize) {
        let second = &mut self.seconds[number];
        let (server, before) = (second.server, second.since - self.checker.patience());
        let is_sound = |host: usize| {
            self.hosts[host].healthy_since.is_some_and(|at| at <= before)
                && self.checker.runs_since(host).is_some_and(|at| at <= before)
                && !self.hosts[host].leaving
        };
        let knows_first = is_sound(host) && is_sound(server) && self.network.was_good(host, server, before);
        let node = self.hosts[host].node.as_ref();
        let is_taken = node.is_some_and(|node| node.parts.base.cx.server_at(second.addr).is_some());
        if is_taken && !knows_first && !std::mem::replace(&mut second.accepted, true) {
            // Voters promise an item to a server, so it can take over and release the first one's
            // leases.
            let lease = max_requested_lease(&self.hosts[server].config);
            self.excuse(server, OBSERVATION_PERIOD + quarantine_duration(lease), "X8");
        }
    }

    /// Returns whether a host has received from a server since then, or a second daemon that it may
    /// take for that server: beyond a cut, nobody can tell (X8 in docs/internals/guarantees.md).
    pub(super) fn has_heard(&self, host: usize, server: usize, since: Time) -> bool {
        let seconds = self.seconds.iter().filter(|second| second.server == server);
        let mut heard = seconds.map(|second| second.heard[host]).chain([self.hosts[host].heard[server]]);
        heard.any(|at| at.is_some_and(|at| at >= since))
    }

    pub(super) fn wake_second(&mut self, number: usize) {
        // If its clock has slowed down meanwhile, nothing is due yet, and it sets its timer again.
        if self.seconds[number].wakes_at == self.now {
            self.feed_second(number, Input::Timeout);
        }
    }

    fn feed_second(&mut self, number: usize, input: Input<'_>) {
        let SimDuplicateDaemon { host, server, since, .. } = self.seconds[number];
        let here = &self.hosts[host];
        let gone = !here.powered || here.asleep.is_some() || self.hosts[server].node.is_none();
        if gone || self.now.since(since) > OBSERVATION_PERIOD {
            // Its machine has stopped, the first daemon has ended, or somebody has noticed the
            // mistake.
            self.seconds[number].node = None;
        }
        let local = here.clock.local(self.now);
        let Some(node) = self.seconds[number].node.as_mut() else { return };
        node.handle(input, local);
        while let Some(output) = self.seconds[number].node.as_mut().and_then(|node| node.poll_output()) {
            self.carry_out_of_second(number, output);
        }
        let due = self.seconds[number].node.as_ref().and_then(|node| node.poll_timeout());
        if let Some(due) = due {
            let at = self.hosts[host].clock.world(due).max(self.now);
            self.seconds[number].wakes_at = at;
            self.queue.push(at, WorldEvent::WakeSecond(number));
        }
    }

    fn carry_out_of_second(&mut self, number: usize, output: Output) {
        let server = self.seconds[number].server;
        match output {
            Output::Datagram { to, data } => {
                self.trace.bytes(&data);
                if let Some(to) = self.by_addr.get(&to).copied() {
                    self.transmit(self.hosts.len() + number, to, data);
                }
            }
            Output::Hook(call) if call.action == HookAction::Alive => {
                (0..self.hosts.len()).for_each(|host| self.note_acceptance(host, number));
                // If no server is in reach, nobody can tell it of the first one.
                if self.is_told(number) {
                    self.broken("A4", format!("a second daemon takes {:?} as n{server}", call.item));
                }
            }
            Output::Effect(Effect::Event(event @ Event::DuplicateId { .. })) => {
                self.note(None, || format!("the second daemon of n{server}: {event:?}"));
                self.seconds[number].reported = true;
            }
            Output::Stopped(StopReason::Duplicate(other)) => {
                self.note(None, || format!("the second daemon of n{server} is refused: {other} has its id"));
                let (named, first) = (other, self.hosts[server].addr);
                // Another second daemon may have been found in the place of the first one (X8).
                let is_one = |second: &SimDuplicateDaemon| second.server == server && second.addr == named;
                let is_right = named == first || self.seconds.iter().any(is_one);
                if !is_right || !self.seconds[number].reported {
                    let what = format!("the second daemon of n{server} is told of {named}, not of {first}");
                    self.broken("A4", what);
                }
                super::reached!("second daemon: refused");
                self.seconds[number].node = None;
            }
            Output::Store(StateWrite::VoterState(_)) => {
                self.feed_second(number, Input::VoterStateStored { succeeded: true });
            }
            Output::Store(StateWrite::Catalog { id, bytes, whole }) => {
                self.note_records_of_second(server, &bytes, whole);
                self.feed_second(number, Input::CatalogStored { id, result: Ok(()) });
            }
            // It never starts again. Its streams and its witness do not matter, and it holds
            // nothing to refresh.
            Output::Stream { .. }
            | Output::Poll { .. }
            | Output::StreamReply { .. }
            | Output::Lookup { .. }
            | Output::Alert(_)
            | Output::Store(
                StateWrite::Generation(_)
                | StateWrite::LongestLease(_)
                | StateWrite::Keys(_)
                | StateWrite::Flags(_)
                | StateWrite::LongestStop(_)
                | StateWrite::Bans(_)
                | StateWrite::Definitions(_)
                | StateWrite::LoadedFile(_),
            )
            | Output::Hook(_)
            | Output::Effect(
                Effect::Config(_)
                | Effect::Event(_)
                | Effect::Post(_)
                | Effect::Cancel { .. }
                | Effect::Refresh(_)
                | Effect::Check(_)
                | Effect::Monitor { .. }
                | Effect::ProbeResources { .. }
                | Effect::InspectHost { .. }
                | Effect::StopAnnouncing { .. }
                | Effect::Probe { .. }
                | Effect::PingWitness { .. }
                | Effect::Message { .. }
                | Effect::Query { .. },
            )
            | Output::Response { .. }
            | Output::Stopped(StopReason::Left | StopReason::Removed) => {}
        }
    }

    /// Returns whether a second daemon can reach a server that has received from the first one
    /// since. Any other server, behind a cut or with another key, cannot tell it from the first one
    /// at a new address.
    fn is_told(&self, number: usize) -> bool {
        let SimDuplicateDaemon { host, server, since, ref known_by, accepted, .. } = self.seconds[number];
        if accepted {
            return false;
        }
        // Right after a heal, the news has not spread yet.
        let lately = self.now - self.checker.patience();
        let hears = |other: usize| {
            self.hosts[other].heard.get(server).is_some_and(|at| *at > Some(since))
                && self.network.was_good(other, server, lately)
        };
        known_by.iter().any(|&other| {
            other != server
                && hears(other)
                && self.hosts[other].healthy_since.is_some_and(|at| at <= since)
                && self.checker.runs_since(other).is_some_and(|at| since.since(at) >= DISCOVERY_DELAY)
                && self.network.was_good(other, host, since)
                && self.network.is_lossless(other, host)
        })
    }

    /// Returns whether a second daemon runs with the id of a server, or did a moment ago.
    pub(super) fn has_second(&self, server: usize) -> bool {
        let memory = OBSERVATION_PERIOD + DUPLICATE_ID_WINDOW;
        let mut seconds = self.seconds.iter();
        seconds.any(|second| second.server == server && self.now.since(second.since) < memory)
    }

    /// Returns the second daemons with the id of a server, oldest first.
    fn seconds_of(&self, server: usize) -> impl DoubleEndedIterator<Item = &SimDuplicateDaemon> {
        self.seconds.iter().filter(move |second| second.server == server)
    }

    /// Returns whether a second daemon that was taken for a server has been heard since then (X8).
    pub(super) fn was_replaced(&self, server: usize, since: Time) -> bool {
        self.seconds_of(server).any(|second| second.accepted && second.was_heard(since))
    }

    /// Returns from when a server must have been well and in reach, to be accepted from `since` on.
    ///
    /// A second daemon that starts while the first one is away takes its place (A4 is broken). The
    /// first one is then refused, until the second one has been silent for [`DUPLICATE_ID_WINDOW`].
    pub(super) fn undisputed_since(&self, server: usize, mut since: Time) -> Time {
        for second in self.seconds_of(server).rev() {
            if second.was_heard(since - DUPLICATE_ID_WINDOW) {
                since = since.min(second.since - self.checker.patience());
            }
        }
        since
    }

    /// A4: the daemon of a host is refused only for one that is older. That is so if it was
    /// restarted while a second one ran, or has been cut off since its start. If some server has
    /// accepted the second one, the lower address stays (X8).
    pub(super) fn refuse_first(&mut self, index: usize, other: SocketAddr) {
        self.note(Some(index), || format!("is refused: {other} has its id"));
        let started = self.checker.runs_since(index).unwrap_or(self.now);
        let ran_then = |second: &SimDuplicateDaemon| {
            (second.since <= started || !second.was_first_known) && second.was_heard(started)
        };
        let has_won = |second: &SimDuplicateDaemon| second.accepted && second.addr < self.hosts[index].addr;
        if !self.seconds_of(index).any(|second| second.addr == other && (ran_then(second) || has_won(second)))
        {
            self.broken("A4", format!("n{index}, which was there first, is refused"));
        }
        self.ended(index);
        if self.hosts[index].kept_down.is_none() {
            self.keep_down(index, RESTART_DELAY);
        }
    }

    /// A4: an attacker without the key cannot make a server believe that there are two.
    pub(super) fn check_duplicate(&mut self, host: usize, server: usize) {
        // A host that was stopped reads the last datagrams of a second daemon late.
        let window_began = self.hosts[host].clock.ago(self.now, DUPLICATE_ID_WINDOW);
        let was_heard =
            self.seconds_of(server).any(|second| second.was_heard(window_began - self.checker.slowest));
        if !self.has_second(server) && !was_heard {
            self.broken("A4", format!("n{host} sees a second n{server}, and there is none"));
        }
    }

    /// A4: if it has reached a server that knew the first one, it is refused by now.
    pub(super) fn judge_second(&mut self, number: usize) {
        let SimDuplicateDaemon { host, server, since, ref node, accepted, .. } = self.seconds[number];
        if node.is_none() || accepted || self.hosts[host].ills > 0 {
            return;
        }
        let sound = |host: usize, since: Time| {
            self.hosts[host].healthy_since.is_some_and(|at| at <= since)
                && self.checker.runs_since(host).is_some_and(|at| at <= since)
        };
        let before = since - DISCOVERY_DELAY;
        let knows = |other: &usize| {
            *other != server
                && sound(*other, before)
                && self.network.was_good(*other, server, before)
                && self.network.was_good(*other, host, since)
                && self.network.is_lossless(*other, host)
                && self.hosts[*other].node.as_ref().is_some_and(|node| sees(node, server))
        };
        if sound(server, before)
            && let Some(other) = (0..self.hosts.len()).find(knows)
        {
            let what = format!("n{other} knows n{server}, and a second daemon of that id is not refused");
            self.broken("A4", what);
        }
    }
}
