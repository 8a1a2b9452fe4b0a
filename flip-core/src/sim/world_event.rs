//! Everything that can happen next, and everything that can wait for a daemon.

use std::net::{IpAddr, SocketAddr};

use super::fault::HookMode;
use crate::base::time::Time;
use crate::io::{Command, HookCall, StreamFault};

/// One entry of the world's queue.
#[derive(Debug)]
pub(super) enum WorldEvent {
    /// A daemon's own deadline.
    Wake { host: usize },
    /// Something arrives at a daemon of this run. Zero stands for any run.
    Mail { host: usize, run_id: u64, mail: QueuedInput },
    /// A datagram arrives at a host.
    Datagram { from: usize, to: usize, data: Vec<u8>, kind: DatagramOrigin },
    /// A stream's request arrives.
    Request { from: usize, from_run_id: u64, to: usize, data: Vec<u8> },
    /// A busy daemon may continue.
    Go { host: usize },
    /// SIGCONT.
    Thaw { host: usize, token: u64 },
    /// The guard has waited long enough for a frozen daemon.
    GuardKills { host: usize, token: u64, thaw_at: Time },
    /// The guard's `down` hooks end.
    GuardReleases { host: usize, run_id: u64 },
    /// A machine wakes.
    Wakes { host: usize, late_us: u64, dies: bool },
    /// The kernel checks whether the lifetime of an address is over.
    Expire { host: usize, item: usize },
    /// The fence may end an address.
    Fence { host: usize, item: usize },
    /// A daemon announces an item once more, unless this burst has ended.
    Announce { host: usize, item: usize, burst: u64, n: usize },
    /// A program changes the host, if this hook of this run of its daemon still runs.
    Effect { host: usize, id: (u64, u64), item: usize, up: bool },
    /// The catalog write of a daemon of this run ends.
    Stored { host: usize, run_id: u64, id: u64 },
    /// The fault of this number begins.
    Begin(usize),
    /// The fault of this token ends.
    End(u64),
    /// A daemon is started, unless another fault keeps it down.
    Start { host: usize, token: u64 },
    /// The item is judged again.
    Look { item: usize },
    /// Checks whether the host still holds what this check has kept away from it since then.
    Unhealthy { host: usize, check: crate::base::id::CheckRef, since: crate::base::time::Time },
    /// Checks whether the item still has no holder since then.
    Missing { item: usize, since: crate::base::time::Time },
    /// Checks whether several hosts still hold the item since then.
    Doubled { item: usize, since: crate::base::time::Time },
    /// Checks whether a verdict has reached its receiver by now.
    Told(super::propagation::InFlightVerdict),
    /// A second daemon's own deadline.
    WakeSecond(usize),
    /// Checks whether a second daemon was refused.
    JudgeSecond(usize),
}

/// The origin of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DatagramOrigin {
    /// It is as its sender sent it.
    Genuine,
    /// Corrupted in transit.
    Damaged,
    /// Recorded and sent again.
    Replayed,
    /// Made by an attacker without the key.
    Forged,
    /// Sealed by a member, but not a valid message.
    Garbled,
}

/// A message that waits for a daemon.
#[derive(Debug)]
pub(super) enum QueuedInput {
    /// Its timer went off.
    Tick,
    HostInspected {
        id: u64,
    },
    /// A lookup has ended.
    LookedUp {
        name: String,
        result: Result<Vec<IpAddr>, String>,
    },
    Datagram {
        from: usize,
        data: Vec<u8>,
        kind: DatagramOrigin,
    },
    Unreachable {
        addr: SocketAddr,
    },
    Request {
        from: usize,
        from_run_id: u64,
        data: Vec<u8>,
    },
    Reply {
        from: usize,
        data: Vec<u8>,
    },
    /// A stream brought no answer.
    StreamFailed {
        to: usize,
        fault: StreamFault,
    },
    /// A hook of the kernel class gets to its system call.
    HookCall(HookCall),
    /// A post hook has ended.
    PostDone {
        id: u64,
    },
    HookDone {
        item: usize,
        id: u64,
        result: Result<(), &'static str>,
    },
    /// A hook that was ended by the daemon has ended.
    HookEnded {
        item: usize,
        ended: u64,
        id: u64,
    },
    /// A hook of the kernel class fails.
    HookEnds {
        call: HookCall,
        mode: HookMode,
    },
    /// The kernel reports that an address appeared or went.
    Observed {
        item: usize,
        present: bool,
    },
    /// The interface that an item needs is usable, or not.
    Usable {
        item: usize,
        well: bool,
    },
    /// The host has an item by itself, or has it no longer.
    HostHas {
        item: usize,
        has: bool,
    },
    /// The `observe` of an item looks at the host.
    Monitored {
        id: crate::base::id::ItemId,
    },
    /// The address from which the daemon sends is there, or not.
    OwnAddress {
        present: bool,
    },
    /// An ARP probe finishes.
    Looked {
        item: usize,
    },
    Witness {
        nonce: u16,
    },
    /// A health check ends.
    CheckDone {
        id: u64,
        healthy: bool,
    },
    /// Somebody gives a command.
    Command {
        asker: u64,
        command: Command,
    },
    /// A write of the catalog has ended.
    Stored {
        id: u64,
        result: Result<(), &'static str>,
    },
    VoterStateWritten {
        succeeded: bool,
    },
    /// The daemon learns of the config change with this number.
    Adopt {
        count: u64,
    },
    Leave,
}

impl QueuedInput {
    /// Makes a command of an operator who does not need the answer.
    pub(super) const fn command(command: Command) -> Self {
        Self::Command { asker: 1, command }
    }
}
