//! The timers with which the parts of a node ask to be woken. A part sets one in `cx.timers`, and
//! `NodeParts::on_timer` hands it back to that part when it is due.
//!
//! A `usize` is the position of a server or a health check in the config.

use crate::base::id::ItemRef;
use crate::config::index_map::IndexMap;

/// The timers of a node. Each comment describes what is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeTimer {
    /// The next step of the case about this server: ping it again, or vote it down if it has been
    /// silent for long enough.
    Case(usize),
    /// Check whether this server answered its routine ping.
    ProbeTimeout(usize),
    /// Ping the witness again, while no other voter answers.
    Witness,
    /// Ping the witness while all is well.
    WitnessWatch,
    /// Ping this server, unless it pings first.
    ProbeTurn(usize),
    /// Ping the servers that are not up.
    Greet,
    /// Resolve the addresses at which this server looks for its cluster, and contact them.
    Seeds,
    /// Look for a second cluster to merge with, or take a step to recover a lost quorum.
    Discovery,
    /// Ping the voters, because this node's event loop has stalled.
    StallProbe,
    /// Begin to suspect the servers that this node has never heard from.
    NeverSeen,
    /// Compute the placement, which was put off because the last one was a moment ago, or because
    /// further servers were under suspicion.
    DeferredPlacement,
    /// Tell the voters again that this server was voted down, until they acknowledge that.
    Verdict(usize),
    /// Repeat this node's facts.
    Facts,
    /// Publish a long list of facts that changed shortly after it was last published.
    PublishFacts,
    /// Ask again for the facts of other servers that are missing.
    MissingFacts,
    /// Compare hashes of the shared state with a random member.
    Digest,
    /// Repeat or give up long messages.
    Fragments,
    /// Try again the network paths to other servers that do not work. A server has one *path* for
    /// each of its addresses, and may have one by TCP.
    TransportProbe,
    /// Tell the servers that have several paths which of these work.
    PathReport,
    /// Retransmit the leave message.
    Leave,
    /// Release the items of this node, which is leaving: other servers had long enough to take
    /// them.
    Handover,
    /// Claim, renew and release leases, and refresh the lifetimes of addresses.
    Lease,
    /// Repeat the flags that mark drained servers and items that could not be released.
    Flags,
    /// Repeat the facts of this node's scripts.
    ScriptFacts,
    /// Compute the placement, because a server has been up for long enough to get items.
    HoldDownEnd,
    /// Tell the others that this node has had no quorum for a lease.
    PartialCut,
    /// Repeat a change of the keys.
    Keys,
    /// Drop the removed keys, which then open no more messages.
    RetireKeys,
    /// The next step of this item, such as another try of a hook or the end of `Failing`.
    Item(ItemRef),
    /// Continue with the items that are still due after the last input.
    ContinueSteps,
    /// End the startup of this node, during which other servers wait for its first health checks.
    WarmUpEnd,
    /// Run this health check, or give up a run that takes too long.
    Check(usize),
    /// The link of an item has been up for long enough to be usable again.
    LinkRecovery,
    /// Stop waiting for a `notify` program.
    NotifyTimeout,
    /// This node's own address has been gone for long enough to give up items.
    OwnAddress,
    /// Look for items that belong only to servers with another config.
    Inheritance,
    /// The items of a new system have waited long enough for their first homes.
    FirstHome,
    /// Check whether servers and items that have left the config, but were still in use, can be
    /// dropped now.
    DropLeftovers,
    /// Check whether removed and redefined items have stopped.
    FormerDefinitions,
    /// Probe for resources of services that run outside of flip.
    ResourceProbes,
    /// Ask the voters whether the stopped items still have a holder.
    StopChecks,
    /// Repeat entries of the catalog, and answer commands whose entries were not confirmed in time.
    Catalog,
    /// Repeat a question about a change of the config, or stop waiting for its answers.
    Inquiry,
    /// Write to the catalog which items stay on this node (`failback`).
    Stay,
    /// Look for holders that have stopped renewing their leases.
    OverdueRenewals,
    /// Spread the items that programs have added evenly over the servers.
    Balance,
    /// Look whether a system still has to wait for another version of itself to release its items.
    Versions,
    /// Look whether this member of the library has proved itself, or has become ready.
    Probation,
    /// The next step of the agreement on the voters.
    Voters,
}

impl NodeTimer {
    /// Returns this timer under another config; none if its server, item or check is gone. `checks`
    /// has the new position of each health check.
    pub(crate) fn reindex(self, to: &IndexMap, checks: &[Option<usize>]) -> Option<Self> {
        Some(match self {
            Self::Case(server) => Self::Case(to.server(server)?),
            Self::ProbeTurn(server) => Self::ProbeTurn(to.server(server)?),
            Self::ProbeTimeout(server) => Self::ProbeTimeout(to.server(server)?),
            Self::Verdict(server) => Self::Verdict(to.server(server)?),
            Self::Item(item) => Self::Item(to.item(item)?),
            Self::Check(check) => Self::Check(checks.get(check).copied().flatten()?),
            Self::Witness
            | Self::WitnessWatch
            | Self::Greet
            | Self::Seeds
            | Self::Discovery
            | Self::StallProbe
            | Self::NeverSeen
            | Self::DeferredPlacement
            | Self::Facts
            | Self::PublishFacts
            | Self::MissingFacts
            | Self::Digest
            | Self::Fragments
            | Self::TransportProbe
            | Self::PathReport
            | Self::Leave
            | Self::Handover
            | Self::Lease
            | Self::Flags
            | Self::ScriptFacts
            | Self::HoldDownEnd
            | Self::PartialCut
            | Self::Keys
            | Self::RetireKeys
            | Self::ContinueSteps
            | Self::WarmUpEnd
            | Self::LinkRecovery
            | Self::NotifyTimeout
            | Self::OwnAddress
            | Self::Inheritance
            | Self::FirstHome
            | Self::DropLeftovers
            | Self::FormerDefinitions
            | Self::ResourceProbes
            | Self::StopChecks
            | Self::Catalog
            | Self::Inquiry
            | Self::Stay
            | Self::OverdueRenewals
            | Self::Balance
            | Self::Versions
            | Self::Probation
            | Self::Voters => self,
        })
    }
}
