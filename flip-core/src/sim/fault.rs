//! Faults as plain values. A seed draws a schedule of them, a failure is shrunk to one, and the
//! corpus keeps them.

use serde::{Deserialize, Serialize};

/// One fault. If it has `ms`, it ends by itself after so many milliseconds. The end of the schedule
/// ends all faults that are left.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// Datagrams are lost one by one with this probability.
    Loss {
        /// The links.
        on: FaultLinks,
        /// One-way probability.
        p: f64,
        /// For how long.
        ms: u64,
    },
    /// Losses come in bursts: in its bad state a link loses nearly everything (Gilbert 1960,
    /// Elliott 1963).
    Burst {
        /// The links.
        on: FaultLinks,
        /// Share of the time in the bad state.
        bad: f64,
        /// Mean length of a burst.
        mean_ms: u64,
        /// For how long.
        ms: u64,
    },
    /// Every datagram takes longer, by up to `by_ms`.
    Delay {
        /// The links.
        on: FaultLinks,
        /// Longest added delay.
        by_ms: u64,
        /// For how long.
        ms: u64,
    },
    /// Datagrams arrive twice with this probability.
    Duplicate {
        /// Probability.
        p: f64,
        /// For how long.
        ms: u64,
    },
    /// Single datagrams are delayed by up to ten seconds, so that others overtake them.
    Late {
        /// Probability.
        p: f64,
        /// Longest delay.
        by_ms: u64,
        /// For how long.
        ms: u64,
    },
    /// Bits flip in transit.
    Corrupt {
        /// Probability per datagram.
        p: f64,
        /// For how long.
        ms: u64,
    },
    /// Datagrams larger than this disappear.
    Mtu {
        /// The links.
        on: FaultLinks,
        /// Size of the largest datagram that passes, in bytes of payload.
        bytes: usize,
        /// For how long.
        ms: u64,
    },
    /// Datagrams pass, but streams do not.
    Streams {
        /// The links.
        on: FaultLinks,
        /// For how long.
        ms: u64,
    },
    /// Streams pass, but datagrams do not.
    Datagrams {
        /// The links.
        on: FaultLinks,
        /// For how long.
        ms: u64,
    },
    /// Nothing passes.
    Cut {
        /// The links.
        on: FaultLinks,
        /// For how long.
        ms: u64,
    },
    /// Only links within a group pass.
    Split {
        /// The group of each host.
        groups: Vec<u8>,
        /// For how long.
        ms: u64,
    },
    /// Two groups that see each other only through one host, which sees both.
    Bridge {
        /// The host that sees both groups.
        host: usize,
        /// The group of each host, 0 or 1.
        groups: Vec<u8>,
        /// For how long.
        ms: u64,
    },
    /// The daemon is killed and started again.
    Kill {
        /// The host.
        host: usize,
        /// The state of its disk afterwards.
        disk: DiskAfterCrash,
        /// How long it is down.
        ms: u64,
    },
    /// The host loses power and starts again.
    PowerOff {
        /// The host.
        host: usize,
        /// The state of its disk afterwards.
        disk: DiskAfterCrash,
        /// How long it is down.
        ms: u64,
    },
    /// The daemon is asked to leave, and started again.
    Leave {
        /// The host.
        host: usize,
        /// The earliest start, counted from the request to leave.
        ms: u64,
    },
    /// The daemon gets SIGSTOP, and later SIGCONT.
    Freeze {
        /// The host.
        host: usize,
        /// For how long.
        ms: u64,
    },
    /// The daemon gets SIGSTOP at the worst moment: in the middle of the next system call that
    /// gives an address a lifetime.
    FreezeAt {
        /// The host.
        host: usize,
        /// The stage of the call at which it stops.
        point: StallPoint,
        /// For how long.
        ms: u64,
    },
    /// The machine sleeps. Its clock continues, but the timers of its kernel do not.
    Suspend {
        /// The host.
        host: usize,
        /// For how long.
        ms: u64,
        /// How long after waking the daemon is scheduled.
        late_ms: u64,
        /// True if the daemon is killed before it is scheduled.
        dies: bool,
    },
    /// A virtual machine is paused, and its clocks with it (exception X4).
    Pause {
        /// The host.
        host: usize,
        /// For how long.
        ms: u64,
    },
    /// The processor is starved: every input takes `each_us`.
    Slow {
        /// The host.
        host: usize,
        /// Microseconds per input.
        each_us: u64,
        /// For how long.
        ms: u64,
    },
    /// The clock runs at another rate.
    Clock {
        /// The host.
        host: usize,
        /// Parts per million that it is fast.
        ppm: i64,
        /// For how long.
        ms: u64,
    },
    /// The wall clock jumps, which must not matter.
    WallClock {
        /// The host.
        host: usize,
        /// By how much.
        by_s: i64,
    },
    /// Hooks fail, hang or take long.
    Hooks {
        /// The host.
        host: usize,
        /// How they end.
        mode: HookMode,
        /// Probability per hook.
        p: f64,
        /// For how long.
        ms: u64,
    },
    /// The interface goes away together with its addresses. Hooks fail until it is back.
    Interface {
        /// The host.
        host: usize,
        /// For how long.
        ms: u64,
    },
    /// A host has an address by itself that is also an item.
    HostHas {
        /// The host.
        host: usize,
        /// Position of the item in the first system.
        item: usize,
        /// For how long.
        ms: u64,
    },
    /// The address from which a daemon sends is gone from its host.
    OwnAddress {
        /// The host.
        host: usize,
        /// For how long.
        ms: u64,
    },
    /// Somebody deletes an address.
    Steal {
        /// The host.
        host: usize,
    },
    /// The disk is full, so generations, catalogs and lengths of leases cannot be stored.
    DiskFull {
        /// The host.
        host: usize,
        /// For how long.
        ms: u64,
    },
    /// An operator drains a server, and undrains it later.
    Drain {
        /// The host at which the command is given.
        at: usize,
        /// The server that is drained.
        server: usize,
        /// For how long.
        ms: u64,
    },
    /// Recorded datagrams are sent again.
    Replay {
        /// The receiver.
        host: usize,
        /// How many.
        count: u32,
        /// True if they were recorded before the receiver's last start.
        old: bool,
    },
    /// An attacker without the key sends datagrams that look genuine except for the seal.
    Forge {
        /// The receiver.
        host: usize,
        /// How many.
        count: u32,
        /// The time over which they are spread.
        ms: u64,
    },
    /// Health checks fail, hang or take long.
    Checks {
        /// The host; all hosts if there is none.
        host: Option<usize>,
        /// How they end.
        mode: CheckMode,
        /// Probability per run.
        p: f64,
        /// For how long.
        ms: u64,
    },
    /// All daemons are restarted one by one with one item more or less.
    Edit {
        /// True to add an item, false to remove the last one.
        add: bool,
    },
    /// The config changes, and every daemon continues under the new one at its own moment.
    Adopt {
        /// The change.
        change: super::config_change::ConfigChange,
        /// The time within which all have learned of it.
        ms: u64,
    },
    /// Somebody makes edits in the catalog: all of them are applied, or none.
    Edits {
        /// The host that is asked. If it does not run, the next one is.
        at: usize,
        /// The edits.
        edits: Vec<super::catalog::SimEdit>,
        /// True if the answer waits for this host's disk only.
        local: bool,
    },
    /// Somebody replaces the config file of a host and has it read again.
    File {
        /// The host.
        host: usize,
        /// The version of the file.
        version: u64,
        /// The items of the first system: positions in the list of all possible items, each with
        /// the number of its content.
        items: Vec<(usize, u32)>,
    },
    /// The witness does not answer one host, though it answers others.
    Witness {
        /// The host.
        host: usize,
        /// For how long.
        ms: u64,
    },
    /// A member seals datagrams that contain no valid message.
    Garble {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// How many datagrams.
        count: u32,
    },
    /// An operator changes the cluster's key: adds a new one, uses it, and removes the old one.
    Keys {
        /// The host at which the commands are given. Another one takes its place while it sees no
        /// quorum.
        at: usize,
        /// How long the operator keeps trying.
        ms: u64,
    },
    /// A daemon is replaced by one of the next release, which speaks one more wire version.
    Upgrade {
        /// The host.
        host: usize,
        /// The earliest start of the new daemon, counted from the request to the old one to leave.
        ms: u64,
    },
    /// A second daemon is started under the id of one that runs.
    SecondDaemon {
        /// The host on which it runs.
        host: usize,
        /// The server whose id it has.
        server: usize,
    },
}

