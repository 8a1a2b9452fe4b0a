//! Publishes in etcd which addresses of a pool a server holds, and that the server is healthy.
//!
//! The entries are in version 2 of the API, and expire unless they are written again. `SERVICE` is
//! the pool's folder from the config:
//!
//! ```text
//! SERVICE/ips/ADDRESS/marked   the name of the server that holds the address: its *mark*
//! SERVICE/nodes/SERVER         "healthy"
//! ```

use std::net::IpAddr;

use serde_json::Value;

use super::Etcd;
use super::listing::PoolListing;
use super::transport::describe_unexpected;

/// The error code of version 2 for a key that is not a directory.
const ECODE_NOT_DIR: u64 = 104;

impl Etcd {
    /// Publishes that a server is healthy, and which addresses of the pool it holds. The entries
    /// expire after `seconds`. The mark of another server is never overwritten. `listing` is the
    /// content of the pool's folder, as the caller has last read it.
    ///
    /// # Errors
    /// The reason, if an entry could not be written.
    pub async fn mark(
        &self,
        server: &str,
        held: &[IpAddr],
        listing: &PoolListing,
        seconds: u64,
    ) -> Result<(), String> {
        let node = format!("/v2/keys{}nodes/{server}", self.pool.service);
        self.put_v2(&node, &format!("value=healthy&ttl={seconds}")).await?;
        self.mark_held(server, held, listing, seconds).await
    }

    /// Like [`Etcd::mark`], for a server that is not healthy: publishes only which addresses it
    /// holds.
    ///
    /// # Errors
    /// As [`Etcd::mark`].
    pub async fn mark_held(
        &self,
        server: &str,
        held: &[IpAddr],
        listing: &PoolListing,
        seconds: u64,
    ) -> Result<(), String> {
        // etcd creates missing folders on a write. So if an address was removed just before this
        // server marked it, the mark has recreated the address's folder. `remains` lists such
        // folders, and this server deletes those that it has caused.
        for (address, _) in listing.remains.iter().filter(|(_, marked_by)| *marked_by == server) {
            self.delete_v2(*address).await?;
        }

        for address in held {
            // An address is skipped if another server has marked it, or if version 2 has no entry
            // for it, which the mark would create. The condition makes the write fail if another
            // server has marked the address since the listing.
            let Some(condition) = listing.mark_condition(*address, server) else { continue };
            let path = format!("/v2/keys{}ips/{address}/marked?{condition}", self.pool.service);
            self.put_v2(&path, &format!("value={server}&ttl={seconds}")).await?;
        }
        Ok(())
    }

    /// Writes an entry of version 2. It is not an error if its condition does not hold, or if its
    /// parent is a plain key, which cannot hold a mark.
    async fn put_v2(&self, path: &str, body: &str) -> Result<(), String> {
        let response = self.request("PUT", path, body.to_owned()).await?;
        let code = serde_json::from_slice::<Value>(&response.body).map(|json| json["errorCode"].clone());
        match response.status {
            // etcd answers 404 or 412 if the condition (`prevValue`, `prevExist`) does not hold.
            200 | 201 | 404 | 412 => Ok(()),
            _ if code.is_ok_and(|code| code == ECODE_NOT_DIR) => Ok(()),
            _ => Err(describe_unexpected(&response)),
        }
    }
}
