//! One simulated host: its power, its process, its kernel's addresses, its disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::clock::SimClock;
use super::fault::{CheckMode, HookMode, StallPoint};
use super::world_event::QueuedInput;
use crate::base::time::Time;
use crate::config::{Config, ReleaseMechanism};
use crate::io::{HookCall, Lifetime, RefreshCall};
use crate::node::Node;
use crate::wire::seal::WIRE_VERSION;
use crate::wire::stored::StoredVoterState;

/// An address in a kernel, or whatever else a hook brought up.
#[derive(Clone, Copy, Debug)]
pub(super) struct KernelAddress {
    /// When the kernel removes it by itself, including the kernel's lateness.
    pub(super) expires: Option<Time>,
    /// When its lifetime ends. At that time, the kernel notices only if something else makes it
    /// look.
    pub(super) ends: Option<Time>,
    /// When the fence ends it: from then on, nobody gets an answer from it.
    pub(super) fenced: Option<Time>,
    /// When the fence is checked next.
    pub(super) fence_look: Option<Time>,
    /// When the kernel checks the lifetime next.
    pub(super) look: Option<Time>,
    /// Tells one installation from the next, as `cstamp` does.
    pub(super) stamp: u64,
}

impl KernelAddress {
    /// Returns from when on nobody gets an answer from it, whatever happens to its daemon.
    pub(super) fn falls_silent(&self) -> Option<Time> {
        [self.expires, self.fenced].into_iter().flatten().min()
    }
}

/// A hook that has not reported yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct SimRunningHook {
    pub(super) id: u64,
    /// True if it only announces, and changes nothing on the host.
    pub(super) announces: bool,
    pub(super) is_slow_down: bool,
}

/// A machine that is asleep or paused.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostSuspension {
    pub(super) since: Time,
    /// True if its clocks stand still as well.
    pub(super) hidden: bool,
}

/// A call that gives addresses a lifetime, and is not done yet.
#[derive(Clone, Debug)]
pub(super) struct PendingLifetimeCall {
    pub(super) work: LifetimeCallKind,
    pub(super) stage: StallPoint,
    /// Items of the call, as positions in the world's list.
    pub(super) items: Vec<usize>,
    /// Items that are gone after the call, as positions in the world's list.
    pub(super) gone: Vec<usize>,
    /// Items that a refresh brought back because the kernel had removed them.
    pub(super) recreated: Vec<usize>,
    /// True if the process was stopped in the middle.
    pub(super) interrupted: bool,
    /// True if it asked the kernel after that stop.
    pub(super) raced: bool,
}

#[derive(Clone, Debug)]
pub(super) enum LifetimeCallKind {
    Refresh(RefreshCall),
    Alive(HookCall),
}

impl LifetimeCallKind {
    pub(super) const fn lifetime(&self) -> Lifetime {
        match self {
            Self::Refresh(call) => call.lifetime,
            Self::Alive(call) => call.lifetime,
        }
    }
}

