//! Removals by `forget_after`, which flip undoes by itself when the server returns.

use std::net::SocketAddr;

use serde_json::{Map, Value};

use super::entry::CatalogRecord;

/// The writer in the stamp of such a removal.
pub(crate) const AUTOMATIC_WRITER: u16 = 0;

impl CatalogRecord {
    /// Returns whether this is the tombstone of a server that no operator has removed.
    pub(crate) fn is_forgotten(&self) -> bool {
        self.value.is_none() && self.stamp.writer == AUTOMATIC_WRITER
    }
}

/// Returns a server's former entry with the address at which it listens, as a request to join needs
/// it.
pub(crate) fn joining_entry(former: &str, addr: SocketAddr) -> Option<Map<String, Value>> {
    let mut entry: Map<String, Value> = serde_json::from_str(former).ok()?;
    entry.insert("ip".into(), addr.ip().to_string().into());
    entry.insert("port".into(), addr.port().into());
    Some(entry)
}
