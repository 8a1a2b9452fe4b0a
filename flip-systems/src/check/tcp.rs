//! The TCP check, and the connections of other checks.
//!
//! An error that says nothing about the service, such as a failed name lookup, is
//! `CheckFault::NotAsked`, which means inconclusive. All others are `CheckFault::Failed`.

use std::io;
use std::net::IpAddr;

use flip_core::CheckFault;
use flip_core::config::checks::CheckEndpoint;
use rustix::io::Errno;
use tokio::net::TcpStream;

use flip_runtime::os::describe_os_error;

use crate::net::tcp::{self, ConnectError};

/// Connects to an endpoint. A name is resolved, and all its addresses are tried.
pub(super) async fn connect(to: &CheckEndpoint) -> Result<TcpStream, CheckFault> {
    connect_from(to, None).await.map_err(|fault| fault.map(|why| format!("cannot connect to {to}: {why}")))
}

/// Like [`connect`], but from the given address of this host, if any, and with an error that gives
/// only the reason.
pub(super) async fn connect_from(
    to: &CheckEndpoint,
    source: Option<IpAddr>,
) -> Result<TcpStream, CheckFault> {
    let connected = tcp::connect_from(&to.host, to.port, source).await;
    connected.map_err(|error| match (error, source) {
        // A failed lookup says nothing about the service.
        (ConnectError::Lookup(error), _) => CheckFault::NotAsked(describe_os_error(&error)),
        (ConnectError::NoAddress, None) => {
            CheckFault::NotAsked(format!("{} does not resolve to any address", to.host))
        }
        (ConnectError::NoAddress, Some(source)) => CheckFault::Failed(format!(
            "{to} cannot be reached from {source}: address family mismatch (IPv4 and IPv6)"
        )),
        (ConnectError::Bind(error), Some(source)) => {
            classify_error(&error).map(|why| format!("cannot connect from {source}: {why}"))
        }
        (ConnectError::Connect(error), Some(source)) => {
            classify_error(&error).map(|why| format!("{why} (from {source})"))
        }
        (ConnectError::Bind(error) | ConnectError::Connect(error), None) => classify_error(&error),
    })
}

/// Returns the fault for an error of the kernel. If this process has too many files open, or the
/// host lacks memory, that says nothing about the service.
fn classify_error(error: &io::Error) -> CheckFault {
    let local_limits = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS];
    match Errno::from_io_error(error) {
        Some(errno) if local_limits.contains(&errno) => CheckFault::NotAsked(describe_os_error(error)),
        _ => CheckFault::Failed(describe_os_error(error)),
    }
}
