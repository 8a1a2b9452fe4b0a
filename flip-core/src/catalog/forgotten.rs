//! Marks the automatic removals of servers. With `forget_after`, flip removes a server that has
//! been away for that long. Such a *forgotten* server joins again by itself when it returns, unlike
//! a server that an operator has removed. The two removals differ only in the writer in the stamp
//! of their tombstone.

use std::net::SocketAddr;

use serde_json::{Map, Value};

use super::entry::CatalogRecord;

/// The writer in the stamp of an automatic removal. It is the lowest writer, so the removal loses
/// against a concurrent edit with the same counter.
pub(crate) const AUTOMATIC_WRITER: u16 = 0;

impl CatalogRecord {
    /// Returns whether this is the tombstone of a server that no operator has removed.
    pub(crate) fn is_forgotten(&self) -> bool {
        self.value.is_none() && self.stamp.writer == AUTOMATIC_WRITER
    }
}

/// Returns the settings with which a forgotten server asks to join again: the JSON of its `former`
/// settings, with the address at which it listens now. Returns none if `former` is no JSON object.
pub(crate) fn entry_with_address(former: &str, addr: SocketAddr) -> Option<Map<String, Value>> {
    let mut entry: Map<String, Value> = serde_json::from_str(former).ok()?;
    entry.insert("ip".into(), addr.ip().to_string().into());
    entry.insert("port".into(), addr.port().into());
    Some(entry)
}
