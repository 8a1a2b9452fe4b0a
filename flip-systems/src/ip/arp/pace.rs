//! Decides which announcement of an address is sent next, and when. The announcer calls
//! `Pacer::poll`, sends the frames, and reports them with `Pacer::record_sent`. Pure logic: time is
//! an argument.
//!
//! Each address has a schedule of broadcasts, whose *rounds* are counted from 0. By default it has
//! an initial burst of three rounds (`count`), repeats after 1 s and 5 s, and then one every
//! minute.
//!
//! Many addresses may move at once, and switches limit broadcasts and ARP packets. So two leaky
//! buckets limit the whole daemon:
//!
//! - The *rate* (`announce_rate` in the config) limits all announcements. At most half of the rate
//!   is sent at once.
//! - The [`ArpBudget`] limits the frames that can wait, normally to seven ARP packets a second.
//!   Some switches shut down a port that sends more than 15 ARP packets within a second.
//!
//! Frames are sent in this order:
//!
//! 1. *Urgent* broadcasts: round 0 of every address, and all rounds of a schedule that the config
//!    has changed from the default. They wait only for the rate. Lower rounds go first.
//! 2. *Deferrable* broadcasts: the later rounds of the default schedule. They also wait for the ARP
//!    budget, as does everything below.
//! 3. Unicast announcements to the known neighbours, one for each address in turn.
//! 4. *Slow repeats*. Some switches drop excess packets, and may hit the same address in every
//!    round. So with many addresses, each gets one extra broadcast, which is sent only after a
//!    pause in all other frames.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::AnnounceSchedule;

use crate::linux::interfaces::Mac;

/// How many neighbours get unicast announcements of one address. The others depend on the
/// broadcasts.
pub(crate) const MAX_UNICAST_TARGETS: usize = 8192;

/// The number of ARP packets a second, of all kinds, above which deferrable packets wait. It is
/// well below the 15 that some switches allow, to leave room for the kernel's own ARP packets.
const ARP_BUDGET_PER_SECOND: usize = 7;
/// With more addresses than this, their first announcements alone are too many for a switch that
/// limits ARP. The budget then grows with the number of addresses.
const MAX_ADDRESSES_FOR_FIXED_BUDGET: usize = 12;
/// At a lower rate, the lease of an address could end while it waits for its probe.
const MIN_PROBE_RATE: u32 = 160;
/// The pause before a slow repeat, in which a limit of 15 packets a second makes room for it.
const SLOW_REPEAT_DELAY: Duration = Duration::from_millis(100);

