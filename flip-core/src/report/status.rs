//! The answer to `flip status`: one node's view of the cluster, as plain serialisable data.
//!
//! The node fills in a `Status`, and the daemon adds what it knows about its host. The doc comments
//! below are also the descriptions in the schema of the HTTP API. *LINK* is another failover tool,
//! whose item states are reported for users who come from it.

use serde::{Deserialize, Serialize};

use crate::base::event::ItemState;
use crate::config::ClusterFreeze;

/// The state of the cluster. Ages and remaining times are in milliseconds, counted from the
/// request.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Status {
    /// One-line summary: whether the cluster is healthy, and whether it would survive one more
    /// server failure.
    #[serde(default)]
    pub summary: String,
    /// Id of the answering server.
    pub node: String,
    /// Generation of the answering server.
    pub generation: u64,
    /// Digest of the live servers, in hexadecimal. Servers with equal digests and equal configs
    /// place items alike.
    pub view: String,
    /// Number of ballots that a verdict needs.
    pub quorum: usize,
    /// Number of servers that answer, the answering server included.
    pub live: usize,
    /// False if it sees fewer live servers than the quorum. Then it takes only items with
    /// `"isolated": "take"`.
    pub has_quorum: bool,
    /// All servers, in listed order.
    pub members: Vec<MemberStatus>,
    /// All items, in listed order.
    pub items: Vec<ItemStatus>,
    /// Number of refused datagrams since the start, by reason.
    pub refused: std::collections::BTreeMap<String, u64>,
    /// Time until the answering voter grants leases after its start, ms; none if it does, or if no
    /// item needs one. If another voter stops before that, such items may briefly have no holder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants_in_ms: Option<u64>,
    /// The items that no server could take if their holder died, grouped by the reasons. None
    /// without a quorum.
    #[serde(default)]
    pub exposed: Option<Vec<ExposureStatus>>,
    /// The freeze of the cluster; none if items move by themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<ClusterFreeze>,
    /// The federation, if the cluster is a site of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub federation: Option<FederationStatus>,
    /// Problems of the last minute that need the operator, in one sentence each.
    #[serde(default)]
    pub hints: Vec<String>,
    /// The same hints as data, in the same order.
    #[serde(default)]
    pub hint_details: Vec<HintDetail>,
    /// The keys of the cluster, in the order in which they were added.
    #[serde(default)]
    pub keys: Vec<KeyStatus>,
    /// A summary of the answering server's catalog; none if the server has no state dir to store
    /// one.
    #[serde(default)]
    pub catalog: Option<CatalogStatus>,
    /// User and privileges of the answering daemon; none if a program embeds the server.
    #[serde(default)]
    pub privileges: Option<PrivilegeStatus>,
    /// The fencing mechanism that disables this server's leased addresses in time if its daemon
    /// does not run; none if it has no such address.
    #[serde(default)]
    pub fence: Option<String>,
    /// Number of datagrams sent since the start.
    pub sent_datagrams: u64,
    /// Number of payload bytes sent since the start.
    pub sent_bytes: u64,
}

/// Whether the items are served, and whether they still would be after one more failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HealthLevel {
    /// All items are served, and the cluster survives the loss of any one server.
    Ok,
    /// All items are served, but there is a fault, or some item has no proven standby.
    Warning,
    /// Some item is on no server, or only where its checks fail.
    Critical,
}

impl HealthLevel {
    /// Returns its name in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// Returns its number in metrics, which is also the exit code of a Nagios plugin.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Warning => 1,
            Self::Critical => 2,
        }
    }
}

/// Items that no server could take if their holder died, all for the same reasons.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ExposedStatus))]
pub struct ExposureStatus {
    /// Their names. Empty for a fault that still leaves each item a standby.
    pub items: Vec<String>,
    /// The category of the reasons.
    pub by: ExposureCause,
    /// The items and the reasons in one line: `10.0.0.50 is on web1, with no standby (web2:
    /// unusable: there is no interface eth0)`.
    pub text: String,
}

/// Why no other server could take an item.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ExposedBy))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ExposureCause {
    /// There is a fault on a server that should be able to take them.
    Trouble,
    /// All servers that could take them were drained or stopped, or fail a check that only one
    /// server has passed at a time so far; or the checks are paused.
    Operator,
    /// The config lets no other server take them over, even while all are healthy.
    Config,
}

