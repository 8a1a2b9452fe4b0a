//! Edits of the catalog. They are applied together, refused one by one, and acknowledged once a
//! majority of the voters has stored them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::id::ShortId;
use crate::base::{limits, quorum};
use crate::catalog::{
    self, CatalogEntry, CatalogKey, CatalogTransaction, ComposedConfig, Edit, EntryWarning, FileLayer,
    LamportStamp, LocalSettings, ResolvedScript, VoterSnapshot, homes,
};
use crate::config::{Config, ConfigSource};
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::items::failback::StayUpdate;
use crate::node::replica::join::NO_REQUESTER;
use crate::node::replica::{
    EditRequest, EditWaiter, EntryPush, MAX_PUSH_ATTEMPTS, PUSH_BACKOFF, Replica, ReplicaManager,
    RequestedChange, WriteBatch, lookups, voters,
};
use crate::wire::message::{EntriesAck, EntriesPush, Message};

/// Results by asker.
type EditResults = Vec<(u64, Result<String, String>)>;

/// Number of edits that a cluster makes at most, on average, while a generation grows by one.
const MAX_EDITS_PER_GENERATION: u64 = 1_000;

/// Number of warnings in the answer to a change.
const MAX_WARNINGS: usize = 3;

/// The file and the settings of this server that the requests of a batch bring.
#[derive(Clone, Default)]
pub(crate) struct StagedFile {
    file: Option<FileLayer>,
    local: Option<LocalSettings>,
}

impl ReplicaManager {
    /// Queues the edits or the config file of a command, or refuses them.
    /// With `force`, the operator answers for the servers that are silent.
    pub(crate) fn on_edit_command(
        &mut self,
        base: &mut LowerLayers,
        asker: u64,
        command: &Command,
        force: bool,
    ) {
        let Some(replica) = &mut self.replica else {
            let why = "this server has no catalog to change; change its config file and restart it";
            return self.answer_edit(base, asker, Err(why.into()));
        };
        if base.members.leaving.is_some() {
            return self.answer_edit(
                base,
                asker,
                Err("this server is shutting down; ask another one".into()),
            );
        }
        // A server without others is a majority by itself.
        if self.adoption.wanted.servers.len() == 1 {
            replica.set_complete(true);
        }
        // Without the whole catalog, the next stamp may be old for the others, and they take an old
        // unknown entry for a removed one.
        if !replica.catalog.is_complete() && !force {
            let why = "this server still waits for the cluster's config from the others; try again when one \
                       of them is up, or ask another server. If they are gone for good, use --force";
            return self.answer_edit(base, asker, Err(why.into()));
        }
        if replica.queued.requests.len() + replica.pushes.len() >= limits::MAX_PENDING_EDITS {
            return self.answer_edit(
                base,
                asker,
                Err("too many changes wait to be saved; try again later".into()),
            );
        }
        let wish = match command {
            Command::Edit { edits, .. } if edits.len() > limits::MAX_EDITS_PER_COMMAND => {
                let why = format!(
                    "found {} edits, expected at most {} at once",
                    edits.len(),
                    limits::MAX_EDITS_PER_COMMAND
                );
                return self.answer_edit(base, asker, Err(why));
            }
            Command::Edit { edits, local, timeout, .. } => EditRequest {
                requester: asker,
                change: RequestedChange::Edits(edits.clone()),
                local: *local,
                force,
                deadline: base.cx.now + *timeout,
                voters_agreed: false,
            },
            Command::File { text, scripts } => {
                let what = RequestedChange::File(text.clone(), scripts.clone());
                let until = base.cx.now + limits::PROPOSAL_TTL;
                EditRequest {
                    requester: asker,
                    change: what,
                    local: true,
                    force,
                    deadline: until,
                    voters_agreed: false,
                }
            }
            _ => return,
        };
        if let Some(why) =
            lookups::host_names_unsupported(base, &self.adoption.wanted, &wish.change).filter(|_| !force)
        {
            return self.answer_edit(base, asker, Err(why));
        }
        replica.queued.requests.push_back(wish);
        self.write_next(base);
    }

