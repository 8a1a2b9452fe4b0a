//! Edits of the catalog. They are applied together, refused one by one, and acknowledged once a
//! majority of the voters has stored them.
//!
//! Queued requests form a *batch*, which is one write to the local disk. Its entries then go to the other
//! servers as a *push*, repeated until they acknowledge it. A *waiter* is a requester that awaits that.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::{ServerHash, ShortId};
use crate::base::voter_set::VoterSet;
use crate::base::{limits, quorum};
use crate::catalog::balance::is_balanced_in_rounds;
use crate::catalog::homes::Receivers;
use crate::catalog::{
    self, CatalogEntry, CatalogKey, CatalogTransaction, ComposedConfig, Edit, EntryWarning, FileLayer,
    FileRefusal, HomeKey, LamportStamp, LocalSettings, ReplaceWarning, ResolvedScript, VoterSnapshot, homes,
};
use crate::config::{Config, ConfigSource, Severity, System};
use crate::interface::{CommandFailure, FailureKind};
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::items::failback::StayUpdate;
use crate::node::items::host_items::abbreviated_list;
use crate::node::replica::exchange::is_spread_by_rumor;
use crate::node::replica::{
    EditRequest, EditWaiter, EntryPush, MAX_PUSH_ATTEMPTS, PUSH_BACKOFF, QueuedChanges, Replica,
    ReplicaManager, RequestedChange, WriteBatch, WrittenBatch, agreement, join, lookups, older_members,
    voter_edits,
};
use crate::report::hint::join_first_names;
use crate::wire::message::{EntriesAck, EntriesPush, Message};
use crate::wire::voters::VoterMessage;

/// Results by requester.
type EditResults = Vec<(u64, Result<String, String>)>;

/// An upper bound for the average number of edits in a cluster per increment of a generation.
const MAX_EDITS_PER_GENERATION: u64 = 1_000;

/// How often a push goes to all servers of a large cluster. After that it goes only to the voters.
const MAX_BROADCAST_ATTEMPTS: u32 = 2;

/// How much longer the receivers of a long push get for each entry, before it is repeated.
const PER_ENTRY_PUSH_BACKOFF: Duration = Duration::from_micros(100);

/// Number of warnings in the answer to a change.
const MAX_WARNINGS: usize = 3;

/// The config file and the local settings that the requests of a batch have staged.
#[derive(Clone, Default)]
pub(crate) struct StagedFile {
    file: Option<FileLayer>,
    /// A file that became an edit.
    pub(super) merged: Option<FileLayer>,
    pub(super) local: Option<LocalSettings>,
}

impl ReplicaManager {
    /// Queues the edits or the config file of a command, or refuses them. With `force`, it does not
    /// wait for unreachable servers.
    pub(crate) fn on_edit_command(&mut self, base: &mut LowerLayers, requester: u64, command: &Command) {
        match self.queue_edit(base, requester, command) {
            Ok(()) => self.write_next(base),
            Err(why) => self.answer_edit(base, requester, Err(why)),
        }
    }

    fn queue_edit(
        &mut self,
        base: &LowerLayers,
        requester: u64,
        command: &Command,
    ) -> Result<(), CommandFailure> {
        let (command, force) = command.split_force();
        if !(join::is_join(requester) && join::needs_successor(base)) {
            refuse_if_leaving(base)?;
        }
        self.check_editable(force)?;

        let (change, local, timeout) = match command {
            Command::Edit { edits, .. } if edits.len() > limits::MAX_EDITS_PER_COMMAND => {
                let max = limits::MAX_EDITS_PER_COMMAND;
                return Err(
                    format!("too many edits in one request: {}, the limit is {max}", edits.len()).into()
                );
            }
            Command::Edit { edits, local, timeout, .. } => {
                (RequestedChange::Edits(edits.clone()), *local, *timeout)
            }
            Command::File { text, scripts } => {
                (RequestedChange::File(text.clone(), scripts.clone()), true, limits::PROPOSAL_TTL)
            }
            _ => return Ok(()),
        };
        let deadline = base.cx.now + timeout;
        let request = EditRequest { requester, change, local, force, deadline, voters_agreed: false };
        let request = self.check_supported(base, request)?;
        if let Some(replica) = &mut self.replica {
            replica.queued.requests.push_back(request);
        }
        Ok(())
    }

