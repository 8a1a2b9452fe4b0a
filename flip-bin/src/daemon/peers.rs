//! Sends requests to the daemons of other servers, under the cluster's key. They arrive at
//! `DaemonHooks::asked`, and a daemon ignores those that it does not know.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flip_core::internal::stored::StoredKeys;
use flip_systems::Handle;
use flip_systems::internal::join;
use serde::Serialize;
use serde::de::DeserializeOwned;

#[derive(Clone)]
pub struct Peers {
    node: Handle,
    /// This server's state dir.
    dir: Arc<Path>,
}

impl Peers {
    pub fn new(node: Handle, dir: &Path) -> Self {
        Self { node, dir: dir.into() }
    }

    /// Returns the response of a server, or why there is none.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        id: &str,
        request: &(impl Serialize + Sync),
        timeout: Duration,
    ) -> Result<T, String> {
        let config = self.node.config();
        let server = config.servers.iter().find(|server| server.id == id).ok_or("it was removed")?;
        if !server.is_resolved() {
            return Err(format!("{} was not found", server.written()));
        }

        // After `flip key remove`, the key in use may not be that of the config.
        // `StateDir::load_keys` needs the lock that the node holds, and renames a damaged file.
        let bytes = std::fs::read(self.dir.join("keys")).ok();
        let stored = bytes.and_then(|bytes| StoredKeys::from_bytes(&bytes).ok());
        let key = StoredKeys::ring_for(stored, &config.key).active_key().clone();

        let text = serde_json::to_string(request).map_err(|error| error.to_string())?;
        let response = join::ask_program(server.addr, (&key, &config.cluster_id), &text, timeout).await?;
        serde_json::from_str(&response).map_err(|_| "incompatible flip release".to_owned())
    }
}
