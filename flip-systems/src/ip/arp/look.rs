//! Finds out which host answers for an address, without the kernel's cache. This is pure logic,
//! driven with the time.
//!
//! The question is sent several times, because frames may be lost. After the first answer, others
//! are collected for a moment: if two hosts have the address, both answer.

use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::announce;
use super::takeover_check::{Answer, SEEN, tick};
use crate::linux::interfaces::Mac;

/// How many addresses are looked for at a time. Requests for more get no answer.
pub(crate) const AT_ONCE: usize = 1024;
/// How often the question is sent.
const QUESTIONS: u32 = 4;
/// The time over which the questions about many addresses are spread. The server that asked waits a
/// little longer.
const SPREAD: Duration = Duration::from_millis(1500);
/// The longest pause between questions about two addresses.
const LONGEST: Duration = Duration::from_millis(125);
/// The pause between two of them.
const PAUSE: Duration = Duration::from_millis(150);
/// How long to wait for further answers after the first.
const MORE: Duration = Duration::from_millis(100);

/// The server that asked, with the number of its question.
pub(crate) type Asker = (usize, u32);

/// The interface on which an address is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct From {
    pub(crate) index: u32,
    pub(crate) mac: Mac,
    /// An address of this host on the same network.
    pub(crate) ip: IpAddr,
}

/// The addresses that are being looked for.
#[derive(Debug)]
pub(crate) struct Looks {
    looks: Vec<Look>,
    /// The shortest pause between two frames.
    least: Duration,
    /// The present pause, because many addresses may be looked for at once.
    pace: Duration,
    /// When the next frame may be sent.
    free: Time,
}

#[derive(Debug)]
struct Look {
    ip: IpAddr,
    asker: Asker,
    from: From,
    asked: u32,
    due: Time,
    seen: Vec<Mac>,
}

/// The work that is due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LookWork {
    /// The frames to send, each with the index of its interface.
    pub(crate) frames: Vec<(u32, Vec<u8>)>,
    /// The results to report.
    pub(crate) found: Vec<(Asker, IpAddr, Answer)>,
}

impl Looks {
    /// Creates an empty list. At most `rate` questions are sent a second.
    pub(crate) fn new(rate: u32) -> Self {
        let least = Duration::from_secs(1) / rate.max(1);
        Self { looks: Vec::new(), least, pace: least, free: Time::ZERO }
    }

    /// Sets the pace for this many more addresses: nobody is in a hurry, and a switch may shut a
    /// port with too many ARP packets a second.
    pub(crate) fn expect(&mut self, more: usize) {
        let all = u32::try_from(self.looks.len() + more).unwrap_or(u32::MAX).max(1);
        self.pace = (SPREAD / all).min(LONGEST).max(self.least);
    }

    /// Starts to look for an address. Returns false if too many are being looked for.
    pub(crate) fn start(&mut self, ip: IpAddr, from: From, asker: Asker, now: Time) -> bool {
        if self.looks.len() >= AT_ONCE {
            return false;
        }
        let due = self.free.max(now);
        self.free = due + self.pace;
        self.looks.push(Look { ip, asker, from, asked: 0, due, seen: Vec::new() });
        true
    }

    /// Takes a host's claim to an address, which it sent to a hardware address on an interface.
    /// Claims that were sent to everybody are ignored: other hosts only reach a host that can be
    /// asked and can answer.
    pub(crate) fn told(&mut self, to: (u32, Mac), ip: IpAddr, mac: Mac, now: Time) {
        for look in self
            .looks
            .iter_mut()
            .filter(|look| look.ip == ip && (look.from.index, look.from.mac) == to && look.asked > 0)
        {
            if look.seen.is_empty() {
                look.due = tick(now + MORE);
            }
            if !look.seen.contains(&mac) && look.seen.len() < SEEN {
                look.seen.push(mac);
            }
        }
    }

    /// Returns the work that is due.
    pub(crate) fn work(&mut self, now: Time) -> LookWork {
        let mut work = LookWork::default();
        self.looks.retain_mut(|look| {
            if look.due > now {
                return true;
            }
            if look.seen.is_empty() && look.asked < QUESTIONS {
                look.asked += 1;
                look.due = now + PAUSE;
                if let Some(frame) = announce::question(look.ip, look.from.ip, look.from.mac) {
                    work.frames.push((look.from.index, frame));
                    return true;
                }
            }
            work.found.push((look.asker, look.ip, Answer::Seen(std::mem::take(&mut look.seen))));
            false
        });
        work
    }

