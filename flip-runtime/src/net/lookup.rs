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
    let (sender, result) = oneshot::channel();
    let name = name.to_owned();
    let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
        // Capabilities are per thread, so this one would keep them if the daemon drops its own
        // meanwhile.
        #[cfg(target_os = "linux")]
        {
            let none = rustix::thread::CapabilitySet::empty();
            let sets = rustix::thread::CapabilitySets { effective: none, permitted: none, inheritable: none };
            let _ = rustix::thread::set_capabilities(None, sets);
        }
        let found = (name.as_str(), 0).to_socket_addrs();
        // The caller may be gone.
        let _ = sender.send(found.map(|all| all.map(|addr| addr.ip()).collect()));
    });
    let thread = thread.map_err(|error| format!("cannot start a thread: {}", describe_os_error(&error)))?;
    let result = result.await.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into()));
    // The thread has finished its work. It is joined because the caller may need a single-threaded
    // process.
    let _ = thread.join();
    result.map_err(|error| {
        // The standard library has no error kinds for getaddrinfo(3), only a text. Its prefix is cut
        // off for display; no decision depends on it.
        let text = describe_os_error(&error);
        text.strip_prefix("failed to lookup address information: ").unwrap_or(&text).to_owned()
    })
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
