//! The SWIM layer: wraps the crate `foca`, and keeps it from declaring members down on its own.
//! `node::membership` feeds it datagrams and timeouts, and takes its outputs.
//!
//! foca disseminates updates and probes members, but never decides. For foca, one accuser is
//! enough. In flip, a suspicion only opens a case, in which each voter pings the suspect itself,
//! and it takes a quorum of them to declare a member down. Three things ensure that:
//!
//! - `Timer::ChangeSuspectToDown` never reaches foca. Instead, the failed probe behind it opens a
//!   case. (foca 2.0.0 also fires this timer for a suspicion that was refuted in time. With
//!   `notify_down_members`, it then tells a healthy node that it is dead.)
//! - The codec turns every `Down` into a suspicion unless the *gate* (`VerdictGate`) knows that a
//!   quorum has agreed on it. It also rejects `TurnUndead`, foca's message that tells a member that
//!   it is down.
//! - A `Down` on which a quorum has agreed comes from the node, by [`Swim::declare_down`].
//!
//! A member's identity includes its generation.

mod runtime;

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Foca, Member, NoCustomBroadcast, State, Timer};
use rand::rngs::StdRng;

use self::runtime::{FocaRuntime, PendingTimer};
use crate::base::codec::{SwimCodec, VerdictGate};
use crate::base::id::Peer;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::Timing;
use crate::wire::seal::OVERHEAD;

/// The values of foca's parameter that says whether an update is gossiped to the other members.
const BROADCAST: bool = true;
const KEEP_LOCAL: bool = false;

impl foca::Identity for Peer {
    type Addr = crate::base::id::ShortId;

    /// Returns none, because a new identity needs a new generation on disk. The node takes care of
    /// that.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> Self::Addr {
        self.id
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.generation > adversary.generation
    }
}

/// The requests and reports of the SWIM layer.
#[derive(Debug, PartialEq, Eq)]
pub enum SwimOutput {
    /// Send these bytes as `Message::Swim`.
    Send(Peer, Vec<u8>),
    /// Gossip reports that this member is alive.
    Up(Peer),
    /// The answer to the direct probe that was sent at the given time is due. This is reported even
    /// if the answer has arrived: the node opens a case only if it has not heard from the member
    /// since.
    ProbeFailed(Peer, Time),
    /// Gossip reports that some member suspects this peer.
    Suspected(Peer),
}

/// foca with its timers and its gate.
pub struct Swim {
    foca: Foca<Peer, SwimCodec, StdRng, NoCustomBroadcast>,
    gate: VerdictGate,
    runtime: FocaRuntime,
}

impl Swim {
    /// Returns the SWIM layer for `me` in a cluster with these timings. `everybody_probed` is true
    /// if the node itself pings all servers, as it does in a small cluster.
    #[must_use]
    pub fn new(me: Peer, timing: &Timing, everybody_probed: bool, rng: StdRng) -> Self {
        let gate = VerdictGate::default();
        let foca = Foca::new(me, foca_config(timing, everybody_probed), rng, SwimCodec(gate.clone()));
        Self { foca, gate, runtime: FocaRuntime::default() }
    }

