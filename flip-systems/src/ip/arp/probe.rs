//! ARP and NDP requests that bypass the kernel's neighbour cache. Pure logic: time is an argument,
//! and the module `probe_io` has the sockets.
//!
//! All modules that ask the network who has an address, such as conflict detection, describe what
//! they send as a [`NeighbourRequest`], and all receive the same [`NeighbourReply`].
//!
//! [`AddressProber`] resolves addresses on behalf of other servers: a server that has taken an
//! address cannot see who answers for it, so it asks this server to find out. The prober
//! retransmits each request, because frames may be lost. After the first reply it briefly waits for
//! more: if two hosts have the address, both reply.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use flip_core::Time;

use super::frame_parser::NeighbourReply;
use super::frames;
use super::takeover_check::{MAX_RESPONDERS, ResolveResult, round_up_to_batch};
use crate::linux::interfaces::Mac;

/// How many addresses are resolved at a time. Further ones get no result.
const MAX_PENDING_PROBES: usize = 1024;
const REQUESTS_PER_PROBE: u32 = 4;
/// The time over which the probes for many addresses are spread. The requester waits a little
/// longer than this.
const PROBE_SPREAD_WINDOW: Duration = Duration::from_millis(1500);
const MAX_PROBE_START_INTERVAL: Duration = Duration::from_millis(125);
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(150);
/// How long to wait for further replies after the first.
const EXTRA_REPLIES_WINDOW: Duration = Duration::from_millis(100);

/// An ARP request or a neighbour solicitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NeighbourRequest {
    pub(crate) ifindex: u32,
    pub(crate) source_mac: Mac,
    pub(crate) source_ip: IpAddr,
    /// The address to resolve.
    pub(crate) target: IpAddr,
    /// The MAC address to send an ARP request to, instead of broadcasting it. Ignored for IPv6.
    pub(crate) unicast_to: Option<Mac>,
}

impl NeighbourRequest {
    pub(crate) fn new(ifindex: u32, source_mac: Mac, source_ip: IpAddr, target: IpAddr) -> Self {
        Self { ifindex, source_mac, source_ip, target, unicast_to: None }
    }

    /// Returns a request from the unspecified address: an ARP probe (RFC 5227 §2.1.1), or a
    /// solicitation for duplicate address detection (RFC 4862 §5.4.2). The host that has `target`
    /// replies, and no neighbour cache changes.
    pub(crate) fn conflict_probe(ifindex: u32, source_mac: Mac, target: IpAddr) -> Self {
        let unspecified =
            if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        Self::new(ifindex, source_mac, unspecified, target)
    }

    /// Returns the Ethernet frame; `None` if source and target are of different families.
    pub(crate) fn frame(&self) -> Option<Vec<u8>> {
        match (self.target, self.source_ip, self.unicast_to) {
            (IpAddr::V4(target), IpAddr::V4(source), Some(to)) => {
                Some(frames::arp_request(target, source, self.source_mac, to))
            }
            _ => frames::resolve_request(self.target, self.source_ip, self.source_mac),
        }
    }

    /// Returns whether the request counts against the daemon's limit of ARP packets a second (the
    /// module `pace`). All do, except IPv6 conflict probes.
    pub(crate) fn uses_arp_budget(&self) -> bool {
        self.source_ip != Ipv6Addr::UNSPECIFIED
    }

    /// Returns whether a frame that arrived on `ifindex` answers this request. Broadcasts do not:
    /// only a unicast reply proves that the host also receives requests.
    fn is_answered_by(&self, ifindex: u32, reply: &NeighbourReply) -> bool {
        ifindex == self.ifindex && reply.to_mac == self.source_mac && reply.ip == self.target
    }
}

/// The server on whose behalf an address is resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProbeRequester {
    pub(crate) member: usize,
    pub(crate) request_id: u32,
}

/// The addresses that are being resolved for other servers.
#[derive(Debug, Default)]
pub(crate) struct AddressProber {
    probes: Vec<AddressProbe>,
    /// The lower limit of `interval`, from the configured rate.
    min_interval: Duration,
    /// The current time between the starts of two probes.
    interval: Duration,
    /// When the next probe may start.
    next_slot: Time,
}

#[derive(Debug)]
struct AddressProbe {
    request: NeighbourRequest,
    requester: ProbeRequester,
    requests_sent: u32,
    /// When to send the next request. After the first reply or the last request, when to report the
    /// result.
    due: Time,
    responders: Vec<Mac>,
}

/// The requests to send and the results to report.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ProberOutput {
    pub(crate) requests: Vec<NeighbourRequest>,
    pub(crate) results: Vec<ProbeResult>,
}

