//! The TCP check, and the connections of other checks.
//!
//! An error that says nothing about the service, such as a failed name lookup, is
//! `CheckFault::NotAsked`, which means inconclusive. All others are `CheckFault::Failed`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use flip_core::CheckFault;
use flip_core::config::checks::CheckEndpoint;
use rustix::io::Errno;
use tokio::net::{TcpSocket, TcpStream};

use flip_runtime::os::describe_os_error;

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
    let addresses = tokio::net::lookup_host((to.host.as_str(), to.port)).await;
    // A failed lookup says nothing about the service.
    let addresses = addresses.map_err(|error| CheckFault::NotAsked(describe_os_error(&error)))?;

    let mut last_fault = None;
    for address in addresses.filter(|address| source.is_none_or(|own| own.is_ipv4() == address.is_ipv4())) {
        let connected = match source {
            None => TcpStream::connect(address).await,
            Some(source) => {
                let socket = bind_socket(source).map_err(|error| {
                    classify_error(&error).map(|why| format!("cannot connect from {source}: {why}"))
                })?;
                socket.connect(address).await
            }
        };
        match connected {
            Ok(stream) => {
                // Without this, Nagle's algorithm would delay a request that is written in parts.
                let _ = stream.set_nodelay(true);
                return Ok(stream);
            }
            Err(error) => last_fault = Some(classify_error(&error)),
        }
    }

    // Without a fault, no address was tried: the name has none, or none in the family of `source`.
    Err(match (last_fault, source) {
        (Some(fault), None) => fault,
        (Some(fault), Some(source)) => fault.map(|why| format!("{why} (from {source})")),
        (None, None) => CheckFault::NotAsked(format!("{} does not resolve to any address", to.host)),
        (None, Some(source)) => CheckFault::Failed(format!(
            "{to} cannot be reached from {source}: address family mismatch (IPv4 and IPv6)"
        )),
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

fn bind_socket(source: IpAddr) -> io::Result<TcpSocket> {
    let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(source, 0))?;
    Ok(socket)
}