    /// Returns when [`Swim::handle_timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        self.runtime.next_deadline()
    }

    /// Sets the least time between the next two probes.
    pub(crate) const fn set_min_probe_period(&mut self, period: Duration) {
        self.runtime.min_probe_period = period;
    }

    /// Runs the timers that are due. A probe that begins waits longer by the `round_trip` to its
    /// peer.
    pub(crate) fn handle_timeout_with(&mut self, now: Time, round_trip: impl FnOnce(Peer) -> Duration) {
        let before = self.runtime.open_probe;
        self.handle_timeout(now);

        if let Some((peer, _)) = self.runtime.open_probe.filter(|probe| Some(*probe) != before) {
            self.runtime.extend_probe(round_trip(peer));
        }
    }

    /// Returns when the last probe was sent, if it went to this peer and had no answer yet.
    pub(crate) fn take_open_probe(&mut self, peer: Peer) -> Option<Time> {
        self.runtime.open_probe.take_if(|(probed, _)| *probed == peer).map(|(_, sent)| sent)
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.runtime.now = now;
        while let Some(PendingTimer { event, submitted_at }) = self.runtime.pop_due_timer() {
            // foca sets this timer with each direct probe, for the moment at which the answer is
            // due.
            if let Timer::SendIndirectProbe { probed_id, .. } = &event {
                self.runtime.outputs.push(SwimOutput::ProbeFailed(*probed_id, submitted_at));
            }
            // An error here means that a late call cut a probe cycle short. foca recovers by
            // itself.
            let _ = self.foca.handle_timer(event, &mut self.runtime);
        }
        self.collect_outputs();
    }

    /// Handles a datagram of the SWIM layer. Returns false if it is malformed. Then nothing has
    /// changed.
    pub fn handle_data(&mut self, data: &[u8], now: Time) -> bool {
        self.runtime.now = now;
        let is_valid = self.foca.handle_data(data, &mut self.runtime).is_ok();
        self.collect_outputs();
        is_valid
    }

    /// Adds members that all others know already.
    #[cfg(any(test, feature = "sim"))]
    pub fn know(&mut self, peers: impl Iterator<Item = Peer>, now: Time) {
        self.runtime.now = now;
        let members = peers.map(|peer| Member::new(peer, 0, State::Alive));
        let _ = self.foca.apply_many(members, KEEP_LOCAL, &mut self.runtime);
        self.runtime.outputs.clear();
    }

    /// Restarts foca with a new member list: those in `up` are alive, and those in `down` are down.
    /// Nothing is sent about them, because all servers begin with the same ones.
    pub fn restart(
        &mut self,
        (timing, everybody_probed): (&Timing, bool),
        up: impl Iterator<Item = Peer>,
        down: impl Iterator<Item = Peer>,
        rng: StdRng,
        now: Time,
    ) {
        let me = *self.foca.identity();
        let outputs = std::mem::take(&mut self.runtime.outputs);
        self.foca = Foca::new(me, foca_config(timing, everybody_probed), rng, SwimCodec(self.gate.clone()));
        self.runtime = FocaRuntime::new(now);

        let down: Vec<_> = down.collect();
        for peer in &down {
            self.gate.agree(*peer);
        }
        let up = up.map(|peer| Member::new(peer, 0, State::Alive));
        let members = up.chain(down.into_iter().map(|peer| Member::new(peer, 0, State::Down)));
        let _ = self.foca.apply_many(members, KEEP_LOCAL, &mut self.runtime);

        // The node knows these members, so it needs no outputs about them.
        self.runtime.outputs = outputs;
    }

    /// Marks a peer as down that gossip reported although the config does not name it. This is not
    /// spread.
    pub fn ignore(&mut self, peer: Peer, now: Time) {
        self.apply(Member::new(peer, 0, State::Down), KEEP_LOCAL, now);
    }

    /// Notes that this member is alive, which the node knows first-hand.
    pub fn declare_up(&mut self, peer: Peer, now: Time) {
        self.apply(Member::new(peer, 0, State::Alive), BROADCAST, now);
    }

    /// Notes that a quorum declared this member down, or that it left.
    pub fn declare_down(&mut self, peer: Peer, now: Time) {
        self.gate.agree(peer);
        self.apply(Member::new(peer, 0, State::Down), BROADCAST, now);
    }

    /// Continues with a new generation of this node.
    pub fn change_identity(&mut self, me: Peer, now: Time) {
        self.runtime.now = now;
        // The old identity is down for certain, so the gate may let that news pass.
        self.gate.agree(*self.foca.identity());
        let _ = self.foca.change_identity(me, &mut self.runtime);

        // After the change, foca has stopped probing, and begins again only when it applies
        // updates. None may ever arrive, and this node would never notice that it is cut off. So an
        // empty update restarts the probes.
        let _ = self.foca.apply_many(std::iter::empty(), KEEP_LOCAL, &mut self.runtime);
        self.collect_outputs();
    }

    /// Returns and clears the outputs.
    pub fn take_outputs(&mut self) -> Vec<SwimOutput> {
        std::mem::take(&mut self.runtime.outputs)
    }

    fn apply(&mut self, member: Member<Peer>, broadcast: bool, now: Time) {
        self.runtime.now = now;
        let _ = self.foca.apply_many(std::iter::once(member), broadcast, &mut self.runtime);
        self.collect_outputs();
    }

    fn collect_outputs(&mut self) {
        if self.foca.updates_backlog() > 0 {
            self.runtime.resume_gossip();
        }
        let suspicions = self.gate.take_suspicions();
        self.runtime.outputs.extend(suspicions.into_iter().map(SwimOutput::Suspected));
    }
}

