//! Finds out whether UDP and TCP pass between this node and each server, and reports what is
//! blocked. A firewall may let only one of them through, and a tunnel may lose full-size packets.
//! Without a report, both look like other problems.
//!
//! A *stream* is one TCP exchange, and a server is *heard* if its datagrams arrive. Two streams in
//! a row with equal results give the diagnosis:
//!
//! | server is | streams | diagnosis |
//! | --- | --- | --- |
//! | heard | fail | TCP is blocked |
//! | heard | connect, then get stuck | full-size packets get lost |
//! | not heard | pass | UDP is blocked, or the server refuses this node |
//!
//! In the last case, this node also sends its datagrams by TCP. If the server answers them, UDP is
//! blocked, and the two return to UDP when it has worked for a minute.
//!
//! The results come from the streams that the node needs anyway, and from `probe_transports`, which
//! a timer calls. With several networks, TCP uses the first address. While that is down, long
//! messages are sent as UDP fragments.

use std::net::SocketAddr;

use crate::base::coverage::reached;
use crate::base::event::{Event, Transport};
use crate::base::limits;
use crate::io::StreamFault;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::channel::outbox::encode;
use crate::node::channel::transports::{FULL_PACKET_LEN, StreamOutcome};
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;
use crate::wire::message::{FullState, Message};

impl Membership {
    /// Records that a stream to a server has brought an answer of `bytes` bytes.
    pub(crate) fn on_stream_succeeded(&mut self, cx: &mut Ctx, server: usize, bytes: usize) {
        let is_heard = self.are_datagrams_arriving(cx, server);
        let Some(state) = cx.channel.transports.get_mut(&server) else { return };
        // Short exchanges pass even if full-size packets do not, so only a long one clears `Stuck`.
        if !state.is_tcp_stuck() || bytes >= FULL_PACKET_LEN {
            state.record_success(is_heard, cx.now);
            self.report_transports(cx, server);
        }
    }

    /// Records that an [`Output::Stream`](crate::Output::Stream) brought no answer. Long
    /// messages to this server are sent as UDP fragments instead.
    pub(crate) fn on_stream_failed(&mut self, cx: &mut Ctx, to: SocketAddr, fault: &StreamFault) {
        let Some(server) = cx.server_at(to) else { return };

        // The stream may have begun during a network outage, or have failed because of a stall.
        let restored_at = self.records.get(server).contact_restored_at;
        let may_predate_contact = restored_at.is_some_and(|at| cx.now.since(at) < limits::STREAM_TIMEOUT);
        let is_conclusive = !may_predate_contact && !self.has_recent_stall(cx.now);

        let is_heard = self.are_datagrams_arriving(cx, server);
        let state = cx.channel.transports.entry(server).or_default();
        state.last_attempt.get_or_insert(cx.now);
        match fault {
            // `Closed` means that the server accepted the connection, so TCP passes. But such a
            // stream is short, and does not clear `Stuck`.
            StreamFault::Closed if state.is_tcp_stuck() => {}
            StreamFault::Closed => state.record_success(is_heard, cx.now),
            StreamFault::Stuck => state.record_result(StreamOutcome::Stuck, is_conclusive),
            StreamFault::Unreachable(_) => state.record_result(StreamOutcome::Fails, is_conclusive),
        }

        cx.on_stream_unanswered(server, fault);
        self.report_transports(cx, server);
        cx.timers.set_earlier(NodeTimer::TransportProbe, cx.now + limits::PATH_RETRY_BACKOFF[0]);
    }

    /// Records that a server is heard again after a silence. Results of TCP streams that began
    /// during the silence are no evidence of a firewall, so they are discarded.
    pub(crate) fn on_contact_restored(&mut self, cx: &mut Ctx, server: usize) {
        self.records.get_mut(server).contact_restored_at = Some(cx.now);
        if let Some(state) = cx.channel.transports.get_mut(&server) {
            state.tcp = None;
        }
    }

    /// Forgets the results of streams to a server that has just come up or was declared down. The
    /// results are kept while TCP carries the server's datagrams.
    pub(crate) fn reset_transports(&mut self, cx: &mut Ctx, server: usize) {
        if cx.channel.paths.has_tcp_path(cx.addr_of(server)) {
            return;
        }
        if let Some(state) = cx.channel.transports.get_mut(&server) {
            state.tcp = None;
            self.report_transports(cx, server);
            cx.channel.transports.remove(&server);
        }
    }