impl ExposureCause {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Trouble, Self::Operator, Self::Config];

    /// Returns its name in the status and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Trouble => "trouble",
            Self::Operator => "operator",
            Self::Config => "config",
        }
    }
}

/// The script fact under which a daemon publishes the problems of its host: a JSON object of texts,
/// by system or `system/item`.
pub const PROBLEMS_FACT: &str = "flip/troubles";

/// The name under which a failed `preflight` hook stands among the checks of an item.
#[doc(hidden)]
pub const PREFLIGHT_CHECK: &str = "preflight";

/// The beginning of the key under which a server reports the failing pool of a system. No name of a
/// system has a space.
#[doc(hidden)]
pub const POOL_PROBLEM_PREFIX: &str = "pool of ";

/// The beginning of the key under which a server has a resource of a service outside of flip.
pub(crate) const COPY_PROBLEM_PREFIX: &str = "copy of ";

/// The beginning of the key under which a server reports a plugin that fails.
#[doc(hidden)]
pub const PLUGIN_PROBLEM_PREFIX: &str = "plugin ";

/// A hint as data: a problem and its remedy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct HintDetail {
    /// The problem and its consequences.
    pub trouble: String,
    /// The steps that fix it, in this order.
    pub steps: Vec<StepDetail>,
    /// What the steps cost; none if they cost nothing.
    pub cost: Option<String>,
    /// Time after which the problem resolves itself, ms; none if it does not.
    pub ends_ms: Option<u64>,
}

/// One step of a hint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct StepDetail {
    /// The whole step as a sentence.
    pub text: String,
    /// The command to run; none if the step is something else.
    pub command: Option<String>,
    /// Ids of the servers on any of which to run it; empty for the answering server.
    pub on: Vec<String>,
    /// The condition under which to take the step: "if web2 is gone for good". None if there is
    /// none.
    pub only_if: Option<String>,
}

/// The sites of a federation, as the site that answers sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Sites))]
pub struct FederationStatus {
    /// The name of the answering site.
    pub site: String,
    /// Its state: `standalone`, `invited`, `member`, `candidate-review` or `leaving`.
    pub state: String,
    /// The site leader: the server that represents the site in the federation.
    pub voice: String,
    /// All sites, this one included.
    pub sites: Vec<SiteStatus>,
    /// Problems that need the operator.
    pub hints: Vec<String>,
}

/// One site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct SiteStatus {
    /// Its name.
    pub name: String,
    /// The address at which the others reach it.
    pub address: String,
    /// `up`, `suspect`, `down`, `left`, or `unknown` if it was never seen.
    pub state: String,
    /// How long it has been in that state, ms.
    pub since_ms: u64,
    /// The global items that it holds.
    pub items: Vec<String>,
}

impl SiteStatus {
    /// Returns whether the site is up, or only suspect.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(self.state.as_str(), "up" | "suspect")
    }
}

/// A summary of the answering server's catalog.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct CatalogStatus {
    /// Version of the config file to which all edits apply.
    pub version: u64,
    /// Hash of the config file to which all edits apply, in hexadecimal: equal on all servers that
    /// have the same file. None without a file.
    pub hash: Option<String>,
    /// Number of recorded edits. The record of a removal stays until every server knows of it.
    pub edits: usize,
    /// Number of this server's edits that some server has not stored yet, as far as this server
    /// knows.
    pub pushes: usize,
    /// False if the server started without a catalog and has not received the others' yet. It
    /// refuses edits until then.
    pub complete: bool,
    /// Ids of the servers whose config file has the same version and different content.
    pub conflicts: Vec<String>,
    /// The reason why edits are refused: an error of the disk. None if they are accepted.
    pub refuses: Option<String>,
    /// Why the stored catalog is not applied; none if it is.
    pub invalid: Option<String>,
}

/// One key of the cluster's key ring.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct KeyStatus {
    /// Its id: two hexadecimal digits.
    pub id: String,
    /// True if it encrypts outgoing messages.
    pub in_use: bool,
    /// True if it is the key in this server's config.
    pub in_config: bool,
    /// Ids of the servers that are known to have it.
    pub servers: Vec<String>,
}

/// The privileges of a daemon on its host.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PrivilegeStatus {
    /// The user that it runs as.
    pub user: String,
    /// Its capabilities, with their names from capabilities(7).
    pub capabilities: Vec<String>,
    /// True if no program that it starts can gain more privileges.
    pub no_new_privileges: bool,
    /// The reason why it kept all privileges; none if it gave up those that it does not need.
    pub kept_everything: Option<String>,
}

