//! Gives each daemon of a host its own *mark*, the number by which it knows its addresses, routes,
//! links and nftables tables in the kernel. Daemons of different clusters know nothing of each
//! other, so the kernel decides.
//!
//! A daemon holds its mark by binding an abstract Unix socket. Such a name belongs to the network
//! namespace, as the addresses do, and is free again when the process ends. The mark is also
//! stored, because the next run and `flip release` have to find what this run has left.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use flip_runtime::os::lock;

/// The most daemons on one host that manage addresses. Their marks count up from zero.
pub const MAX_MARKS: u8 = 16;

const FILE_NAME: &str = "address_mark";

/// The mark of one daemon. It is claimed at its first use, so a daemon without addresses has none.
#[derive(Debug)]
pub struct HostMark {
    preferred: usize,
    file: Option<PathBuf>,
    claimed: Mutex<Option<(usize, UnixDatagram)>>,
}

impl HostMark {
    /// Prefers the mark that is stored in `server_dir`, and else the server's position among those
    /// of its cluster on this host.
    #[must_use]
    pub fn new(position_on_host: usize, server_dir: Option<&Path>) -> Self {
        let preferred = server_dir.and_then(Self::stored).unwrap_or(position_on_host);
        Self { preferred, file: server_dir.map(|dir| dir.join(FILE_NAME)), claimed: Mutex::default() }
    }

    /// Returns the mark that the daemon of this folder has claimed last.
    #[must_use]
    pub fn stored(server_dir: &Path) -> Option<usize> {
        std::fs::read_to_string(server_dir.join(FILE_NAME)).ok()?.trim().parse().ok()
    }

    /// Returns whether a running daemon holds a mark.
    #[must_use]
    pub fn is_held(mark: usize) -> bool {
        socket_name(mark).and_then(|name| UnixDatagram::unbound()?.connect_addr(&name)).is_ok()
    }

    /// Returns this daemon's mark: the preferred one, or else the lowest that is free.
    pub(crate) fn claim(&self) -> io::Result<usize> {
        let mut claimed = lock(&self.claimed);
        if let Some((mark, _)) = *claimed {
            return Ok(mark);
        }

        let marks = 0..usize::from(MAX_MARKS);
        for mark in marks.contains(&self.preferred).then_some(self.preferred).into_iter().chain(marks) {
            match UnixDatagram::bind_addr(&socket_name(mark)?) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                bound => *claimed = Some((mark, bound?)),
            }
            self.store(mark);
            return Ok(mark);
        }
        Err(io::Error::other(format!("{MAX_MARKS} other daemons manage addresses on this host; stop one")))
    }

    fn store(&self, mark: usize) {
        // A full disk must not keep the addresses away. The next run is likely to get the same
        // mark.
        if let Some(file) = &self.file
            && let Err(error) = std::fs::write(file, format!("{mark}\n"))
        {
            tracing::warn!("cannot write {}: {error}", file.display());
        }
    }
}

fn socket_name(mark: usize) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("flip/address-mark/{mark}"))
}