    /// Returns the replica, unless it takes no change now.
    pub(super) fn check_editable(&mut self, force: bool) -> Result<&Replica, CommandFailure> {
        let is_replaced = self.is_replaced();
        let Some(replica) = &mut self.replica else {
            return Err(
                "this server does not support runtime changes; edit its config file and restart it".into()
            );
        };
        if is_replaced {
            return Err("this server is joining another cluster; try again in a moment".into());
        }
        // A server without others is a majority by itself.
        if self.adoption.wanted.servers.len() == 1 {
            replica.set_complete(true);
        }
        // With an incomplete catalog, the next stamp may be below the floor of the others, which
        // would take the new entry for a removed one.
        if !replica.catalog.is_complete() && !force {
            let why = if replica.local.library.is_some() {
                "this member still waits for the cluster's state from the others; if they are gone for good, \
                 call `Cluster::force_quorum`"
            } else {
                "this server still waits for the cluster's config from the others; try again when one of them \
                 is up, or ask another server. If they are gone for good, use --force"
            };
            return Err(CommandFailure::new(FailureKind::CatalogIncomplete, why));
        }
        if replica.queued.requests.len() + replica.pushes.len() >= limits::MAX_PENDING_EDITS {
            return Err("too many changes are waiting to be saved; try again later".into());
        }
        Ok(replica)
    }

    /// Passes a request on, unless the release of some member cannot read it.
    pub(super) fn check_supported(
        &self,
        base: &LowerLayers,
        request: EditRequest,
    ) -> Result<EditRequest, CommandFailure> {
        let unsupported = lookups::dns_unsupported(base, &self.adoption.wanted, &request.change);
        match unsupported.or_else(|| older_members::key_unsupported(base, &request.change)) {
            Some(why) if !request.force => Err(why.into()),
            _ => Ok(request),
        }
    }

    /// Writes into the catalog where items stay.
    pub(crate) fn record_stays(&mut self, base: &mut LowerLayers, stays: &[StayUpdate]) {
        let named = |(at, server): &StayUpdate| {
            let system = &base.cx.config.systems[at.system];
            let server = server.map(|server| base.cx.config.servers[server].id.clone());
            (system.name.clone(), system.items[at.item].name.clone(), server)
        };
        let change = RequestedChange::Stays(stays.iter().map(named).collect());
        let Some(replica) = self.replica.as_mut().filter(|replica| replica.catalog.is_complete()) else {
            return;
        };
        replica.queued.requests.push_back(EditRequest::internal(change, base.cx.now));
        self.write_next(base);
    }

    /// Acknowledges pushes whose entries are on this disk.
    ///
    /// A server that lost its catalog acknowledges nothing before it has everything again that it
    /// may have acknowledged earlier. Otherwise, a majority with it could contradict an earlier
    /// one. The others send their entries again.
    pub(crate) fn acknowledge(&mut self, base: &mut LowerLayers, acks: Vec<(ServerHash, u64)>, count: u64) {
        let Some(replica) = self.replica.as_ref().filter(|replica| replica.catalog.is_complete()) else {
            return;
        };
        let runs = replica.config_error.is_none();
        for (server, push) in acks {
            if let Some(server) = base.cx.server_with(server) {
                let ack = EntriesAck { push, count, beaten: false, runs };
                match base.cx.voting.set().map(VoterSet::id) {
                    Some(set) => base.cx.send_to_voter(server, &VoterMessage::Ack(set, ack)),
                    None => base.cx.send(server, &Message::Kept(ack)),
                }
            }
        }
    }

    /// Sends entries that this node made and stored to all servers that are up. Answers the
    /// requesters that wait only for the local disk.
    pub(crate) fn push_own_entries(&mut self, base: &mut LowerLayers, written: WrittenBatch) {
        let WrittenBatch { own_entries: own, waiters, former_voters, .. } = written;
        let (local, waiters): (Vec<_>, Vec<_>) = waiters.into_iter().partition(|waiter| waiter.local);
        // Without entries, only the file changed, and the description says where it applies.
        let suffix = if own.is_empty() { "" } else { " (saved on this server; replicating to the others)" };
        for waiter in local {
            self.answer_edit(base, waiter.requester, Ok(waiter.description + suffix));
        }
        if own.is_empty() {
            for waiter in waiters {
                self.answer_edit(base, waiter.requester, Ok(waiter.description + " (nothing changed)"));
            }
            return;
        }
        let Some(replica) = &mut self.replica else { return };
        let id = replica.next_id;
        replica.next_id += 1;
        let push = EntryPush {
            entries: own,
            acked_by: BTreeSet::from([base.cx.own_hash()]),
            not_applied_by: BTreeSet::new(),
            former_voters,
            waiters,
            attempts: 0,
            retransmit_at: base.cx.now,
        };
        debug_assert!(!replica.pushes.contains_key(&id), "push {id} must have an id of its own");
        replica.pushes.insert(id, push);
        self.check_push(base, id);
        self.retransmit_pushes(base);
        self.schedule_catalog_timer(base);
    }