/// One server.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct MemberStatus {
    /// Id of the server.
    pub id: String,
    /// Its address in use and its port, `ip:port`; `name:port` while its host name is unresolved.
    pub address: String,
    /// Its state, as the answering server sees it.
    pub state: MemberState,
    /// True for the answering server itself.
    pub is_self: bool,
    /// True if it only votes and takes part in no system.
    pub arbiter: bool,
    /// True if its ballots count towards a quorum.
    #[serde(default = "votes")]
    pub votes: bool,
    /// Its priority from the config; none if it has none.
    pub priority: Option<u64>,
    /// Its last known generation; zero if it was never seen.
    pub generation: u64,
    /// Age of this state, ms.
    pub since_ms: u64,
    /// Estimated round-trip packet loss to it, 0 to 1, from the answering server's own pings.
    pub loss: f64,
    /// Estimated round-trip time to it in microseconds; none before its first answer, and for the
    /// answering server itself.
    #[serde(default)]
    pub rtt_us: Option<u32>,
    /// The open case about it, if there is one.
    pub case: Option<CaseStatus>,
    /// True if the config does not name it and it has not left yet.
    #[serde(default)]
    pub retired: bool,
    /// True if it runs a different list of servers or a different quorum.
    pub config_differs: bool,
    /// True if it runs an older release than the answering server.
    #[serde(default)]
    pub older_release: bool,
    /// True if that release is too old for the answering server, which then refuses edits.
    #[serde(default)]
    pub unsupported_release: bool,
    /// True while an operator keeps items away from it.
    pub drained: bool,
    /// The reasons for which it reports that it is unfit for items.
    #[serde(default)]
    pub inactive: Vec<String>,
    /// The facts that its scripts published, as JSON texts.
    #[serde(default)]
    pub facts: std::collections::BTreeMap<String, String>,
    /// The problems that its daemon reports, by system or `system/item`.
    #[serde(default)]
    pub troubles: std::collections::BTreeMap<String, String>,
    /// Remaining hold-down, ms: the time until it gets items again after it was down.
    pub immature_ms: Option<u64>,
}

/// The default for daemons that do not report `votes`: in their release, most servers vote.
const fn votes() -> bool {
    true
}

/// The state of a server, as the answering server sees it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// Never seen since this server started.
    Unknown,
    /// It is alive.
    Up,
    /// It does not answer pings, but no quorum has declared it down yet.
    Suspect,
    /// A quorum declared it down.
    Down,
    /// It shut down gracefully and sent a leave message.
    Left,
}

impl MemberState {
    /// Returns whether the server is alive, or only suspect.
    #[must_use]
    pub const fn is_up(self) -> bool {
        matches!(self, Self::Up | Self::Suspect)
    }
}

/// An open case: the probing of a suspect server, and the votes against it.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct CaseStatus {
    /// The event that opened it.
    pub cause: String,
    /// Age, ms.
    pub since_ms: u64,
    /// Ids of the voters whose ballots count.
    pub down_ballots: Vec<String>,
    /// Number of ballots that a verdict needs.
    pub quorum: usize,
}