/// The links that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultLinks {
    /// All links.
    All,
    /// From one host to all.
    From(usize),
    /// From all to one host.
    To(usize),
    /// From and to one host.
    Of(usize),
    /// One direction of one link.
    One(usize, usize),
    /// Both directions of one link.
    Both(usize, usize),
}

impl FaultLinks {
    /// Returns whether the link from `from` to `to` is one of them.
    #[must_use]
    pub const fn has(self, from: usize, to: usize) -> bool {
        match self {
            Self::All => true,
            Self::From(host) => from == host,
            Self::To(host) => to == host,
            Self::Of(host) => from == host || to == host,
            Self::One(a, b) => from == a && to == b,
            Self::Both(a, b) => from == a && to == b || from == b && to == a,
        }
    }

    fn greatest(self) -> usize {
        match self {
            Self::All => 0,
            Self::From(host) | Self::To(host) | Self::Of(host) => host,
            Self::One(a, b) | Self::Both(a, b) => a.max(b),
        }
    }
}

/// The state of a host's disk after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskAfterCrash {
    /// Everything that was written.
    Kept,
    /// Everything but the last write of the generation.
    Unsynced,
    /// Half of the last write: the files are recognised as damaged and set aside.
    Torn,
    /// Nothing: a new disk.
    Gone,
}