/// The requester, the address that it asked about, and the answer.
pub(crate) type ProbeResult = (ProbeRequester, IpAddr, ResolveResult);

impl AddressProber {
    /// Creates a prober that starts at most `rate` probes a second.
    pub(crate) fn new(rate: u32) -> Self {
        let mut prober = Self::default();
        prober.set_rate(rate);
        prober
    }

    pub(crate) fn set_rate(&mut self, rate: u32) {
        self.min_interval = Duration::from_secs(1) / rate.max(1);
        self.interval = self.interval.max(self.min_interval);
    }

    /// Sets the pace for this many additional probes. They are not urgent, and a switch may shut
    /// down a port that sends too many ARP packets a second.
    pub(crate) fn adjust_pace(&mut self, additional: usize) {
        let total = u32::try_from(self.probes.len() + additional).unwrap_or(u32::MAX).max(1);
        self.interval = (PROBE_SPREAD_WINDOW / total).min(MAX_PROBE_START_INTERVAL).max(self.min_interval);
    }

    /// Starts a probe. Returns false if too many are pending.
    pub(crate) fn start(&mut self, request: NeighbourRequest, requester: ProbeRequester, now: Time) -> bool {
        if self.probes.len() >= MAX_PENDING_PROBES {
            return false;
        }

        let due = self.next_slot.max(now);
        self.next_slot = due + self.interval;
        self.probes.push(AddressProbe { request, requester, requests_sent: 0, due, responders: Vec::new() });
        true
    }

    /// Handles a reply that arrived on the interface `ifindex`.
    pub(crate) fn handle_reply(&mut self, ifindex: u32, reply: &NeighbourReply, now: Time) {
        for probe in &mut self.probes {
            if probe.requests_sent == 0 || !probe.request.is_answered_by(ifindex, reply) {
                continue;
            }

            if probe.responders.is_empty() {
                probe.due = round_up_to_batch(now + EXTRA_REPLIES_WINDOW);
            }
            if !probe.responders.contains(&reply.mac) && probe.responders.len() < MAX_RESPONDERS {
                probe.responders.push(reply.mac);
            }
        }
    }

    /// Returns the requests and results that are due.
    pub(crate) fn poll(&mut self, now: Time) -> ProberOutput {
        let mut output = ProberOutput::default();
        self.probes.retain_mut(|probe| {
            if probe.due > now {
                return true;
            }
            if probe.responders.is_empty() && probe.requests_sent < REQUESTS_PER_PROBE {
                probe.requests_sent += 1;
                probe.due = now + RETRANSMIT_INTERVAL;
                output.requests.push(probe.request);
                return true;
            }

            let result = ResolveResult::Responders(std::mem::take(&mut probe.responders));
            output.results.push((probe.requester, probe.request.target, result));
            false
        });
        output
    }

