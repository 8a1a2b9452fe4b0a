//! Takes a running server into a cluster that does not know it. There are two causes: the cluster
//! has removed this server for being away longer than the setting `forget_after`, or two clusters
//! have met, and this server's cluster has *yielded* to the other one (rule V18 in
//! `rules::voters`).
//!
//! 1. `rejoin` asks a member to admit this server.
//! 2. `on_rejoin_response` fetches that member's catalog, the cluster's replicated config.
//! 3. `store_fetched_catalog` adds this server's own systems and items to the fetched catalog, and
//!    writes it over the previous catalog on the disk.
//! 4. `switch_catalog` continues with a new replica of that catalog.
//!
//! The node does not stop for that. It holds no lease meanwhile, because it hears none of its
//! voters.
//!
//! The two catalogs have a *shared* history if this server's is only behind, and a *separate* one
//! if it may have edits that the cluster has never seen. The submodule `standing` tracks which is
//! the case, in the first three fields of `Rejoin`.

mod standing;

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use crate::base::event::Event;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{self, Catalog, History};
use crate::interface::{Alert, NodeOutput};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::base::LowerLayers;
use crate::node::replica::apply::ApplyUrgency;
use crate::node::replica::exchange::PeerCatalogs;
use crate::node::replica::{Replica, ReplicaManager, WriteBatch, WrittenBatch};
use crate::rules::join::{JoinStep, Joiner};

/// The pause before a request is repeated on which the member is still working.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(in crate::node::replica) struct Rejoin {
    /// True from the moment that this server's cluster has yielded, or that this server asks to
    /// join with a separate history, until it has the other cluster's catalog. Meanwhile it
    /// exchanges catalog entries with nobody.
    has_yielded: bool,
    /// The id of the bootstrap (the *founding*) of this server's cluster, if that has yielded. The
    /// rejoin is called off if this server finds itself in that cluster again.
    yielded_founding: Option<u64>,
    /// True from the moment that other members may have recovered a lost quorum without this
    /// server, until this server is known to have the same catalog as they have.
    has_missed_recovery: bool,
    attempt: Option<Attempt>,
    /// The member's catalog, while it waits for the disk.
    fetched: Option<Box<Catalog>>,
    /// The reason of the last refusal, so that a repeated one is reported only once.
    last_refusal: Option<String>,
}

/// A request to join that is under way.
struct Attempt {
    /// The client of the join protocol.
    joiner: Joiner,
    member: SocketAddr,
    /// When the request is repeated; none while it waits for its answer.
    retry_at: Option<Time>,
    /// When another member may be asked instead.
    expires: Time,
}

impl Attempt {
    fn send_request(&mut self, cx: &mut Ctx) {
        self.retry_at = None;
        self.expires = cx.now + limits::STREAM_TIMEOUT;
        let data = self.joiner.question(cx.rng.random());
        cx.emit(NodeOutput::Stream { to: self.member, data });
    }
}

impl ReplicaManager {
    /// Asks the member at an address to admit this server, unless a rejoin is under way. Discovery
    /// calls this whenever a member's reply shows the need, and so repeats an attempt that failed.
    pub(crate) fn rejoin(&mut self, cx: &mut Ctx, member: SocketAddr) {
        let Rejoin { attempt, fetched, .. } = &self.joins.rejoin;
        let is_storing = self.replica.is_storing_fetched_catalog();
        let is_asking = attempt.as_ref().is_some_and(|attempt| cx.now < attempt.expires);
        if is_asking || fetched.is_some() || is_storing {
            return;
        }

        // The request carries this server's entry for the cluster's list of servers.
        let Some(mut entry) = self.own_entry(cx) else { return };
        if self.history() == History::Separate {
            // This server's catalog has edits that the other cluster has never seen, so that
            // cluster may lack these systems. Step 3 adds them to the entry again.
            entry.remove("systems");
        }

        let joiner = Joiner::new(&cx.config, &entry, cx.rng.random());
        // Once this server is admitted, the members send it entries of their catalog. With a
        // separate history, those must not be merged into the present catalog, so the exchange
        // stops.
        self.joins.rejoin.has_yielded = self.history() == History::Separate;
        let attempt = Attempt { joiner, member, retry_at: None, expires: cx.now };
        self.joins.rejoin.attempt.insert(attempt).send_request(cx);
    }

    /// Repeats the request, if that is due.
    pub(crate) fn poll_rejoin(&mut self, cx: &mut Ctx) {
        let Some(attempt) = &mut self.joins.rejoin.attempt else { return };
        match attempt.retry_at {
            Some(at) if at <= cx.now => attempt.send_request(cx),
            Some(at) => cx.timers.set_earlier(NodeTimer::Discovery, at),
            None => {}
        }
    }

