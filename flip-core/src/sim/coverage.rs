//! The situations that `reached!` records, and which of them this thread has reached.

#[cfg(feature = "harness")]
use std::cell::RefCell;

/// The names of all situations.
pub const NAMES: &[&str] = &[
    "abstained: no contact",
    "abstained: stalled",
    "abstained: witness silent",
    "config: a new config was applied",
    "config: a server was added",
    "config: an item was removed",
    "config: the voter set changed",
    "config: the local server was removed",
    "ballot: an out-of-order ballot was ignored",
    "ballot: ignored shortly after a stall",
    "failure detection: suspicion cleared by a ping reply",
    "failure detection: started by another server's vote or request",
    "failure detection: started by a failed probe",
    "failure detection: started by a SWIM suspicion",
    "failure detection: started by ICMP port unreachable",
    "failure detection: started for a server that was never seen",
    "case: window stretched by loss",
    "catalog: a batch of edits was rejected",
    "catalog: a corrupt file was moved aside",
    "catalog: a config file was received from a peer",
    "catalog: restored from peers after data loss",
    "catalog: a torn write was discarded",
    "catalog: all copies of an edit were lost",
    "catalog: an edit was acknowledged",
    "catalog: an edit was acknowledged after a local write only",
    "catalog: an edit was overwritten by a concurrent edit",
    "catalog: an edit was not acknowledged in time",
    "catalog: an edit was rejected after data loss",
    "catalog: an outdated config file was rejected",
    "catalog: concurrent edits produced an invalid config",
    "catalog: the file of a start was refused",
    "catalog: the disk was full",
    "catalog: tombstones were purged",
    "check: a result arrived after the next run started",
    "config: differs",
    "drained",
    "undrained",
    "duplicate id",
    "gossip: a member's item list was requested again",
    "generation: incremented after the node was declared down",
    "hook: the concurrency limit was reached",
    "hook: failed three times",
    "keys: a full key rotation completed",
    "second daemon: refused",
    "wire: the next protocol version was used",
    "wire: two upgraded servers used the old protocol version",
    "item: adopted",
    "item: drift repaired",
    "item: fail-back",
    "item: failing",
    "item: failover",
    "item: redefined",
    "item: removed",
    "item: home",
    "item: leave",
    "item: shutdown",
    "hook: ended early",
    "hook: post",
    "item: unclean",
    "item: marked unclean",
    "item: confirmed released",
    "item: acquired without a quorum",
    "item: released to a server with a different config",
    "item: released because its lease expired",
    "item: drain",
    "item: released because its link is unusable",
    "link: lost",
    "link: recovering",
    "link: usable again",
    "refused: session",
    "isolated",
    "lease: held",
    "lease: lost",
    "leave: timed out waiting for a peer",
    "member: rejoined with a new generation",
    "member: down",
    "member: left",
    "quorum: seen again",
    "reannounced",
    "removal: a removed server released its items",
    "removal: this server is no longer a cluster member",
    "refused: another cluster",
    "refused: damaged seal",
    "refused: length",
    "refused: malformed",
    "refused: replay",
    "refused: version",
    "refused: sender",
    "settle: placement waited for another case",
    "stalled",
    "state: full state was exchanged over TCP",
    "suspended",
    "swim: a member was discovered through gossip",
    "verdict: acknowledged by all",
    "verdict: at the node it is about",
    "verdict: received from another",
    "view: message from a generation that has ended",
    "view: message from an outdated generation",
    "view: the sender must answer a ping before it is marked up",
    "world: a datagram was corrupted",
    "world: the lease deadline was missed during the system call",
    "world: the lease deadline was missed before the system call",
    "world: a refresh recreated an expired address (R6 a)",
    "world: an announcement did not reach a client",
    "world: single-server cluster",
    "world: two-server cluster",
    "world: cluster of more than nine servers",
    "world: a generation could not be stored",
    "world: the generation file was lost",
    "world: the guard killed a daemon that hung",
    "world: the guard took an item down",
    "world: all servers are down",
    "world: the process was paused during a system call",
    "world: the cluster was partitioned into equal halves",
    "world: only a quorum of the servers recovered",
    "world: an item is not active on any server",
    "world: an address was fenced before the kernel removed it",
    "world: the kernel removed an expired address",
    "world: paused between the clock read and the system call (X1)",
    "world: tolerated split brain with isolated=drop",
    "world: split brain with isolated=keep",
    "world: resumed from suspend with the daemon stopped or dead",
    "fragmentation: a message was reassembled",
    "path: one protocol is blocked",
    "takeover: blocked by a missing item list from a live server",
    "takeover: forced although another host answers ARP",
    "takeover: the previous holder still answers ARP",
    "address: a server changed its address",
    "item: a server without a quorum was passed over",
    "scale: a release waited for others",
    "scale: pauses were stretched by overload",
    "scale: steps were left to the next turn",
    "scale: a differing digest was taken for news",
    "scale: a new config was announced to few",
    "scale: a placement was put off",
    "scale: a server told all that it could not follow",
    "scale: addresses were refreshed rarely",
    "scale: cases shared their pings",
    "scale: changes of servers were debounced",
    "scale: facts were published less often",
    "scale: greetings backed off",
    "scale: leases were renewed less often",
    "scale: one pull replaced the others",
    "scale: the probes of paths were skipped",
    "scale: the search for stranded items was put off",
    "large library cluster: a job waited for a renewal",
    "large library cluster: a long batch announced load",
    "large library cluster: a round asked whether joins are over",
    "large library cluster: an unknown sender was not asked",
    "large library cluster: entries went only to the voters",
    "large library cluster: joins were batched",
];

#[cfg(feature = "harness")]
thread_local! {
    static REACHED: RefCell<[bool; NAMES.len()]> = const { RefCell::new([false; NAMES.len()]) };
}

/// Returns the position of a name in [`NAMES`].
///
/// # Panics
/// If the name is not there. In the constant of `reached!`, this is a compile error.
#[must_use]
pub const fn position(name: &str) -> usize {
    let mut at = 0;
    while at < NAMES.len() {
        if equal(NAMES[at].as_bytes(), name.as_bytes()) {
            return at;
        }
        at += 1;
    }
    panic!("unknown coverage mark: add it to NAMES")
}

/// Compares two slices in a `const fn`.
const fn equal(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    let mut at = 0;
    while at < a.len() {
        if a[at] != b[at] {
            return false;
        }
        at += 1;
    }
    true
}

/// Remembers that a situation was reached.
#[cfg(feature = "harness")]
pub fn hit(situation: usize) {
    REACHED.with_borrow_mut(|reached| reached[situation] = true);
}

/// Forgets what this thread has reached, before a new run.
#[cfg(feature = "harness")]
pub(super) fn reset() {
    REACHED.set([false; NAMES.len()]);
}

/// Returns the positions of the situations that this thread has reached since then.
#[cfg(feature = "harness")]
pub(super) fn reached() -> impl Iterator<Item = usize> {
    (0..NAMES.len()).filter(|at| REACHED.with_borrow(|reached| reached[*at]))
}
