//! Founds the cluster anew when its quorum is lost for good (rule V10 in `rules::voters`). Whatever
//! the reason, the seeds vote first, and `rules::voters::gate` counts:
//!
//! | reason | who says that the voters are gone | the new voters |
//! | --- | --- | --- |
//! | `--force`, or a file that deletes voters | the operator | those that the config asks for |
//! | `force_quorum` | the program | this member |
//! | `recover_after`, a closed port | the evidence of the `Outage` | the member with the newest catalog |
//!
//! If that word is wrong, there are two clusters until they meet (V18).

use std::net::SocketAddr;
use std::time::Duration;

use super::outage::{Outage, names};
use super::vote::{Verdict, Vote};
use super::{ClusterParts, ROUND_INTERVAL};
use crate::base::limits;
use crate::base::time::Time;
use crate::base::voter_set::Voter;
use crate::catalog::Edit;
use crate::config::VOTES;
use crate::interface::{
    Alert, ChangeOptions, CommandFailure, FailureKind, Output, RecoveryCause, list_addresses,
};
use crate::io::Command;
use crate::node::channel::ctx::NodeTimer;
use crate::node::replica::requester::Requester;
use crate::rules::loss::PingPurpose;
use crate::rules::voters::gate::Warrant;

/// How often a force looks whether it can go on.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a force waits for the seeds to answer.
const VOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a force may wait in all, besides the time that it takes to notice a lost quorum.
const FORCE_TIMEOUT: Duration = limits::INTERNAL_EDIT_TIMEOUT;

#[derive(Default)]
pub(super) struct Gate {
    /// None while the voters can agree.
    pub(super) outage: Option<Outage>,
    forces: Vec<Force>,
    /// True if the operator vouches for the seeds in the request that follows.
    is_next_vouched: bool,
    /// Until when the latest request needs no vote: the operator has vouched for the seeds, or they
    /// have just voted on it.
    vouched_until: Time,
    /// When the seeds that have not agreed are asked again.
    next_poll: Time,
}

/// An operator's or a program's word that the missing voters are gone.
struct Force {
    step: ForceStep,
    began: Time,
    /// Since when the seeds have been asked.
    asked_since: Option<Time>,
}

enum ForceStep {
    /// A command with `--force` that is carried out only if the seeds agree.
    Command { request: u64, command: Box<Command>, options: ChangeOptions },
    /// A forced change of the voters that is in the catalog.
    Change,
    /// A call of `force_quorum`.
    Call { request: u64 },
    /// Such a call after the founding, until the new set is on the disk.
    Storing { request: u64 },
}

/// How far the seeds have voted on a force.
enum ForceVote {
    Carried,
    Open,
    /// With the reason and the remedy, for the operator.
    Refused(String),
}

impl Gate {
    pub(super) const fn vouch_for_seeds(&mut self) {
        self.is_next_vouched = true;
    }

    pub(super) fn on_force_quorum(&mut self, request: u64, now: Time) {
        self.begin_request(now);
        self.begin_force(ForceStep::Call { request }, now);
    }

    /// Ends what was vouched for or voted on before: that applies to one request only.
    fn begin_request(&mut self, now: Time) {
        let is_vouched = std::mem::take(&mut self.is_next_vouched);
        self.vouched_until = if is_vouched { now + FORCE_TIMEOUT } else { Time::ZERO };
    }

    /// Takes a command if it may force a quorum. Returns false for any other.
    pub(super) fn take_command(
        &mut self,
        parts: &ClusterParts<'_>,
        request: u64,
        command: &Command,
        options: &ChangeOptions,
    ) -> bool {
        if command.split_force().1 {
            self.begin_request(parts.base.cx.now);
        }

        let is_taken = may_change_voters_by_force(command) && !parts.voters.can_agree(parts.base);
        if is_taken {
            let command = Box::new(command.clone());
            self.begin_force(
                ForceStep::Command { request, command, options: options.clone() },
                parts.base.cx.now,
            );
        }
        is_taken
    }

    fn begin_force(&mut self, step: ForceStep, now: Time) {
        self.forces.push(Force { step, began: now, asked_since: None });
        self.next_poll = now;
    }