    /// Handles a frame of the join protocol, if it answers this server's attempt.
    pub(crate) fn on_rejoin_response(&mut self, base: &mut LowerLayers, frame: &[u8]) {
        let (cx, rejoin) = (&mut base.cx, &mut self.joins.rejoin);
        let Some(attempt) = &mut rejoin.attempt else { return };
        let Ok(step) = attempt.joiner.answer(frame) else { return };

        match step {
            JoinStep::Ask => attempt.send_request(cx),
            JoinStep::Wait => {
                attempt.retry_at = Some(cx.now + POLL_INTERVAL);
                self.poll_rejoin(cx);
            }
            JoinStep::Refused { why, .. } => {
                let from = attempt.member.to_string();
                rejoin.attempt = None;
                if rejoin.last_refusal.as_ref() != Some(&why) {
                    rejoin.last_refusal = Some(why.clone());
                    let by = format!("server {}", cx.config.my().id);
                    cx.event(Event::Asked { by, from, what: "join".into(), result: Err(why) });
                }
            }
            JoinStep::Joined(catalog) => {
                rejoin.attempt = None;
                rejoin.fetched = Some(catalog);
                self.write_next(base);
            }
        }
    }

    /// Begins to write the fetched catalog, if there is one and the disk is free.
    pub(in crate::node::replica) fn store_fetched_catalog(&mut self, cx: &mut Ctx) {
        let history = self.history();
        let replica = &mut self.replica;
        if replica.store.is_writing() {
            return;
        }
        let Some(mut catalog) = self.joins.rejoin.fetched.take() else { return };

        catalog.set_file(catalog.file().localized(&replica.local));
        // This adds this server's own systems and items (step 3), except for the systems that would
        // make the config invalid (`left_out`).
        let left_out = catalog.carry_over(&replica.catalog, history, &replica.local);

        // This server may have been removed again while it fetched the catalog. The catalog is then
        // dropped, and a later call of `rejoin` starts over.
        let config = catalog::config(&catalog, &replica.local);
        if !config.is_ok_and(|config| config.me < config.servers.len()) {
            return;
        }
        if !left_out.is_empty() {
            cx.emit(Alert::SystemsNotMerged { systems: left_out });
        }

        let batch = WriteBatch { replacement: Some(catalog), ..WriteBatch::default() };
        cx.emit(replica.store.begin(batch, &replica.catalog));
    }

    /// Goes on with a catalog that has replaced the former one on the disk.
    pub(in crate::node::replica) fn switch_catalog(
        &mut self,
        base: &mut LowerLayers,
        catalog: Catalog,
    ) -> WrittenBatch {
        let fresh = Replica::new(catalog, self.replica.local.clone(), self.replica.generation);
        let former = std::mem::replace(&mut self.replica, fresh);
        // The new replica forgets how far the former catalog was exchanged with others. It keeps
        // what does not depend on the catalog: the counter of ids, the means to check edits, the
        // requests and reloads that still wait, and the state of the agreement on the voters.
        let replica = &mut self.replica;
        replica.store = former.store.successor();
        replica.retained_privileges = former.retained_privileges;
        replica.validator = former.validator;
        replica.queued.requests = former.queued.requests;
        replica.file_merges.keep_reloads_of(former.file_merges);
        replica.agreement = former.agreement;
        // Entries that were fetched from other servers went into the former catalog, so those
        // fetches no longer count.
        replica.agreement.finished_pull_start.clear();
        // The new catalog becomes the running config at once, and its digest goes to the members.
        replica.applier.request(ApplyUrgency::Immediate);
        replica.peers = PeerCatalogs::unannounced(base.cx.now);

        let count = replica.catalog.count();
        self.joins.rejoin = Rejoin::default();
        base.members.forget_removal(&mut base.cx);

        // These edits were sent out from the former catalog, and still wait for acknowledgements.
        // The new replica does not track them, so their requesters get an answer now.
        for waiter in former.pushes.into_waiters() {
            let progress = format!(
                "{}, but this server had to rejoin its cluster; check the config, and repeat the edit \
                 if it is missing",
                waiter.description
            );
            self.answer_unconfirmed(base, waiter.requester, progress);
        }
        WrittenBatch { count, apply_now: true, ..WrittenBatch::default() }
    }
}

impl Replica {
    fn is_storing_fetched_catalog(&self) -> bool {
        self.store.batch().is_some_and(|batch| batch.replacement.is_some())
    }
}