    /// Writes into the catalog where items stay.
    pub(crate) fn record_stays(&mut self, base: &mut LowerLayers, stays: &[StayUpdate]) {
        let named = |(at, server): &StayUpdate| {
            let system = &base.cx.config.systems[at.system];
            let server = server.map(|server| base.cx.config.servers[server].id.clone());
            (system.name.clone(), system.items[at.item].name.clone(), server)
        };
        let what = RequestedChange::Stays(stays.iter().map(named).collect());
        let Some(replica) = self.replica.as_mut().filter(|replica| replica.catalog.is_complete()) else {
            return;
        };
        let until = base.cx.now + limits::PROPOSAL_TTL;
        let wish = EditRequest {
            requester: NO_REQUESTER,
            change: what,
            local: true,
            force: false,
            deadline: until,
            voters_agreed: false,
        };
        replica.queued.requests.push_back(wish);
        self.write_next(base);
    }

    /// Tells other servers that their entries are on this disk.
    ///
    /// A server that lost its catalog acknowledges nothing before it has everything again that it
    /// may have acknowledged earlier. Otherwise, a majority with it could contradict an earlier
    /// one. The others send their entries again.
    pub(crate) fn acknowledge(&mut self, base: &mut LowerLayers, acks: Vec<(ShortId, u64)>, count: u64) {
        let Some(replica) = self.replica.as_ref().filter(|replica| replica.catalog.is_complete()) else {
            return;
        };
        let runs = replica.config_error.is_none();
        for (server, push) in acks {
            if let Some(server) = base.cx.config.server_index(server) {
                base.cx.send(server, &Message::Kept(EntriesAck { push, count, beaten: false, runs }));
            }
        }
    }

    /// Sends entries that this node made and stored to all servers that are up. Answers the askers
    /// that wait for no other disk.
    pub(crate) fn push_own_entries(
        &mut self,
        base: &mut LowerLayers,
        own: Vec<CatalogEntry>,
        askers: Vec<EditWaiter>,
        former: Option<BTreeSet<ShortId>>,
    ) {
        let mut waiting = Vec::new();
        for (asker, local, until, what) in askers {
            if local {
                // Without entries, only the file changed, and the description tells where it
                // applies.
                let spreads =
                    if own.is_empty() { "" } else { " (saved on this server; the others get it from here)" };
                let result = Ok(format!("{what}{spreads}"));
                self.answer_edit(base, asker, result);
            } else {
                waiting.push((asker, until, what));
            }
        }
        if own.is_empty() {
            for (asker, _, what) in waiting {
                self.answer_edit(base, asker, Ok(format!("{what} (no difference to before)")));
            }
            return;
        }
        let Some(replica) = &mut self.replica else { return };
        let id = replica.next_id;
        replica.next_id += 1;
        let kept = BTreeSet::from([base.cx.config.my().short]);
        let idle = BTreeSet::new();
        let push = EntryPush {
            entries: own,
            acked_by: kept,
            not_applied_by: idle,
            former_voters: former,
            waiters: waiting,
            attempts: 0,
            retransmit_at: base.cx.now,
        };
        replica.pushes.insert(id, push);
        self.check_push(base, id);
        self.retransmit_pushes(base);
        self.schedule_catalog_timer(base);
    }