    /// Sends pushes that are due again, and answers requesters whose deadline has passed.
    pub(crate) fn retransmit_pushes(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        let (mut due, mut late) = (Vec::new(), Vec::new());
        for (id, push) in &mut replica.pushes {
            if push.waiters.iter().any(|waiter| waiter.deadline <= base.cx.now) {
                late.push(*id);
            }
            if push.attempts < MAX_PUSH_ATTEMPTS && push.retransmit_at <= base.cx.now {
                push.attempts += 1;
                push.retransmit_at = base.cx.now + push_backoff(base, push);
                due.push(*id);
            }
        }
        for id in late {
            self.expire_waiters(base, id);
        }
        for id in due {
            self.send_push(base, id);
            self.check_push(base, id);
        }
        let Some(replica) = &mut self.replica else { return };
        replica.pushes.retain(|_, push| push.attempts < MAX_PUSH_ATTEMPTS || !push.waiters.is_empty());
    }

    /// Sends a push to the servers that are up and have not stored it.
    pub(crate) fn send_push(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.as_ref().and_then(|replica| replica.pushes.get(&id)) else { return };
        let mut missing = base.members.up_others(&base.cx);
        missing.retain(|server| !push.acked_by.contains(&base.cx.hash_of(*server)));
        let is_repeated = base.cx.is_large_cluster() && push.attempts > MAX_BROADCAST_ATTEMPTS;
        if is_repeated || is_spread_by_rumor(&base.cx, push.entries.len()) {
            // The others fetch what they lack, once a digest shows that.
            missing.retain(|server| base.cx.config.voters.contains(server) || base.cx.grants_leases(*server));
        }

        let entries = push.entries.clone();
        let size: usize = entries.iter().map(catalog::disk::size_of_entry).sum();
        if size > limits::MAX_CATALOG_DATAGRAM_LEN {
            for server in missing {
                self.push_by_stream(base, server, id, &entries);
            }
            return;
        }
        let message = Message::Entries(EntriesPush { push: id, entries });
        for server in missing {
            base.cx.send(server, &message);
        }
    }

    /// Returns how many voters have stored a push, and how many have to.
    pub(crate) fn ack_counts(&self, base: &LowerLayers, push: &EntryPush) -> (usize, usize) {
        let voters = base.cx.config.voters.iter().map(|voter| base.cx.hash_of(*voter));
        let acks = voters.filter(|voter| push.acked_by.contains(voter)).count();
        let needed = quorum::majority(base.cx.config.voters.len());
        // A majority of the previous voters has to store it as well.
        let missing = push.former_voters.as_ref().map_or(0, |former| {
            let acks = former.iter().filter(|voter| push.acked_by.contains(voter)).count();
            quorum::majority(former.len()).saturating_sub(acks)
        });
        let has_acked = |server| push.acked_by.contains(&base.cx.hash_of(server));
        (acks, needed.max(acks + missing.max(base.cx.voting.former_missing(has_acked))))
    }

    /// Answers the requesters of a push if enough voters have stored it.
    pub(crate) fn check_push(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.as_ref().and_then(|replica| replica.pushes.get(&id)) else { return };
        // An older server may be unable to apply it, and only its acknowledgement shows that.
        let mut older = base.members.up_others(&base.cx);
        older.retain(|server| base.members.may_lack_catalog_features(*server));
        let has_answered = |server: &usize| push.acked_by.contains(&base.cx.hash_of(*server));
        if push.attempts <= 1 && !older.iter().all(has_answered) {
            return;
        }
        let (acks, needed) = self.ack_counts(base, push);
        let acked_by_all = push.acked_by.len() >= self.adoption.wanted.servers.len();
        let voters = base.cx.config.voters.len();
        let Some(replica) = &mut self.replica else { return };
        let Some(push) = replica.pushes.get_mut(&id) else { return };
        let enough = acks >= needed;
        let waiters = if enough { std::mem::take(&mut push.waiters) } else { Vec::new() };
        // A removed voter may have to store it as well, and the requesters wait for that.
        let is_done = acked_by_all && push.waiters.is_empty();
        let not_applied: Vec<_> =
            push.not_applied_by.iter().filter_map(|server| base.cx.server_with(*server)).collect();
        let is_freeze =
            |(key, record): &CatalogEntry| key.as_home() == Some(HomeKey::Freeze) && record.value.is_some();
        let freezes = push.entries.iter().any(is_freeze);
        let changes_voters =
            base.cx.voting.set().is_some() && push.entries.iter().any(agreement::concerns_voters);
        if is_done {
            replica.pushes.remove(&id);
        }
        let mut caveats = String::new();
        if !not_applied.is_empty() {
            let ids = base.cx.ids(&not_applied).join(" and ");
            caveats = format!(
                ", but applying it failed on {ids}: the previous config is still active there; see \
                 `flip status`"
            );
        }
        if freezes && !older.is_empty() {
            let older = base.cx.ids(&older).join(", ");
            caveats += &format!(
                "; warning: the older flip release on {older} may still move items despite \
                the freeze"
            );
        }
        for mut waiter in waiters {
            waiter.description += &format!(" (saved on a majority of {voters} voters){caveats}");
            if changes_voters && waiter.requester < join::FIRST_JOIN_REQUESTER {
                self.await_voters(waiter);
            } else {
                self.answer_edit(base, waiter.requester, Ok(waiter.description));
            }
        }
    }