    /// Returns when work will be due.
    pub(crate) fn next(&self) -> Option<Time> {
        self.looks.iter().map(|look| look.due).min()
    }

    /// Returns whether addresses of this family are being looked for.
    pub(crate) fn any(&self, v6: bool) -> bool {
        self.looks.iter().any(|look| look.ip.is_ipv6() == v6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Time = Time::from_millis(1_000_000);
    const A: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const B: Mac = Mac([2, 0, 0, 0, 0, 2]);
    const FROM: From = From {
        index: 3,
        mac: Mac([2, 0, 0, 0, 0, 9]),
        ip: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    };

    const HERE: (u32, Mac) = (3, FROM.mac);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn the_question_is_asked_until_somebody_answers() {
        let mut looks = Looks::new(1000);
        assert!(looks.start(ip("192.0.2.7"), FROM, (1, 5), AT));
        assert!(looks.any(false) && !looks.any(true));
        // Heard before anything was asked, so it is not an answer.
        looks.told(HERE, ip("192.0.2.7"), B, AT);
        let frame = announce::question(ip("192.0.2.7"), FROM.ip, FROM.mac).unwrap();
        let asks = LookWork { frames: vec![(3, frame)], found: vec![] };
        assert_eq!(looks.work(AT), asks);
        assert_eq!(looks.next(), Some(AT + PAUSE));
        assert_eq!(looks.work(AT + PAUSE), asks);
        looks.told((4, FROM.mac), ip("192.0.2.7"), B, AT + PAUSE);
        looks.told(HERE, ip("192.0.2.8"), B, AT + PAUSE);
        looks.told((3, Mac([0xff; 6])), ip("192.0.2.7"), B, AT + PAUSE);
        let answered = AT + PAUSE + Duration::from_millis(1);
        looks.told(HERE, ip("192.0.2.7"), A, answered);
        looks.told(HERE, ip("192.0.2.7"), A, answered);
        assert_eq!(looks.work(AT + PAUSE), LookWork::default(), "others may answer too");
        let end = AT + PAUSE + 3 * MORE / 2;
        assert_eq!(looks.next(), Some(end), "a little later, with others");
        let found =
            LookWork { frames: vec![], found: vec![((1, 5), ip("192.0.2.7"), Answer::Seen(vec![A]))] };
        assert_eq!(looks.work(end), found);
        assert_eq!(looks.next(), None);
    }

    #[test]
    fn all_that_answer_are_named() {
        let mut looks = Looks::new(1000);
        looks.start(ip("192.0.2.7"), FROM, (1, 5), AT);
        looks.work(AT);
        for mac in [A, B] {
            looks.told(HERE, ip("192.0.2.7"), mac, AT);
        }
        assert_eq!(looks.work(AT + MORE).found, [((1, 5), ip("192.0.2.7"), Answer::Seen(vec![A, B]))]);
    }

    #[test]
    fn silence_is_an_answer() {
        let mut looks = Looks::new(1000);
        looks.start(ip("192.0.2.7"), FROM, (1, 5), AT);
        let mut now = AT;
        for _ in 0..QUESTIONS {
            assert_eq!(looks.work(now).frames.len(), 1);
            now += PAUSE;
        }
        assert_eq!(looks.work(now).found, [((1, 5), ip("192.0.2.7"), Answer::Seen(vec![]))]);
    }

    #[test]
    fn questions_are_spread() {
        for (addresses, most) in [(1, 1), (5, 5), (20, 14), (200, 134)] {
            let mut looks = Looks::new(1000);
            looks.expect(addresses);
            for _ in 0..addresses {
                looks.start(ip("192.0.2.7"), FROM, (1, 5), AT);
            }
            let first = (0..1000).map(|ms| {
                let work = looks.work(AT + Duration::from_millis(ms));
                looks.looks.retain(|look| look.asked == 0);
                work.frames.len()
            });
            let first: usize = first.sum();
            assert!(first <= most && looks.free <= AT + Duration::from_millis(1501), "{first}");
        }
    }

    #[test]
    fn only_so_many_at_a_time() {
        let mut looks = Looks::new(1000);
        let started = (0..2 * AT_ONCE).filter(|_| looks.start(ip("192.0.2.7"), FROM, (1, 5), AT)).count();
        assert_eq!(started, AT_ONCE);
        // The rate is a thousand a second.
        assert_eq!(looks.work(AT).frames.len(), 1);
        assert_eq!(looks.work(AT + Duration::from_millis(100)).frames.len(), 100);
    }
}
