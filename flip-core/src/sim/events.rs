//! Maps events to the situations that a sweep must reach.

use super::reached;
use super::world::SimWorld;
use crate::base::event::{AbstainReason, CaseCause, Event, ItemState, Reason, Refusal};

impl SimWorld {
    pub(super) fn cover_event(&self, event: &Event) {
        match event {
            Event::Started { .. } => {}
            Event::MemberUp { server, .. } => {
                if self.checker.verdicts > 0 && self.hosts[*server].run_id > 1 {
                    reached!("member: came back as a new generation");
                }
            }
            Event::MemberDown { .. } => reached!("member: down"),
            Event::MemberLeft { .. } => reached!("member: left"),
            Event::CaseOpened { cause, .. } => match cause {
                CaseCause::ProbeFailed => reached!("case: opened by a failed probe"),
                CaseCause::Suspicion => reached!("case: opened by a suspicion"),
                CaseCause::Ballot => reached!("case: opened by a ballot or hint"),
                CaseCause::PortUnreachable => reached!("case: opened by an unreachable port"),
                CaseCause::NeverSeen => reached!("case: opened for a server never seen"),
            },
            Event::CaseClosed { .. } => reached!("case: closed by a pong"),
            Event::BallotCast { .. } => {}
            Event::Abstained { reason, .. } => match reason {
                AbstainReason::NoContact => reached!("abstained: no contact"),
                AbstainReason::Stalled => reached!("abstained: stalled"),
                AbstainReason::WitnessSilent => reached!("abstained: witness silent"),
            },
            Event::DeclaredDown { .. } => reached!("generation: declared down and goes on"),
            Event::Isolated => reached!("isolated"),
            Event::QuorumSeen => reached!("quorum: seen again"),
            Event::Stalled { .. } => reached!("stalled"),
            Event::DuplicateId { .. } => reached!("duplicate id"),
            Event::ConfigDiffers { .. } => reached!("config: differs"),
            Event::ConfigChanged { .. } => reached!("adopt: a config was adopted"),
            Event::Outcast | Event::Outside => {}
            Event::Item { to, reason, .. } => cover_item(*to, *reason),
            Event::HookFailed { failures, .. } => {
                reached!("hook: failed");
                if *failures >= 3 {
                    reached!("hook: failed three times");
                }
            }
            // Post hooks of the simulator do not fail.
            Event::PostFailed { .. } | Event::Reloaded { .. } | Event::Asked { .. } => {}
            Event::Reannounced { .. } => reached!("reannounced"),
            Event::Kept { .. }
            | Event::Transport { .. }
            | Event::StillAnswered { .. }
            | Event::ClockDiffers { .. } => {}
            // The simulator does not probe which host answers.
            Event::Confirmed { .. } | Event::AnsweredByOther { .. } | Event::SameMac { .. } => {}
            Event::CatalogFile { from: Some(_), .. } => reached!("catalog: a file came from another"),
            Event::CatalogFile { from: None, .. }
            | Event::CatalogConflict { .. }
            | Event::CatalogInvalid { .. }
            | Event::CatalogNotStored { .. } => {}
            Event::Drift { .. } => reached!("item: drift repaired"),
            Event::Usable { trouble: Some(_), .. } => reached!("ground: lost"),
            Event::Usable { trouble: None, .. } => reached!("ground: usable again"),
            Event::Returning { .. } => reached!("ground: returning"),
            // The simulator has no hosts outside of the cluster.
            Event::Conflict { .. } => {}
            Event::Lease { held: true, .. } => reached!("lease: held"),
            Event::Lease { held: false, .. } => reached!("lease: lost"),
            Event::Suspended { .. } => reached!("suspended"),
            Event::Drained { drained: true, .. } => reached!("drained"),
            Event::Drained { drained: false, .. } => reached!("undrained"),
            Event::Unclean { unclean: true, .. } => reached!("item: marked unclean"),
            Event::Unclean { unclean: false, .. } => reached!("item: confirmed released"),
            Event::KeysChanged { .. } => reached!("keys: changed"),
            Event::CheckFailed { .. } | Event::Health { .. } | Event::Inactive { .. } => {}
            Event::Refused { why, .. } => cover_refusal(*why),
        }
    }
}

fn cover_item(to: ItemState, reason: Reason) {
    match to {
        ItemState::Failing => reached!("item: failing"),
        ItemState::Unclean => reached!("item: unclean"),
        _ => {}
    }
    match reason {
        Reason::Home => reached!("item: home"),
        Reason::Failover => reached!("item: failover"),
        Reason::Leave => reached!("item: leave"),
        Reason::Failback => reached!("item: fail-back"),
        Reason::Adopted => reached!("item: adopted"),
        Reason::Shutdown => reached!("item: shutdown"),
        Reason::Isolated => reached!("item: taken in isolation"),
        Reason::LeaseLost => reached!("item: given up with its lease"),
        Reason::Drain => reached!("item: drain"),
        Reason::Unusable => reached!("item: given up without ground"),
        Reason::OtherConfig => reached!("item: given up to who has another config"),
        Reason::Removed => reached!("item: removed"),
        Reason::Redefined => reached!("item: redefined"),
        Reason::Inactive
        | Reason::Confirmed
        | Reason::Conflict
        | Reason::Drift
        | Reason::HealthCheck
        | Reason::HookFailed
        | Reason::HookDone => {}
    }
}

fn cover_refusal(why: Refusal) {
    match why {
        Refusal::Length => reached!("refused: length"),
        Refusal::Version => reached!("refused: version"),
        Refusal::Cluster => reached!("refused: another cluster"),
        Refusal::Sender => reached!("refused: sender"),
        Refusal::Replay => reached!("refused: replay"),
        Refusal::Seal => reached!("refused: damaged seal"),
        Refusal::Malformed => reached!("refused: malformed"),
        Refusal::Session => reached!("refused: session"),
        Refusal::Budget | Refusal::OwnId => {}
    }
}