/// Returns foca's settings for these timings.
fn foca_config(timing: &Timing, everybody_probed: bool) -> foca::Config {
    let pings_per_interval = u32::try_from(timing.pings_per_interval).unwrap_or(u32::MAX).max(1);
    // If the node itself probes all servers, foca only has to spread updates, which does not need
    // its probes.
    let period = if everybody_probed {
        timing.probe_interval.max(Duration::from_secs(10))
    } else {
        timing.probe_interval / pings_per_interval
    };

    foca::Config {
        probe_period: period,
        probe_rtt: timing.open_after().min(period / 2),
        num_indirect_probes: const { NonZeroUsize::new(2).unwrap() },
        max_transmissions: const { NonZeroU8::new(10).unwrap() },
        // This only delays `ChangeSuspectToDown`, which never reaches foca.
        suspect_to_down_after: period * 3,
        remove_down_after: None,
        // A datagram also holds the encryption overhead, and a message header of 3 bytes.
        max_packet_size: NonZeroUsize::new(limits::MAX_DATAGRAM_LEN - OVERHEAD - 3)
            .unwrap_or(NonZeroUsize::MIN),
        notify_down_members: false,
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(foca::PeriodicParams {
            frequency: timing.probe_interval.clamp(Duration::from_millis(100), Duration::from_millis(500)),
            num_members: const { NonZeroUsize::new(3).unwrap() },
        }),
    }
}

#[cfg(test)]
mod tests {
    use foca::{Notification, Runtime};
    use rand::SeedableRng;

    use super::*;
    use crate::base::id::ShortId;
    use crate::config::Profile;

    fn peer(id: u16) -> Peer {
        Peer { id: ShortId(id), generation: 1 }
    }

    /// foca's runtime without a gate, to show why the gate is needed.
    #[derive(Default)]
    struct Bare {
        timers: Vec<Timer<Peer>>,
        sent: Vec<(Peer, Vec<u8>)>,
        downs: Vec<Peer>,
    }

    impl Runtime<Peer> for &mut Bare {
        fn notify(&mut self, notification: Notification<'_, Peer>) {
            if let Notification::MemberDown(peer) = notification {
                self.downs.push(*peer);
            }
        }
        fn send_to(&mut self, to: Peer, data: &[u8]) {
            self.sent.push((to, data.to_vec()));
        }
        fn submit_after(&mut self, event: Timer<Peer>, _: Duration) {
            self.timers.push(event);
        }
    }

    /// A codec that lets `TurnUndead` through, as kind 99.
    #[derive(Clone)]
    struct Ungated(SwimCodec);

    impl foca::Codec<Peer> for Ungated {
        type Error = crate::base::codec::DecodeError;
        fn encode_header(
            &mut self,
            header: &foca::Header<Peer>,
            mut buf: impl bytes::BufMut,
        ) -> Result<(), Self::Error> {
            if header.message == foca::Message::TurnUndead {
                buf.put_slice(&[99]);
                return Ok(());
            }
            self.0.encode_header(header, buf)
        }
        fn decode_header(&mut self, buf: impl bytes::Buf) -> Result<foca::Header<Peer>, Self::Error> {
            self.0.decode_header(buf)
        }
        fn encode_member(
            &mut self,
            member: &Member<Peer>,
            buf: impl bytes::BufMut,
        ) -> Result<(), Self::Error> {
            self.0.encode_member(member, buf)
        }
        fn decode_member(&mut self, buf: impl bytes::Buf) -> Result<Member<Peer>, Self::Error> {
            self.0.decode_member(buf)
        }
    }

