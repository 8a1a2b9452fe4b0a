//! The ping check: sends one ICMP echo request, and waits for the reply. The caller sets the time
//! limit.
//!
//! It reuses `Witness`, the socket with which a node pings its witness.

use std::io;
use std::net::IpAddr;

use flip_core::CheckFault;

use crate::net::witness::Witness;
use flip_runtime::os::describe_os_error;

/// The sequence number of the request. A constant is enough: each run has a new socket, which
/// recognises its replies by a random cookie in the payload.
const NONCE: u16 = 1;

pub(super) async fn probe(ip: IpAddr) -> Result<(), CheckFault> {
    let socket = Witness::open(ip).map_err(|error| CheckFault::NotAsked(describe_open_error(&error)))?;

    socket.ping(NONCE);
    socket.answered().await.map_err(|error| describe_os_error(&error))?;
    Ok(())
}

fn describe_open_error(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "cannot open an ICMP socket: grant flip CAP_NET_RAW, or allow ping sockets for its group \
         (sysctl net.ipv4.ping_group_range)"
            .to_owned()
    } else {
        format!("cannot open an ICMP socket: {}", describe_os_error(error))
    }
}
