//! Resolves host names with the system resolver (getaddrinfo(3)): by `/etc/hosts`, then by DNS.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use tokio::sync::oneshot;

use crate::os::describe_os_error;

/// Returns all addresses of a host name.
///
/// The resolver may take minutes, and cannot be interrupted. So it gets a thread of its own, and no
/// hook or check has to wait for one. That thread may outlive the caller.
///
/// # Errors
/// One line for the operator: why there is no address.
pub async fn resolve_host(name: &str) -> Result<Vec<IpAddr>, String> {
    let (sender, response) = oneshot::channel();
    let name = name.to_owned();
    let spawned = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
        #[cfg(target_os = "linux")]
        drop_thread_capabilities();

        let found = (name.as_str(), 0).to_socket_addrs();
        // The caller may be gone.
        let _ = sender.send(found.map(|all| all.map(|addr| addr.ip()).collect()));
    });
    let thread = spawned.map_err(|error| format!("cannot start a thread: {}", describe_os_error(&error)))?;

    let result = response.await.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into()));
    // The thread has finished its work. It is joined because the caller may need a single-threaded
    // process.
    let _ = thread.join();

    result.map_err(|error| describe_lookup_error(&error))
}

/// Capabilities are per thread, so a lookup would keep them if the daemon drops its own meanwhile.
#[cfg(target_os = "linux")]
fn drop_thread_capabilities() {
    let none = rustix::thread::CapabilitySet::empty();
    let sets = rustix::thread::CapabilitySets { effective: none, permitted: none, inheritable: none };
    let _ = rustix::thread::set_capabilities(None, sets);
}

/// The standard library has no error kinds for getaddrinfo(3), only a text. Its prefix is cut off
/// for display; no decision depends on it.
fn describe_lookup_error(error: &io::Error) -> String {
    let text = describe_os_error(error);
    text.strip_prefix("failed to lookup address information: ").unwrap_or(&text).to_owned()
}

/// Returns all addresses of a host name or address, with a port.
///
/// # Errors
/// As [`resolve_host`].
pub async fn resolve_with_port(host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    let found = match host.parse() {
        Ok(ip) => vec![ip],
        Err(_) => resolve_host(host).await?,
    };
    Ok(found.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}
