//! Takes a running server back into a cluster that does not count it as a member, or whose members
//! it does not know. The node does not stop for that, and holds no lease meanwhile.
//!
//! Every way back is an *errand*: one attempt in the join protocol, at one member. What the server
//! has learned decides which:
//!
//! | what it has learned | errand | its catalog afterwards |
//! | --- | --- | --- |
//! | its cluster has *yielded* to another one (V18) | `Rejoin` | the member's, with its own edits carried over |
//! | a cluster with `forget_after`, which it has joined, does not know it | `Rejoin` | the same |
//! | `forget_after` has removed it, though its file lists it | `Enter` | its own |
//! | its join was lost, or only its own file names it | `Enter` | its own |
//! | an unknown sender has the cluster's key | `Fetch` | both merged, if they name both servers |
//! | an operator has removed it | none | its own |
//!
//! ```text
//!  member ── note_yielded ──▶ yielded ── Rejoin, note_founding or trust_own_catalog ──▶ member
//! ```
//!
//! Only the reply to a greeting (`node::discovery`) begins a `Rejoin`, because only that shows
//! whether the member belongs to the same founding. A failed errand is not repeated here: the next
//! greeting, removal query or datagram begins another.

mod absence;
mod errands;
mod merge;
mod replace;

use std::net::SocketAddr;

use serde_json::{Map, Value};

pub(super) use self::absence::WithheldRemoval;
use self::errands::{Errand, Errands, Outcome};
use self::merge::MergeState;
use crate::base::event::{Event, JOIN_ACTION};
use crate::base::time::Time;
use crate::catalog::{Catalog, History};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

#[derive(Default)]
pub(super) struct Readmission {
    standing: Standing,
    errands: Errands,
    /// The catalog that a `Rejoin` has brought, while it waits for the disk.
    replacement: Option<Box<Catalog>>,
    merges: MergeState,
    /// The reason of the last refusal, so that a repeated one is reported only once.
    last_refusal: Option<String>,
}

/// The cluster to which this server's catalog belongs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Standing {
    /// Its own cluster, though the catalog may be behind.
    #[default]
    Member,
    /// A cluster that has yielded, with the id of its founding if that has ended. Such a
    /// catalog is exchanged with nobody.
    Yielded { founding: Option<u64> },
}

impl Readmission {
    pub(super) fn due(&self) -> Option<Time> {
        self.errands.due()
    }

    pub(super) fn poll(&mut self, cx: &mut Ctx) {
        self.errands.repeat_due_requests(cx);
    }

    /// Takes the present catalog for the cluster's.
    fn end(&mut self) {
        self.standing = Standing::Member;
        self.errands.cancel_entering();
        self.replacement = None;
        self.last_refusal = None;
    }
}

impl ReplicaManager {
    /// Records that this server's cluster has yielded to another one.
    ///
    /// A server that its own file lists as a member keeps its catalog, because only an operator can
    /// say where it belongs.
    pub(crate) fn note_yielded(&mut self, own_founding: Option<u64>) {
        if !self.has_yielded() && self.replica.local.joins {
            self.readmission.standing = Standing::Yielded { founding: own_founding };
        }
    }

    /// Takes the founding of the voter set that this server has just adopted. If that is the
    /// founding which had yielded, the catalog belongs to the cluster again. Without this, all
    /// members could be waiting to rejoin, and none could admit another.
    pub(crate) fn note_founding(&mut self, founding: u64) {
        if self.readmission.standing == (Standing::Yielded { founding: Some(founding) }) {
            self.readmission.end();
        }
    }

    /// Declares that this catalog lacks nothing, because this server founds the cluster anew as its
    /// only voter.
    pub(crate) fn trust_own_catalog(&mut self, base: &mut LowerLayers) {
        self.readmission.end();
        self.replica.withheld_removal = None;
        self.replica.set_complete(true);
        self.write_next(base);
    }

    pub(crate) const fn has_yielded(&self) -> bool {
        matches!(self.readmission.standing, Standing::Yielded { .. })
    }

    const fn history(&self) -> History {
        if self.has_yielded() { History::Separate } else { History::Shared }
    }

    /// Returns whether this node exchanges catalog entries at all.
    pub(crate) const fn shares_catalog(&self) -> bool {
        self.has_catalog && !self.has_yielded()
    }

    /// Returns whether this node exchanges catalog entries with a server. It does not with one of
    /// another founding whose catalog comes by a `Rejoin`: a member of the library, or one of this
    /// node's former cluster, which the config keeps for a while as `retired`.
    pub(crate) fn shares_catalog_with(&self, base: &LowerLayers, server: usize) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let would_rejoin = self.library_settings().is_some() || cx.config.servers[server].retired;
        self.shares_catalog() && !(would_rejoin && members.has_other_founding(cx, server))
    }

    /// Returns whether this server takes the catalog of a cluster that does not know it, without an
    /// operator.
    pub(crate) fn may_rejoin(&self, cx: &Ctx) -> bool {
        self.has_yielded() || (self.replica.local.joins && cx.config.forget_after.is_some())
    }

    /// Asks the member at an address to admit this server, and for its catalog.
    pub(crate) fn rejoin(&mut self, cx: &mut Ctx, member: SocketAddr) {
        let Some(mut entry) = self.own_entry(cx) else { return };
        if self.has_yielded() {
            // The other cluster may lack these systems. They are carried over with the items.
            entry.remove("systems");
        }
        self.ask_to_enter(cx, member, Errand::Rejoin, &entry);
    }

    /// Begins a `Rejoin` or an `Enter`, unless one is under way.
    fn ask_to_enter(&mut self, cx: &mut Ctx, member: SocketAddr, errand: Errand, entry: &Map<String, Value>) {
        let Readmission { errands, replacement, .. } = &mut self.readmission;
        let is_replacing = replacement.is_some() || self.replica.is_storing_replacement();
        if !is_replacing && !errands.is_entering(cx.now) {
            errands.begin(cx, member, errand, entry);
        }
    }

    /// Handles a frame of the join protocol, if it answers an errand.
    pub(crate) fn on_errand_response(&mut self, base: &mut LowerLayers, frame: &[u8]) {
        match self.readmission.errands.on_response(&mut base.cx, frame) {
            None => return,
            Some(Outcome::UnderWay) => {}
            Some(Outcome::Refused { by, why }) => self.report_refusal(&mut base.cx, by, why),
            Some(Outcome::Entered) => base.members.forget_removal(&mut base.cx),
            Some(Outcome::Rejoined(catalog)) => {
                self.readmission.replacement = Some(catalog);
                self.write_next(base);
            }
            Some(Outcome::Fetched { from, sender, catalog }) => self.on_fetched(base, from, sender, &catalog),
        }
        self.schedule_catalog_timer(base);
    }

    fn report_refusal(&mut self, cx: &mut Ctx, member: SocketAddr, why: String) {
        if self.readmission.last_refusal.replace(why.clone()).as_ref() != Some(&why) {
            let by = format!("server {}", cx.config.my().id);
            cx.event(Event::Asked {
                by,
                from: member.to_string(),
                what: JOIN_ACTION.into(),
                result: Err(why),
            });
        }
    }
}
