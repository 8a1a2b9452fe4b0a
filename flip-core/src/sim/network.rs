//! The network: what happens to a datagram between two hosts.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::fault::FaultLinks;
use crate::base::time::Time;

/// A fault of the network that is on.
#[derive(Clone, Debug)]
pub(super) enum NetworkFault {
    Loss(FaultLinks, f64),
    Burst(FaultLinks, f64, Duration),
    Delay(FaultLinks, Duration),
    /// The links are slow from this time on.
    Slow(SlowLinks, Time),
    Duplicate(f64),
    Late(f64, Duration),
    Corrupt(f64),
    Mtu(FaultLinks, usize),
    /// No stream is established.
    Streams(FaultLinks),
    /// No datagram passes, but streams do.
    Datagrams(FaultLinks),
    Cut(FaultLinks),
    Split(Vec<u8>),
    Bridge(usize, Vec<u8>),
}

/// Links on which every datagram is late by the same time, as behind a full queue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SlowLinks {
    pub(super) on: FaultLinks,
    pub(super) delay_ms: u64,
    /// When the delay begins, among the faults; none if it is there before the cluster starts.
    pub(super) at_ms: Option<u64>,
    /// How long it takes to grow from nothing.
    pub(super) ramp_ms: u64,
    /// True if the round trip fits `ping_timeout` and the lease. Such a delay excuses nothing, and
    /// is never healed.
    pub(super) fits: bool,
}

/// Returns the part of a delay that has built up after so long.
pub(super) fn ramp_up(delay: Duration, ramp: Duration, after: Duration) -> Duration {
    if after < ramp { delay.mul_f64(after.div_duration_f64(ramp)) } else { delay }
}

/// The fate of one datagram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DatagramFate {
    /// How long it takes. None if it is lost.
    pub(super) after: Option<Duration>,
    /// How long its copy takes.
    pub(super) again: Option<Duration>,
    /// True if some of its bits are flipped.
    pub(super) corrupt: bool,
}

/// The state of one direction of a link.
#[derive(Clone, Debug, Default)]
struct SimLink {
    /// State of the burst model, and until when it lasts.
    bad: bool,
    until: Time,
    /// Since when it is cut, by any fault.
    cut: Option<Time>,
    /// True if any datagram may be lost or late, beyond independent loss.
    poor: bool,
    /// The last moment at which it was cut or poor.
    last_bad: Option<Time>,
}

/// All links.
pub(super) struct SimNetwork {
    hosts: usize,
    links: Vec<SimLink>,
    faults: Vec<(u64, NetworkFault)>,
    latency: (Duration, Duration),
    rng: StdRng,
}

impl SimNetwork {
    pub(super) fn new(hosts: usize, latency: (Duration, Duration), rng: StdRng) -> Self {
        // In large clusters, links have no state: there are cuts and losses, but no bursts.
        let links = if hosts <= 128 { vec![SimLink::default(); hosts * hosts] } else { Vec::new() };
        Self { hosts, links, faults: Vec::new(), latency, rng }
    }

    /// Begins a fault; `token` ends it.
    pub(super) fn begin(&mut self, token: u64, fault: NetworkFault, now: Time) {
        self.faults.push((token, fault));
        self.update(now);
    }

    pub(super) fn end(&mut self, token: u64, now: Time) {
        self.faults.retain(|(id, _)| *id != token);
        self.update(now);
    }

    /// Ends all faults.
    pub(super) fn calm(&mut self, now: Time) {
        self.faults.retain(|(_, fault)| matches!(fault, NetworkFault::Slow(slow, _) if slow.fits));
        self.update(now);
    }