    /// Tries TCP to servers that are not heard. Returns the servers that are heard, but need
    /// another try because streams to them failed; none if this round is skipped.
    pub(crate) fn probe_transports(&mut self, cx: &mut Ctx) -> Option<Vec<usize>> {
        cx.timers.set(NodeTimer::TransportProbe, cx.now + limits::PATH_RETRY_BACKOFF[0]);

        let all_healthy = self.view.all_up() && self.cases.is_empty() && cx.channel.transports.is_empty();
        // A cluster with much work skips the probes while servers start (the timer `NeverSeen`
        // runs) or this node is overloaded. A node that has never had a quorum probes anyway: its
        // UDP may be blocked altogether.
        let is_busy = cx.timers.has(&NodeTimer::NeverSeen) || self.has_recent_stall(cx.now);
        let skips_round = cx.can_be_overloaded() && self.ever_had_quorum && is_busy;
        if skips_round {
            reached!("scale: the probes of paths were skipped");
        }
        if all_healthy || skips_round || self.leaving.is_some() || self.is_removed() {
            return None;
        }

        let mut unheard: Vec<_> = cx.others().filter(|server| self.needs_tcp_probe(cx, *server)).collect();
        unheard.sort_by_key(|server| cx.channel.transports.get(server).and_then(|state| state.last_attempt));
        unheard.truncate(limits::MAX_PATH_PROBES_PER_TURN);
        for server in unheard {
            send_tcp_probe(cx, server);
        }

        let failing = cx.channel.transports.iter().filter(|(server, state)| {
            state.is_tcp_failing() && state.is_due(cx.now) && self.is_up_and_responsive(**server)
        });
        Some(failing.map(|(server, _)| *server).collect())
    }

    /// Returns whether a server should be heard but is not, and is due for another try by TCP.
    fn needs_tcp_probe(&self, cx: &Ctx, server: usize) -> bool {
        !self.are_datagrams_arriving(cx, server)
            && !self.has_left(server)
            && !cx.config.servers[server].retired
            && cx.channel.transports.get(&server).is_none_or(|state| state.is_due(cx.now))
    }

    /// Reports all paths whose state has changed.
    pub(crate) fn report_all_transports(&mut self, cx: &mut Ctx) {
        let known: Vec<_> = cx.channel.transports.keys().copied().collect();
        for server in known {
            self.report_transports(cx, server);
        }
    }

    /// Returns whether nothing suggests that a server's datagrams get lost. Unless all servers
    /// probe each other (a full mesh), two servers seldom talk to each other. Silence then counts
    /// only while this node pings the server in a case.
    fn are_datagrams_arriving(&self, cx: &Ctx, server: usize) -> bool {
        let is_not_probed = !self.is_full_mesh(cx) && !self.cases.contains_key(&server);
        self.view.is_up(server) && (is_not_probed || self.is_responsive(server))
    }

    /// Returns which protocol is blocked between this node and a server.
    pub(crate) fn blocked_transport(&self, cx: &Ctx, server: usize) -> Option<Transport> {
        let heard = self.are_datagrams_arriving(cx, server);
        // Refused datagrams have hints of their own.
        if !heard && cx.channel.refused.has_any_from(server) {
            return None;
        }
        if let Some(blocked) = cx.channel.paths.udp_diagnosis(cx.addr_of(server), cx.now) {
            return Some(blocked);
        }

        // TCP uses the first network, whose failure has a hint of its own.
        if heard && cx.channel.paths.uses_secondary(cx.addr_of(server)) {
            return None;
        }
        // High packet loss has a hint of its own, and would explain failed streams too.
        if heard && self.pings.loss(server) >= limits::HIGH_LOSS_THRESHOLD {
            return None;
        }
        if !heard && self.has_left(server) {
            return None;
        }

        cx.channel.transports.get(&server)?.blocked(heard)
    }

    /// Returns whether a server is not heard, although a daemon has accepted the latest streams to
    /// it.
    pub(crate) fn accepts_only_streams(&self, cx: &Ctx, server: usize) -> bool {
        let heard = self.are_datagrams_arriving(cx, server);
        let by_streams = cx.channel.transports.get(&server).and_then(|state| state.blocked(heard));
        by_streams == Some(Transport::UdpOrRefused) && self.blocked_transport(cx, server).is_some()
    }

