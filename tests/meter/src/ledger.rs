//! Records which member really serves which shard, as the ground truth for a scenario.
//!
//! Every member runs `serve` as its handler, which flip-cluster starts when the member gets the
//! lease on a shard. One run of a handler is a *tenure*. Tenures report their start and end to the
//! shared `Ledger`, which counts moves, gaps and violations of safety. The fencing token must grow
//! whenever the shard goes to another member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::{Lease, Shard};
use flip_runtime::os::lock;
use tokio::time::{Instant, sleep};

#[derive(Default)]
pub(crate) struct Ledger {
    /// The member that serves each shard, with its lease. Shards are numbered across all systems.
    pub(crate) owners: BTreeMap<u32, (SocketAddr, Lease<Shard>)>,
    /// The last owner of each shard, and its token.
    last_tokens: BTreeMap<u32, (SocketAddr, u64)>,
    unserved_since: BTreeMap<u32, Instant>,
    /// The members that the scenario has killed. Their handlers are expected not to return.
    pub(crate) killed: BTreeSet<SocketAddr>,
    /// How long a handler takes to return once its lease is revoked.
    pub(crate) flush_time: Duration,
    pub(crate) step: StepLedger,
}

/// The events since the present step began.
#[derive(Default)]
pub(crate) struct StepLedger {
    /// The shards for which a handler was started.
    pub(crate) moved: BTreeSet<u32>,
    /// The number of handlers that were started.
    pub(crate) starts: u64,
    pub(crate) last_start: Option<Instant>,
    /// The handlers of live members that were dropped before they returned.
    pub(crate) lost: u64,
    /// How often a shard had two owners, or its token did not grow.
    pub(crate) violations: u64,
    /// The longest time between the end of a shard's handler and the start of the next.
    pub(crate) longest_gap: Duration,
    pub(crate) errors: BTreeSet<String>,
}

impl Ledger {
    fn begin_tenure(&mut self, member: SocketAddr, shard: u32, lease: &Lease<Shard>) {
        let token = lease.token().get();
        let previous_owner = self.owners.insert(shard, (member, lease.clone()));
        let previous_token = self.last_tokens.insert(shard, (member, token));

        // The previous handler may still be running. That is a violation only if its lease is still
        // valid.
        let has_two_owners = previous_owner.is_some_and(|(_, lease)| lease.is_held());
        let is_stale = previous_token.is_some_and(|(last_member, last_token)| {
            // Only the same member may use a token again.
            last_token > token || (last_token == token && last_member != member)
        });
        if has_two_owners || is_stale {
            self.step.violations += 1;
        }

        if let Some(since) = self.unserved_since.remove(&shard) {
            self.step.longest_gap = self.step.longest_gap.max(since.elapsed());
        }
        self.step.moved.insert(shard);
        self.step.starts += 1;
        self.step.last_start = Some(Instant::now());
    }

    fn end_tenure(&mut self, tenure: &Tenure) {
        if !tenure.has_returned && !self.killed.contains(&tenure.member) {
            self.step.lost += 1;
        }

        // Another member may have taken the shard already, and then its entry must stay.
        if self.owners.get(&tenure.shard).is_some_and(|(owner, _)| *owner == tenure.member) {
            self.owners.remove(&tenure.shard);
            self.unserved_since.insert(tenure.shard, Instant::now());
        }
    }
}

/// One run of a handler. It ends when this is dropped.
struct Tenure {
    ledger: Arc<Mutex<Ledger>>,
    member: SocketAddr,
    shard: u32,
    has_returned: bool,
}

impl Drop for Tenure {
    fn drop(&mut self) {
        lock(&self.ledger).end_tenure(self);
    }
}

/// The handler of all shards. `first_shard` is the number of shards in the systems before the
/// system of this lease.
pub(crate) async fn serve(
    ledger: Arc<Mutex<Ledger>>,
    member: SocketAddr,
    first_shard: u32,
    lease: Lease<Shard>,
) {
    let shard = first_shard + lease.item().0;
    lock(&ledger).begin_tenure(member, shard, &lease);
    let mut tenure = Tenure { ledger, member, shard, has_returned: false };

    lease.revoked().await;
    let flush_time = lock(&tenure.ledger).flush_time;
    sleep(flush_time).await;

    tenure.has_returned = true;
    drop(tenure);
}