/// The stage of giving an address a lifetime at which a process stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StallPoint {
    /// The node has decided, but nothing was checked yet.
    BeforeCheck,
    /// The clock was read, but the kernel was not asked yet (exception X1).
    BeforeCall,
    /// The kernel has done it, but the answer was not read yet.
    AfterCall,
}

/// How a hook fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookMode {
    /// In time, but only just.
    Slow,
    /// At once, without effect.
    Fails,
    /// It does its work, but reports a failure.
    FailsDone,
    /// Never: it is ended at its deadline, without effect.
    Hangs,
    /// It does its work, but is ended at its deadline and counts as failed.
    HangsDone,
}

/// How a health check fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckMode {
    /// It fails at once.
    Fails,
    /// It succeeds, but too late.
    Slow,
    /// It never ends.
    Hangs,
    /// It succeeds after it was given up, while the next run is on.
    Late,
}

impl Fault {
    /// The state in which it leaves the disk, if it ends a daemon.
    pub(super) const fn disk(&self) -> Option<DiskAfterCrash> {
        match self {
            Self::Kill { disk, .. } | Self::PowerOff { disk, .. } => Some(*disk),
            _ => None,
        }
    }

    /// How long it lasts by itself, in milliseconds.
    #[must_use]
    pub const fn millis(&self) -> u64 {
        match self {
            Self::Loss { ms, .. }
            | Self::Burst { ms, .. }
            | Self::Delay { ms, .. }
            | Self::Duplicate { ms, .. }
            | Self::Late { ms, .. }
            | Self::Corrupt { ms, .. }
            | Self::Mtu { ms, .. }
            | Self::Streams { ms, .. }
            | Self::Datagrams { ms, .. }
            | Self::Cut { ms, .. }
            | Self::Split { ms, .. }
            | Self::Bridge { ms, .. }
            | Self::Kill { ms, .. }
            | Self::PowerOff { ms, .. }
            | Self::Leave { ms, .. }
            | Self::Freeze { ms, .. }
            | Self::FreezeAt { ms, .. }
            | Self::Suspend { ms, .. }
            | Self::Pause { ms, .. }
            | Self::Slow { ms, .. }
            | Self::Clock { ms, .. }
            | Self::Hooks { ms, .. }
            | Self::Interface { ms, .. }
            | Self::HostHas { ms, .. }
            | Self::OwnAddress { ms, .. }
            | Self::DiskFull { ms, .. }
            | Self::Drain { ms, .. }
            | Self::Witness { ms, .. }
            | Self::Keys { ms, .. }
            | Self::Upgrade { ms, .. }
            | Self::Checks { ms, .. }
            | Self::Forge { ms, .. } => *ms,
            Self::WallClock { .. }
            | Self::Steal { .. }
            | Self::Replay { .. }
            | Self::Edit { .. }
            | Self::Adopt { .. }
            | Self::Edits { .. }
            | Self::File { .. }
            | Self::Garble { .. }
            | Self::SecondDaemon { .. } => 0,
        }
    }

