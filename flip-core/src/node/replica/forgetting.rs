//! Removes members that have stayed away for `forget_after` (rule V14), and lets them join again.
//!
//! The removal is an ordinary one, but for the writer in its stamp. So it loses against a concurrent
//! edit, and a server that returns just in time to get it can tell it from an operator's.

use std::time::Duration;

use serde_json::{Map, Value};

use crate::base::event::Event;
use crate::base::voter_set::VoterSet;
use crate::catalog::CatalogKey;
use crate::config::{self, VOTES};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{EditRequest, ReplicaManager, RequestedChange};
use crate::report::hint::join_names;
use crate::wire::voters::AGREEMENT_VERSION;

/// The writer in the stamp of a removal by `forget_after`.
pub(super) const AUTOMATIC_WRITER: u16 = 0;
/// The requester of such a removal, whose answer is logged.
pub(super) const FORGET_REQUESTER: u64 = u64::MAX - 1;

impl ReplicaManager {
    /// Removes the members that are overdue, unless they have a seat, a promise or an unclean item.
    pub(crate) fn forget_members(&mut self, base: &mut LowerLayers, set: &VoterSet, forget_after: Duration) {
        let LowerLayers { cx, members, gossip, leases } = &*base;
        let Some(replica) = &mut self.replica else { return };
        let may_go = |server: &usize| {
            let spec = &cx.config.servers[*server];
            members.is_overdue(cx, *server)
                && !(spec.retired || set.involves(&spec.id) || leases.has_promised_to(*server, cx.now))
                && !gossip.has_unclean_item(cx, *server)
        };
        let ids: Vec<_> =
            cx.others().filter(may_go).map(|server| cx.config.servers[server].id.clone()).collect();
        let is_idle = !replica.is_busy() && !replica.apply_pending && replica.write_error.is_none();
        if !ids.is_empty() && is_idle && replica.catalog.is_complete() {
            let request = EditRequest::internal(RequestedChange::Forget(ids, forget_after), cx.now);
            replica.queued.requests.push_back(EditRequest { requester: FORGET_REQUESTER, ..request });
            self.write_next(base);
        }
    }

    /// Returns whether `forget_after` may have removed this server. Only its tombstone proves that an
    /// operator has, and the others purge that after a while.
    pub(crate) fn is_forgotten(&self) -> bool {
        let Some(replica) = &self.replica else { return false };
        match replica.catalog.get(&CatalogKey::Server(replica.local.id.clone())) {
            Some(record) => record.value.is_none() && record.stamp.writer == AUTOMATIC_WRITER,
            None => replica.local.joins && self.adoption.wanted.forget_after.is_some(),
        }
    }

    /// Returns the entry with which this server joins again after its removal; none if it has to wait
    /// for an operator.
    pub(crate) fn rejoin_entry(&self, cx: &Ctx) -> Option<String> {
        let replica =
            self.replica.as_ref().filter(|it| it.local.joins && cx.config.forget_after.is_some())?;
        let (id, here) = (&replica.local.id, cx.local_addr());
        let entry = replica.catalog.value(&CatalogKey::Server(id.clone()))?;
        let mut entry: Map<String, Value> = serde_json::from_str(&entry).ok()?;
        entry.extend([("ip".into(), here.ip().to_string().into()), ("port".into(), here.port().into())]);
        let goal = cx.voting.set().and_then(|set| self.voter_goal(set.founding.id));
        entry.extend(goal.filter(|goal| !goal.allows(id)).map(|_| (VOTES.into(), false.into())));
        Some(Value::Object(entry).to_string())
    }
}

pub(super) fn log_removal(cx: &mut Ctx, result: Result<String, String>) {
    let (by, from) = (format!("server {}", cx.config.my().id), cx.local_addr().to_string());
    cx.event(Event::Asked { by, from, what: "forget".into(), result });
}

/// Returns why a file cannot set `forget_after`; none if it can. An older release refuses the key.
pub(super) fn key_unsupported(base: &LowerLayers, change: &RequestedChange) -> Option<String> {
    let RequestedChange::File(text, _) = change else { return None };
    config::to_json(text)?.get("forget_after")?;
    let is_older = |server: &usize| base.members.answers_below_version(*server, AGREEMENT_VERSION);
    let older: Vec<_> = base.cx.others().filter(is_older).collect();
    let ids = (!older.is_empty()).then(|| join_names(&base.cx.ids(&older)))?;
    Some(format!(
        "nothing was changed: `forget_after` requires a newer release on {ids}; upgrade flip there first"
    ))
}
