//! Holds the state of a site while this server is the site leader.
//!
//! The leader runs a second node, the site's node, whose members are sites. That node has no disk
//! of its own, because the next leader must resume from its state. So `SiteNodeHooks` takes the
//! node's writes, and `SiteStore` saves them in the catalog of this cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use flip_core::Time;
use flip_core::catalog::Catalog;
use flip_core::config::Config;
use flip_core::event::Event;
use flip_core::internal::StateWrite;
use flip_core::internal::federation::SiteMembership;
use flip_core::record::Record;
use flip_runtime::state::StoreCallback;
use flip_systems::Handle;
use flip_systems::flip::{Program, ProgramRequest};
use tokio::sync::{Mutex as AsyncMutex, mpsc};

use super::stored_state::{Base64Bytes, StoredSiteState};
use crate::shared::lock;

/// Returns whether a site is in a federation, and so has a shared catalog to store.
pub(super) const fn is_in_federation(site: &SiteMembership) -> bool {
    matches!(site, SiteMembership::Member | SiteMembership::CandidateReview { .. } | SiteMembership::Leaving)
}

/// The state of the site, in memory and in the catalog of its cluster.
pub(super) struct SiteStore {
    /// The node of the site's own cluster.
    pub cluster_node: Handle,
    stored: Mutex<StoredSiteState>,
    /// Serializes writes, so that the last one includes all changes.
    write_lock: AsyncMutex<()>,
    /// True if a site that has a quorum does not list this site. The leader then checks whether
    /// this site was removed.
    pub maybe_removed: AtomicBool,
    /// True once `update_for_restart` has prepared the state for the next start of the site's node.
    /// The node that is still running must not overwrite that state.
    is_node_obsolete: AtomicBool,
}

impl SiteStore {
    pub fn new(cluster_node: Handle, stored: StoredSiteState) -> Self {
        Self {
            cluster_node,
            stored: Mutex::new(stored),
            write_lock: AsyncMutex::new(()),
            maybe_removed: AtomicBool::new(false),
            is_node_obsolete: AtomicBool::new(false),
        }
    }

    pub fn get(&self) -> StoredSiteState {
        lock(&self.stored).clone()
    }

    pub fn is_node_obsolete(&self) -> bool {
        self.is_node_obsolete.load(Ordering::Relaxed)
    }

    pub async fn update(&self, change: impl FnOnce(&mut StoredSiteState)) -> Result<(), String> {
        change(&mut lock(&self.stored));
        self.save().await
    }

    /// Waits for earlier writes, and then writes the state as it is at that moment.
    pub async fn save(&self) -> Result<(), String> {
        let _guard = self.write_lock.lock().await;
        // The next leader picks the newest of the voters' copies by this counter.
        lock(&self.stored).revision += 1;
        self.get().store(&self.cluster_node).await
    }

    /// Like `update`, but also blocks all later writes of the running node, which has to be
    /// restarted afterwards.
    pub async fn update_for_restart(&self, change: impl FnOnce(&mut StoredSiteState)) -> Result<(), String> {
        self.is_node_obsolete.store(true, Ordering::Relaxed);
        self.update(change).await
    }

    /// Changes the site's membership, together with the catalog that it starts from, if any.
    pub async fn set_site(&self, site: SiteMembership, catalog: Option<&Catalog>) -> Result<(), String> {
        self.update(|stored| {
            stored.site = site;
            if let Some(catalog) = catalog {
                stored.set_catalog(catalog);
            }
        })
        .await
    }
}

/// Persists the state of the site's node, and passes on requests to it.
pub(super) struct SiteNodeHooks {
    pub store: Arc<SiteStore>,
    pub requests: mpsc::UnboundedSender<ProgramRequest>,
}

impl SiteNodeHooks {
    /// Changes the state, stores it in the background, and calls `done` with the result. A
    /// standalone site keeps the change only in memory; the whole state is stored when the site
    /// founds a federation.
    fn persist(&self, change: impl FnOnce(&mut StoredSiteState), done: StoreCallback) {
        let mut stored = lock(&self.store.stored);
        if self.store.is_node_obsolete() {
            return done(Err("the site has joined or left a federation".to_owned()));
        }

        change(&mut stored);
        if !is_in_federation(&stored.site) {
            return done(Ok(()));
        }

        let store = Arc::clone(&self.store);
        tokio::spawn(async move { done(store.save().await) });
    }
}

impl Program for SiteNodeHooks {
    fn event(&mut self, event: &Event, _: &Config, _: Time) {
        // `Outside` means that a site that has a quorum does not list this one.
        if *event == Event::Outside {
            self.store.maybe_removed.store(true, Ordering::Relaxed);
        }
    }

    fn record(&mut self, _: &Event, record: &Record, _: Time) {
        tracing::info!("federation: {}", record.line());
    }

    fn store(&mut self, write: StateWrite, done: StoreCallback) {
        let encode = |bytes: Vec<u8>| Base64Bytes::encode(&bytes);
        match write {
            StateWrite::Generation(generation) => {
                self.persist(|stored| stored.generation = stored.generation.max(generation), done);
            }
            StateWrite::LongestLease(lease) => {
                self.persist(|stored| stored.lease_ms = lease.as_millis() as u64, done)
            }
            StateWrite::Keys(keys) => {
                self.persist(|stored| stored.keys = Base64Bytes::encode(&keys.to_bytes()), done)
            }
            StateWrite::Flags(flags) => self.persist(|stored| stored.marks = encode(flags.to_bytes()), done),
            StateWrite::Catalog { bytes, whole, .. } => {
                self.persist(|stored| stored.write_catalog(&bytes, whole), done)
            }
            StateWrite::VoterState(bytes) => self.persist(|stored| stored.voters = Some(encode(bytes)), done),
            // A site has no file to merge and no services. A new leader knows the definitions and
            // times to stop of its config.
            StateWrite::LoadedFile(_)
            | StateWrite::Bans(_)
            | StateWrite::Definitions(_)
            | StateWrite::LongestStop(_) => {}
        }
    }

    fn asked(&mut self, request: ProgramRequest) {
        // If this server is no longer the leader, the request gets no response.
        let _ = self.requests.send(request);
    }
}