    /// Reports the path to a server if it has become blocked, or passes again.
    pub(crate) fn report_transports(&mut self, cx: &mut Ctx, server: usize) {
        let blocked = self.blocked_transport(cx, server);
        // This node may have missed datagrams during its stall. Until that is clear, datagrams are
        // also sent over TCP, unless the cluster is so large that this would prolong the stall.
        if blocked.is_some() && self.has_recent_stall(cx.now) {
            if matches!(blocked, Some(Transport::Udp | Transport::UdpOrRefused))
                && !cx.can_be_overloaded()
                && !cx.channel.paths.has_tcp_path(cx.addr_of(server))
            {
                self.try_datagrams_by_tcp(cx, server);
            }
            return;
        }

        let Some(state) = cx.channel.transports.get_mut(&server) else { return };
        let reported = std::mem::replace(&mut state.reported, blocked);
        if reported == blocked {
            return;
        }

        if let (Some(transport), None) = (reported, blocked) {
            cx.event(Event::Transport { server, transport, blocked: false });
        }
        if let Some(transport) = blocked {
            reached!("path: one protocol is blocked");
            if matches!(transport, Transport::Udp | Transport::UdpOrRefused) {
                self.try_datagrams_by_tcp(cx, server);
            }
            cx.event(Event::Transport { server, transport, blocked: true });
        }
    }

    /// Sends a server's datagrams by TCP too, and pings it to see whether it answers them.
    fn try_datagrams_by_tcp(&mut self, cx: &mut Ctx, server: usize) {
        cx.enable_tcp_path(server);
        self.ping(cx, server, PingPurpose::Probe);
    }
}

