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
                    reached!("member: rejoined with a new generation");
                }
            }
            Event::MemberDown { .. } => reached!("member: down"),
            Event::MemberLeft { .. } => reached!("member: left"),
            Event::CaseOpened { cause, .. } => match cause {
                CaseCause::ProbeFailed => reached!("failure detection: started by a failed probe"),
                CaseCause::Suspicion => reached!("failure detection: started by a SWIM suspicion"),
                CaseCause::Ballot => {
                    reached!("failure detection: started by another server's vote or request")
                }
                CaseCause::PortUnreachable => reached!("failure detection: started by ICMP port unreachable"),
                CaseCause::NeverSeen => {
                    reached!("failure detection: started for a server that was never seen")
                }
            },
            Event::CaseClosed { .. } => reached!("failure detection: suspicion cleared by a ping reply"),
            Event::BallotCast { .. } => {}
            Event::Abstained { reason, .. } => match reason {
                AbstainReason::NoContact => reached!("abstained: no contact"),
                AbstainReason::Stalled => reached!("abstained: stalled"),
                AbstainReason::WitnessSilent => reached!("abstained: witness silent"),
            },
            Event::DeclaredDown { .. } => {
                reached!("generation: incremented after the node was declared down")
            }
            Event::Isolated => reached!("isolated"),
            Event::QuorumSeen => reached!("quorum: seen again"),
            Event::Stalled { .. } => reached!("stalled"),
            Event::DuplicateId { .. } => reached!("duplicate id"),
            Event::ConfigDiffers { .. } => reached!("config: differs"),
            Event::ConfigChanged { .. } => reached!("config: a new config was applied"),
            Event::Outcast | Event::Outside => {}
            Event::Item { to, reason, .. } => cover_item(*to, *reason),
            Event::HookFailed { failures, .. } => {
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
            Event::CatalogFile { from: Some(_), .. } => {
                reached!("catalog: a config file was received from a peer")
            }
            Event::CatalogFile { from: None, .. }
            | Event::CatalogConflict { .. }
            | Event::CatalogInvalid { .. }
            | Event::CatalogNotStored { .. } => {}
            Event::Drift { .. } => reached!("item: drift repaired"),
            Event::Usable { trouble: Some(_), .. } => reached!("link: lost"),
            Event::Usable { trouble: None, .. } => reached!("link: usable again"),
            Event::Returning { .. } => reached!("link: recovering"),
            // The simulator has no hosts outside of the cluster.
            Event::Conflict { .. } => {}
            Event::Lease { held: true, .. } => reached!("lease: held"),
            Event::Lease { held: false, .. } => reached!("lease: lost"),
            Event::Suspended { .. } => reached!("suspended"),
            Event::Drained { drained: true, .. } => reached!("drained"),
            Event::Drained { drained: false, .. } => reached!("undrained"),
            Event::Unclean { unclean: true, .. } => reached!("item: marked unclean"),
            Event::Unclean { unclean: false, .. } => reached!("item: confirmed released"),
            // The rotation has a situation of its own.
            Event::KeysChanged { .. } => {}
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
        Reason::Isolated => reached!("item: acquired without a quorum"),
        Reason::LeaseLost => reached!("item: released because its lease expired"),
        Reason::Drain => reached!("item: drain"),
        Reason::Unusable => reached!("item: released because its link is unusable"),
        Reason::OtherConfig => reached!("item: released to a server with a different config"),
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
