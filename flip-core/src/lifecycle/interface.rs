//! The interface between a [`Lifecycle`](super::Lifecycle) and its driver.
//!
//! The driver is the daemon, the library or the simulator. An input answers the output with the
//! same `id`.

use std::collections::VecDeque;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::base::time::Time;
use crate::catalog::Catalog;
use crate::config::SeedAddress;
use crate::report::hint::join_first_names;

/// Something that has happened to a server whose node does not run yet.
#[derive(Debug)]
pub enum LifecycleInput {
    /// The time of `poll_timeout` has come.
    Timeout,
    /// The result of a [`LifecycleOutput::Resolve`]. It is an error only if no name has resolved.
    Resolved { id: u64, result: Result<Vec<SocketAddr>, String> },
    /// The result of a [`LifecycleOutput::Exchange`].
    Response { id: u64, result: Result<Vec<u8>, ExchangeError> },
    /// Another server has sent a frame over TCP. The answer comes at once or never.
    Request { data: Vec<u8> },
    /// A datagram has arrived. Only its sender matters, which may be a member of an existing
    /// cluster.
    Datagram { from: SocketAddr },
}

/// A task for the driver.
#[derive(Debug)]
pub enum LifecycleOutput {
    /// Look up all addresses of the seeds. The result of an earlier lookup is no longer needed.
    Resolve { id: u64, seeds: Vec<SeedAddress> },
    /// Send a frame over TCP, and read one.
    Exchange { id: u64, to: SocketAddr, data: Vec<u8> },
    /// The answer to the last [`LifecycleInput::Request`].
    Reply { data: Vec<u8> },
    /// Report the next datagram at this server's port.
    ReceiveDatagram,
    /// Report the requests at this server's port from now on.
    AcceptConnections,
    /// Store this server's vote on the founders before any later output, or else give up.
    StoreVote(Vec<u8>),
    /// Replace the stored catalog before any later output, or else give up.
    StoreCatalog(Box<Catalog>),
    /// The reason for waiting has changed.
    Waiting(WaitReason),
    /// The end. After a success, the node starts from what is stored.
    Done(Result<(), JoinError>),
}

/// Why an exchange has brought no frame. The texts are the kernel's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExchangeError {
    /// The peer has closed the connection.
    Closed,
    /// The peer has accepted the connection, and did not finish in time.
    Stuck(String),
    /// Nothing listens there.
    ConnectionRefused(String),
    /// No connection was possible for another reason.
    Unreachable(String),
}

/// Why a server cannot start yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// The last attempt to join or to bootstrap has failed like this.
    Joining(String),
    /// It was removed, and its file is not one for joining. `command` adds it again.
    /// `unreachable` has all members that it knows if none of them answers, and is empty otherwise.
    Removed { id: String, command: String, unreachable: Vec<SocketAddr> },
    /// Its host has none of its addresses.
    AddressMissing { id: String, ip: IpAddr },
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joining(why) => write!(f, "joining: {why}; trying again"),
            Self::Removed { id, command, unreachable } => {
                write!(
                    f,
                    "server {id} was removed from the cluster and holds no items; to add it again, run \
                     `{command}` on another server"
                )?;
                if unreachable.is_empty() {
                    return Ok(());
                }

                let addresses: Vec<_> = unreachable.iter().map(ToString::to_string).collect();
                let addresses: Vec<_> = addresses.iter().map(String::as_str).collect();
                write!(
                    f,
                    ". No other server answers at {}. If their addresses have changed, correct them in this \
                     server's config file, and restart flip. If all are gone for good, remove them from that \
                     file, and restart flip with an empty state dir",
                    join_first_names(&addresses)
                )
            }
            Self::AddressMissing { id, ip } => {
                write!(f, "server {id} is waiting for its address {ip}, which is not assigned to this host")
            }
        }
    }
}

/// Why a server has given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinError {
    /// It has to join, and knows nobody to ask.
    NoSeeds,
    /// It was refused for good, or its time is over. The text is one line for the operator.
    Failed(String),
}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSeeds => f.write_str("no address of a server was specified"),
            Self::Failed(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for JoinError {}

/// The state that all phases share: the time, random numbers and the outputs.
pub(super) struct Context {
    pub(super) now: Time,
    pub(super) rng: StdRng,
    pub(super) outputs: VecDeque<LifecycleOutput>,
    /// True if messages name the library's settings, not the daemon's.
    pub(super) is_library: bool,
    last_id: u64,
    last_reason: Option<WaitReason>,
}

/// The addresses of the seeds, or the id of the lookup that will bring them.
pub(super) enum SeedLookup {
    Done(Vec<SocketAddr>),
    Pending(u64),
}

impl Context {
    pub(super) fn new(seed: [u8; 32], now: Time) -> Self {
        Self {
            now,
            rng: StdRng::from_seed(seed),
            outputs: VecDeque::new(),
            is_library: false,
            last_id: 0,
            last_reason: None,
        }
    }

    pub(super) fn emit(&mut self, output: LifecycleOutput) {
        self.outputs.push_back(output);
    }

    /// Sends a frame, and returns the id of its response.
    pub(super) fn exchange(&mut self, to: SocketAddr, data: Vec<u8>) -> u64 {
        self.last_id += 1;
        self.emit(LifecycleOutput::Exchange { id: self.last_id, to, data });
        self.last_id
    }

    /// Looks the seeds up, unless all of them are IP addresses.
    pub(super) fn resolve(&mut self, seeds: &[SeedAddress]) -> SeedLookup {
        let literals = seeds.iter().map(|seed| Some(SocketAddr::new(seed.host.parse().ok()?, seed.port)));
        if let Some(addresses) = literals.collect() {
            return SeedLookup::Done(addresses);
        }

        self.last_id += 1;
        self.emit(LifecycleOutput::Resolve { id: self.last_id, seeds: seeds.to_vec() });
        SeedLookup::Pending(self.last_id)
    }

    /// Reports why the server waits, unless that was the last report.
    pub(super) fn report_waiting(&mut self, reason: WaitReason) {
        if self.last_reason.as_ref() != Some(&reason) {
            self.last_reason = Some(reason.clone());
            self.emit(LifecycleOutput::Waiting(reason));
        }
    }
}