/// Opens a stream to a server, only to see whether TCP passes. It carries an empty state.
fn send_tcp_probe(cx: &mut Ctx, server: usize) {
    cx.channel.transports.entry(server).or_default().last_attempt = Some(cx.now);

    let empty_state = FullState {
        answer: false,
        generation: cx.generation,
        members: Vec::new(),
        facts: Vec::new(),
        marks: Vec::new(),
    };
    let data = cx.seal(server, &encode(&Message::State(empty_state)));
    cx.open_stream(server, data);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::interface::Input;
    use crate::report::why::WaitReason;
    use crate::testing::cluster::{MS, TestCluster};

    /// Otherwise the operator would look for a dead server, or drain a server that cannot hand
    /// over.
    #[test]
    fn a_partial_partition_is_reported_with_the_servers_that_get_answers() {
        let mut cluster = TestCluster::new("abc", |config| {
            config.systems[0].items.edit(0).checks.clear();
            config.systems[0].items.edit(0).prefer = Some(1);
        });
        cluster.run(MS(2000));
        cluster.cut_link(0, 1);
        let hints = |cluster: &TestCluster, node: usize| cluster.hints(node);
        for _ in 0..100 {
            cluster.run(MS(100));
            assert_eq!(hints(&cluster, 2), [""; 0]);
        }
        let path = |one, other| {
            format!(
                "{other} does not answer this server, but is reachable from c. Check the network between {one} \
                 and {other}"
            )
        };
        assert_eq!(hints(&cluster, 0), [path("a", "b")]);
        assert_eq!(hints(&cluster, 1), [path("b", "a")]);
        let name = cluster[0].config().systems[0].items[0].name.clone();
        let waits = cluster[0].explain(&name, cluster.now).unwrap().waits;
        let expected =
            |wait: &WaitReason| matches!(wait, WaitReason::Case { heard_by, .. } if heard_by[..] == ["c"]);
        assert!(waits.iter().any(expected), "{waits:?}");
        cluster.heal();
        cluster.run(MS(2000));
        assert_eq!(hints(&cluster, 0), [""; 0]);
    }

    /// An item with a lease is on no server from its release until its successor learns of the
    /// drain.
    #[test]
    fn a_drain_crosses_a_partial_partition_without_waiting_for_the_digest_timer() {
        let mut cluster = TestCluster::new("abc", |config| {
            config.systems[0].items.edit(0).checks.clear();
            config.timing.digest_interval = MS(600_000);
        });
        // States are exchanged at most once in half of that interval.
        cluster.run(MS(320_000));
        cluster.cut_link(0, 1);
        cluster.run(MS(2000));
        let command = crate::io::Command::Drain { server: "a".into() };
        cluster.ask(0, command);
        cluster.run(MS(10_000));
        let base = &cluster[1].parts.base;
        assert!(base.gossip.is_drained(&base.cx, 0));
    }

    /// On a busy host, everything is late. That looks like a firewall, a wrong MTU or a dead
    /// switch.
    #[test]
    fn a_server_that_was_starved_blames_no_network() {
        let mut cluster = TestCluster::new("abc", |config| config.systems[0].items.edit(0).checks.clear());
        cluster.run(MS(20_000));
        let to = cluster[0].parts.base.cx.addr_of(1);
        let fail = |cluster: &mut TestCluster| {
            (0..3).for_each(|_| cluster.feed(0, Input::StreamFailed { to, fault: StreamFault::Stuck }));
        };
        let hints = |cluster: &TestCluster| cluster.hints(0);
        let starve = |cluster: &mut TestCluster| {
            cluster.freeze(0);
            cluster.run(MS(400));
            cluster.thaw(0);
            cluster.run(MS(3000));
        };
        starve(&mut cluster);
        fail(&mut cluster);
        assert_eq!(hints(&cluster), [""; 0], "the exchanges were late");
        cluster.run(limits::STALL_RECOVERY_PERIOD);
        fail(&mut cluster);
        assert!(hints(&cluster)[0].starts_with("full-size TCP packets are lost"), "{:?}", hints(&cluster));
        starve(&mut cluster);
        let busy = |hints: &[String]| hints.len() == 1 && hints[0].contains("paused or overloaded");
        assert!(busy(&hints(&cluster)), "{:?}", hints(&cluster));
        let blamed = |(_, event): &(usize, Event)| matches!(event, Event::Transport { .. });
        assert_eq!(cluster.events.iter().filter(|event| blamed(event)).count(), 1, "{:?}", cluster.events);
    }

    /// A cable was out. Streams from that time fail after it is back, when datagrams arrive again.
    #[test]
    fn streams_that_fail_with_the_network_blame_no_firewall() {
        let mut cluster = TestCluster::new("abc", |config| config.systems[0].items.edit(0).checks.clear());
        cluster.tap.drops_streams = true;
        cluster.run(MS(20_000));
        let to = cluster[0].parts.base.cx.addr_of(1);
        let fail = |cluster: &mut TestCluster| {
            let fault = StreamFault::Unreachable("no route to host".to_owned());
            cluster.feed(0, Input::StreamFailed { to, fault });
        };
        let blocked = |cluster: &TestCluster| {
            let base = &cluster[0].parts.base;
            assert!(base.members.is_up_and_responsive(1));
            base.members.blocked_transport(&base.cx, 1)
        };
        cluster.cut_off(&[0]);
        cluster.run(MS(10_000));
        assert!(!cluster[0].parts.base.members.is_up_and_responsive(1));
        (0..3).for_each(|_| fail(&mut cluster));
        cluster.reconnect(0);
        cluster.run(MS(2_000));
        assert_eq!(blocked(&cluster), None, "they failed while nothing passed");
        (0..3).for_each(|_| fail(&mut cluster));
        assert_eq!(blocked(&cluster), None, "they began while nothing passed");
        cluster.run(limits::STREAM_TIMEOUT);
        fail(&mut cluster);
        assert_eq!(blocked(&cluster), Some(Transport::Tcp), "only TCP fails now");
    }

    #[test]
    fn a_stall_starts_no_tcp_probes_of_servers_that_swim_has_not_asked() {
        let ids: String = ('a'..='z').collect();
        let mut cluster = TestCluster::new(&ids, |config| config.systems[0].items.edit(0).checks.clear());
        cluster.run(MS(10_000));
        let (now, base) = (cluster.now, &mut cluster[0].parts.base);
        base.members.last_stall = Some(now + MS(1));
        base.cx.now = now + 2 * limits::STALL_RECOVERY_PERIOD;
        base.members.open_case(&mut base.cx, 1, crate::base::event::CaseCause::ProbeFailed);
        base.members.probe_transports(&mut base.cx);
        assert_eq!(Vec::from_iter(base.cx.channel.transports.keys()), [&1]);
    }
}