/// A neighbour that is notified of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UnicastTarget {
    pub(crate) ip: IpAddr,
    /// Its MAC address, if known; then no other host gets the frame.
    pub(crate) mac: Option<Mac>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnnounceKind {
    /// A broadcast, with its round, counted from 0.
    Broadcast(u32),
    Unicast(UnicastTarget),
    /// A broadcast outside of the schedule, in case a switch has dropped the others.
    SlowRepeat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PacerAction<K> {
    /// Send this now.
    Send(K, AnnounceKind),
    /// Wait until this time.
    WaitUntil(Time),
    /// There is nothing to do.
    Idle,
}

/// All announcements of a daemon. Each address is identified by a key.
#[derive(Debug, Default)]
pub(crate) struct Pacer<K> {
    /// The largest number of frames in any second. Half of them may be sent at once.
    rate: u32,
    /// The state of the rate limit: the time at which the whole burst is available again. Each
    /// frame moves it later by `frame_cost`. A time in the past means that the whole burst is
    /// available.
    refilled_at: Time,
    announcements: BTreeMap<K, AnnounceProgress>,
    /// Announcements that are not due yet.
    waiting: BTreeSet<(Time, K)>,
    /// The urgent announcements that are due, as (round, due time, address), so the lowest round
    /// comes first.
    urgent: BTreeSet<(u32, Time, K)>,
    /// The same for deferrable ones.
    deferrable: BTreeSet<(u32, Time, K)>,
    arp_budget: ArpBudget,
    /// Addresses whose neighbours still await unicast announcements.
    unicast_queue: VecDeque<K>,
    /// Addresses that still await their slow repeat.
    slow_repeats: BTreeSet<K>,
    last_sent_at: Time,
    /// The earliest time for the first probe of another item.
    next_probe_at: Time,
}

/// A leaky bucket that counts all ARP packets and limits the deferrable ones. It holds three fifths
/// of the budget of a second and leaks two fifths a second, so that no second exceeds the budget.
///
/// With a budget of `per_second` frames, and 5000 units for a frame:
///
/// ```text
/// capacity = 3/5 * per_second frames          = per_second * 3000 units
/// leak     = 2/5 * per_second frames a second = per_second * 2 units a millisecond
/// ```
#[derive(Debug, Default)]
struct ArpBudget {
    /// The fill level, in fractions of a frame ([`ArpBudget::UNITS_PER_FRAME`]).
    level: u64,
    updated_at: Time,
}

impl ArpBudget {
    /// Chosen so that the capacity and the leak per millisecond are whole numbers.
    const UNITS_PER_FRAME: u64 = 5000;

    /// Subtracts what has leaked since the last update. `per_second` is the budget.
    fn leak(&mut self, per_second: u64, now: Time) {
        let passed = u64::try_from(now.since(self.updated_at).as_millis()).unwrap_or(u64::MAX);
        self.level = self.level.saturating_sub(passed.saturating_mul(per_second * 2));
        // Only whole milliseconds were subtracted, so the remaining fraction is kept for the next
        // call.
        self.updated_at = if self.level == 0 { now } else { self.updated_at + Duration::from_millis(passed) };
    }

    fn add(&mut self, frames: u32, per_second: u64, now: Time) {
        self.leak(per_second, now);
        self.level += u64::from(frames) * Self::UNITS_PER_FRAME;
    }

    /// Returns until when no deferrable frame may be sent; `None` if one may.
    fn blocked_until(&mut self, per_second: u64, now: Time) -> Option<Time> {
        self.leak(per_second, now);
        let over = (self.level + Self::UNITS_PER_FRAME).saturating_sub(per_second * 3000);
        (over > 0).then(|| now + Duration::from_millis(over.div_ceil(per_second * 2)))
    }
}

#[derive(Debug)]
struct AnnounceProgress {
    schedule: AnnounceSchedule,
    /// When the first announcement was sent.
    start: Option<Time>,
    /// The number and time of the next announcement; `None` if there is none.
    next: Option<(u32, Time)>,
    targets: VecDeque<UnicastTarget>,
}

impl AnnounceProgress {
    /// Returns whether this announcement can wait. Those of a schedule from the config are sent on
    /// time.
    fn is_deferrable(&self, round: u32) -> bool {
        round > 0 && self.schedule == AnnounceSchedule::default()
    }
}

impl<K: Copy + Default + Ord> Pacer<K> {
    pub(crate) fn set_rate(&mut self, rate: u32) {
        self.rate = rate.max(1);
    }

    pub(crate) fn new(rate: u32) -> Self {
        Self { rate: rate.max(1), ..Self::default() }
    }

    /// Returns the ARP budget in frames a second.
    fn arp_budget_rate(&self) -> u64 {
        let addresses = self.announcements.len();
        let budget =
            if addresses <= MAX_ADDRESSES_FOR_FIXED_BUDGET { ARP_BUDGET_PER_SECOND } else { 2 * addresses };
        // With a budget below 2, the bucket's capacity would be less than one frame.
        u64::try_from(budget).unwrap_or(u64::MAX).min(self.rate.into()).max(2)
    }

    /// Counts ARP packets that were sent, for whatever purpose.
    pub(crate) fn record_arp_sent(&mut self, frames: u32, now: Time) {
        self.arp_budget.add(frames, self.arp_budget_rate(), now);
        if frames > 0 {
            self.last_sent_at = now;
        }
    }

    /// Returns how long the first probe of an item has to wait. Items are probed at the rate at
    /// which they can be announced.
    pub(crate) fn reserve_probe(&mut self, now: Time) -> Duration {
        let at = self.next_probe_at.max(now);
        self.next_probe_at = at + Duration::from_secs(1) / self.rate.max(MIN_PROBE_RATE);
        at.since(now)
    }

    /// Returns until when deferrable frames must wait; `None` if they may be sent now.
    pub(crate) fn defer_until(&mut self, now: Time) -> Option<Time> {
        self.arp_budget.blocked_until(self.arp_budget_rate(), now)
    }

    /// Starts to announce an address, from the first announcement on. The rest of an earlier
    /// schedule is dropped.
    pub(crate) fn start(&mut self, key: K, schedule: AnnounceSchedule, now: Time) {
        self.stop(key);
        let progress =
            AnnounceProgress { schedule, start: None, next: Some((0, now)), targets: VecDeque::new() };
        self.urgent.insert((0, now, key));
        self.announcements.insert(key, progress);
    }

    /// Sets the neighbours that get unicast announcements of an address after its first broadcast.
    pub(crate) fn set_unicast_targets(&mut self, key: K, targets: Vec<UnicastTarget>) {
        let Some(progress) = self.announcements.get_mut(&key) else { return };
        progress.targets = targets.into();
        progress.targets.truncate(MAX_UNICAST_TARGETS);
        self.unicast_queue.retain(|turn| *turn != key);
        if progress.start.is_some() && !progress.targets.is_empty() {
            self.unicast_queue.push_back(key);
        }
    }

    /// Stops announcing an address: nothing about it is sent after this.
    pub(crate) fn stop(&mut self, key: K) {
        let Some(progress) = self.announcements.remove(&key) else { return };
        self.slow_repeats.remove(&key);
        if let Some((round, due)) = progress.next {
            self.waiting.remove(&(due, key));
            self.urgent.remove(&(round, due, key));
            self.deferrable.remove(&(round, due, key));
        }
        if !progress.targets.is_empty() {
            self.unicast_queue.retain(|turn| *turn != key);
        }
    }

    pub(crate) fn is_announcing(&self, key: K) -> bool {
        self.announcements.contains_key(&key)
    }

    /// Returns the next action. The caller sends the announcement, if any, and reports it with
    /// [`Pacer::record_sent`].
    pub(crate) fn poll(&mut self, now: Time) -> PacerAction<K> {
        self.queue_due(now);

        if let Some(&(round, _, key)) = self.urgent.first() {
            return match self.blocked_until(now) {
                Some(until) => PacerAction::WaitUntil(until),
                None => PacerAction::Send(key, AnnounceKind::Broadcast(round)),
            };
        }

        let next_due = self.waiting.first().map(|(due, _)| *due);
        let Some((key, kind)) = self.next_deferrable() else {
            return next_due.map_or(PacerAction::Idle, PacerAction::WaitUntil);
        };

        // `None` is less than any time, so this is the latest of the limits that apply.
        let mut blocked_until = self.blocked_until(now).max(self.defer_until(now));
        let pause_end = self.last_sent_at + SLOW_REPEAT_DELAY;
        if kind == AnnounceKind::SlowRepeat && pause_end > now {
            blocked_until = blocked_until.max(Some(pause_end));
        }

        match blocked_until {
            Some(until) => PacerAction::WaitUntil(next_due.map_or(until, |due| due.min(until))),
            None => PacerAction::Send(key, kind),
        }
    }

    /// Moves the announcements that have become due from `waiting` to their queue.
    fn queue_due(&mut self, now: Time) {
        while let Some((due, key)) = self.waiting.first().copied()
            && due <= now
        {
            self.waiting.remove(&(due, key));
            let Some(progress) = self.announcements.get(&key) else { continue };
            if let Some((round, due)) = progress.next {
                let set = if progress.is_deferrable(round) { &mut self.deferrable } else { &mut self.urgent };
                set.insert((round, due, key));
            }
        }
    }

    /// Returns the first of the announcements that can wait: a broadcast, else a unicast, else a
    /// slow repeat.
    fn next_deferrable(&self) -> Option<(K, AnnounceKind)> {
        if let Some(&(round, _, key)) = self.deferrable.first() {
            return Some((key, AnnounceKind::Broadcast(round)));
        }
        if let Some(key) = self.unicast_queue.front()
            && let Some(progress) = self.announcements.get(key)
            && let Some(target) = progress.targets.front()
        {
            return Some((*key, AnnounceKind::Unicast(*target)));
        }
        self.slow_repeats.first().map(|key| (*key, AnnounceKind::SlowRepeat))
    }

    /// Notes that the announcement from [`Pacer::poll`] was sent, in this many frames.
    pub(crate) fn record_sent(&mut self, key: K, kind: AnnounceKind, frames: u32, now: Time) {
        self.refilled_at = self.refilled_at.max(now) + self.frame_cost() * frames;
        self.last_sent_at = now;

        let has_many = self.announcements.len() > MAX_ADDRESSES_FOR_FIXED_BUDGET;
        let Some(progress) = self.announcements.get_mut(&key) else { return };
        match kind {
            AnnounceKind::Broadcast(round) => {
                if let Some((queued_round, due)) = progress.next.take() {
                    self.urgent.remove(&(queued_round, due, key));
                    self.deferrable.remove(&(queued_round, due, key));
                }

                if round == 0 && !progress.targets.is_empty() {
                    self.unicast_queue.push_back(key);
                }
                // The slow repeat is decided in the first round after the initial burst. By then
                // the other addresses of a failover have arrived too, so `has_many` counts them.
                if has_many && round == progress.schedule.count && progress.is_deferrable(round) {
                    self.slow_repeats.insert(key);
                }

                let start = *progress.start.get_or_insert(now);
                progress.next = progress.schedule.due(round + 1).map(|after| (round + 1, start + after));
                if let Some((_, due)) = progress.next {
                    self.waiting.insert((due, key));
                }
            }
            AnnounceKind::SlowRepeat => {
                self.slow_repeats.remove(&key);
            }
            AnnounceKind::Unicast(_) => {
                progress.targets.pop_front();
                if self.unicast_queue.front() == Some(&key) {
                    self.unicast_queue.pop_front();
                }
                if !progress.targets.is_empty() {
                    self.unicast_queue.push_back(key);
                }
            }
        }
    }

    /// Skips everything that became due while this process was stopped: the core has to decide
    /// which items are still held here before any of them is announced.
    pub(crate) fn skip_overdue(&mut self, now: Time) {
        self.unicast_queue.clear();
        self.slow_repeats.clear();
        self.urgent.clear();
        self.deferrable.clear();

        for (key, progress) in &mut self.announcements {
            progress.targets.clear();
            let start = *progress.start.get_or_insert(now);
            while let Some((round, due)) = progress.next
                && due <= now
            {
                self.waiting.remove(&(due, *key));
                progress.next = progress.schedule.due(round + 1).map(|after| (round + 1, start + after));
            }
            if let Some((_, due)) = progress.next {
                self.waiting.insert((due, *key));
            }
        }
    }

    /// Returns until when no more frames may be sent; `None` if they may.
    fn blocked_until(&self, now: Time) -> Option<Time> {
        let depth = Duration::from_secs(1) - self.frame_cost();
        (self.refilled_at.since(now) > depth).then(|| self.refilled_at - depth)
    }

    /// Returns how far one frame moves `refilled_at`: `2 s / rate`. The bucket holds one second, so
    /// a burst has `rate / 2` frames, and another `rate / 2` follow in each second. So no second
    /// has more frames than the rate.
    fn frame_cost(&self) -> Duration {
        Duration::from_secs(2) / self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Time = Time::from_millis(50_000);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn schedule(refresh: u64) -> AnnounceSchedule {
        AnnounceSchedule { count: 2, interval: ms(100), again_after: vec![ms(1000)], refresh: ms(refresh) }
    }

    fn target(last: u8) -> UnicastTarget {
        UnicastTarget { ip: [192, 0, 2, last].into(), mac: Some(Mac([2, 0, 0, 0, 0, last])) }
    }

    fn start(
        pacer: &mut Pacer<u32>,
        key: u32,
        schedule: AnnounceSchedule,
        targets: Vec<UnicastTarget>,
        now: Time,
    ) {
        pacer.start(key, schedule, now);
        pacer.set_unicast_targets(key, targets);
    }

    /// Returns everything that is sent until `until`: the milliseconds since the start, the key,
    /// and the round or the last byte of a neighbour.
    fn run(
        pacer: &mut Pacer<u32>,
        from: Time,
        until: Duration,
        frames: u32,
    ) -> Vec<(u64, u32, Result<u32, u8>)> {
        let mut now = from;
        let mut sent = Vec::new();
        loop {
            match pacer.poll(now) {
                PacerAction::Send(key, kind) => {
                    pacer.record_sent(key, kind, frames, now);
                    pacer.record_arp_sent(frames, now);
                    let kind = match kind {
                        AnnounceKind::Broadcast(round) => Ok(round),
                        AnnounceKind::SlowRepeat => Ok(u32::MAX),
                        AnnounceKind::Unicast(UnicastTarget { ip: IpAddr::V4(ip), .. }) => {
                            Err(ip.octets()[3])
                        }
                        AnnounceKind::Unicast(_) => unreachable!("only IPv4 here"),
                    };
                    sent.push((u64::try_from(now.since(AT).as_millis()).unwrap(), key, kind));
                }
                PacerAction::WaitUntil(at) if at <= AT + until => {
                    assert!(at > now, "time advances");
                    now = at;
                }
                PacerAction::WaitUntil(_) | PacerAction::Idle => return sent,
            }
        }
    }

    #[test]
    fn one_address_keeps_its_schedule() {
        let mut pacer = Pacer::new(1000);
        start(&mut pacer, 7, schedule(2000), vec![], AT);
        let times: Vec<_> =
            run(&mut pacer, AT, ms(6000), 2).into_iter().map(|(at, _, kind)| (at, kind)).collect();
        assert_eq!(times, [(0, Ok(0)), (100, Ok(1)), (1000, Ok(2)), (3000, Ok(3)), (5000, Ok(4))]);
        let mut pacer = Pacer::new(1000);
        start(&mut pacer, 7, schedule(0), vec![], AT);
        assert_eq!(run(&mut pacer, AT, ms(60_000), 2).len(), 3, "no refresh, and it ends");
        assert_eq!(pacer.poll(AT + ms(60_000)), PacerAction::Idle);
        assert!(pacer.is_announcing(7), "it is still held");
    }

    /// 100 addresses at 40 frames a second: 20 at once, then 20 a second, and all first
    /// announcements before any second one.
    #[test]
    fn the_first_of_every_address_comes_before_the_second_of_any() {
        let mut pacer = Pacer::new(40);
        for key in 0..100 {
            start(&mut pacer, key, schedule(0), vec![], AT);
        }
        let sent = run(&mut pacer, AT, ms(60_000), 1);
        assert_eq!(sent.len(), 300);
        let rounds: Vec<_> = sent.iter().map(|(_, _, kind)| kind.unwrap()).collect();
        let second = rounds.iter().position(|round| *round == 1).unwrap();
        assert_eq!(second, 100, "all firsts, then the seconds");
        assert_eq!(sent.iter().filter(|(at, ..)| *at == 0).count(), 20, "the bucket at once");
        for window in 0..14 {
            let from = 1 + window * 1000;
            let within = sent.iter().filter(|(at, ..)| (from..from + 1000).contains(at)).count();
            assert!((19..=21).contains(&within), "{within} in second {window}");
        }
        // Each address has its first announcement within five seconds, in the order in which they
        // were added.
        let firsts: Vec<_> = sent[..100].iter().map(|(_, key, _)| *key).collect();
        assert!(firsts.is_sorted());
    }

    /// A switch that inspects ARP shuts a port after 15 packets within a second, and some of them
    /// are the kernel's.
    #[test]
    fn only_first_announcements_exceed_the_arp_budget() {
        for addresses in [1, 2, 5, 12, 20, 256] {
            let mut pacer = Pacer::new(1000);
            for key in 0..addresses {
                start(&mut pacer, key, AnnounceSchedule::default(), (1..=20).map(target).collect(), AT);
            }
            let sent = run(&mut pacer, AT, ms(20_000), 1);
            let firsts = sent.iter().filter(|(at, _, kind)| (*at, *kind) == (0, Ok(0))).count();
            assert_eq!(firsts, addresses as usize, "at once");
            let within = |from: u64| sent.iter().filter(|(at, ..)| (from..from + 1000).contains(at)).count();
            let most = sent.iter().map(|(at, ..)| within(*at)).max().unwrap();
            let allowed = if addresses <= 12 { addresses.max(7) } else { 2 * addresses };
            assert!(most <= allowed as usize, "{most} frames in a second for {addresses} addresses");
            let unicasts = sent.iter().filter(|(_, _, kind)| kind.is_err()).count();
            assert!(addresses > 1 || unicasts == 20, "all neighbours: {unicasts}");
        }
    }

    /// The switch passes one frame every 67 ms, and drops the others.
    #[test]
    fn every_address_passes_a_switch_that_limits_arp_before_the_first_refresh() {
        for addresses in [13, 45, 200] {
            let mut pacer = Pacer::new(1000);
            for key in 0..addresses {
                start(&mut pacer, key, AnnounceSchedule::default(), vec![], AT);
            }
            let (mut passed, mut free_at) = (BTreeSet::new(), 0);
            for (at, key, _) in run(&mut pacer, AT, ms(40_000), 1) {
                if at >= free_at {
                    passed.insert(key);
                    free_at = at + 67;
                }
            }
            assert_eq!(passed.len(), addresses as usize);
        }
    }

    #[test]
    fn announcements_of_two_frames_cost_two() {
        let mut pacer = Pacer::new(200);
        for key in 0..200 {
            start(
                &mut pacer,
                key,
                AnnounceSchedule {
                    count: 1,
                    again_after: vec![],
                    refresh: Duration::ZERO,
                    ..AnnounceSchedule::default()
                },
                vec![],
                AT,
            );
        }
        let sent = run(&mut pacer, AT, ms(60_000), 2);
        assert_eq!(sent.iter().filter(|(at, ..)| *at == 0).count(), 50);
        assert_eq!(sent.last().unwrap().0, 3000 - 20 + 10, "150 more in three seconds");
    }

    #[test]
    fn unicasts_are_sent_round_robin_and_last() {
        let mut pacer = Pacer::new(1000);
        start(&mut pacer, 1, schedule(0), (1..=3).map(target).collect(), AT);
        start(&mut pacer, 2, schedule(0), (11..=12).map(target).collect(), AT);
        let sent: Vec<_> =
            run(&mut pacer, AT, ms(60_000), 1).into_iter().map(|(_, key, kind)| (key, kind)).collect();
        let expected = [
            (1, Ok(0)),
            (2, Ok(0)),
            (1, Err(1)),
            (2, Err(11)),
            (1, Ok(1)),
            (2, Ok(1)),
            (1, Ok(2)),
            (2, Ok(2)),
            (1, Err(2)),
            (2, Err(12)),
            (1, Err(3)),
        ];
        assert_eq!(sent, expected);
        // At a low rate, announcements that are due come before waiting neighbours.
        let mut pacer = Pacer::new(4);
        start(&mut pacer, 1, schedule(0), (1..=9).map(target).collect(), AT);
        let sent = run(&mut pacer, AT, ms(60_000), 1);
        let second = sent.iter().find(|(_, _, kind)| *kind == Ok(1)).unwrap();
        assert!(second.0 <= 600, "{sent:?}");
        assert_eq!(sent.iter().filter(|(_, _, kind)| kind.is_err()).count(), 9);
    }

    #[test]
    fn stop_cancels_and_start_resets_the_schedule() {
        let mut pacer = Pacer::new(6);
        start(&mut pacer, 1, schedule(1000), (1..=9).map(target).collect(), AT);
        start(&mut pacer, 2, schedule(1000), (1..=9).map(target).collect(), AT);
        let before = run(&mut pacer, AT, ms(1500), 1);
        assert!(before.iter().any(|(_, key, _)| *key == 1));
        pacer.stop(1);
        pacer.stop(1);
        assert!(!pacer.is_announcing(1));
        let after = run(&mut pacer, AT + ms(1500), ms(20_000), 1);
        assert!(!after.is_empty() && after.iter().all(|(_, key, _)| *key == 2));
        let now = AT + ms(30_000);
        start(&mut pacer, 2, schedule(1000), vec![target(5)], now);
        let rounds: Vec<_> =
            run(&mut pacer, now, ms(31_050), 1).into_iter().map(|(_, _, kind)| kind).collect();
        assert_eq!(rounds, [Ok(0), Err(5), Ok(1), Ok(2)], "from the first on, and only the new neighbours");
        // Neighbours that are added later are notified as well.
        pacer.set_unicast_targets(2, vec![target(6), target(7)]);
        let more: Vec<_> =
            run(&mut pacer, now + ms(1050), ms(31_500), 1).into_iter().map(|(_, _, kind)| kind).collect();
        assert_eq!(more, [Err(6), Err(7)]);
        pacer.set_unicast_targets(9, vec![target(6)]);
        pacer.stop(2);
        assert_eq!(pacer.poll(now + ms(100_000)), PacerAction::Idle);
    }

    #[test]
    fn announcements_due_during_a_stall_are_skipped() {
        let mut pacer = Pacer::new(1000);
        start(&mut pacer, 1, schedule(60_000), vec![target(1)], AT);
        assert_eq!(pacer.poll(AT), PacerAction::Send(1, AnnounceKind::Broadcast(0)));
        pacer.record_sent(1, AnnounceKind::Broadcast(0), 1, AT);
        // An address whose first announcement was not sent yet.
        start(&mut pacer, 2, schedule(60_000), vec![target(1)], AT + ms(50));
        let resumed = AT + ms(10_000);
        pacer.skip_overdue(resumed);
        assert_eq!(
            pacer.poll(resumed),
            PacerAction::WaitUntil(resumed + ms(100)),
            "the second of the one that began late"
        );
        let sent = run(&mut pacer, resumed, ms(70_000), 1);
        assert_eq!(sent, [(10_100, 2, Ok(1)), (11_000, 2, Ok(2)), (61_000, 1, Ok(3))]);
    }

    /// A thousand addresses for a day: no announcement is lost or doubled, and the rate is kept.
    #[test]
    fn refreshes_of_many_addresses_continue() {
        let mut pacer = Pacer::new(1000);
        for key in 0..1000 {
            start(&mut pacer, key, schedule(60_000), vec![], AT);
        }
        let sent = run(&mut pacer, AT, Duration::from_secs(3600), 2);
        let mut by_key = BTreeMap::<u32, Vec<u32>>::new();
        for (_, key, kind) in &sent {
            by_key.entry(*key).or_default().push(kind.unwrap());
        }
        assert_eq!(by_key.len(), 1000);
        for rounds in by_key.values() {
            assert!(
                rounds.iter().copied().eq(0..u32::try_from(rounds.len()).unwrap()),
                "each once, in order"
            );
            assert!((61..=63).contains(&rounds.len()), "{}", rounds.len());
        }
    }
}