    /// Sends pushes that are due again, and answers askers whose deadline has passed.
    pub(crate) fn retransmit_pushes(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        let (mut due, mut late) = (Vec::new(), Vec::new());
        for (id, push) in &mut replica.pushes {
            if push.waiters.iter().any(|(_, until, _)| *until <= base.cx.now) {
                late.push(*id);
            }
            if push.attempts < MAX_PUSH_ATTEMPTS && push.retransmit_at <= base.cx.now {
                push.attempts += 1;
                push.retransmit_at = base.cx.now + PUSH_BACKOFF * push.attempts;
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
        let missing: Vec<_> = base
            .members
            .up_others(&base.cx)
            .into_iter()
            .filter(|server| !push.acked_by.contains(&base.cx.config.servers[*server].short))
            .collect();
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
        let voters = base.cx.config.voters.iter().map(|voter| base.cx.config.servers[*voter].short);
        let kept = voters.filter(|voter| push.acked_by.contains(voter)).count();
        let needed = quorum::majority(base.cx.config.voters.len());
        // A majority of the previous voters has to store it as well.
        let missing = push.former_voters.as_ref().map_or(0, |former| {
            let kept = former.iter().filter(|voter| push.acked_by.contains(voter)).count();
            quorum::majority(former.len()).saturating_sub(kept)
        });
        (kept, needed.max(kept + missing))
    }

    /// Answers the askers of a push if enough voters have stored it.
    pub(crate) fn check_push(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.as_ref().and_then(|replica| replica.pushes.get(&id)) else { return };
        // An older server may be unable to apply it, and only its answer tells that.
        let up = base.members.up_others(&base.cx);
        let older: Vec<_> =
            up.into_iter().filter(|server| base.members.runs_older_release(*server)).collect();
        let has_answered = |server: &usize| push.acked_by.contains(&base.cx.config.servers[*server].short);
        if push.attempts <= 1 && !older.iter().all(has_answered) {
            return;
        }
        let (kept, needed) = self.ack_counts(base, push);
        let everybody = push.acked_by.len() >= self.adoption.wanted.servers.len();
        let of = base.cx.config.voters.len();
        let Some(replica) = &mut self.replica else { return };
        let Some(push) = replica.pushes.get_mut(&id) else { return };
        let enough = kept >= needed;
        let askers = if enough { std::mem::take(&mut push.waiters) } else { Vec::new() };
        // A removed voter may have to store it as well, and the askers wait for that.
        let is_over = everybody && push.waiters.is_empty();
        let idle: Vec<_> =
            push.not_applied_by.iter().filter_map(|server| base.cx.config.server_index(*server)).collect();
        let freezes =
            push.entries.iter().any(|(key, record)| *key == CatalogKey::frozen() && record.value.is_some());
        if is_over {
            replica.pushes.remove(&id);
        }
        let idle: Vec<_> =
            idle.into_iter().map(|server| base.cx.config.servers[server].id.as_str()).collect();
        let mut but = match &idle[..] {
            [] => String::new(),
            idle => format!(
                ", but {} cannot apply it and still runs the previous config: see `flip status` there",
                idle.join(" and ")
            ),
        };
        if freezes && !older.is_empty() {
            let older = base.cx.ids(&older).join(", ");
            but.push_str(&format!("; an older release may move items all the same, and runs on {older}"));
        }
        for (asker, _, what) in askers {
            self.answer_edit(
                base,
                asker,
                Ok(format!("{what} (saved on a majority: {kept} of {of} voters){but}")),
            );
        }
    }

    /// Answers the askers of a push whose deadline has passed.
    pub(crate) fn expire_waiters(&mut self, base: &mut LowerLayers, id: u64) {
        let Some(push) = self.replica.as_ref().and_then(|replica| replica.pushes.get(&id)) else { return };
        let (kept, needed) = self.ack_counts(base, push);
        let of = base.cx.config.voters.len();
        let Some(push) = self.replica.as_mut().and_then(|replica| replica.pushes.get_mut(&id)) else {
            return;
        };
        let late: Vec<_> = push.waiters.extract_if(.., |(_, until, _)| *until <= base.cx.now).collect();
        for (asker, _, what) in late {
            let how_far = format!(
                "{what}, but saved on {kept} of {of} voters only ({needed} are needed); the others get it \
                 when they are back"
            );
            self.answer_late(base, asker, how_far);
        }
    }

    /// Takes in the goodbye of a server. One that was removed leaves because it has the change on its
    /// disk, and it may be gone before it says so.
    pub(crate) fn on_leave(&mut self, base: &mut LowerLayers, server: usize) {
        let server = &base.cx.config.servers[server];
        let Some(replica) = self.replica.as_mut().filter(|_| server.retired) else { return };
        let mut pushes = Vec::new();
        for (id, push) in &mut replica.pushes {
            if push.former_voters.as_ref().is_some_and(|former| former.contains(&server.short)) {
                push.acked_by.insert(server.short);
                pushes.push(*id);
            }
        }
        pushes.into_iter().for_each(|id| self.check_push(base, id));
    }

    /// Takes in another server's answer to a push.
    pub(crate) fn on_entries_ack(&mut self, base: &mut LowerLayers, server: usize, kept: EntriesAck) {
        let short = base.cx.config.servers[server].short;
        let Some(replica) = &mut self.replica else { return };
        let Some(push) = replica.pushes.get_mut(&kept.push) else { return };
        if kept.beaten {
            let askers = std::mem::take(&mut push.waiters);
            replica.pushes.remove(&kept.push);
            for (asker, _, what) in askers {
                let why = "but another server changed the same entry at the same time, and its change \
                           counts; check it and try again";
                self.answer_edit(base, asker, Err(format!("{what}, {why}")));
            }
        } else {
            push.acked_by.insert(short);
            if !kept.runs {
                push.not_applied_by.insert(short);
            }
            self.check_push(base, kept.push);
        }
        self.schedule_catalog_timer(base);
    }
}

/// Refuses a reload that would take a script from items that are here: their hooks could not run.
fn check_scripts_present(before: &Config, after: &Config) -> Result<(), String> {
    let is_lost = |name: &&String| {
        !before.lua.missing.contains(name)
            && before.systems.iter().any(|system| [&system.alive, &system.down].contains(name))
    };
    match after.lua.missing.iter().find(is_lost) {
        Some(name) => Err(format!(
            "nothing was changed: the script \"{name}\" is gone from this server, and items here need it; put it \
             back, or use --force"
        )),
        None => Ok(()),
    }
}

impl Replica {
    /// Begins a batch with everything that waits. Returns answers to the requests that are refused.
    pub(crate) fn start_batch(&mut self, running: &Config) -> EditResults {
        let waiting = std::mem::take(&mut self.queued);
        let mut answers = EditResults::new();
        let nothing = waiting.entries.is_empty() && waiting.file.is_none() && waiting.requests.is_empty();
        if nothing && !self.completeness_unsaved {
            self.queued.acks = waiting.acks;
            self.record_synced_from(waiting.synced_from, running);
            return answers;
        }
        let (before, counters) = (self.catalog.file().clone(), self.catalog.counters());
        let mut changes = CatalogTransaction::default();
        let mut batch = WriteBatch {
            id: self.next_id,
            entries: Vec::new(),
            own_entries: Vec::new(),
            file: None,
            file_sender: None,
            local: None,
            synced_from: waiting.synced_from,
            acks: waiting.acks,
            waiters: Vec::new(),
            saves_completeness: std::mem::take(&mut self.completeness_unsaved),
            composed: None,
            former_voters: None,
        };
        for (key, record) in &waiting.entries {
            changes.merge(&mut self.catalog, key, record);
        }
        if let Some((file, of)) = waiting.file
            && file.rank() > self.catalog.file().rank()
        {
            self.catalog.set_file_tentatively(file.clone());
            (batch.file, batch.file_sender) = (Some(file), Some(of));
        }
        let base = changes.len();
        // After a forced change, the previous voters may be gone for good.
        let forced = waiting.requests.iter().any(|wish| wish.force);
        let mut made = StagedFile::default();
        // The last composed config may be newer than the one that the node runs.
        let before_it = self.composed.as_ref().map(|composed| Arc::clone(composed.config()));
        let running = before_it.as_deref().unwrap_or(running);
        let (accepted, composed) =
            self.apply_requests(waiting.requests, &mut changes, &mut made, running, &mut answers);
        if let Some(composed) = composed {
            batch.former_voters = voters::former_voters(running, composed.config()).filter(|_| !forced);
            batch.composed = Some(composed);
        }
        if made.file.is_some() {
            (batch.file, batch.file_sender) = (made.file, None);
        }
        batch.local = made.local;
        batch.entries = changes.entries(&self.catalog);
        batch.own_entries = changes.entries_since(&self.catalog, base);
        changes.rollback_to(&mut self.catalog, 0);
        self.catalog.set_file_tentatively(before);
        self.catalog.set_counters(counters);
        batch.waiters = accepted;
        if batch.entries.is_empty()
            && batch.file.is_none()
            && batch.local.is_none()
            && batch.waiters.is_empty()
            && batch.composed.is_none()
            && !batch.saves_completeness
        {
            // Everything was here already.
            self.queued.acks = batch.acks;
            self.record_synced_from(batch.synced_from, running);
            return answers;
        }
        self.next_id += 1;
        self.storing = Some(batch);
        answers
    }

    /// Applies all requests, and composes one config from the result. If that is invalid or changes
    /// the voters, tries each request alone. Returns the accepted ones, and the config.
    fn apply_requests(
        &mut self,
        wishes: impl IntoIterator<Item = EditRequest>,
        changes: &mut CatalogTransaction,
        made: &mut StagedFile,
        running: &Config,
        answers: &mut EditResults,
    ) -> (Vec<EditWaiter>, Option<ComposedConfig>) {
        let wishes: Vec<_> = wishes.into_iter().collect();
        let (base, mut composed): (usize, Option<ComposedConfig>) = (changes.len(), None);
        let alone =
            wishes.len() <= 1 || wishes.iter().any(|wish| matches!(wish.change, RequestedChange::File(..)));
        let mut accepted = Vec::new();
        if !alone {
            let mut refused = EditResults::new();
            for wish in &wishes {
                let mark = changes.len();
                match self.apply_request(wish, changes, made) {
                    Ok(what) => accepted.push((wish.requester, wish.local, wish.deadline, what)),
                    Err(why) => {
                        changes.rollback_to(&mut self.catalog, mark);
                        refused.push((wish.requester, Err(why)));
                    }
                }
            }
            // Changes of the voters are tried one by one.
            if let Ok(good) = self.compose_tentative(changes, base, made, running)
                && voters::changed_voters(running, good.config()).is_empty()
                && self.restart_warning(running, good.config()).is_empty()
                && self.warnings(changes, base, &good).is_empty()
            {
                answers.append(&mut refused);
                return (accepted, Some(good));
            }
            changes.rollback_to(&mut self.catalog, base);
            accepted.clear();
        }
        for wish in wishes {
            let (mark, was, file_before) = (changes.len(), made.clone(), self.catalog.file().clone());
            let result = self.apply_request(&wish, changes, made).and_then(|what| {
                let present = composed.as_ref().map_or(running, |composed| composed.config());
                let good = self.compose_tentative(changes, mark, made, present)?;
                match wish.change {
                    RequestedChange::Edits(_) if !wish.force => {
                        self.check_privileges(present, good.config())?
                    }
                    RequestedChange::File(..) if !wish.force => {
                        check_scripts_present(present, good.config())?
                    }
                    RequestedChange::Edits(_) | RequestedChange::File(..) | RequestedChange::Stays(_) => {}
                }
                let ask = self.needs_voter_consent(running, good.config(), &wish)?;
                let what = what + &self.restart_warning(present, good.config());
                Ok((what, good, ask))
            });
            if !matches!(result, Ok((_, _, false))) {
                changes.rollback_to(&mut self.catalog, mark);
                self.catalog.set_file_tentatively(file_before);
                *made = was;
            }
            match result {
                Ok((_, _, true)) => self.voter_changes.start_proposal(wish),
                Ok((what, good, false)) => {
                    let warnings = self.warnings(changes, mark, &good);
                    let what = what + &voters::describe_new_voters(running, good.config()) + &warnings;
                    composed = Some(good);
                    accepted.push((wish.requester, wish.local, wish.deadline, what));
                }
                Err(why) => answers.push((wish.requester, Err(why))),
            }
        }
        (accepted, composed)
    }

    /// Applies one request to the tentative catalog, and describes it for the operator.
    fn apply_request(
        &mut self,
        wish: &EditRequest,
        changes: &mut CatalogTransaction,
        made: &mut StagedFile,
    ) -> Result<String, String> {
        match &wish.change {
            RequestedChange::Edits(edits) => {
                for edit in edits {
                    let stamp = self.next_stamp(changes);
                    changes.apply(&mut self.catalog, edit, stamp)?;
                }
                Ok(match &edits[..] {
                    [edit @ Edit::SetServer { id, .. }] if self.catalog.promises_vote(id) => {
                        format!("{}; it votes as soon as it runs", edit.describe_done())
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
            RequestedChange::File(text, scripts) => {
                let voted = VoterSnapshot::of(&self.catalog);
                let what = self.apply_file(text, scripts, made)?;
                let stamp = self.next_stamp(changes);
                changes.preserve_voters(&mut self.catalog, &voted, stamp);
                let own = changes.len();
                let cleaned =
                    changes.remove_dangling_references(&mut self.catalog, voted.servers(), own, stamp);
                let named: Vec<_> = cleaned.iter().take(MAX_WARNINGS).map(ToString::to_string).collect();
                Ok(match (&named[..], cleaned.len() - named.len()) {
                    ([], _) => what,
                    (_, 0) => format!("{what}; without names that lead nowhere in {}", named.join(", ")),
                    (_, more) => format!(
                        "{what}; without names that lead nowhere in {} and {more} more",
                        named.join(", ")
                    ),
                })
            }
        }
    }

    /// Applies this server's config file: its settings for the cluster, and those for this server.
    /// Returns a description for the operator.
    fn apply_file(
        &mut self,
        text: &str,
        scripts: &[ResolvedScript],
        made: &mut StagedFile,
    ) -> Result<String, String> {
        let local = made.local.as_ref().unwrap_or(&self.local).clone().with_scripts(scripts.to_vec());
        let source = ConfigSource { file: "the config file", text };
        let (file, own) = local.read(&source).map_err(|problems| {
            let errors = problems.iter().filter(|problem| problem.severity == crate::config::Severity::Error);
            let errors: Vec<_> = errors
                .map(|problem| {
                    format!("line {}, column {}: {}", problem.line, problem.column, problem.message)
                })
                .collect();
            format!("nothing was changed: {}", errors.join("; "))
        })?;
        let here = self.catalog.file();
        if !file.is_empty() && file.rank() < here.rank() {
            let older = format!(
                "the file has version {}, and the cluster runs version {}",
                file.version, here.version
            );
            if local.resolved_scripts() == self.local.resolved_scripts() {
                return Err(format!("nothing was changed: {older}; raise `version`"));
            }
            // The cluster may wait for a script that is here now, so the scripts count without the
            // file.
            made.local = Some(local);
            return Ok(format!("the config file is ignored: {older}"));
        }
        let later = match own.differing_keys(&local).as_slice() {
            [] => String::new(),
            keys => format!("; a restart is needed for: {}", keys.join(", ")),
        };
        made.local = Some(own);
        if file.is_empty() {
            return Ok(format!("the config file is applied; it has settings of this server only{later}"));
        }
        if file.hash == here.hash && file.text == here.text {
            return Ok(format!("the config file is the same as the cluster's{later}"));
        }
        let (version, before) = (file.version, here.version);
        self.catalog.set_file_tentatively(file.clone());
        made.file = Some(file);
        Ok(if version > before {
            format!("version {version} of the config file applies to the whole cluster now{later}")
        } else {
            format!(
                "the config file applies to this server only, because its version is still {version}; raise \
                 `version` to change all servers{later}"
            )
        })
    }

    /// Returns the short id of this server. It is not the hash of its id if another server has that
    /// one.
    fn own_short_id(&self) -> ShortId {
        let servers = self.composed.as_ref().map(|composed| &composed.config().servers);
        let own = servers.and_then(|servers| Some(servers[servers.with_id(&self.local.id)?].short));
        own.unwrap_or_else(|| ShortId::of(&self.local.id))
    }

    /// Returns the config file of the cluster.
    pub(crate) const fn file(&self) -> &FileLayer {
        self.catalog.file()
    }

    /// Returns the stamp for the next edit of a batch.
    ///
    /// While the others are silent, this server may not know their newest stamps: its disk may be
    /// lost, or older than theirs. Then its edits are later than all that they can have made, so
    /// that they take them when they are back. An empty catalog may also be a lost one.
    fn next_stamp(&self, changes: &CatalogTransaction) -> LamportStamp {
        let next = self.catalog.next_stamp(self.own_short_id().0);
        let knows = self.has_synced && self.catalog.count() > 0;
        let least = if knows { 0 } else { self.generation.saturating_mul(MAX_EDITS_PER_GENERATION) };
        LamportStamp { count: next.count.max(least) + changes.len() as u64, ..next }
    }

    /// Returns what the config warns of in the entries that were changed after the first `mark`
    /// changes, and did not warn of before.
    fn warnings(&self, changes: &CatalogTransaction, mark: usize, composed: &ComposedConfig) -> String {
        let new = self.new_warnings(changes, mark, composed);
        new.take(MAX_WARNINGS).map(|warned| format!("; warning: {}", warned.text)).collect()
    }

    fn new_warnings<'c>(
        &'c self,
        changes: &CatalogTransaction,
        mark: usize,
        composed: &'c ComposedConfig,
    ) -> impl Iterator<Item = &'c EntryWarning> + use<'c> {
        let known = self.composed.as_ref().map_or(&[][..], ComposedConfig::warnings);
        let changed: BTreeSet<CatalogKey> = changes.keys().skip(mark).cloned().collect();
        let is_new = move |warned: &&EntryWarning| changed.contains(&warned.key) && !known.contains(warned);
        composed.warnings().iter().filter(is_new)
    }

    /// Composes a config from the tentative catalog. Adds the homes that keep items from moving
    /// without need. The changes after the first `mark` may not bring in a name that leads nowhere.
    fn compose_tentative(
        &mut self,
        changes: &mut CatalogTransaction,
        mark: usize,
        made: &StagedFile,
        running: &Config,
    ) -> Result<ComposedConfig, String> {
        if made.local.is_none()
            && let Some(composed) = self.composed.as_ref().filter(|composed| composed.is_current())
            && changes.keys().all(CatalogKey::is_note)
        {
            return Ok(composed.clone());
        }
        let composed = match (&made.local, &self.composed) {
            (None, Some(composed)) => composed.after(&self.catalog, &self.local, changes.keys()),
            (local, _) => ComposedConfig::new(&self.catalog, local.as_ref().unwrap_or(&self.local)),
        };
        let mut composed = composed.map_err(|invalid| invalid.to_string())?;
        if made.file.is_none()
            && let Some(stray) = self.new_warnings(changes, mark, &composed).find(|warned| warned.is_dangling)
        {
            return Err(stray.text.clone());
        }
        let said = homes::preserve_homes(running, composed.config_mut(), &self.catalog);
        let stamp = self.next_stamp(changes);
        for (key, home) in said {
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
