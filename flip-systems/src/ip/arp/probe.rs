//! Finds out which host answers for an address, without the kernel's cache. This is pure logic,
//! driven with the time.
//!
//! The question is sent several times, because frames may be lost. After the first answer, others
//! are collected for a moment: if two hosts have the address, both answer.

use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::frames;
use super::takeover_check::{MAX_RESPONDERS, ResolveResult, round_up_to_batch};
use crate::linux::interfaces::Mac;

/// How many addresses are looked for at a time. Requests for more get no answer.
pub(crate) const MAX_PENDING_PROBES: usize = 1024;
/// How often the question is sent.
const REQUESTS_PER_PROBE: u32 = 4;
/// The time over which the questions about many addresses are spread. The server that asked waits a
/// little longer.
const PROBE_SPREAD_WINDOW: Duration = Duration::from_millis(1500);
/// The longest pause between questions about two addresses.
const MAX_PROBE_START_INTERVAL: Duration = Duration::from_millis(125);
/// The pause between two of them.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(150);
/// How long to wait for further answers after the first.
const EXTRA_REPLIES_WINDOW: Duration = Duration::from_millis(100);

/// The server that asked, with the number of its question.
pub(crate) type ProbeRequester = (usize, u32);

/// The interface on which an address is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProbeSource {
    pub(crate) ifindex: u32,
    pub(crate) mac: Mac,
    /// An address of this host on the same network.
    pub(crate) ip: IpAddr,
}

/// The addresses that are being looked for.
#[derive(Debug)]
pub(crate) struct AddressProber {
    probes: Vec<AddressProbe>,
    /// The shortest pause between two frames.
    min_interval: Duration,
    /// The present pause, because many addresses may be looked for at once.
    interval: Duration,
    /// When the next frame may be sent.
    next_slot: Time,
}

#[derive(Debug)]
struct AddressProbe {
    ip: IpAddr,
    requester: ProbeRequester,
    source: ProbeSource,
    requests_sent: u32,
    due: Time,
    responders: Vec<Mac>,
}

/// The work that is due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ProberOutput {
    /// The frames to send, each with the index of its interface.
    pub(crate) frames: Vec<(u32, Vec<u8>)>,
    /// The results to report.
    pub(crate) results: Vec<(ProbeRequester, IpAddr, ResolveResult)>,
}

impl AddressProber {
    /// Creates an empty list. At most `rate` questions are sent a second.
    pub(crate) fn new(rate: u32) -> Self {
        let least = Duration::from_secs(1) / rate.max(1);
        Self { probes: Vec::new(), min_interval: least, interval: least, next_slot: Time::ZERO }
    }

    /// Sets the pace for this many more addresses: nobody is in a hurry, and a switch may shut a
    /// port with too many ARP packets a second.
    pub(crate) fn adjust_pace(&mut self, more: usize) {
        let all = u32::try_from(self.probes.len() + more).unwrap_or(u32::MAX).max(1);
        self.interval = (PROBE_SPREAD_WINDOW / all).min(MAX_PROBE_START_INTERVAL).max(self.min_interval);
    }

    /// Starts to look for an address. Returns false if too many are being looked for.
    pub(crate) fn start(&mut self, ip: IpAddr, from: ProbeSource, asker: ProbeRequester, now: Time) -> bool {
        if self.probes.len() >= MAX_PENDING_PROBES {
            return false;
        }
        let due = self.next_slot.max(now);
        self.next_slot = due + self.interval;
        self.probes.push(AddressProbe {
            ip,
            requester: asker,
            source: from,
            requests_sent: 0,
            due,
            responders: Vec::new(),
        });
        true
    }

    /// Takes a host's claim to an address, which it sent to a hardware address on an interface.
    /// Claims that were sent to everybody are ignored: other hosts only reach a host that can be
    /// asked and can answer.
    pub(crate) fn handle_reply(&mut self, to: (u32, Mac), ip: IpAddr, mac: Mac, now: Time) {
        for look in self.probes.iter_mut().filter(|look| {
            look.ip == ip && (look.source.ifindex, look.source.mac) == to && look.requests_sent > 0
        }) {
            if look.responders.is_empty() {
                look.due = round_up_to_batch(now + EXTRA_REPLIES_WINDOW);
            }
            if !look.responders.contains(&mac) && look.responders.len() < MAX_RESPONDERS {
                look.responders.push(mac);
            }
        }
    }

    /// Returns the work that is due.
    pub(crate) fn poll(&mut self, now: Time) -> ProberOutput {
        let mut work = ProberOutput::default();
        self.probes.retain_mut(|look| {
            if look.due > now {
                return true;
            }
            if look.responders.is_empty() && look.requests_sent < REQUESTS_PER_PROBE {
                look.requests_sent += 1;
                look.due = now + RETRANSMIT_INTERVAL;
                if let Some(frame) = frames::resolve_request(look.ip, look.source.ip, look.source.mac) {
                    work.frames.push((look.source.ifindex, frame));
                    return true;
                }
            }
            work.results.push((
                look.requester,
                look.ip,
                ResolveResult::Responders(std::mem::take(&mut look.responders)),
            ));
            false
        });
        work
    }