    fn update(&mut self, now: Time) {
        if self.links.is_empty() {
            return;
        }
        for from in 0..self.hosts {
            for to in 0..self.hosts {
                let cut = self.faults.iter().any(|(_, fault)| is_cut(fault, from, to));
                let poor = self.faults.iter().any(|(_, fault)| is_poor(fault, from, to));
                let Some(link) = self.links.get_mut(from * self.hosts + to) else { return };
                if link.cut.is_some() || link.poor || cut || poor {
                    link.last_bad = Some(now);
                }
                link.cut = cut.then(|| link.cut.unwrap_or(now));
                link.poor = poor;
            }
        }
    }

    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        match self.links.get(from * self.hosts + to) {
            Some(link) => link.cut.is_some(),
            None => self.faults.iter().any(|(_, fault)| is_cut(fault, from, to)),
        }
    }

    /// True if nothing is wrong with the network.
    pub(super) const fn is_calm(&self) -> bool {
        self.faults.is_empty()
    }

    /// True if both directions carried everything since `since`, except for independent loss.
    pub(super) fn was_good(&self, a: usize, b: usize, since: Time) -> bool {
        [(a, b), (b, a)].into_iter().all(|(from, to)| {
            let link = &self.links[from * self.hosts + to];
            link.cut.is_none() && !link.poor && link.last_bad.is_none_or(|at| at < since)
        })
    }

    /// True if one direction at least has carried nothing since `since`.
    pub(super) fn was_cut(&self, a: usize, b: usize, since: Time) -> bool {
        let cut =
            |from: usize, to: usize| self.links[from * self.hosts + to].cut.is_some_and(|at| at <= since);
        cut(a, b) || cut(b, a)
    }

    /// Probability that a datagram of this link is lost independently.
    fn loss(&self, from: usize, to: usize) -> f64 {
        let mut pass = 1.0;
        for (_, fault) in &self.faults {
            if let NetworkFault::Loss(on, p) = fault
                && on.has(from, to)
            {
                pass *= 1.0 - p;
            }
        }
        1.0 - pass
    }

    /// True if nothing that is sent between two hosts now is lost independently.
    pub(super) fn is_lossless(&self, a: usize, b: usize) -> bool {
        self.loss(a, b) + self.loss(b, a) == 0.0
    }

    pub(super) fn latency(&mut self) -> Duration {
        self.rng.random_range(self.latency.0..=self.latency.1)
    }

    /// The longest time that a datagram takes while nothing is wrong.
    pub(super) const fn slowest(&self) -> Duration {
        self.latency.1
    }

    /// Returns whether a stream between two hosts is established.
    pub(super) fn connects(&mut self, a: usize, b: usize) -> bool {
        if self.faults.is_empty() {
            return true;
        }
        let loss = self.loss(a, b);
        !self.stops_streams(a, b) && !self.rng.random_bool(loss)
    }

    /// Returns whether no stream passes between two hosts for now.
    pub(super) fn stops_streams(&self, a: usize, b: usize) -> bool {
        self.faults.iter().any(|(_, fault)| match fault {
            NetworkFault::Datagrams(_) => false,
            NetworkFault::Streams(on) => on.has(a, b),
            fault => is_cut(fault, a, b) || is_cut(fault, b, a),
        })
    }

    /// Returns whether streams are refused while datagrams pass.
    pub(super) fn refuses_streams(&self, from: usize, to: usize) -> bool {
        self.faults.iter().any(|(_, fault)| matches!(fault, NetworkFault::Streams(on) if on.has(from, to)))
    }

    /// Draws the fate of a datagram of `bytes` bytes.
    pub(super) fn send(&mut self, from: usize, to: usize, bytes: usize, now: Time) -> DatagramFate {
        let mut fate = DatagramFate { after: Some(self.latency()), ..DatagramFate::default() };
        if self.faults.is_empty() {
            return fate;
        }
        if self.is_cut(from, to) {
            return DatagramFate::default();
        }
        for at in 0..self.faults.len() {
            match self.faults[at].1 {
                NetworkFault::Loss(on, p) if on.has(from, to) && self.rng.random_bool(p) => {
                    return DatagramFate::default();
                }
                NetworkFault::Burst(on, bad, mean) if on.has(from, to) => {
                    let lost = self.in_burst(from, to, bad, mean, now) && self.rng.random_bool(0.95);
                    if lost {
                        return DatagramFate::default();
                    }
                }
                NetworkFault::Mtu(on, most) if on.has(from, to) && bytes > most => {
                    return DatagramFate::default();
                }
                NetworkFault::Delay(on, by) if on.has(from, to) => {
                    let more = by.mul_f64(self.rng.random_range(0.0..=1.0));
                    fate.after = fate.after.map(|after| after + more);
                }
                NetworkFault::Slow(slow, from_time) if slow.on.has(from, to) && from_time <= now => {
                    let [delay, ramp] = [slow.delay_ms, slow.ramp_ms].map(Duration::from_millis);
                    fate.after = fate.after.map(|after| after + ramp_up(delay, ramp, now.since(from_time)));
                }
                NetworkFault::Duplicate(p) if self.rng.random_bool(p) => {
                    fate.again = Some(self.latency() * 3);
                }
                NetworkFault::Late(p, by) if self.rng.random_bool(p) => {
                    fate.after = Some(by.mul_f64(self.rng.random_range(0.0..=1.0)));
                }
                NetworkFault::Corrupt(p) if self.rng.random_bool(p) => fate.corrupt = true,
                _ => {}
            }
        }
        fate
    }

    /// Advances the two-state chain of a link to the present.
    fn in_burst(&mut self, from: usize, to: usize, part: f64, mean: Duration, now: Time) -> bool {
        let Some(link) = self.links.get_mut(from * self.hosts + to) else { return false };
        for _ in 0..64 {
            if link.until > now {
                break;
            }
            let begin = if link.until == Time::ZERO { now } else { link.until };
            link.bad = link.until != Time::ZERO && !link.bad;
            let mean = if link.bad { mean } else { mean.mul_f64((1.0 - part) / part.max(0.001)) };
            let length = mean.mul_f64(-(1.0 - self.rng.random_range(0.0..1.0f64)).ln());
            link.until = begin + length.max(Duration::from_micros(100));
        }
        link.bad
    }

    /// Flips some bits.
    pub(super) fn damage(&mut self, data: &mut [u8]) {
        // They are in different bytes, so that no flip undoes another.
        let count = self.rng.random_range(1..4usize).min(data.len());
        let first = if count == 0 { 0 } else { self.rng.random_range(0..data.len()) };
        for n in 0..count {
            let at = (first + n) % data.len();
            data[at] ^= 1 << self.rng.random_range(0..8);
        }
    }
}