    /// Returns when to call [`Self::poll`] next.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.probes.iter().map(|probe| probe.due).min()
    }

    /// Returns whether probes of this address family are pending.
    pub(crate) fn awaits_replies(&self, v6: bool) -> bool {
        self.probes.iter().any(|probe| probe.request.target.is_ipv6() == v6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Time = Time::from_millis(1_000_000);
    const A: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const B: Mac = Mac([2, 0, 0, 0, 0, 2]);
    const REQUESTER: ProbeRequester = ProbeRequester { member: 1, request_id: 5 };
    const IFINDEX: u32 = 3;
    const REQUEST: NeighbourRequest = NeighbourRequest {
        ifindex: IFINDEX,
        source_mac: Mac([2, 0, 0, 0, 0, 9]),
        source_ip: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        target: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7)),
        unicast_to: None,
    };

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn reply_from(mac: Mac) -> NeighbourReply {
        NeighbourReply { ip: REQUEST.target, mac, to_mac: REQUEST.source_mac, to_ip: Some(REQUEST.source_ip) }
    }

    fn finished(responders: &[Mac]) -> ProberOutput {
        let result = ResolveResult::Responders(responders.to_vec());
        ProberOutput { requests: vec![], results: vec![(REQUESTER, REQUEST.target, result)] }
    }

    #[test]
    fn only_arp_requests_are_unicast() {
        let broadcast = REQUEST.frame().unwrap();
        let unicast = NeighbourRequest { unicast_to: Some(A), ..REQUEST }.frame().unwrap();
        assert_eq!(broadcast[..6], [0xff; 6]);
        assert_eq!(unicast, [&A.0[..], &broadcast[6..]].concat());
        let v6 = NeighbourRequest::new(IFINDEX, B, ip("2001:db8::1"), ip("2001:db8::7"));
        assert_eq!(NeighbourRequest { unicast_to: Some(A), ..v6 }.frame().unwrap(), v6.frame().unwrap());
        assert_eq!(NeighbourRequest { target: REQUEST.target, ..v6 }.frame(), None);
    }

    #[test]
    fn only_ipv6_conflict_probes_bypass_the_arp_budget() {
        assert!(REQUEST.uses_arp_budget());
        assert!(NeighbourRequest::conflict_probe(IFINDEX, A, REQUEST.target).uses_arp_budget());
        assert!(NeighbourRequest::new(IFINDEX, A, ip("2001:db8::1"), ip("2001:db8::7")).uses_arp_budget());
        assert!(!NeighbourRequest::conflict_probe(IFINDEX, A, ip("2001:db8::7")).uses_arp_budget());
    }

    #[test]
    fn the_request_is_retransmitted_until_a_reply_arrives() {
        let mut prober = AddressProber::new(1000);
        assert!(prober.start(REQUEST, REQUESTER, AT));
        assert!(prober.awaits_replies(false) && !prober.awaits_replies(true));
        // Received before the first request, so it does not count.
        prober.handle_reply(IFINDEX, &reply_from(B), AT);
        let sends = ProberOutput { requests: vec![REQUEST], results: vec![] };
        assert_eq!(prober.poll(AT), sends);
        let now = AT + RETRANSMIT_INTERVAL;
        assert_eq!(prober.next_deadline(), Some(now));
        assert_eq!(prober.poll(now), sends);
        // Another interface, another address, a broadcast.
        prober.handle_reply(IFINDEX + 1, &reply_from(B), now);
        prober.handle_reply(IFINDEX, &NeighbourReply { ip: ip("192.0.2.8"), ..reply_from(B) }, now);
        prober.handle_reply(IFINDEX, &NeighbourReply { to_mac: Mac([0xff; 6]), ..reply_from(B) }, now);
        for _ in 0..2 {
            prober.handle_reply(IFINDEX, &reply_from(A), now + Duration::from_millis(1));
        }
        assert_eq!(prober.poll(now), ProberOutput::default(), "others may reply too");
        let end = now + 3 * EXTRA_REPLIES_WINDOW / 2;
        assert_eq!(prober.next_deadline(), Some(end), "rounded up to the next batch");
        assert_eq!(prober.poll(end), finished(&[A]));
        assert_eq!(prober.next_deadline(), None);
    }

    #[test]
    fn all_responders_are_reported() {
        let mut prober = AddressProber::new(1000);
        prober.start(REQUEST, REQUESTER, AT);
        prober.poll(AT);
        for mac in [A, B] {
            prober.handle_reply(IFINDEX, &reply_from(mac), AT);
        }
        assert_eq!(prober.poll(AT + EXTRA_REPLIES_WINDOW), finished(&[A, B]));
    }

    #[test]
    fn a_probe_without_replies_has_an_empty_result() {
        let mut prober = AddressProber::new(1000);
        prober.start(REQUEST, REQUESTER, AT);
        let mut now = AT;
        for _ in 0..REQUESTS_PER_PROBE {
            assert_eq!(prober.poll(now).requests.len(), 1);
            now += RETRANSMIT_INTERVAL;
        }
        assert_eq!(prober.poll(now), finished(&[]));
    }

    #[test]
    fn probes_are_spread_over_time() {
        for (addresses, limit) in [(1, 1), (5, 5), (20, 14), (200, 134)] {
            let mut prober = AddressProber::new(1000);
            prober.adjust_pace(addresses);
            for _ in 0..addresses {
                prober.start(REQUEST, REQUESTER, AT);
            }
            let mut started = 0;
            for ms in 0..1000 {
                started += prober.poll(AT + Duration::from_millis(ms)).requests.len();
                prober.probes.retain(|probe| probe.requests_sent == 0);
            }
            assert!(started <= limit && prober.next_slot <= AT + Duration::from_millis(1501), "{started}");
        }
    }

    #[test]
    fn pending_probes_are_limited() {
        let mut prober = AddressProber::new(1000);
        let started = (0..2 * MAX_PENDING_PROBES).filter(|_| prober.start(REQUEST, REQUESTER, AT)).count();
        assert_eq!(started, MAX_PENDING_PROBES);
        // The rate is a thousand a second.
        assert_eq!(prober.poll(AT).requests.len(), 1);
        assert_eq!(prober.poll(AT + Duration::from_millis(100)).requests.len(), 100);
    }
}