/// One host.
pub(super) struct SimHost {
    pub(super) config: Arc<Config>,
    /// The entry of its server in the config.
    pub(super) own: Option<crate::config::Server>,
    /// Where its daemon listens, whatever a config says later.
    pub(super) addr: std::net::SocketAddr,
    /// The daemon, if it runs.
    pub(super) node: Option<Box<Node>>,
    pub(super) clock: SimClock,
    /// Counts the runs of the daemon, so that late events of an earlier run are dropped.
    pub(super) run_id: u64,
    pub(super) powered: bool,
    pub(super) asleep: Option<HostSuspension>,
    /// The newest SIGSTOP, while the process is stopped. The end of an older one does not continue
    /// it.
    pub(super) frozen: Option<u64>,
    /// Until when it is busy with an input, or not scheduled.
    pub(super) busy_until: Time,
    /// When it got its last input. Its present messages were decided then, even if it was stopped
    /// since.
    pub(super) fed: Time,
    /// How long each input takes.
    pub(super) each: Duration,
    pub(super) inbox: VecDeque<QueuedInput>,
    pub(super) doing: Option<PendingLifetimeCall>,
    pub(super) refreshed: VecDeque<(u64, Vec<usize>)>,
    /// Time asleep that the daemon does not know of yet.
    pub(super) slept: Option<Duration>,
    /// The last pause that none of its clocks shows: begin and end.
    pub(super) unaware: Option<(Time, Time)>,
    /// Until when it may act on beliefs from before such a pause (exception X4).
    pub(super) unaware_until: Option<Time>,
    /// Changes of programs that wait until the machine runs again, in order: hook, item, and true
    /// if the item comes up.
    pub(super) held_up: Vec<((u64, u64), usize, bool)>,
    /// The earliest wake-up that is planned.
    pub(super) wake_at: Option<Time>,
    /// The stage at which the next system call stops, and for how long.
    pub(super) trap: Option<(StallPoint, Duration)>,
    /// By item of the world.
    pub(super) addresses: Vec<Option<KernelAddress>>,
    /// By item, the burst of announcements that is on.
    pub(super) bursts: Vec<Option<u64>>,
    pub(super) interface: bool,
    /// True if its kernel reports what happens to the interface.
    pub(super) interface_told: bool,
    /// Items that the host has by itself, and since when its daemon knows of each.
    pub(super) belongings: BTreeMap<usize, Option<Time>>,
    /// How many faults have removed the address from which its daemon sends.
    pub(super) speechless: usize,
    pub(super) hooks: Vec<Option<SimRunningHook>>,
    pub(super) hook_trouble: Option<(HookMode, f64)>,
    pub(super) check_trouble: Option<(CheckMode, f64)>,
    /// Since when its checks work as they should. None while they do not.
    pub(super) check_sound: Option<Time>,
    /// The generation on disk, and the one before.
    pub(super) stored: Option<u64>,
    /// The longest lease that its voter may have promised, on its disk.
    pub(super) promised: Option<Duration>,
    pub(super) voter_state: StoredVoterState,
    pub(super) voter_state_lost_at: Option<Time>,
    pub(super) stored_before: Option<u64>,
    /// The key ring on disk.
    pub(super) keys: Option<crate::wire::stored::StoredKeys>,
    /// Drained servers and unclean items, as stored on disk.
    pub(super) marks: Option<crate::wire::stored::StoredFlags>,
    pub(super) disk_full: bool,
    /// True if something ends its addresses exactly when their lease ends.
    pub(super) fenced: bool,
    /// How many faults keep the witness from answering this host.
    pub(super) unwitnessed: u32,
    /// True if it runs the next release from its next start on.
    pub(super) next_release: bool,
    /// The newest wire version that its daemon speaks.
    pub(super) speaks: u8,
    /// True once something was wrong with it.
    pub(super) was_ill: bool,
    /// How many seconds the wall clock is off.
    pub(super) wall_off: i64,
    /// True if it was asked to leave, and still runs.
    pub(super) leaving: bool,
    /// True if it has left gracefully.
    pub(super) left: bool,
    /// The fault before whose end it may not be started.
    pub(super) kept_down: Option<u64>,
    /// Since when nothing is wrong with this host. None while something is.
    pub(super) healthy_since: Option<Time>,
    /// The number of faults that are on it.
    pub(super) ills: u32,
    /// True if an operator has drained it, as far as the commands went.
    pub(super) drained: bool,
    /// When it last accepted something genuine from each other host.
    pub(super) heard: Vec<Option<Time>>,
    /// Since when it talks to the present run of each other host. Kept only if an attacker listens.
    pub(super) met: std::collections::BTreeMap<usize, ((u64, u64), Time)>,
    /// The daemon's state before attackers sent it something, until its next other input.
    pub(super) believes: Option<u64>,
    /// Until when overlaps are excused, and by which exception.
    pub(super) excuse: Option<(Time, &'static str)>,
    /// By item: true if it may still be up although nobody answers for it (rule R10).
    pub(super) unanswered: Vec<bool>,
}

impl SimHost {
    pub(super) fn new(config: Config, items: usize, clock: SimClock) -> Self {
        let servers = config.servers.len();
        Self {
            own: config.servers.get(config.me).cloned(),
            addr: config.my().addr,
            config: Arc::new(config),
            node: None,
            clock,
            run_id: 0,
            powered: true,
            asleep: None,
            frozen: None,
            busy_until: Time::ZERO,
            fed: Time::ZERO,
            each: Duration::ZERO,
            inbox: VecDeque::new(),
            doing: None,
            refreshed: VecDeque::new(),
            slept: None,
            unaware: None,
            unaware_until: None,
            held_up: Vec::new(),
            wake_at: None,
            trap: None,
            addresses: vec![None; items],
            bursts: vec![None; items],
            interface: true,
            interface_told: false,
            belongings: BTreeMap::new(),
            speechless: 0,
            hooks: vec![None; items],
            hook_trouble: None,
            check_trouble: None,
            check_sound: Some(Time::ZERO),
            stored: None,
            promised: None,
            voter_state: StoredVoterState::Empty,
            voter_state_lost_at: None,
            stored_before: None,
            keys: None,
            marks: None,
            disk_full: false,
            fenced: true,
            unwitnessed: 0,
            next_release: false,
            speaks: WIRE_VERSION,
            was_ill: false,
            wall_off: 0,
            leaving: false,
            left: false,
            kept_down: None,
            healthy_since: None,
            ills: 0,
            drained: false,
            heard: if servers <= 128 { vec![None; servers] } else { Vec::new() },
            met: std::collections::BTreeMap::new(),
            believes: None,
            excuse: None,
            unanswered: vec![false; items],
        }
    }

    /// True if these two runs have talked for a while, so that datagrams are really accepted and
    /// not only answered by a challenge.
    pub(super) fn knows(&mut self, from: usize, run_ids: (u64, u64), now: Time) -> bool {
        let met = self.met.entry(from).or_insert((run_ids, now));
        if met.0 != run_ids {
            *met = (run_ids, now);
        }
        now.since(met.1) >= Duration::from_secs(3)
    }

    /// Returns whether the daemon accepted something of this server just now.
    pub(super) fn has_just_heard(&self, from: usize, now: Time) -> bool {
        let heard = self.node.as_ref().and_then(|node| node.last_heard(from));
        heard.is_some_and(|heard| heard == self.clock.local(now))
    }

    /// True if the daemon can continue with its work.
    pub(super) fn runs(&self, now: Time) -> bool {
        self.node.is_some() && self.asleep.is_none() && self.frozen.is_none() && self.busy_until <= now
    }

    /// True if this host answers clients that ask for this item. Programs need no interface.
    pub(super) fn answers(&self, item: usize, release: ReleaseMechanism, now: Time) -> bool {
        let interface = self.interface || release == ReleaseMechanism::Hook;
        let open = |address: KernelAddress| address.fenced.is_none_or(|fenced| fenced > now);
        self.powered && self.asleep.is_none() && interface && self.addresses[item].is_some_and(open)
    }

    /// Forgets the process.
    pub(super) fn stop(&mut self) {
        self.node = None;
        self.believes = None;
        self.run_id += 1;
        self.inbox.clear();
        self.doing = None;
        self.refreshed.clear();
        self.slept = None;
        self.wake_at = None;
        self.trap = None;
        self.frozen = None;
        self.busy_until = Time::ZERO;
        self.hooks.fill(None);
        self.bursts.fill(None);
        self.leaving = false;
    }
}