    /// Answers the requesters of a push whose deadline has passed.
    pub(crate) fn expire_waiters(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.as_ref().and_then(|replica| replica.pushes.get(&id)) else { return };
        let (acks, needed) = self.ack_counts(base, push);
        let voters = base.cx.config.voters.len();
        let Some(push) = self.replica.as_mut().and_then(|replica| replica.pushes.get_mut(&id)) else {
            return;
        };
        let late: Vec<_> = push.waiters.extract_if(.., |waiter| waiter.deadline <= base.cx.now).collect();
        for EditWaiter { requester, description, .. } in late {
            let how_far = format!(
                "{description}, but the change is saved on only {acks} of {voters} voters ({needed} are \
                 needed); the other servers will be updated when they reconnect"
            );
            self.answer_late(base, requester, how_far);
        }
    }

    /// Handles a leave message. From a removed server it counts as an acknowledgement: that server
    /// leaves because it has stored its removal, and may exit before it acknowledges.
    pub(crate) fn on_leave(&mut self, base: &mut LowerLayers, server: usize) {
        let Some(replica) = &mut self.replica else { return };
        if !base.cx.config.servers[server].retired {
            return;
        }

        let peer = base.cx.hash_of(server);
        let mut pushes = Vec::new();
        for (id, push) in &mut replica.pushes {
            if push.former_voters.as_ref().is_some_and(|former| former.contains(&peer)) {
                push.acked_by.insert(peer);
                pushes.push(*id);
            }
        }
        for id in pushes {
            self.check_push(base, id);
        }
    }

    /// Handles the acknowledgement of a push.
    pub(crate) fn on_entries_ack(&mut self, base: &mut LowerLayers, server: usize, ack: EntriesAck) {
        let peer = base.cx.hash_of(server);
        let Some(replica) = &mut self.replica else { return };
        let Some(push) = replica.pushes.get_mut(&ack.push) else { return };
        if ack.beaten {
            let waiters = std::mem::take(&mut push.waiters);
            replica.pushes.remove(&ack.push);
            for EditWaiter { requester, description, .. } in waiters {
                let why = "but another server changed the same entry concurrently and overwrote this change; \
                           check the entry and retry";
                let failure = CommandFailure::new(FailureKind::Overwritten, format!("{description}, {why}"));
                self.answer_edit(base, requester, Err(failure));
            }
        } else {
            push.acked_by.insert(peer);
            if !ack.runs {
                push.not_applied_by.insert(peer);
            }
            self.check_push(base, ack.push);
        }
        self.schedule_catalog_timer(base);
    }
}

pub(super) fn refuse_if_leaving(base: &LowerLayers) -> Result<(), CommandFailure> {
    match base.members.leaving {
        Some(_) => Err("this server is shutting down; try another server".into()),
        None => Ok(()),
    }
}

/// Splits the text of a reloaded file into the cluster's part and this server's.
pub(super) fn read_file(
    running: &LocalSettings,
    text: &str,
    scripts: &[ResolvedScript],
) -> Result<(FileLayer, LocalSettings), String> {
    let source = ConfigSource { file: "the config file", text };
    running.clone().with_scripts(scripts.to_vec()).read(&source).map_err(|problems| {
        let errors = problems.iter().filter(|problem| problem.severity == Severity::Error);
        let errors =
            errors.map(|error| format!("line {}, column {}: {}", error.line, error.column, error.message));
        format!("nothing was changed: {}", errors.collect::<Vec<_>>().join("; "))
    })
}

/// Returns the pause after a push was sent. In a large cluster it doubles: an answer is more likely to be
/// late there than lost.
fn push_backoff(base: &LowerLayers, push: &EntryPush) -> Duration {
    let factor = if base.cx.is_large_cluster() { 2 << push.attempts.min(3) } else { push.attempts };

    let entries = push.entries.len();
    let long_entries = if entries > limits::MAX_SMALL_CONFIG_ITEMS { entries as u32 } else { 0 };
    PUSH_BACKOFF * factor + PER_ENTRY_PUSH_BACKOFF * long_entries * base.members.overload_factor(&base.cx)
}

/// Returns a warning if a change leaves more items without any server that may hold them.
fn unplaceable_warning(before: &Config, after: &Config) -> String {
    let (before, after) = (before.unplaceable_items().count(), Vec::from_iter(after.unplaceable_items()));
    if after.len() > before {
        format!("; warning: no server may hold {}", join_first_names(&after))
    } else {
        String::new()
    }
}

