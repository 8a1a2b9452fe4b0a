//! A voter's side of a claim. The voter *grants* an item by promising it to that server alone for
//! the length of a lease. It refuses an item that is promised to another server, and says for how
//! long.
//!
//! A `position` is an item's index in `ItemIndex`. The epoch of a claim distinguishes it from all
//! earlier claims. It consists of a counter and the session of the claiming process.

use std::time::Duration;

use crate::base::id::ItemId;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;
use crate::node::leases::addresses::{ADDRESS_ENTRY, ItemClaim};
use crate::node::leases::definitions::ClaimedDefinition;
use crate::node::membership::Membership;
use crate::rules::lease::{ClaimDecision, ClaimEpoch, max_requested_lease};
use crate::wire::definitions::{DefinitionTerms, DefinitionVote};
use crate::wire::message::{Claim, Grant, Message};
use crate::wire::voters::{StopTerms, VoterMessage};

/// Where a claimant runs, compared with the earlier process of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Succession {
    /// The claimant has the same disk and address as the earlier process, so it has taken over
    /// whatever that process left, and inherits its promises.
    SameHost,
    /// The earlier host may still have the items.
    OtherHost,
}

/// The parts of a claim that later releases have added.
#[derive(Default)]
pub(crate) struct ClaimTerms {
    pub(crate) stop: Option<StopTerms>,
    pub(crate) definitions: Vec<(u64, DefinitionTerms)>,
    /// True if the claimant has another config file of the same version as this voter's.
    pub(crate) is_of_other_file: bool,
}

impl NodeLeases {
    /// Handles a claim among nodes without a catalog. Such a claim counts only if its
    /// `electorate`, the hash of the claimant's list of voters, equals this node's.
    pub(crate) fn on_claim(&mut self, cx: &mut Ctx, members: &mut Membership, from: usize, claim: &Claim) {
        if claim.electorate != cx.voters_hash {
            return members.report_config_skew(cx, from);
        }
        if cx.grants_leases(cx.config.me) {
            // This format does not name the claimant's disk, so the same host is assumed.
            self.grant(cx, members, from, (claim, &ClaimTerms::default()), Succession::SameHost);
        }
    }

    /// Answers a claim that this node may grant.
    pub(crate) fn grant(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        from: usize,
        (claim, terms): (&Claim, &ClaimTerms),
        succession: Succession,
    ) {
        // The protocol allows no more entries in one claim, so a longer claim is malformed.
        if claim.items.len() > limits::CLAIMS_PER_DATAGRAM {
            return;
        }

        let lease = Duration::from_millis(u64::from(claim.lease_ms)).min(limits::MAX_LEASE_TTL);
        if lease > max_requested_lease(&cx.config) {
            // The claimant has a config with a longer lease, which has not reached this node yet.
            // An earlier run of this node may have promised that length too.
            self.extend_quarantine(cx, lease);
        }
        // The next run of this node reads from the disk how long its quarantine has to be.
        self.persist_promise_length(cx, lease);

        let mut grant =
            Grant { session: claim.session, sent: claim.sent, granted: Vec::new(), refused: Vec::new() };
        let ClaimTerms { stop, is_of_other_file, .. } = *terms;
        let mut clearances = Vec::new();
        // Each chunk is one item, followed by its addresses (see `addresses.rs`).
        for entries in claim.items.chunk_by(|_, (_, counter)| *counter == ADDRESS_ENTRY) {
            let [(id, counter), addresses @ ..] = entries else { continue };
            // An item that this node's config lacks is neither granted nor refused.
            let Some(position) = cx.item_index.find(ItemId(*id)) else { continue };

            let epoch = ClaimEpoch { session: claim.session, counter: *counter };
            let addresses = addresses.iter().map(|(address, _)| *address).collect();
            let sent = Time::from_nanos(claim.sent);
            let definition = terms.definitions.iter().find(|(item, _)| item == id);
            let definition = definition.map(|&(_, terms)| ClaimedDefinition { terms, is_of_other_file });
            let item =
                ItemClaim { position, claimant: from, epoch, lease, stop, sent, addresses, definition };
            let is_promised_to_earlier_host = succession == Succession::OtherHost
                && self.voter.is_promised_to_earlier_run(position, from, claim.session, cx.now);
            let decision = if is_promised_to_earlier_host {
                ClaimDecision::Refused(self.voter.promised_for(position, cx.now))
            } else {
                self.decide_claim(cx, members, item, &mut clearances)
            };

            match decision {
                ClaimDecision::Granted => {
                    cx.counters.leases.granted += 1;
                    grant.granted.push((*id, *counter));
                }
                ClaimDecision::Refused(wait) => {
                    cx.counters.leases.refused += 1;
                    let wait = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
                    grant.refused.push((*id, *counter, wait));
                }
                // The same process has sent a newer claim for this item, so this one gets no
                // answer.
                ClaimDecision::Stale => {}
            }
        }

        if !grant.granted.is_empty() {
            self.note_grant(cx, from, lease);
        }
        cx.send(from, &Message::Grant(grant));
        if !clearances.is_empty() {
            let vote = DefinitionVote { session: claim.session, sent: claim.sent, items: clearances };
            cx.send_to_voter(from, &VoterMessage::DefinitionVote(vote));
        }
    }
}