    /// Takes the next step of each force. Returns the addresses to ask for their vote.
    pub(super) fn advance_forces(&mut self, parts: &mut ClusterParts<'_>) -> Vec<SocketAddr> {
        self.take_forced_changes(parts);
        if self.forces.is_empty() {
            return Vec::new();
        }

        let mut awaited = Vec::new();
        for mut force in std::mem::take(&mut self.forces) {
            let is_done = self.advance_force(parts, &mut force, &mut awaited);
            if !is_done {
                self.forces.push(force);
            }
        }

        let cx = &mut parts.base.cx;
        cx.timers.set_earlier(NodeTimer::Voters, cx.now + POLL_INTERVAL);
        if awaited.is_empty() || cx.now < self.next_poll {
            return Vec::new();
        }
        self.next_poll = cx.now + ROUND_INTERVAL / 2;
        awaited
    }

    /// Begins a force for a stored edit with `--force`.
    fn take_forced_changes(&mut self, parts: &mut ClusterParts<'_>) {
        let ClusterParts { base, replica, .. } = parts;
        // Right after its start, this node has not heard the voters that are up.
        if !replica.has_forced_change() || !base.members.is_discovery_done(&base.cx, base.cx.now) {
            return;
        }

        if replica.take_forced_change() {
            self.begin_force(ForceStep::Change, base.cx.now);
        }
    }

    /// Takes one step of a force. Returns true if it has ended.
    fn advance_force(
        &mut self,
        parts: &mut ClusterParts<'_>,
        force: &mut Force,
        awaited: &mut Vec<SocketAddr>,
    ) -> bool {
        match force.step {
            ForceStep::Command { .. } => self.advance_command(parts, force, awaited),
            ForceStep::Change => self.advance_change(parts, force, awaited),
            ForceStep::Call { request } => match self.advance_call(parts, force, request, awaited) {
                Some(result) => answer(parts, request, result),
                None => false,
            },
            ForceStep::Storing { request } if parts.voters.is_stored() => answer(parts, request, Ok(())),
            ForceStep::Storing { request } => {
                let why =
                    "this member cannot store the new voters; check its state dir, or force another member";
                parts.base.cx.now.since(force.began) >= FORCE_TIMEOUT
                    && answer(parts, request, Err(CommandFailure::new(FailureKind::Late, why)))
            }
        }
    }

    fn advance_command(
        &mut self,
        parts: &mut ClusterParts<'_>,
        force: &mut Force,
        awaited: &mut Vec<SocketAddr>,
    ) -> bool {
        let vote = match parts.voters.missing_voters(parts.base) {
            Some(missing) => self.vote_on_force(parts, force, &missing, awaited),
            None => ForceVote::Carried,
        };
        let ForceStep::Command { request, command, options } = &force.step else { return true };

        match vote {
            ForceVote::Open => false,
            ForceVote::Refused(why) => {
                let failure =
                    CommandFailure::new(FailureKind::SeedsMayRun, format!("nothing was changed: {why}"));
                answer(parts, *request, Err(failure))
            }
            ForceVote::Carried => {
                self.vouched_until = parts.base.cx.now + FORCE_TIMEOUT;
                parts.replica.on_command(parts.base, Requester::Command(*request), command, options.clone());
                true
            }
        }
    }

    fn advance_change(
        &mut self,
        parts: &mut ClusterParts<'_>,
        force: &mut Force,
        awaited: &mut Vec<SocketAddr>,
    ) -> bool {
        // The voters may have fallen silent only a moment ago, so the force lasts until this node
        // has had the time to notice.
        let is_over = parts.base.cx.now.since(force.began) >= FORCE_TIMEOUT;
        let Some(voters) = parts.voters.forced_voters(parts.base, parts.replica) else { return is_over };
        let missing = parts.voters.missing_voters(parts.base).unwrap_or_default();

        match self.vote_on_force(parts, force, &missing, awaited) {
            ForceVote::Open => return false,
            ForceVote::Refused(why) => parts.base.cx.emit(Alert::ForceRefused(why)),
            ForceVote::Carried => self.found_anew(parts, &voters),
        }
        true
    }

