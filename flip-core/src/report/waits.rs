//! The sentence for each reason why an item waits, which `flip why`, the hints and the log share.

use crate::base::time::format_millis;
use crate::report::shell::shell_operand;
use crate::report::why::WaitReason;

impl WaitReason {
    /// Describes the wait of the item `name`, as the server `node` sees it.
    #[doc(hidden)]
    #[must_use]
    pub fn describe(&self, name: &str, node: &str) -> String {
        let item = shell_operand(name);
        match self {
            Self::NoQuorum { live, quorum } => {
                format!(
                    "no quorum ({live} of the {quorum} needed voters reachable), so no items are taken over"
                )
            }
            Self::Settling => {
                "waiting briefly in case more servers fail, so that items move only once".to_owned()
            }
            Self::NobodyMay => "no server is eligible: see Servers above".to_owned(),
            Self::HostHas { on } => format!(
                "the address is configured on {on} outside of flip; flip takes over once the address is removed \
             from that server"
            ),
            Self::Unclean { on } => format!(
                "the item may still be active on {on}: verify that it has been released, then run `flip \
             confirm-released {item}`"
            ),
            Self::Case { server, heard_by, .. } if !heard_by.is_empty() => {
                let reach = if heard_by.len() == 1 { "reaches" } else { "reach" };
                format!(
                    "{server} does not answer {node}, although {} still {reach} that server: check the network \
                 path between {node} and {server}",
                    heard_by.join(", ")
                )
            }
            Self::Case { server, ballots, quorum, .. } => {
                format!("{server} does not answer: {ballots} of {quorum} votes to declare it down")
            }
            Self::NotYet { server, state } => {
                format!("{server} is expected to take over the item; current state: {}", state.name())
            }
            Self::HookRuns { action, since_ms } => {
                format!("the {action} hook has been running for {}", format_millis(*since_ms))
            }
            Self::Retry { error, in_ms } => {
                let wait = format_millis(*in_ms);
                format!(
                    "the hook failed ({error}); retrying in {wait}; to retry now, run `flip retry {item}`"
                )
            }
            Self::Parallel { running, limit } => {
                format!("{running} hooks of this system are already running; the limit (parallel) is {limit}")
            }
            Self::OtherConfig { holder } => format!(
                "{holder} holds the item and runs a different config; the item moves once the configs match"
            ),
            Self::AsksHolder { holder } => {
                format!("waiting for {holder} to respond before moving the item")
            }
            Self::Rechecking { holder } => {
                format!(
                    "the item is unhealthy on {holder}; {node} runs its own checks again before it takes over"
                )
            }
            Self::Notify { server } => format!("waiting for the `notify` program on {server}"),
            Self::FormerDefinition { item, on } => {
                format!(
                    "waiting until {item} has stopped on {on}, because an edit may have moved a part of it here"
                )
            }
            Self::RunsOutside { resource, on } => {
                format!(
                    "{resource} runs on {on} outside of flip, so flip starts no second copy; stop it there"
                )
            }
            Self::ResourceProbe { on } => {
                format!("waiting until {on} has checked whether the service already runs there")
            }
            Self::Clearance => "waiting until the voters allow its new definition to start".to_owned(),
            Self::Stopping { on: Some(on) } => {
                format!(
                    "{on} may still run it; waiting until {on} has released it, or its time to stop is over"
                )
            }
            Self::Stopping { on: None } => {
                "waiting until a quorum confirms that no server has its lease".to_owned()
            }
            Self::UnconfirmedStop { on } => format!("{on} does not answer, and has not confirmed the stop"),
            Self::ReplacedSystem => {
                "its system replaces another one, which some member still serves; update or stop that member"
                    .to_owned()
            }
            Self::WordMissing { server } => {
                format!("{server} may still hold the item: its latest item list has not been received")
            }
            Self::PathBlocked { what } => what.clone(),
            Self::StillAnswered { by, mac, since_ms, taken_in_ms } => {
                let who = by.as_ref().map_or_else(|| mac.clone(), |by| format!("{by} ({mac})"));
                format!(
                    "{who} has kept answering for the address for {}, although its daemon is not responding; \
                 takeover in {} at the latest",
                    format_millis(*since_ms),
                    format_millis(*taken_in_ms)
                )
            }
            Self::Lease { granted, needed } => {
                format!("waiting for the lease: granted by {granted} of {needed} voters")
            }
            Self::Handover { from, to } => {
                format!("{from} keeps the item until {} has acquired it", to.join(" or "))
            }
            Self::Lingers { from, to } => {
                format!("{} holds the item; {from} releases it once clients have switched", to.join(" or "))
            }
            Self::VotersChanged { from, in_ms } => format!(
                "{from} keeps the item for another {}: new leases are suspended after a change of voters",
                format_millis(*in_ms)
            ),
            Self::Releasing { from } => format!("{from} must release the item first"),
            Self::FormerHolder { from, to, in_ms } => {
                // Whole seconds, because each change of a hint is sent to the watchers of the
                // status.
                let wait = format_millis(in_ms.next_multiple_of(1000));
                format!("{name} starts on {to} in {wait}; {from} may still be stopping it")
            }
            Self::FormerLease { on } => {
                format!("{on} may still have the address, for an item that an edit has removed or changed")
            }
            Self::KeptWithoutQuorum { holder } => {
                format!("there is no quorum, and {holder} keeps the item, because it runs a different config")
            }
            Self::CatchingUp { holder } => {
                format!("{holder} keeps the item until {node} has learned what has changed while it was away")
            }
            Self::FirstHome { in_ms } => {
                format!("the item is new, and waits up to {} until it is given a home", format_millis(*in_ms))
            }
            Self::Other => "see `flip why --json` for the reason".to_owned(),
        }
    }
}
