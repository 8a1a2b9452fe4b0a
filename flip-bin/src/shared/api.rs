//! The requests and answers of the HTTP API that commands send and read.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{Config, ItemMode};
use flip_core::internal::lease::Deadline;
use flip_core::status::ItemStatus;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The prefix of paths that address the federation instead of this cluster.
pub const FEDERATION_PREFIX: &str = "/v1/federation";

/// The code of an edit that is in effect, but was not saved by a majority in time.
pub const UNACKNOWLEDGED: &str = "unacknowledged";

// `flip run` runs a command only while this server holds an item. It keeps one request open: the
// response streams events such as `here` and `leaving`, and the request body carries the client's
// reports. `daemon/api/run.rs` describes the protocol.

/// The request body with which `flip run` reports that its command has exited.
pub const RUN_EXITED_BODY: &str = "gone";
/// The declared length of a body that also carries progress lines: more than they can add up to.
pub const MAX_RUN_BODY_BYTES: usize = 1 << 20;

/// The answer to a command that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Done)]
pub struct CommandResponse {
    /// The result of the command, in one line.
    pub done: String,
}

/// The items that flip does not keep running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ItemModes {
    /// The mode of each item that is stopped or paused, by `system/item`.
    pub modes: BTreeMap<String, ItemMode>,
    /// True if `flip freeze --checks` has paused the checks and repairs of all items.
    pub checks_paused: bool,
    /// The stopped items that a server may still run, each as `system/item`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stopping: Vec<String>,
}

impl ItemModes {
    pub fn of(config: &Config, stopping: Vec<String>) -> Self {
        let items =
            config.systems.iter().flat_map(|system| system.items.iter().map(move |item| (system, item)));
        let items = items.filter(|(_, item)| item.mode != ItemMode::Running && !item.retired);
        let modes =
            items.map(|(system, item)| (format!("{}/{}", system.name, item.name), item.mode)).collect();
        Self { modes, checks_paused: config.checks_pause, stopping }
    }

    pub fn get(&self, system: &str, item: &str) -> ItemMode {
        self.modes.get(&format!("{system}/{item}")).copied().unwrap_or_default()
    }

    /// Returns the state to show for a stopped item that no server reports.
    pub fn state_of_stopped(&self, item: &ItemStatus) -> &'static str {
        let is_stopping = self.stopping.contains(&format!("{}/{}", item.system, item.item));
        if is_stopping { "stopping" } else { ItemMode::Stopped.name() }
    }

    /// Returns whether flip would notice the failure of each item that should run.
    pub fn are_all_watched(&self) -> bool {
        !self.checks_paused && !self.modes.values().any(|mode| *mode == ItemMode::Paused)
    }
}

/// The resources of all services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Resources)]
pub struct ResourcesResponse {
    /// By server and item, in the order of their start.
    pub resources: Vec<ResourceStatus>,
    /// The servers that were asked, and have not answered.
    pub missing: Vec<String>,
}

/// How long the last stops on one server have taken.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Stops)]
pub struct StopsResponse {
    /// By `system/item`: a sentence with the time, and the `stop_timeout` that would fit.
    pub stops: BTreeMap<String, String>,
}

/// One resource of a service on one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResourceStatus {
    /// The item's system.
    pub system: String,
    /// The item's name.
    pub item: String,
    /// The server ID.
    pub server: String,
    /// The resource's name.
    pub name: String,
    /// `running`, `starting`, `stopping`, `stopped`, `failed`, or `pending` while somebody else
    /// starts or stops it.
    pub state: String,
    /// How often it has failed since the daemon's start, or since `flip retry`.
    pub failures: u32,
    /// The reason of the last failure.
    pub reason: Option<String>,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// The error details.
    pub error: ErrorDetail,
}

/// The details of an error.
///
/// | status | `code` | meaning |
/// | --- | --- | --- |
/// | 400 | `bad_json`, `bad_query`, `bad_path`, `bad_header`, `bad_request` | malformed |
/// | 401, 403 | `unauthorized`, `forbidden`, `wrong_origin` | not allowed |
/// | 404, 405 | `not_found`, `method_not_allowed` | no such thing, or no such method for it |
/// | 408 | `timeout` | the body did not arrive within 10 s |
/// | 409 | `refused`, `ambiguous` | the cluster's rules forbid it, or several systems match |
/// | 413 | `too_large` | the body is larger than 1 MiB |
/// | 415 | `unsupported_media_type` | the body is not declared as JSON |
/// | 421 | `wrong_host` | the `Host` is not listed in `admin.hosts` |
/// | 422 | `invalid` | the body has a wrong value or an unknown field |
/// | 503 | `ending`, `too_many_streams` | the daemon is stopping, or too many streams are open |
/// | 503 | `no_voice` | the leader of this site cannot be reached |
/// | 504 | `late` | the daemon did not answer in time; check the result before you retry |
/// | 504 | `unacknowledged` | the edit applies, but no majority saved it in time; do not repeat it |
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorDetail {
    /// A machine-readable code, such as `not_found`.
    pub code: String,
    /// A human-readable message.
    pub message: String,
    /// The next step to take; may be empty.
    pub hint: String,
}

/// A site to add.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSite {
    /// The site's name, as in its own config.
    pub name: String,
    /// The site's IP address.
    pub ip: String,
    /// The port at that address.
    pub port: u16,
}

/// Events that were dropped before they were read.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Lost)]
pub struct LostEvents {
    /// The number of lost events. Absent if the first requested event predates the daemon's restart.
    pub lost: Option<u64>,
}

/// The query of `POST /v1/run`: the current state of a `flip run`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunQuery {
    /// How long the command may take to stop in a planned move.
    pub grace_ms: u64,
    /// True if the command runs already.
    #[serde(default)]
    pub runs: bool,
    /// The last lease expiry that the client received.
    pub until_ns: Option<u64>,
    /// The fencing token with which the command runs.
    pub token: Option<u64>,
}

/// The data of the events `here` and `leaving`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunDeadline {
    /// When the lease expires; `None` if the item needs no lease.
    pub until_ns: Option<u64>,
    /// The lease duration.
    pub lease_ms: u64,
    /// The fencing token of the lease, if it has one.
    pub token: Option<u64>,
}

impl From<Deadline> for RunDeadline {
    fn from(Deadline { until, lease }: Deadline) -> Self {
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        Self { until_ns: until.map(Time::as_nanos), lease_ms, token: None }
    }
}

impl From<RunDeadline> for Deadline {
    fn from(RunDeadline { until_ns, lease_ms, .. }: RunDeadline) -> Self {
        Self { until: until_ns.map(Time::from_nanos), lease: Duration::from_millis(lease_ms) }
    }
}

/// Returns whether a line of a token file is neither blank nor a comment.
pub fn has_token(line: &str) -> bool {
    // Files that were joined have a byte order mark in the middle.
    let line = line.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    !line.is_empty() && !line.starts_with('#')
}