    /// Returns the result of a call of `force_quorum`, once there is one.
    fn advance_call(
        &mut self,
        parts: &mut ClusterParts<'_>,
        force: &mut Force,
        request: u64,
        awaited: &mut Vec<SocketAddr>,
    ) -> Option<Result<(), CommandFailure>> {
        if parts.base.members.leaving.is_some() {
            return Some(Err("this member is leaving".into()));
        }
        let Some(missing) = missing_voters(parts) else { return confirm_quorum(parts, force.began) };

        match self.vote_on_force(parts, force, &missing, awaited) {
            ForceVote::Open => None,
            ForceVote::Refused(why) => Some(Err(CommandFailure::new(FailureKind::SeedsMayRun, why))),
            ForceVote::Carried => {
                self.go_on_alone(parts, &missing, RecoveryCause::Forced);
                force.step = ForceStep::Storing { request };
                force.began = parts.base.cx.now;
                None
            }
        }
    }

    /// Counts the votes of the seeds on a force, and adds those that are missing to `awaited`.
    fn vote_on_force(
        &mut self,
        parts: &ClusterParts<'_>,
        force: &mut Force,
        missing: &[Voter],
        awaited: &mut Vec<SocketAddr>,
    ) -> ForceVote {
        let now = parts.base.cx.now;
        if now < self.vouched_until {
            return ForceVote::Carried;
        }

        let since = *force.asked_since.get_or_insert(now);
        let is_late = now.since(since) >= VOTE_TIMEOUT;
        if !parts.base.members.seeds.has_looked_up_all() && !is_late {
            return ForceVote::Open;
        }

        let removed = match &force.step {
            ForceStep::Command { command, .. } => removed_servers(command),
            _ => Vec::new(),
        };
        let outage = self.open_outage(parts);
        let verdict = Vote { parts, outage, missing, removed: &removed, since }.count(Warrant::Force);

        let remedy = match parts.replica.library_settings() {
            Some(_) => "call `Cluster::force_quorum_without_seeds`",
            None => "run the command with --force --without-seeds",
        };
        match verdict {
            Verdict::Carried => ForceVote::Carried,
            Verdict::Open(open) if !is_late => {
                awaited.extend(open.addresses());
                ForceVote::Open
            }
            Verdict::Open(open) if !open.objecting.is_empty() => ForceVote::Refused(format!(
                "the cluster still has a quorum at {}; check that UDP gets through to there",
                list_addresses(&open.objecting)
            )),
            Verdict::Open(open) => ForceVote::Refused(format!(
                "most seeds do not answer, and the cluster may still run there: {}; if they are down, {remedy}",
                list_addresses(&open.silent)
            )),
        }
    }

    /// Watches the quorum of a member of the library, and recovers it if there is a cause (V19).
    /// Returns the addresses to ask for their vote in this round.
    pub(super) fn advance_recovery(&mut self, parts: &mut ClusterParts<'_>) -> Vec<SocketAddr> {
        let settings = parts.replica.library_settings();
        let recover_after = settings.and_then(|settings| settings.recover_after);
        let missing = missing_voters(parts);
        // The DNS names of the seeds are looked up for as long as their answers may be evidence.
        parts.base.members.seeds.is_needed_for_recovery = missing.is_some() && recover_after.is_some();

        // A daemon recovers nothing by itself, and needs the evidence only for a force.
        let Some(missing) = missing.filter(|_| settings.is_some()) else {
            self.outage.take_if(|_| self.forces.is_empty());
            return Vec::new();
        };

        let outage = self.open_outage(parts);
        outage.update(parts, recover_after);
        let Some(cause) = outage.cause() else {
            let listed =
                if recover_after.is_some() { outage.listed_voters(parts, &missing) } else { Vec::new() };
            outage.report(parts.base, &missing, listed);
            return outage.addresses_to_watch(parts, recover_after);
        };

        let warrant =
            if cause == RecoveryCause::PortClosed { Warrant::PortClosed } else { Warrant::Unlisted };
        let vote = Vote { parts, outage, missing: &missing, removed: &[], since: outage.since };
        match vote.count(warrant) {
            Verdict::Carried => {
                self.go_on_alone(parts, &missing, cause);
                Vec::new()
            }
            Verdict::Open(open) => {
                let mut asked = open.addresses();
                asked.extend(outage.addresses_to_watch(parts, recover_after));
                let listed = if warrant == Warrant::Unlisted { open.overdue } else { Vec::new() };
                outage.report(parts.base, &missing, listed);
                asked
            }
        }
    }