/// Refuses a reload that would lose a script that running systems use: their hooks could not run.
fn check_scripts_present(before: &Config, after: &Config) -> Result<(), String> {
    let is_lost = |name: &&String| {
        !before.lua.missing.contains(name)
            && before.systems.iter().any(|system| [&system.alive, &system.down].contains(name))
    };
    match after.lua.missing.iter().find(is_lost) {
        Some(name) => Err(format!(
            "nothing was changed: the script \"{name}\" is missing on this server, but items still use \
             it; restore the script, or use --force"
        )),
        None => Ok(()),
    }
}

impl Replica {
    /// Begins a batch with everything that waits. Returns answers to the requests that are refused.
    pub(crate) fn start_batch(&mut self, running: &Config) -> EditResults {
        debug_assert!(self.storing.is_none(), "only one batch may be written at a time");
        let mut queued = std::mem::take(&mut self.queued);
        let mut answers = EditResults::new();
        let nothing = queued.entries.is_empty() && queued.file.is_none() && queued.requests.is_empty();
        if nothing && queued.homes.is_empty() && !self.completeness_unsaved {
            self.queued.acks = queued.acks;
            self.record_synced_from(queued.synced_from, running);
            return answers;
        }

        let plain_entries = self.take_plain_entries(&mut queued);
        let digest = self.catalog.digest();
        let file_before = self.catalog.file().clone();
        let (count, max_tombstone_count) = self.catalog.counters();
        let mut changes = CatalogTransaction::default();
        let mut batch = WriteBatch {
            id: self.next_id,
            synced_from: queued.synced_from,
            acks: queued.acks,
            saves_completeness: std::mem::take(&mut self.completeness_unsaved),
            ..WriteBatch::default()
        };
        changes.merge_all(&mut self.catalog, &queued.entries, |catalog, changes| match &self.composed {
            Some(composed) => composed.after(catalog, &self.local, changes.keys()).is_ok(),
            None => ComposedConfig::new(catalog, &self.local).is_ok(),
        });
        if let Some((file, sender)) = queued.file
            && self.prefers_file(file.rank(), file.hash)
        {
            self.catalog.set_file_tentatively(file.clone());
            (batch.file, batch.file_sender) = (Some(file), Some(sender));
        }
        let own_start = changes.len();
        // With the lowest writer, a rebalance loses against a concurrent `flip move`.
        let stamp = LamportStamp { writer: 0, ..self.next_stamp(&changes) };
        for (key, value) in queued.homes {
            changes.set(&mut self.catalog, key, value.into(), stamp);
        }
        // After a forced change, the previous voters may be gone for good.
        let forced = queued.requests.iter().any(|request| request.force);
        let mut staged = StagedFile::default();
        // The last composed config may be newer than the one that the node runs.
        let last_composed = self.composed.as_ref().map(|composed| Arc::clone(composed.config()));
        let running = last_composed.as_deref().unwrap_or(running);
        let (accepted, composed) =
            self.apply_requests(queued.requests, &mut changes, &mut staged, running, &mut answers);
        if let Some(composed) = composed {
            batch.former_voters = if forced || self.agreement.founding.is_some() {
                None
            } else {
                voter_edits::former_voters(running, composed.config())
            };
            batch.composed = Some(composed);
        }
        if staged.file.is_some() {
            (batch.file, batch.file_sender) = (staged.file, None);
        }
        batch.local = staged.local;
        batch.merged = staged.merged;
        batch.entries = changes.entries(&self.catalog);
        batch.entries.extend(plain_entries);
        batch.own_entries = changes.entries_since(&self.catalog, own_start);
        let is_own_file = batch.file.is_some() && batch.file_sender.is_none();
        batch.forces_voters =
            forced && (is_own_file || batch.own_entries.iter().any(agreement::concerns_voters));
        changes.rollback_to(&mut self.catalog, 0);
        self.catalog.set_file_tentatively(file_before);
        self.catalog.set_counters(count, max_tombstone_count);
        debug_assert_eq!(self.catalog.digest(), digest, "no change may take effect before it is stored");
        batch.waiters = accepted;
        let is_empty = batch.entries.is_empty()
            && batch.file.is_none()
            && batch.local.is_none()
            && batch.waiters.is_empty()
            && batch.composed.is_none()
            && !batch.saves_completeness;
        if is_empty {
            // Everything was here already.
            self.queued.acks = batch.acks;
            self.record_synced_from(batch.synced_from, running);
            return answers;
        }
        self.next_id += 1;
        self.storing = Some(batch);
        answers
    }