fn is_cut(fault: &NetworkFault, from: usize, to: usize) -> bool {
    match fault {
        NetworkFault::Cut(on) | NetworkFault::Datagrams(on) => on.has(from, to),
        NetworkFault::Split(groups) => groups.get(from) != groups.get(to),
        NetworkFault::Bridge(host, groups) => {
            from != *host && to != *host && groups.get(from) != groups.get(to)
        }
        _ => false,
    }
}

fn is_poor(fault: &NetworkFault, from: usize, to: usize) -> bool {
    match fault {
        // Windows are made for independent loss. Every other fault may silence a server.
        NetworkFault::Loss(on, p) => on.has(from, to) && *p > 0.4,
        NetworkFault::Burst(on, ..) | NetworkFault::Delay(on, _) | NetworkFault::Mtu(on, _) => {
            on.has(from, to)
        }
        NetworkFault::Slow(slow, _) => slow.on.has(from, to) && !slow.fits,
        NetworkFault::Late(p, _) | NetworkFault::Corrupt(p) => *p > 0.05,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn network(hosts: usize) -> SimNetwork {
        let latency = (Duration::from_micros(100), Duration::from_micros(200));
        SimNetwork::new(hosts, latency, StdRng::seed_from_u64(1))
    }

    fn passed(network: &mut SimNetwork, from: usize, to: usize) -> usize {
        let at = |n: u64| Time::from_millis(1_000 + n * 10);
        (0..10_000).filter(|n| network.send(from, to, 100, at(*n)).after.is_some()).count()
    }

    #[test]
    fn bursts_lose_as_much_as_they_are_told_to() {
        let mut network = network(2);
        network.begin(
            1,
            NetworkFault::Burst(FaultLinks::One(0, 1), 0.2, Duration::from_millis(500)),
            Time::ZERO,
        );
        let through = passed(&mut network, 0, 1);
        assert!((7_000..9_000).contains(&through), "{through}");
        assert_eq!(passed(&mut network, 1, 0), 10_000, "the other direction is fine");
        let at = Time::from_millis(200_000);
        network.end(1, at);
        assert!(!network.was_good(0, 1, at - Duration::from_secs(1)));
        assert!(network.was_good(0, 1, at + Duration::from_secs(1)));
    }

    /// Links of a large cluster have no state, but can be cut anyway.
    #[test]
    fn a_deaf_host_of_many() {
        let mut network = network(200);
        network.begin(1, NetworkFault::Cut(FaultLinks::To(3)), Time::ZERO);
        assert_eq!((passed(&mut network, 1, 3), passed(&mut network, 3, 1)), (0, 10_000));
        network.end(1, Time::ZERO);
        assert_eq!(passed(&mut network, 1, 3), 10_000);
    }

    #[test]
    fn streams_and_datagrams_fail_apart() {
        let mut network = network(2);
        network.begin(1, NetworkFault::Streams(FaultLinks::All), Time::ZERO);
        assert!(!network.connects(0, 1) && network.refuses_streams(0, 1));
        assert_eq!(passed(&mut network, 0, 1), 10_000);
        network.end(1, Time::ZERO);
        network.begin(2, NetworkFault::Datagrams(FaultLinks::All), Time::ZERO);
        assert!(network.connects(0, 1));
        assert_eq!(passed(&mut network, 0, 1), 0);
    }

    #[test]
    fn splits_and_bridges() {
        let mut network = network(4);
        network.begin(1, NetworkFault::Bridge(0, vec![0, 0, 1, 1]), Time::ZERO);
        assert!(network.is_cut(1, 2) && !network.is_cut(0, 2) && !network.is_cut(3, 0));
        network.end(1, Time::ZERO);
        network.begin(2, NetworkFault::Split(vec![0, 1, 1, 2]), Time::ZERO);
        assert!(network.is_cut(0, 1) && !network.is_cut(1, 2) && network.is_cut(3, 2));
        network.calm(Time::ZERO);
        assert!(!network.is_cut(0, 1));
    }
}
