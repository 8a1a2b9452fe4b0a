//! Opens TCP connections to host names, by Happy Eyeballs (RFC 8305).
//!
//! The addresses of a name are tried in turn, but an attempt does not wait for the end of the one
//! before it. So an address that is silent costs a short delay, and not the caller's whole timeout.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

/// How long an attempt runs before the next one begins beside it (RFC 8305 §5).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The step at which a connection has failed.
pub(crate) enum ConnectError {
    Lookup(io::Error),
    /// The name has no address, or none in the family of the source address.
    NoAddress,
    /// The source address cannot be used.
    Bind(io::Error),
    /// All addresses have failed. This is the error of one of them.
    Connect(io::Error),
}

/// Connects to a host name or an address. It has no timeout; dropping it ends all attempts.
///
/// # Errors
/// Those of the resolver, and of connect(2) if all addresses fail.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    connect_from(host, port, None).await.map_err(|error| match error {
        ConnectError::Lookup(error) | ConnectError::Bind(error) | ConnectError::Connect(error) => error,
        ConnectError::NoAddress => io::Error::other(format!("{host} does not resolve to any address")),
    })
}

/// Like [`connect`], but from the given address of this host, if any.
pub(crate) async fn connect_from(
    host: &str,
    port: u16,
    source: Option<IpAddr>,
) -> Result<TcpStream, ConnectError> {
    let resolved = tokio::net::lookup_host((host, port)).await.map_err(ConnectError::Lookup)?;
    let usable = resolved.filter(|address| source.is_none_or(|own| own.is_ipv4() == address.is_ipv4()));
    let mut untried = interleave_families(usable.collect());

    // Dropping the set ends the attempts that are still running.
    let mut attempts = JoinSet::new();
    let mut failure = None;
    loop {
        if let Some(address) = untried.pop_front() {
            match source {
                Some(source) => attempts.spawn(bind(source).map_err(ConnectError::Bind)?.connect(address)),
                None => attempts.spawn(TcpStream::connect(address)),
            };
        }

        let ended = tokio::select! {
            biased;
            ended = attempts.join_next() => ended,
            () = tokio::time::sleep(CONNECTION_ATTEMPT_DELAY), if !untried.is_empty() => continue,
        };
        let Some(ended) = ended else {
            return Err(failure.map_or(ConnectError::NoAddress, ConnectError::Connect));
        };

        match ended.unwrap_or_else(|error| Err(error.into())) {
            Ok(stream) => {
                // Otherwise Nagle's algorithm delays a request that is written in parts, or that
                // follows a TLS handshake.
                let _ = stream.set_nodelay(true);
                return Ok(stream);
            }
            // That this host lacks a route for IPv6 must not hide what the IPv4 address answered.
            Err(error) if failure.is_some() && is_local_error(&error) => {}
            Err(error) => failure = Some(error),
        }
    }
}

/// Returns whether this host has no route, or its own firewall forbids the connection.
pub(crate) fn is_local_error(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::PermissionDenied)
}

/// Alternates between IPv6 and IPv4, so that a broken family delays the other by one attempt at
/// most. Otherwise the resolver's order stays (RFC 8305 §4).
fn interleave_families(addresses: Vec<SocketAddr>) -> VecDeque<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, mut others): (VecDeque<_>, VecDeque<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == prefers_ipv6);

    let mut ordered = VecDeque::new();
    for address in preferred {
        ordered.push_back(address);
        ordered.extend(others.pop_front());
    }
    ordered.extend(others);
    ordered
}

fn bind(source: IpAddr) -> io::Result<TcpSocket> {
    let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(source, 0))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_families_alternate_from_the_resolvers_first_address() {
        let parse = |list: &str| -> Vec<SocketAddr> {
            list.split_whitespace().map(|ip| SocketAddr::new(ip.parse().unwrap(), 80)).collect()
        };
        for (resolved, expected) in [
            ("::1 ::2 ::3 10.0.0.1", "::1 10.0.0.1 ::2 ::3"),
            ("10.0.0.2 ::3 ::2 ::1 10.0.0.1", "10.0.0.2 ::3 10.0.0.1 ::2 ::1"),
            ("", ""),
        ] {
            assert_eq!(interleave_families(parse(resolved)), parse(expected), "{resolved}");
        }
    }
}