    /// The reason for the gate: plain foca sends `TurnUndead` to a member that refuted the
    /// suspicion in time.
    #[test]
    fn plain_foca_kills_a_member_that_refuted_in_time() {
        let timing = Profile::Fast.timing(3);
        let config = foca::Config { notify_down_members: true, ..foca_config(&timing, false) };
        let gate = VerdictGate::default();
        let mut foca = Foca::new(peer(1), config, StdRng::seed_from_u64(1), Ungated(SwimCodec(gate)));
        let mut bare = Bare::default();
        foca.apply_many([Member::new(peer(2), 0, State::Alive)].into_iter(), true, &mut bare)
            .expect("applies");
        // The only other member does not answer, so its probe fails and the suspicion timer is set.
        for _ in 0..2 {
            for timer in std::mem::take(&mut bare.timers) {
                if !matches!(timer, Timer::PeriodicGossip(_)) {
                    foca.handle_timer(timer, &mut bare).expect("timer");
                }
            }
        }
        let mut timers = std::mem::take(&mut bare.timers);
        while !timers.iter().any(|t| matches!(t, Timer::ChangeSuspectToDown { .. })) {
            for timer in std::mem::take(&mut timers) {
                if !matches!(timer, Timer::PeriodicGossip(_)) {
                    foca.handle_timer(timer, &mut bare).expect("timer");
                }
            }
            timers = std::mem::take(&mut bare.timers);
        }
        // It refutes the suspicion with a higher incarnation before the timer fires.
        foca.apply_many([Member::new(peer(2), 1, State::Alive)].into_iter(), true, &mut bare)
            .expect("applies");
        bare.sent.clear();
        for timer in timers.into_iter().filter(|t| matches!(t, Timer::ChangeSuspectToDown { .. })) {
            foca.handle_timer(timer, &mut bare).expect("timer");
        }
        assert!(bare.downs.is_empty(), "foca itself still takes it for alive");
        assert!(
            bare.sent.iter().any(|(to, data)| *to == peer(2) && data.first() == Some(&99)),
            "foca no longer sends TurnUndead for a void suspicion timer: the gate may be reconsidered"
        );
    }

    /// Behind the gate, no member goes down or is told that it is dead, whatever foca believes.
    #[test]
    fn the_gate_never_lets_one_accuser_decide() {
        let timing = Profile::Fast.timing(3);
        let mut swim = Swim::new(peer(1), &timing, false, StdRng::seed_from_u64(1));
        swim.declare_up(peer(2), Time::ZERO);
        swim.declare_up(peer(3), Time::ZERO);
        let mut failed = 0;
        for _ in 0..200 {
            let at = swim.poll_timeout().expect("foca always probes");
            swim.handle_timeout(at);
            for output in swim.take_outputs() {
                failed += usize::from(matches!(output, SwimOutput::ProbeFailed(..)));
            }
        }
        assert!(failed > 10, "failed probes are reported");
        assert_eq!(swim.foca.iter_members().count(), 2, "and yet both are still active");
    }

    /// A gossiped `Down` counts as a suspicion until a quorum has agreed on it.
    #[test]
    fn a_new_generation_probes_although_it_hears_nothing() {
        let mut swim = Swim::new(peer(1), &Profile::Fast.timing(3), false, StdRng::seed_from_u64(1));
        swim.declare_up(peer(2), Time::ZERO);
        swim.change_identity(Peer { generation: 2, ..peer(1) }, Time::ZERO);

        for _ in 0..20 {
            let at = swim.poll_timeout().expect("foca always probes");
            swim.handle_timeout(at);
        }
        assert!(swim.take_outputs().iter().any(|output| matches!(output, SwimOutput::ProbeFailed(..))));
    }

    #[test]
    fn a_gossiped_down_is_a_suspicion() {
        let timing = Profile::Fast.timing(3);
        let mut liar = Swim::new(peer(2), &timing, false, StdRng::seed_from_u64(1));
        liar.declare_up(peer(1), Time::ZERO);
        liar.declare_up(peer(3), Time::ZERO);
        liar.declare_down(peer(3), Time::ZERO);
        let at = liar.poll_timeout().expect("a timer");
        liar.handle_timeout(at + Duration::from_secs(1));
        let mut swim = Swim::new(peer(1), &timing, false, StdRng::seed_from_u64(2));
        swim.declare_up(peer(3), Time::ZERO);
        let mut received = 0;
        for output in liar.take_outputs() {
            if let SwimOutput::Send(to, data) = output
                && to == peer(1)
            {
                assert!(swim.handle_data(&data, at));
                received += 1;
            }
        }
        assert!(received > 0);
        assert!(swim.take_outputs().contains(&SwimOutput::Suspected(peer(3))));
        assert!(swim.foca.iter_members().any(|m| *m.id() == peer(3)), "still active");
    }
}