    /// Takes the entries that go to the disk without a tentative merge, which would treble their cost. That
    /// is possible for new items and homes of a long batch in which this node edits nothing.
    fn take_plain_entries(&self, queued: &mut QueuedChanges) -> Vec<CatalogEntry> {
        let has_edits = !queued.requests.is_empty() || !queued.homes.is_empty() || queued.file.is_some();
        if has_edits || queued.entries.len() <= limits::MAX_SMALL_CONFIG_ITEMS {
            return Vec::new();
        }

        let is_plain = |(key, record): &mut CatalogEntry| match key {
            // No patch log belongs to the record that has added an entry.
            CatalogKey::Item(..) => record.born == record.stamp && record.bound.is_none(),
            _ => matches!(key.as_home(), Some(HomeKey::Home { .. })),
        };
        let plain = queued.entries.extract_if(.., is_plain);
        plain.filter(|(key, record)| self.catalog.wants(key, record)).collect()
    }

    /// Applies all requests, and composes one config from the result. If that is invalid or changes
    /// the voters, tries each request alone. Returns the accepted ones, and the config.
    fn apply_requests(
        &mut self,
        requests: VecDeque<EditRequest>,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
        running: &Config,
        answers: &mut EditResults,
    ) -> (Vec<EditWaiter>, Option<ComposedConfig>) {
        let first = changes.len();
        let one_by_one = requests.len() <= 1 || requests.iter().any(|request| request.change.is_file());
        let mut accepted = Vec::new();
        if !one_by_one {
            let mut refused = EditResults::new();
            for request in &requests {
                let start = changes.len();
                match self.apply_request(request, changes, staged) {
                    Ok(description) => accepted.push(request.waiter(description)),
                    Err(why) => {
                        changes.rollback_to(&mut self.catalog, start);
                        refused.push((request.requester, Err(why)));
                    }
                }
            }
            // Changes of the voters are tried one by one.
            if !self.agreement.is_unfounded
                && let Ok(tentative) = self.compose_tentative(changes, first, staged, running)
                && voter_edits::changed_voters(running, tentative.config()).is_empty()
                && self.restart_warning(running, tentative.config()).is_empty()
                && unplaceable_warning(running, tentative.config()).is_empty()
                && self.warnings(changes, first, &tentative).is_empty()
                && self.validate_systems(running, tentative.config()).is_ok()
            {
                answers.append(&mut refused);
                return (accepted, Some(tentative));
            }
            changes.rollback_to(&mut self.catalog, first);
            accepted.clear();
        }
        let mut composed: Option<ComposedConfig> = None;
        for request in requests {
            let start = changes.len();
            let staged_before = staged.clone();
            let file_before = self.catalog.file().clone();
            let result = self.apply_request(&request, changes, staged).and_then(|description| {
                let present = composed.as_ref().map_or(running, |composed| composed.config());
                let tentative = self.compose_tentative(changes, start, staged, present);
                let tentative = tentative.map_err(|why| match request.change {
                    RequestedChange::Merge(_) => {
                        format!("nothing was changed: {}", FileRefusal::Conflict(why))
                    }
                    _ => why,
                })?;
                match request.change {
                    RequestedChange::Edits(_) if !request.force => {
                        self.check_privileges(present, tentative.config())?
                    }
                    RequestedChange::File(..) | RequestedChange::Merge(_) if !request.force => {
                        check_scripts_present(present, tentative.config())?
                    }
                    RequestedChange::Edits(_)
                    | RequestedChange::File(..)
                    | RequestedChange::Merge(_)
                    | RequestedChange::Stays(_)
                    | RequestedChange::Voters(_)
                    | RequestedChange::Forget(..) => {}
                }
                if !request.force {
                    self.validate_systems(present, tentative.config())?;
                }
                let needs_consent = self.needs_voter_consent(running, tentative.config(), &request)?;
                let description = description + &self.restart_warning(present, tentative.config());
                let description = description + &unplaceable_warning(present, tentative.config());
                Ok((description, tentative, needs_consent))
            });
            if !matches!(result, Ok((_, _, false))) {
                changes.rollback_to(&mut self.catalog, start);
                self.catalog.set_file_tentatively(file_before);
                *staged = staged_before;
            }
            match result {
                Ok((_, _, true)) => self.voter_changes.start_proposal(request),
                Ok((description, tentative, false)) => {
                    let warnings = self.warnings(changes, start, &tentative);
                    // Voters that agree on their set may choose others than the list has.
                    let new_voters = match self.agreement.founding {
                        None => voter_edits::describe_new_voters(running, tentative.config()),
                        Some(_) => String::new(),
                    };
                    let description = description + &new_voters + &warnings;
                    composed = Some(tentative);

                    // A file without news leaves no majority to wait for.
                    let mut waiter = request.waiter(description);
                    waiter.local |= request.change.is_file() && changes.len() == start;
                    accepted.push(waiter);
                }
                Err(why) => answers.push((request.requester, Err(why))),
            }
        }
        (accepted, composed)
    }

