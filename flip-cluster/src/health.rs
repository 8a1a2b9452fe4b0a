//! The health of this member.

use std::fmt;

use flip_core::internal::ProgramWait;

/// The state of this member at one moment, from [`Cluster::health`](crate::Cluster::health).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The answer for a readiness probe. It is true if this member has a quorum, is not leaving,
    /// and has proved itself:
    ///
    /// - It has declared its systems. flip expects a further one for 2 s, or for 10 s if other
    ///   members run a system that this one neither runs nor observes.
    /// - It has served its share of each for 2 s. Once a rolling update is under way, one item is
    ///   enough, because it gets its share from the next member that leaves.
    /// - It fails no item, except those that fail on another member too.
    ///
    /// A member whose share is no item, as with only a singleton, is ready without a probation.
    ///
    /// Later failures end that only if it serves no item at all, while another member serves one
    /// that it has failed.
    ///
    /// Do not use it for a liveness probe: a restart does not bring a quorum back.
    pub is_ready: bool,
    /// Why `is_ready` is false. Its text suits the body of a probe's answer.
    pub not_ready: Option<NotReady>,
    /// True if a majority of the voters answers.
    pub has_quorum: bool,
    /// How many members vote.
    pub voters: usize,
    /// How many of those answer.
    pub voters_up: usize,
    /// How many handlers of this process are [warming up](crate::SystemBuilder::warm_up).
    pub starting: usize,
    /// How many items this member has given up for now, because their handlers kept failing.
    /// [`System::failing`](crate::System::failing) names them.
    pub failing: usize,
}

impl Health {
    /// The health of a process that is not in the cluster.
    pub(crate) const OUTSIDE: Self = Self {
        is_ready: false,
        not_ready: Some(NotReady::NoMember),
        has_quorum: false,
        voters: 0,
        voters_up: 0,
        starting: 0,
        failing: 0,
    };
}

/// Why a member is not ready. Of several reasons, it is the first in this list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NotReady {
    /// This process is leaving the cluster, or has left it.
    NoMember,
    /// No majority of the voters answers.
    NoQuorum,
    /// The runtime has been blocked for the [`deadlock_timeout`](crate::Builder::deadlock_timeout).
    RuntimeBlocked,
    /// A handler has failed here. [`System::failing`](crate::System::failing) has its error.
    #[non_exhaustive]
    FailedItem {
        /// The item's system.
        system: String,
        /// The item.
        item: String,
    },
    /// This member has not yet served its share of a system for 2 s.
    #[non_exhaustive]
    TooFewItems {
        /// The system.
        system: String,
        /// How many of its items count as served.
        served: usize,
        /// How many have to.
        share: usize,
    },
    /// The program may still declare a system.
    Declaring,
}

impl NotReady {
    pub(crate) fn of_program(wait: &ProgramWait) -> Self {
        match wait.clone() {
            ProgramWait::Declarations => Self::Declaring,
            ProgramWait::FailedItem { system, item } => Self::FailedItem { system, item },
            ProgramWait::Share { system, served, share } => Self::TooFewItems { system, served, share },
        }
    }
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoMember => f.write_str("this process is leaving the cluster, or has left it"),
            Self::NoQuorum => f.write_str("no majority of the voters answers"),
            Self::RuntimeBlocked => f.write_str("the runtime is blocked"),
            Self::FailedItem { system, item } => write!(f, "the handler of {system}/{item} has failed"),
            Self::TooFewItems { system, served, share } => {
                write!(f, "serves {served} of the {share} items that are its share of {system}")
            }
            Self::Declaring => f.write_str("waits for the program to declare further systems"),
        }
    }
}
