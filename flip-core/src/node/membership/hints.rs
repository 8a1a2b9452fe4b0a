//! Builds the hint that tells the operator how to recover a lost quorum: bring the unreachable
//! voters back, or remove them by force. The same text explains why a change of the voters is
//! refused.

use serde_json::Map;

use crate::base::quorum;
use crate::catalog::Edit;
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::report::hint::{OperatorHint, StepPrecondition, pluralize};

impl Membership {
    /// Returns what to do if too few voters are up for a quorum, or to agree to a change of the
    /// voters; none if enough are, or if all others run and only their messages are refused.
    pub(crate) fn no_quorum_hint(&self, cx: &Ctx) -> Option<OperatorHint> {
        let mut gone = self.unreachable_voters(cx);
        let total = cx.config.voters.len();
        let up = total - gone.len();
        // `quorum` may be set below a majority, but a change of the voters always needs a majority.
        let required = cx.config.quorum.max(quorum::majority(total));
        // A voter that runs must not be removed.
        gone.retain(|voter| !cx.runs_unaccepted(*voter, cx.now));
        if gone.is_empty() || up >= required {
            return None;
        }

        let ids: Vec<String> = cx.ids(&gone).into_iter().map(str::to_owned).collect();
        let verb = pluralize(up, "is", "are");
        let problem = format!("no quorum: {up} of {total} voters {verb} up, and {required} are needed; ");
        let mut hint = OperatorHint::unreachable_servers(&problem, &ids);

        // If no voter is up, this server has to become a voter before the others can be removed.
        let needs_vote = up == 0;
        let added = usize::from(needs_vote);
        let removal_restores_quorum = up + added >= quorum::majority(total + added - gone.len());
        if !removal_restores_quorum {
            return Some(hint);
        }

        // Without a quorum, each of these edits needs `--force`.
        let force = true;
        if needs_vote {
            let change = Map::from_iter([("votes".to_owned(), true.into())]);
            let vote = Edit::ChangeServer { id: cx.config.my().id.clone(), change };
            hint = hint.run(StepPrecondition::Gone(ids.clone()), Command::from_edits(vec![vote], force));
        }

        Some(hint.with_forced_removal_and_cost(&ids))
    }

    /// Returns why the voters cannot agree to a change of the voters at the moment; none if they
    /// can.
    pub(crate) fn voter_change_refusal(&self, cx: &Ctx) -> Option<String> {
        let hint = OperatorHint { global: cx.is_federation, ..self.no_quorum_hint(cx)? };
        Some(format!("nothing was changed: changing the voters requires a majority; {hint}"))
    }
}