    /// Applies one request to the tentative catalog, and describes it for the operator.
    fn apply_request(
        &mut self,
        request: &EditRequest,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        match &request.change {
            RequestedChange::Edits(edits) => {
                let is_join = request.requester >= join::FIRST_JOIN_REQUESTER;
                let forgets = self.composed.as_ref().is_some_and(|it| it.config().forget_after.is_some());

                for edit in edits {
                    let mut stamp = self.next_stamp(changes);
                    if is_join && forgets && matches!(edit, Edit::RemoveServer { .. }) {
                        // It has only lost its address to the joining server, and may return at another one.
                        stamp.writer = catalog::AUTOMATIC_WRITER;
                    }
                    let desired = self.agreement.founding.as_ref().zip(self.catalog.vote_in(edit));
                    changes.apply(&mut self.catalog, edit, stamp)?;
                    if let Some(((founding, _), (id, votes))) = desired {
                        changes.set_desired_vote(&mut self.catalog, id, votes, *founding, stamp);
                    }
                }
                Ok(match &edits[..] {
                    [edit @ Edit::SetServer { id, .. }] if self.catalog.promises_vote(id) => {
                        format!("{}; it becomes a voter once it is running", edit.describe_done())
                    }
                    [edit, notes @ ..] if notes.iter().all(|note| matches!(note, Edit::SetNote { .. })) => {
                        edit.describe_done()
                    }
                    // The others only prepare this one.
                    [before @ .., edit @ Edit::SetItem { .. }]
                        if !before.iter().any(|edit| matches!(edit, Edit::SetItem { .. })) =>
                    {
                        edit.describe_done()
                    }
                    more => format!("{} changes made", more.len()),
                })
            }
            RequestedChange::Stays(stays) => {
                for (system, item, server) in stays {
                    let stamp = self.next_stamp(changes);
                    changes.stay(&mut self.catalog, (system, item), server.as_deref(), stamp);
                }
                Ok(String::new())
            }
            RequestedChange::Voters(voters) => {
                let stamp = self.next_stamp(changes);
                changes.copy_voters(&mut self.catalog, voters, stamp);
                Ok(String::new())
            }
            RequestedChange::Forget(ids, after) => {
                let stamp = LamportStamp { writer: catalog::AUTOMATIC_WRITER, ..self.next_stamp(changes) };
                let removals: Vec<_> = ids.iter().map(|id| Edit::RemoveServer { id: id.clone() }).collect();
                changes.apply_removals(&mut self.catalog, &removals, stamp)?;
                Ok(format!(
                    "removed {}: stopped or down for more than {after:?} (forget_after)",
                    ids.join(", ")
                ))
            }
            RequestedChange::Merge(merge) => self.apply_merge(merge, changes, staged),
            RequestedChange::File(text, scripts) => {
                let snapshot = VoterSnapshot::of(&self.catalog);
                let description = self.apply_file(text, scripts, staged)?;
                let stamp = self.next_stamp(changes);
                changes.preserve_voters(&mut self.catalog, &snapshot, stamp);
                let own = changes.len();
                let cleaned =
                    changes.remove_dangling_references(&mut self.catalog, snapshot.servers(), own, stamp);
                if cleaned.is_empty() {
                    return Ok(description);
                }
                let named: Vec<_> = cleaned.iter().map(ToString::to_string).collect();
                let list = abbreviated_list(&named, MAX_WARNINGS);
                Ok(format!("{description}; removed dangling references from {list}"))
            }
        }
    }

    /// Applies this server's config file: its settings for the cluster, and those for this server.
    /// Returns a description for the operator.
    fn apply_file(
        &mut self,
        text: &str,
        scripts: &[ResolvedScript],
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        let local = staged.local.as_ref().unwrap_or(&self.local).clone().with_scripts(scripts.to_vec());
        let (file, own) = read_file(&local, text, scripts)?;
        let current = self.catalog.file();
        let (version, before) = (file.version, current.version);
        if !file.is_empty() && file.rank() < current.rank() {
            let older = format!("the file has version {version}, but the cluster runs version {before}");
            if local.resolved_scripts() == self.local.resolved_scripts() {
                return Err(format!("nothing was changed: {older}; increase `version` in the config file"));
            }
            // The cluster may wait for a script that is here now, so the scripts are adopted
            // without the file.
            staged.local = Some(local);
            return Ok(format!("the config file is ignored: {older}"));
        }
        let restart_note = own.restart_note();
        let mismatch = own.bootstrap().and_then(|own| own.mismatch(current));
        staged.local = Some(own);
        if let Some(mismatch) = mismatch {
            return Ok(format!("{mismatch}{restart_note}"));
        } else if file.is_empty() {
            return Ok(format!("config file applied; it contains only local settings{restart_note}"));
        }
        if file.hash == current.hash && file.text == current.text {
            return Ok(format!(
                "the local config file is identical to the cluster's config \
                file{restart_note}"
            ));
        }

        let mut description = if version > before {
            format!("version {version} of the config file now applies to the whole cluster{restart_note}")
        } else {
            format!(
                "the config file applies to this server only, because its version is still {version}; \
                 increase `version` to apply the file to all servers{restart_note}"
            )
        };
        for warning in ReplaceWarning::about_commands(&file, &self.catalog) {
            description += &format!("; warning: {}", warning.message);
        }

        self.catalog.set_file_tentatively(file.clone());
        staged.file = Some(file);
        Ok(description)
    }