/// One item.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ItemStatus {
    /// Name of its system.
    pub system: String,
    /// Name of the item.
    pub item: String,
    /// Its addresses with their prefixes, in an `ip` system.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Id of the server that the config names as its home.
    #[serde(default)]
    pub prefer: Option<String>,
    /// True if the config does not name it and some server has not released it yet.
    #[serde(default)]
    pub retired: bool,
    /// Its behaviour without a quorum: `keep`, `take` or `drop`.
    pub isolated: String,
    /// Time for which the answering server may still hold it, ms. Only for `drop`, and only if the
    /// server claims it.
    pub lease_ms: Option<u64>,
    /// Id of the server on which it may still be, because its `down` hook failed. No server takes
    /// it until an operator confirms that it is released.
    pub unclean_on: Option<String>,
    /// The failure of its hooks on the answering server, until one succeeds.
    #[serde(default)]
    pub failure: Option<FailureStatus>,
    /// The problem that keeps it from the answering server, such as a dead link, until the
    /// hold-down after its recovery is over.
    #[serde(default)]
    pub unusable: Option<UnusableStatus>,
    /// The result of its announcements, if it is an address that the answering server holds.
    #[serde(default)]
    pub announced: Option<AnnouncementStatus>,
    /// Number of commands of `flip run` that belong to it and run on the answering server.
    #[serde(default)]
    pub commands: usize,
    /// The connections that former holders are still draining.
    #[serde(default)]
    pub older: Vec<DrainingStatus>,
    /// Ids of the servers on which placement puts it.
    pub wanted: Vec<String>,
    /// True if the config lets no server have it.
    #[serde(default)]
    pub parked: bool,
    /// The health checks that it depends on, with their results on the answering server.
    #[serde(default)]
    pub checks: Vec<CheckStatus>,
    /// Ids of the servers on which its checks fail, its link is down, or `observe` has not found it
    /// since it was started again.
    #[serde(default)]
    pub unhealthy_on: Vec<String>,
    /// Its state on the answering server, in the terms of LINK.
    #[serde(default)]
    pub link: Option<crate::report::link_compat::LinkCompatState>,
    /// The servers that report that they hold it, take it or release it.
    pub holders: Vec<HolderStatus>,
    /// Ids of the servers that last reported holding it and are now unreachable.
    #[serde(default)]
    pub silent_on: Vec<String>,
    /// The host that has it outside of flip, so that no server takes it: id of the server, or the
    /// MAC address of an unknown host.
    #[serde(default)]
    pub outside: Option<String>,
    /// Ids of all servers whose hosts have it outside of flip.
    #[serde(default)]
    pub outside_on: Vec<String>,
    /// True if flip only reports what it would do with it (`trial`).
    #[serde(default)]
    pub trial: bool,
    /// True during the switchover between another tool and flip (`"trial": "both"`).
    #[serde(default)]
    pub both: bool,
}

/// Connections of an item that a former holder is still draining.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = OlderStatus))]
pub struct DrainingStatus {
    /// Id of that server.
    pub server: String,
    /// Number of open connections.
    pub connections: u32,
    /// Time until the remaining connections are reset, ms.
    pub left_ms: u64,
}

/// One health check on the answering server.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct CheckStatus {
    /// Its kind and target.
    pub check: String,
    /// Its overall result.
    pub health: CheckHealth,
    /// Age of that result, ms.
    pub since_ms: u64,
    /// Number of failures in a row, up to the last run.
    pub failures: u32,
    /// The last error, if there was one.
    pub error: Option<String>,
    /// Age of that error, ms.
    pub error_ms: Option<u64>,
    /// True if its last run was inconclusive, so that an earlier result still applies.
    #[serde(default)]
    pub unanswered: bool,
}

/// The overall result of a health check.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum CheckHealth {
    /// Too few runs have completed since the daemon started.
    Unproven,
    /// It succeeds.
    Healthy,
    /// It fails.
    Unhealthy,
}

/// A problem that keeps an item from the answering server.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct UnusableStatus {
    /// The present or last problem: `eth0 has no carrier`.
    pub why: String,
    /// Time since the problem began or, if it is over, since it ended, ms.
    pub since_ms: u64,
    /// Time until the item may return, ms; none while the problem lasts.
    pub returns_in_ms: Option<u64>,
}

/// Failed hooks of an item on the answering server.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FailureStatus {
    /// The last error.
    pub error: String,
    /// Number of failures in a row.
    pub failures: u32,
    /// Time until the next try, ms; none while the hook runs.
    pub retry_ms: Option<u64>,
}

/// The result of an item's announcements by the answering server.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = AnnouncedStatus))]
pub struct AnnouncementStatus {
    /// Id of the server that confirmed that the answering server, and no other host, answers for
    /// the item.
    pub confirmed_by: Option<String>,
    /// The MAC address of another host that answers for it.
    pub other: Option<String>,
    /// Id of the server that saw that host.
    pub seen_by: Option<String>,
    /// Age of that observation, ms.
    pub since_ms: Option<u64>,
    /// Another host that has the MAC address of the item (`mac`), in one line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub same_mac: Option<String>,
    /// The interface of the item, if it has no ARP. Then nothing is announced, and peers must learn
    /// in another way where the item is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_arp_on: Option<String>,
}

/// The state of an item on one server, as that server reports it.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct HolderStatus {
    /// Id of the server.
    pub server: String,
    /// State of the item there.
    pub state: ItemState,
    /// Age of that state, ms.
    pub since_ms: u64,
}
