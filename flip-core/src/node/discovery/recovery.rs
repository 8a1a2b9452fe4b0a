//! Recovers a lost quorum without an operator, for programs that embed flip as a library (rule V19
//! in `rules::voters`). One member *founds* (bootstraps) the cluster anew with itself as the only
//! voter, once it has reason to take the missing voters for gone:
//!
//! | cause | evidence | who must agree |
//! | --- | --- | --- |
//! | `force_quorum` | the program's word | nobody |
//! | `recover_after` | DNS lists too few of the voters, and some member has seen that for that long | all addresses that it lists |
//! | a closed port | there is only one voter, and its host reports that nothing listens at its port | all seeds and peers |
//!
//! `force_quorum` is a call of the program, and `recover_after` is a duration in its settings. A
//! *seed* is a configured address or DNS name at which a server looks for its cluster. If the
//! evidence is wrong, there are two clusters until they meet (V18).
//!
//! `advance` runs in each round of greetings, the TCP queries of the parent module:
//!
//! 1. It opens an `Outage` when too few voters answer.
//! 2. `find_cause` looks for the evidence in the table.
//! 3. `count_agreements` names the addresses to greet, until all of them have agreed.
//! 4. Only for the member with the newest catalog (the replicated config) is the agreement
//!    complete, so that as few edits as possible are lost. That member calls `recover`.

use std::net::SocketAddr;
use std::time::Duration;

use super::ClusterParts;
use super::outage::{Agreement, Outage, names};
use crate::base::time::Time;
use crate::base::voter_set::Voter;
use crate::interface::{Alert, RecoveryCause};
use crate::node::channel::ctx::NodeTimer;
use crate::wire::greeting::MemberSummary;

/// How often a forced recovery looks whether the quorum is lost.
const FORCE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct QuorumRecovery {
    /// None while the voters can agree.
    outage: Option<Outage>,
    forced: Vec<ForcedRecovery>,
}

/// A call of `force_quorum` that waits for this node to notice the lost quorum.
struct ForcedRecovery {
    /// The id under which the call is answered.
    request: u64,
    /// If the quorum is not lost by then, the call succeeds without doing anything.
    deadline: Time,
}

impl QuorumRecovery {
    /// Takes a step in each round of greetings. Returns the addresses whose agreement is missing.
    pub(super) fn advance(&mut self, parts: &mut ClusterParts<'_>) -> Vec<SocketAddr> {
        // A daemon has no library settings, so it never opens an outage.
        let settings = parts.replica.library_settings();
        let missing = if settings.is_some() { missing_voters(parts) } else { None };
        let recover_after = settings.and_then(|settings| settings.recover_after);
        // The DNS names of the seeds are looked up for as long as their answers may be evidence.
        parts.base.members.seeds.is_needed_for_recovery = missing.is_some() && recover_after.is_some();
        let Some(missing) = missing else {
            self.outage = None;
            return Vec::new();
        };

        let now = parts.base.cx.now;
        let founding = parts.voters.set().map(|set| set.founding.id);
        // The evidence is about the voters of one bootstrap. If this member now belongs to another
        // one, the collection starts over.
        if self.outage.as_ref().is_some_and(|outage| outage.founding != founding) {
            self.outage = None;
        }
        let outage = self.outage.get_or_insert_with(|| Outage::new(now, founding));
        outage.expire_evidence(now);
        outage.report(&mut parts.base.cx, &missing);

        outage.check_dns_listing(parts);
        outage.cause = outage.find_cause(parts, recover_after);
        let Some(cause) = outage.cause else {
            // Another member may have waited for `recover_after` already.
            if recover_after.is_some()
                && let Some(member) = outage.next_member_to_consult(parts)
            {
                return vec![member];
            }
            return Vec::new();
        };

        match outage.count_agreements(parts, cause) {
            Agreement::Awaited(addresses) => addresses,
            Agreement::Complete => {
                self.recover(parts, &missing, cause);
                Vec::new()
            }
        }
    }

    fn recover(&mut self, parts: &mut ClusterParts<'_>, missing: &[Voter], cause: RecoveryCause) {
        self.outage = None;
        parts.base.cx.emit(Alert::Recovered { missing: names(missing), cause });
        parts.voters.found_anew_as_sole_voter(parts.base, parts.replica);
    }

    pub(super) fn on_force_quorum(&mut self, parts: &mut ClusterParts<'_>, request: u64) {
        // The voters may have fallen silent only a moment ago, so the call waits for this node to
        // notice.
        let cx = &parts.base.cx;
        self.forced.push(ForcedRecovery { request, deadline: cx.now + 2 * cx.startup_grace() });
        self.run_forced_recoveries(parts);
    }

    /// Carries out the calls of `force_quorum`, or answers that there is nothing to do.
    pub(super) fn run_forced_recoveries(&mut self, parts: &mut ClusterParts<'_>) {
        if self.forced.is_empty() {
            return;
        }

        let now = parts.base.cx.now;
        let is_leaving = parts.base.members.leaving.is_some();
        let missing = if is_leaving { None } else { missing_voters(parts) };
        if let Some(missing) = &missing {
            self.recover(parts, missing, RecoveryCause::Forced);
        }

        let cx = &mut parts.base.cx;
        // All waiting calls are answered after a recovery, or if this member leaves. Otherwise only
        // those at their deadline are, and the timer brings the others back here.
        let ends_all = missing.is_some() || is_leaving;
        for forced in self.forced.extract_if(.., |forced| ends_all || forced.deadline <= now) {
            let result =
                if is_leaving { Err("this member is leaving".to_owned()) } else { Ok(String::new()) };
            cx.complete_command(forced.request, result);
        }
        cx.timers.set_earlier(NodeTimer::Discovery, now + FORCE_POLL_INTERVAL);
    }

    pub(super) const fn is_under_way(&self) -> bool {
        self.outage.is_some()
    }

    /// Returns whether this member takes the missing voters for gone.
    pub(super) fn has_evidence(&self) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.cause.is_some())
    }

    pub(super) fn on_reply(&mut self, from: SocketAddr, member: Option<&MemberSummary>, now: Time) {
        if let Some(outage) = &mut self.outage {
            outage.record_reply(from, member, now);
        }
    }

    pub(super) fn on_port_closed(&mut self, addr: SocketAddr, now: Time) {
        if let Some(outage) = &mut self.outage {
            outage.record_closed_port(addr, now);
        }
    }
}

/// Returns the voters that are silent or have lost their disks, if the others are no quorum without
/// them. Returns none shortly after the start, when this node has not had the time to hear them.
fn missing_voters(parts: &ClusterParts<'_>) -> Option<Vec<Voter>> {
    let cx = &parts.base.cx;
    if cx.now.since(cx.started) < cx.startup_grace() {
        return None;
    }
    parts.voters.missing_voters(parts.base)
}
