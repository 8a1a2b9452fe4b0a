//! A lease without a cluster.

use std::sync::Arc;

use flip_core::Time;
use flip_core::id::ItemId;
use flip_runtime::environment::Host;
use tokio::sync::mpsc;

use crate::lease::{Grant, Lease, SharedLeaseState};

/// Plays the cluster for one [`Lease`], in the unit test of a handler.
///
/// ```
/// # use flip::{Lease, Shard};
/// # use flip::test::TestLease;
/// async fn serve(lease: Lease<Shard>) {
///     lease.ready();
///     lease.revoked().await;
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let (lease, cluster) = TestLease::new(Shard(3), 1);
/// let handler = tokio::spawn(serve(lease));
///
/// cluster.revoke();
/// handler.await.unwrap();
/// assert!(cluster.is_ready());
/// # }
/// ```
pub struct TestLease(Arc<Grant>);

impl TestLease {
    /// Returns a lease with this fencing token, which holds until [`expire`](Self::expire) is
    /// called.
    pub fn new<T>(item: T, token: u64) -> (Lease<T>, Self) {
        Self::with_config(item, token, "{}")
    }

    /// Like [`new`](Self::new), with the settings for [`Lease::config`] as the text of a JSON
    /// object.
    ///
    /// # Panics
    /// If the text is no such object.
    pub fn with_config<T>(item: T, token: u64, json: &str) -> (Lease<T>, Self) {
        let settings = Arc::new(serde_json::from_str(json).expect("the settings are a JSON object"));
        let (reports, _) = mpsc::unbounded_channel();
        let shared = Arc::new(SharedLeaseState { until: 0.into(), reports });
        let mut grant =
            Grant::new(ItemId(0), token, settings, Grant::NEVER, shared, Arc::new(Host::default()));
        grant.require_warm_up();

        let grant = Arc::new(grant);
        (Lease { item, grant: Arc::clone(&grant) }, Self(grant))
    }

    /// Begins a planned move: [`Lease::revoked`] completes, and the lease still holds.
    pub fn revoke(&self) {
        self.0.revoke();
    }

    /// Ends the lease, as a cut does. A cluster would also drop the handler's future.
    pub fn expire(&self) {
        let is_shared = false;
        self.0.renew(Time::ZERO, is_shared);
        self.0.revoke_without_grace();
    }

    /// Returns whether [`Lease::ready`] has been called.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.0.is_ready()
    }

    /// Returns whether [`Lease::resign`] has been called.
    #[must_use]
    pub fn has_resigned(&self) -> bool {
        self.0.has_resigned()
    }
}

impl std::fmt::Debug for TestLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestLease").finish_non_exhaustive()
    }
}