    /// The highest number of a host that it names. In a smaller cluster the schedule means nothing.
    #[must_use]
    pub fn greatest_host(&self) -> usize {
        match self {
            Self::Loss { on, .. }
            | Self::Burst { on, .. }
            | Self::Delay { on, .. }
            | Self::Mtu { on, .. }
            | Self::Streams { on, .. }
            | Self::Datagrams { on, .. }
            | Self::Cut { on, .. } => on.greatest(),
            Self::Split { .. }
            | Self::Duplicate { .. }
            | Self::Late { .. }
            | Self::Corrupt { .. }
            | Self::Adopt { .. }
            | Self::Edit { .. } => 0,
            Self::Drain { at, server, .. } => *at.max(server),
            Self::Edits { at, .. } => *at,
            Self::Garble { from, to, .. } => *from.max(to),
            Self::SecondDaemon { host, server } => *host.max(server),
            Self::Checks { host, .. } => host.unwrap_or(0),
            Self::Bridge { host, .. }
            | Self::Kill { host, .. }
            | Self::PowerOff { host, .. }
            | Self::Leave { host, .. }
            | Self::Freeze { host, .. }
            | Self::FreezeAt { host, .. }
            | Self::Suspend { host, .. }
            | Self::Pause { host, .. }
            | Self::Slow { host, .. }
            | Self::Clock { host, .. }
            | Self::WallClock { host, .. }
            | Self::Hooks { host, .. }
            | Self::Interface { host, .. }
            | Self::HostHas { host, .. }
            | Self::OwnAddress { host, .. }
            | Self::Steal { host }
            | Self::DiskFull { host, .. }
            | Self::Replay { host, .. }
            | Self::Witness { host, .. }
            | Self::Keys { at: host, .. }
            | Self::Upgrade { host, .. }
            | Self::File { host, .. }
            | Self::Forge { host, .. } => *host,
        }
    }

    /// Its kind, as in `flip simulate --faults`.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Loss { .. } => "loss",
            Self::Burst { .. } => "burst",
            Self::Delay { .. } => "delay",
            Self::Duplicate { .. } => "duplicate",
            Self::Late { .. } => "late",
            Self::Corrupt { .. } => "corrupt",
            Self::Mtu { .. } => "mtu",
            Self::Streams { .. } => "streams",
            Self::Datagrams { .. } => "datagrams",
            Self::Cut { .. } => "cut",
            Self::Split { .. } => "split",
            Self::Bridge { .. } => "bridge",
            Self::Kill { .. } => "kill",
            Self::PowerOff { .. } => "power-off",
            Self::Leave { .. } => "leave",
            Self::Freeze { .. } => "freeze",
            Self::FreezeAt { .. } => "freeze-at",
            Self::Suspend { .. } => "suspend",
            Self::Pause { .. } => "pause",
            Self::Slow { .. } => "slow",
            Self::Clock { .. } => "clock",
            Self::WallClock { .. } => "wall-clock",
            Self::Hooks { .. } => "hooks",
            Self::Interface { .. } => "interface",
            Self::HostHas { .. } => "host-has",
            Self::OwnAddress { .. } => "own-address",
            Self::Steal { .. } => "steal",
            Self::DiskFull { .. } => "disk-full",
            Self::Drain { .. } => "drain",
            Self::Replay { .. } => "replay",
            Self::Forge { .. } => "forge",
            Self::Checks { .. } => "checks",
            Self::Edit { .. } => "edit",
            Self::Adopt { .. } => "adopt",
            Self::Edits { .. } => "edits",
            Self::File { .. } => "file",
            Self::Witness { .. } => "witness",
            Self::Garble { .. } => "garble",
            Self::Keys { .. } => "keys",
            Self::Upgrade { .. } => "upgrade",
            Self::SecondDaemon { .. } => "second-daemon",
        }
    }
}

/// A fault and when it begins.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduledFault {
    /// When it begins, in milliseconds after the cluster has settled.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}