    /// Returns the short id of this server. It is not the hash of its id if another server has that
    /// one.
    fn own_short_id(&self) -> ShortId {
        let servers = self.composed.as_ref().map(|composed| &composed.config().servers);
        let own = servers.and_then(|servers| Some(servers[servers.with_id(&self.local.id)?].short));
        own.unwrap_or_else(|| ShortId::of(&self.local.id))
    }

    /// Returns the stamp for the next edit of a batch.
    ///
    /// While the others are unreachable, this server may not know their newest stamps: its disk may
    /// be lost or stale. It then uses stamps above any that they can have made, so that its edits
    /// win when they are back. An empty catalog may also be a lost one.
    pub(super) fn next_stamp(&self, changes: &CatalogTransaction) -> LamportStamp {
        let next = self.catalog.next_stamp(self.own_short_id().0);
        let is_up_to_date = self.has_synced && self.catalog.count() > 0;
        let least = if is_up_to_date { 0 } else { self.generation.saturating_mul(MAX_EDITS_PER_GENERATION) };
        LamportStamp { count: next.count.max(least) + changes.len() as u64, ..next }
    }

    /// Formats the new warnings about the entries that were changed after the first `start`
    /// changes.
    fn warnings(&self, changes: &CatalogTransaction, start: usize, composed: &ComposedConfig) -> String {
        let new = self.new_warnings(changes, start, composed);
        new.take(MAX_WARNINGS).map(|warning| format!("; warning: {}", warning.text)).collect()
    }

    fn new_warnings<'c>(
        &'c self,
        changes: &CatalogTransaction,
        start: usize,
        composed: &'c ComposedConfig,
    ) -> impl Iterator<Item = &'c EntryWarning> + use<'c> {
        let known = self.composed.as_ref().map_or(&[][..], ComposedConfig::warnings);
        let mut changed: BTreeSet<CatalogKey> = changes.keys().skip(start).cloned().collect();
        // The voters may seat others than the list has. The answer says so once they have agreed.
        if self.agreement.founding.is_some() {
            changed.remove(&CatalogKey::Cluster);
        }
        let is_new =
            move |warning: &&EntryWarning| changed.contains(&warning.key) && !known.contains(warning);
        composed.warnings().iter().filter(is_new)
    }

    /// Composes a config from the tentative catalog. Adds the homes that keep items from moving
    /// without need. The changes after the first `start` must not add a dangling reference.
    fn compose_tentative(
        &mut self,
        changes: &mut CatalogTransaction,
        start: usize,
        staged: &StagedFile,
        running: &Config,
    ) -> Result<ComposedConfig, String> {
        if staged.local.is_none()
            && let Some(composed) = self.composed.as_ref().filter(|composed| composed.is_current())
            && composed.has_file_of(&self.catalog)
            && changes.keys().all(CatalogKey::is_note)
        {
            return Ok(composed.clone());
        }
        let composed = match (&staged.local, &self.composed) {
            (None, Some(composed)) => composed.after(&self.catalog, &self.local, changes.keys()),
            (local, _) => ComposedConfig::new(&self.catalog, local.as_ref().unwrap_or(&self.local)),
        };
        let mut composed = composed.map_err(|invalid| invalid.to_string())?;
        if staged.file.is_none()
            && staged.merged.is_none()
            && let Some(dangling) =
                self.new_warnings(changes, start, &composed).find(|warning| warning.is_dangling)
        {
            return Err(dangling.text.clone());
        }

        let receivers = |system: &System| match self.has_balancer && is_balanced_in_rounds(system) {
            true => Receivers::Nobody,
            false => Receivers::NewMembers,
        };
        let mut new_homes =
            homes::preserve_homes_with(running, composed.config_mut(), &self.catalog, receivers);
        new_homes.extend(homes::members_notes(running, composed.config(), &self.catalog));
        let stamp = self.next_stamp(changes);
        for (key, home) in new_homes {
            if self.catalog.value(&key).as_deref() != Some(home.as_str()) {
                changes.set(&mut self.catalog, key, home.into(), stamp);
            }
        }
        if running.frozen.is_some() && composed.config().frozen.is_none() {
            changes.forget_stays(&mut self.catalog, composed.config(), stamp);
        }
        Ok(composed)
    }
}