    /// Returns the evidence of the present outage. It is about the voters of one founding, so the
    /// collection starts over if this member now belongs to another one.
    fn open_outage(&mut self, parts: &ClusterParts<'_>) -> &mut Outage {
        let founding = parts.voters.set().map(|set| set.founding.id);
        self.outage.take_if(|outage| outage.founding != founding);
        self.outage.get_or_insert_with(|| Outage::new(parts, founding))
    }

    /// Founds the cluster anew with this member as its only voter. Later changes of the set give
    /// votes to the others.
    fn go_on_alone(&mut self, parts: &mut ClusterParts<'_>, missing: &[Voter], cause: RecoveryCause) {
        let ClusterParts { base, replica, .. } = parts;
        base.cx.emit(Alert::Recovered { missing: names(missing), cause });
        // There is no better catalog to fetch, and nobody else can have removed this member.
        base.members.forget_removal(&mut base.cx);
        replica.trust_own_catalog(base);

        let me = base.cx.config.me;
        self.found_anew(parts, &[me]);
    }

    fn found_anew(&mut self, parts: &mut ClusterParts<'_>, voters: &[usize]) {
        self.outage = None;
        self.vouched_until = Time::ZERO;
        parts.voters.found_anew(parts.base, voters);
    }
}

/// Answers the request of a force. Returns true, because that ends it.
fn answer(parts: &mut ClusterParts<'_>, request: u64, result: Result<(), CommandFailure>) -> bool {
    parts.base.cx.emit(Output::Response { request, result: result.map(|()| String::new()) });
    true
}

/// Returns the result of a `force_quorum` that finds the voters up, once they have proved that.
/// They may have fallen silent, or been told to stop, only a moment ago.
fn confirm_quorum(parts: &mut ClusterParts<'_>, began: Time) -> Option<Result<(), CommandFailure>> {
    let ClusterParts { base, voters, .. } = parts;
    let proof_since = began + 2 * base.cx.startup_grace();
    if base.cx.now < proof_since {
        return None;
    }
    if voters.has_quorum_answered(base, proof_since) {
        return Some(Ok(()));
    }
    if base.cx.now >= proof_since + FORCE_TIMEOUT {
        let why = "the voters have neither answered nor been found silent; try again";
        return Some(Err(CommandFailure::new(FailureKind::Late, why)));
    }

    for voter in base.cx.lease_granters() {
        if voter != base.cx.config.me {
            base.members.ping(&mut base.cx, voter, PingPurpose::Probe);
        }
    }
    None
}

/// Returns the voters that are silent or have lost their disks, if the others are no quorum without
/// them. Returns none shortly after the start, when this node has not had the time to hear them.
fn missing_voters(parts: &ClusterParts<'_>) -> Option<Vec<Voter>> {
    if parts.base.members.is_in_startup_grace(&parts.base.cx) {
        return None;
    }
    parts.voters.missing_voters(parts.base)
}

fn may_change_voters_by_force(command: &Command) -> bool {
    match command.split_force() {
        (Command::File { .. }, force) => force,
        (Command::Edit { edits, .. }, true) => edits.iter().any(|edit| match edit {
            Edit::RemoveServer { .. } => true,
            Edit::SetServer { value: server, .. } | Edit::ChangeServer { change: server, .. } => {
                server.contains_key(VOTES)
            }
            _ => false,
        }),
        _ => false,
    }
}

/// Returns the ids of the servers that a command removes.
fn removed_servers(command: &Command) -> Vec<&str> {
    let (Command::Edit { edits, .. }, _) = command.split_force() else { return Vec::new() };
    let removed = edits.iter().filter_map(|edit| match edit {
        Edit::RemoveServer { id } => Some(id.as_str()),
        _ => None,
    });
    removed.collect()
}