    /// Returns when work will be due.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.probes.iter().map(|look| look.due).min()
    }

    /// Returns whether addresses of this family are being looked for.
    pub(crate) fn awaits_replies(&self, v6: bool) -> bool {
        self.probes.iter().any(|look| look.ip.is_ipv6() == v6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Time = Time::from_millis(1_000_000);
    const A: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const B: Mac = Mac([2, 0, 0, 0, 0, 2]);
    const FROM: ProbeSource = ProbeSource {
        ifindex: 3,
        mac: Mac([2, 0, 0, 0, 0, 9]),
        ip: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    };

    const HERE: (u32, Mac) = (3, FROM.mac);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn the_question_is_asked_until_somebody_answers() {
        let mut looks = AddressProber::new(1000);
        assert!(looks.start(ip("192.0.2.7"), FROM, (1, 5), AT));
        assert!(looks.awaits_replies(false) && !looks.awaits_replies(true));
        // Heard before anything was asked, so it is not an answer.
        looks.handle_reply(HERE, ip("192.0.2.7"), B, AT);
        let frame = frames::resolve_request(ip("192.0.2.7"), FROM.ip, FROM.mac).unwrap();
        let asks = ProberOutput { frames: vec![(3, frame)], results: vec![] };
        assert_eq!(looks.poll(AT), asks);
        assert_eq!(looks.next_deadline(), Some(AT + RETRANSMIT_INTERVAL));
        assert_eq!(looks.poll(AT + RETRANSMIT_INTERVAL), asks);
        looks.handle_reply((4, FROM.mac), ip("192.0.2.7"), B, AT + RETRANSMIT_INTERVAL);
        looks.handle_reply(HERE, ip("192.0.2.8"), B, AT + RETRANSMIT_INTERVAL);
        looks.handle_reply((3, Mac([0xff; 6])), ip("192.0.2.7"), B, AT + RETRANSMIT_INTERVAL);
        let answered = AT + RETRANSMIT_INTERVAL + Duration::from_millis(1);
        looks.handle_reply(HERE, ip("192.0.2.7"), A, answered);
        looks.handle_reply(HERE, ip("192.0.2.7"), A, answered);
        assert_eq!(looks.poll(AT + RETRANSMIT_INTERVAL), ProberOutput::default(), "others may answer too");
        let end = AT + RETRANSMIT_INTERVAL + 3 * EXTRA_REPLIES_WINDOW / 2;
        assert_eq!(looks.next_deadline(), Some(end), "a little later, with others");
        let found = ProberOutput {
            frames: vec![],
            results: vec![((1, 5), ip("192.0.2.7"), ResolveResult::Responders(vec![A]))],
        };
        assert_eq!(looks.poll(end), found);
        assert_eq!(looks.next_deadline(), None);
    }

    #[test]
    fn all_that_answer_are_named() {
        let mut looks = AddressProber::new(1000);
        looks.start(ip("192.0.2.7"), FROM, (1, 5), AT);
        looks.poll(AT);
        for mac in [A, B] {
            looks.handle_reply(HERE, ip("192.0.2.7"), mac, AT);
        }
        assert_eq!(
            looks.poll(AT + EXTRA_REPLIES_WINDOW).results,
            [((1, 5), ip("192.0.2.7"), ResolveResult::Responders(vec![A, B]))]
        );
    }

    #[test]
    fn silence_is_an_answer() {
        let mut looks = AddressProber::new(1000);
        looks.start(ip("192.0.2.7"), FROM, (1, 5), AT);
        let mut now = AT;
        for _ in 0..REQUESTS_PER_PROBE {
            assert_eq!(looks.poll(now).frames.len(), 1);
            now += RETRANSMIT_INTERVAL;
        }
        assert_eq!(looks.poll(now).results, [((1, 5), ip("192.0.2.7"), ResolveResult::Responders(vec![]))]);
    }

    #[test]
    fn questions_are_spread() {
        for (addresses, most) in [(1, 1), (5, 5), (20, 14), (200, 134)] {
            let mut looks = AddressProber::new(1000);
            looks.adjust_pace(addresses);
            for _ in 0..addresses {
                looks.start(ip("192.0.2.7"), FROM, (1, 5), AT);
            }
            let first = (0..1000).map(|ms| {
                let work = looks.poll(AT + Duration::from_millis(ms));
                looks.probes.retain(|look| look.requests_sent == 0);
                work.frames.len()
            });
            let first: usize = first.sum();
            assert!(first <= most && looks.next_slot <= AT + Duration::from_millis(1501), "{first}");
        }
    }

    #[test]
    fn only_so_many_at_a_time() {
        let mut looks = AddressProber::new(1000);
        let started =
            (0..2 * MAX_PENDING_PROBES).filter(|_| looks.start(ip("192.0.2.7"), FROM, (1, 5), AT)).count();
        assert_eq!(started, MAX_PENDING_PROBES);
        // The rate is a thousand a second.
        assert_eq!(looks.poll(AT).frames.len(), 1);
        assert_eq!(looks.poll(AT + Duration::from_millis(100)).frames.len(), 100);
    }
}
