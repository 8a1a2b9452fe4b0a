//! The requests and answers of the HTTP API that commands send and read.

use std::time::Duration;

use flip_core::Time;
use flip_core::lease::Deadline;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The beginning of all paths that ask the federation instead of this cluster.
pub const FEDERATION_PREFIX: &str = "/v1/federation";

/// The code of an edit that is in effect, but was not saved by a majority in time.
pub const UNACKNOWLEDGED: &str = "unacknowledged";

/// The body that says that nothing of the command is left.
pub const RUN_EXITED_BODY: &str = "gone";
/// The length of the body if it also has lines: more than all of them together.
pub const MAX_RUN_BODY_BYTES: usize = 1 << 20;

/// The answer to a command that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Done)]
pub struct CommandResponse {
    /// A line of text.
    pub done: String,
}

/// A refusal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// The reason.
    pub error: ErrorDetail,
}

/// The reason of a refusal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorDetail {
    /// One word for programs, such as `not_found`.
    pub code: String,
    /// The message, as text.
    pub message: String,
    /// The next step to take; may be empty.
    pub hint: String,
}

/// A site to add.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSite {
    /// Its name, as its own config has it.
    pub name: String,
    /// Its address.
    pub ip: String,
    /// The port at that address.
    pub port: u16,
}

/// Events that were dropped before they were read.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Lost)]
pub struct LostEvents {
    /// Their number. None if the first event that the client wants is from an earlier life of the
    /// daemon: then the number is unknown.
    pub lost: Option<u64>,
}

/// The state of a `flip run`, in its request.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunQuery {
    /// How long the command may take to end in a planned move.
    pub grace_ms: u64,
    /// True if the command runs already.
    #[serde(default)]
    pub runs: bool,
    /// The end of the lease that it knows of.
    pub until_ns: Option<u64>,
    /// True if it runs what has to come before an address (`first`).
    #[serde(default)]
    pub first: bool,
    /// True if that has been done.
    #[serde(default)]
    pub ready: bool,
}

/// The data of `here` and `leaving`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunDeadline {
    /// The end of the lease; none if the item needs none.
    pub until_ns: Option<u64>,
    /// The length of leases.
    pub lease_ms: u64,
}

impl From<Deadline> for RunDeadline {
    fn from(Deadline { until, lease }: Deadline) -> Self {
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        Self { until_ns: until.map(Time::as_nanos), lease_ms }
    }
}

impl From<RunDeadline> for Deadline {
    fn from(RunDeadline { until_ns, lease_ms }: RunDeadline) -> Self {
        Self { until: until_ns.map(Time::from_nanos), lease: Duration::from_millis(lease_ms) }
    }
}
