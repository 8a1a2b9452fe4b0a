//! The errors of a node that could not start or continue.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};

use flip_core::config::ConfigProblem;

use super::files::ReadError;
use crate::net::udp::BindError;
use crate::system::OpenError;

/// The reason why a node could not start or continue. `Debug` prints the readable text with all
/// causes, because a `main` that returns an error uses `Debug`.
pub enum Error {
    /// A file of the config could not be read: a message for the operator.
    File(String),
    /// The errors in the config, each with its place, and the warnings.
    Config(Vec<ConfigProblem>),
    /// The server could not get into its cluster: a message for the operator.
    Join(String),
    /// The state dir cannot be used.
    State(io::Error),
    /// Its UDP port could not be bound.
    Bind(BindError),
    /// Its TCP port could not be bound.
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The kernel's error.
        source: io::Error,
    },
    /// One of its systems cannot work here.
    Systems(OpenError),
    /// This program cannot run one of its health checks: one line for the operator.
    Checks(String),
    /// The socket for pinging the witness could not be opened.
    Witness {
        /// Its address.
        addr: IpAddr,
        /// The kernel's error.
        source: io::Error,
    },
    /// The kernel refused something else.
    Kernel {
        /// The attempted action, to be read after "cannot".
        doing: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// A system could not determine which items are here: one line for the operator.
    Observe(String),
    /// Another daemon has this node's id. No item was taken.
    Refused {
        /// The id.
        id: String,
        /// The address of the other daemon, or the source address of its messages.
        other: SocketAddr,
    },
    /// It was asked to leave, and could not release all items in time.
    Late,
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::File(why) => Self::File(why),
            ReadError::Config(problems) => Self::Config(problems),
        }
    }
}

/// Writes the problems of a config, with an empty line between them.
pub(super) fn write_problems(f: &mut fmt::Formatter<'_>, problems: &[ConfigProblem]) -> fmt::Result {
    f.write_str(&problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n\n"))
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(problems) => write_problems(f, problems),
            Self::Bind(error) => error.fmt(f),
            Self::Listen { addr, .. } => write!(f, "cannot listen on {addr} (TCP)"),
            Self::Systems(error) => error.fmt(f),
            Self::File(why) | Self::Join(why) | Self::Checks(why) => f.write_str(why),
            Self::State(error) => error.fmt(f),
            Self::Witness { addr, .. } => write!(
                f,
                "cannot open an ICMP socket to ping the witness {addr}; grant flip CAP_NET_RAW, or allow \
                 ping sockets for its group (sysctl net.ipv4.ping_group_range), or remove \"witness\" from the config"
            ),
            Self::Kernel { doing, .. } => write!(f, "cannot {doing}"),
            Self::Observe(why) => write!(f, "cannot determine which items are on this server: {why}"),
            Self::Refused { id, other } => write!(
                f,
                "server id {id:?} is already in use by the daemon at {other}: stop that daemon, or use a \
                 different server id (--id); this daemon has not acquired any items"
            ),
            Self::Late => {
                f.write_str("could not release all items in time: some may still be active on this host")
            }
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)?;
        let mut cause = std::error::Error::source(self);
        while let Some(error) = cause {
            write!(f, ": {error}")?;
            cause = error.source();
        }
        Ok(())
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            // Their text is complete, so the source is that of the inner error.
            Self::Bind(error) => error.source(),
            Self::Systems(error) => error.source(),
            Self::Listen { source, .. } | Self::Witness { source, .. } | Self::Kernel { source, .. } => {
                Some(source)
            }
            _ => None,
        }
    }
}
