//! A client for address pools in etcd: directories that list the addresses of a system.
//!
//! The daemon reads its pools through this client, and also uses it to find the other servers
//! (`Etcd::set`, `Etcd::folder`, `Etcd::get_or_create`).
//!
//! etcd stores the keys of its v2 and v3 APIs separately, so both are queried. A server *marks* an
//! address that it holds by writing its name below the address's key. In the table, `SERVICE` is
//! the pool's folder from the config.
//!
//! | | version 3 | version 2, if the server has it |
//! | --- | --- | --- |
//! | an address | keys below `SERVICE/ips/ADDRESS` | the entry `SERVICE/ips/ADDRESS` |
//! | its holder | `SERVICE/ips/ADDRESS/marked` | the same, with a TTL |
//! | a healthy server | | `SERVICE/nodes/SERVER`, with a TTL |
//!
//! Newer etcd servers have no version 2, so an address that only version 2 lists would vanish from
//! the pool when etcd is upgraded. To prevent that, [`Etcd::align`] copies such addresses to
//! version 3 while both versions are available.

mod listing;
mod marks;
mod transport;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flip_core::config::EtcdPool;
use serde::Deserialize;
use serde_json::{Value, json};

use self::listing::SyncStep;
pub use self::listing::{PoolListing, Revision};
use self::transport::{EtcdCredentials, describe_unexpected, parse_response};

/// The error code of version 2 for a missing key.
const ECODE_KEY_NOT_FOUND: u64 = 100;
/// The error code of version 3 for a revision that it does not have.
const GRPC_OUT_OF_RANGE: u64 = 11;
/// The value of an entry of version 3 that was copied from version 2.
const V2_COPY_MARKER: &str = "from version 2";

/// A client of one pool. It uses the etcd member that responded last, and the others if that one
/// fails.
#[derive(Debug)]
pub struct Etcd {
    pool: Arc<EtcdPool>,
    /// The index in `pool.etcd` of the etcd member to try first.
    member: usize,
    credentials: Option<EtcdCredentials>,
}

/// The response of version 3 to a range request.
#[derive(Debug, Deserialize)]
struct RangeResponse {
    header: EtcdResponseHeader,
    #[serde(default)]
    kvs: Vec<EtcdKeyValue>,
}

#[derive(Debug, Deserialize)]
struct EtcdResponseHeader {
    cluster_id: String,
    revision: String,
}

#[derive(Debug, Deserialize)]
struct EtcdKeyValue {
    key: String,
    #[serde(default)]
    value: String,
}

/// The response to a transaction.
#[derive(Debug, Deserialize)]
struct TxnResponse {
    #[serde(default)]
    succeeded: bool,
    #[serde(default)]
    responses: Vec<TxnResponseOp>,
}

#[derive(Debug, Deserialize)]
struct TxnResponseOp {
    response_range: Option<TxnRangeResponse>,
}

/// A range response inside a transaction, which needs no header.
#[derive(Debug, Deserialize)]
struct TxnRangeResponse {
    #[serde(default)]
    kvs: Vec<EtcdKeyValue>,
}

impl Etcd {
    /// Creates a client. It connects with the first request.
    #[must_use]
    pub const fn new(pool: Arc<EtcdPool>) -> Self {
        Self { pool, member: 0, credentials: None }
    }

    /// Returns the content of the pool.
    ///
    /// # Errors
    /// The error of the last member tried, if all fail.
    pub async fn list(&mut self) -> Result<PoolListing, String> {
        self.try_members(Self::list_from_member).await
    }

    /// Returns whether etcd's history contradicts an earlier listing, as after a loss of its data.
    /// A history that was compacted contradicts nothing.
    ///
    /// # Errors
    /// As [`Etcd::list`].
    pub async fn has_forgotten(&mut self, earlier: &PoolListing) -> Result<bool, String> {
        let revision = earlier.at.revision;
        let range = self.try_members(async move |etcd| etcd.range_at(revision).await).await?;
        let Some(range) = range else { return Ok(false) };

        let then = listing_of(range, &self.pool_folder())?;
        let mut listed = earlier.in_3.iter().filter(|(_, is_copy)| !**is_copy);
        Ok(listed.any(|(address, _)| !then.in_3.contains_key(address)))
    }

    /// Returns the value of an entry, and creates the entry with this value if there is none.
    ///
    /// # Errors
    /// As [`Etcd::list`].
    pub async fn get_or_create(&mut self, name: &str, value: &str) -> Result<String, String> {
        let key = self.encode_key(name);
        let body = json!({
            "compare": [{ "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0" }],
            "success": [{ "request_put": { "key": key, "value": STANDARD.encode(value) } }],
            "failure": [{ "request_range": { "key": key } }],
        });
        let body = body.to_string();
        let done: TxnResponse =
            self.try_members(async |etcd| etcd.request_v3("/v3/kv/txn", &body).await).await?;

        if done.succeeded {
            return Ok(value.to_owned());
        }
        let entries = done.responses.into_iter().filter_map(|response| response.response_range);
        let entry = entries.flat_map(|found| found.kvs).next();
        decode_base64(&entry.ok_or("the etcd response does not contain the requested key")?.value)
    }

    /// Creates an entry, or replaces its value.
    ///
    /// # Errors
    /// As [`Etcd::list`].
    pub async fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let body = json!({ "key": self.encode_key(name), "value": STANDARD.encode(value) }).to_string();
        self.try_members(async |etcd| etcd.request_v3::<Value>("/v3/kv/put", &body).await.map(drop)).await
    }

    /// Returns the entries of a folder, by their names in it.
    ///
    /// # Errors
    /// As [`Etcd::list`].
    pub async fn folder(&mut self, name: &str) -> Result<BTreeMap<String, String>, String> {
        let folder = format!("{}{name}/", self.pool.service);
        let range: RangeResponse = self.try_members(async |etcd| etcd.range(&folder).await).await?;

        let mut entries = BTreeMap::new();
        for entry in range.kvs {
            let key = decode_base64(&entry.key)?;
            let name = key.strip_prefix(&folder).unwrap_or(&key).to_owned();
            entries.insert(name, decode_base64(&entry.value)?);
        }
        Ok(entries)
    }

    fn pool_folder(&self) -> String {
        format!("{}ips/", self.pool.service)
    }

    /// Returns the full key of an entry in base64, as the JSON gateway of version 3 expects it.
    fn encode_key(&self, name: &str) -> String {
        STANDARD.encode(format!("{}{name}", self.pool.service))
    }

    /// Gets all entries whose keys begin with `folder`, which ends with a slash.
    async fn range(&self, folder: &str) -> Result<RangeResponse, String> {
        self.request_v3("/v3/kv/range", &range_request(folder).to_string()).await
    }

    /// Gets the entries of an earlier revision; none if etcd does not have that.
    async fn range_at(&self, revision: u64) -> Result<Option<RangeResponse>, String> {
        let mut request = range_request(&self.pool_folder());
        request["revision"] = revision.to_string().into();

        let response = self.request("POST", "/v3/kv/range", request.to_string()).await?;
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if body["code"] == GRPC_OUT_OF_RANGE { Ok(None) } else { parse_response(&response).map(Some) }
    }

    async fn list_from_member(&self) -> Result<PoolListing, String> {
        let folder = self.pool_folder();
        let mut listing = listing_of(self.range(&folder).await?, &folder)?;
        self.add_v2_entries(&mut listing, &folder).await?;
        Ok(listing)
    }

    /// Adds the entries of version 2 to a listing, if the server has that version.
    async fn add_v2_entries(&self, listing: &mut PoolListing, folder: &str) -> Result<(), String> {
        let path = format!("/v2/keys{}ips?recursive=true&quorum=true", self.pool.service);
        let response = self.request("GET", &path, String::new()).await?;

        let json: Option<Value> = serde_json::from_slice(&response.body).ok();
        let is_empty = json.as_ref().is_some_and(|json| json["errorCode"] == ECODE_KEY_NOT_FOUND);
        match (response.status, json) {
            (200, Some(json)) => listing.add_v2_tree(&json["node"], folder),
            // A 404 without JSON means that the server has no version 2 at all.
            (404, None) => return Ok(()),
            // The server has version 2, but the pool's folder does not exist there.
            (404, Some(_)) if is_empty => {}
            _ => return Err(describe_unexpected(&response)),
        }
        // Marks need version 2, which this server has.
        listing.has_marks = true;
        Ok(())
    }

    /// Synchronises the addresses of the two API versions, where only one of them has changed since
    /// `before`. So no address is lost when etcd is started without version 2, and an address that
    /// was removed from one version is removed from the other too.
    ///
    /// # Errors
    /// The reason, if an entry could not be copied or removed.
    pub async fn align(&self, listing: &mut PoolListing, before: Option<&PoolListing>) -> Result<(), String> {
        for (address, step) in listing.sync_steps(before) {
            let key = STANDARD.encode(format!("{}ips/{address}", self.pool.service));
            let (compare, change) = match step {
                SyncStep::Copy => (
                    json!({ "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0" }),
                    json!({ "request_put": { "key": key, "value": STANDARD.encode(V2_COPY_MARKER) } }),
                ),
                SyncStep::RemoveCopy => (
                    json!({ "key": key, "target": "VALUE", "result": "EQUAL", "value": STANDARD.encode(V2_COPY_MARKER) }),
                    json!({ "request_delete_range": { "key": key } }),
                ),
                SyncStep::RemoveOriginal => {
                    self.delete_v2(address).await?;
                    continue;
                }
            };

            let body = json!({ "compare": [compare], "success": [change] }).to_string();
            let _: TxnResponse = self.request_v3("/v3/kv/txn", &body).await?;
            if step == SyncStep::Copy {
                // Recorded now, so that the next listing notices if it is removed in between.
                listing.in_3.insert(address, true);
            }
        }
        Ok(())
    }

    async fn delete_v2(&self, address: IpAddr) -> Result<(), String> {
        let path = format!("/v2/keys{}ips/{address}?recursive=true", self.pool.service);
        let response = self.request("DELETE", &path, String::new()).await?;
        if matches!(response.status, 200 | 404) { Ok(()) } else { Err(describe_unexpected(&response)) }
    }
}

/// Parses a number of version 3, which the JSON gateway sends as a string.
fn parse_number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("etcd returned {text}, expected a number"))
}

/// Returns the request for all entries whose keys begin with `folder`, which ends with a slash.
fn range_request(folder: &str) -> Value {
    // The end of the range is exclusive. In ASCII, `0` comes right after `/`, so `a/b0` is the
    // first key after all keys that begin with `a/b/`.
    let end = format!("{}0", folder.trim_end_matches('/'));
    json!({ "key": STANDARD.encode(folder), "range_end": STANDARD.encode(end) })
}

fn listing_of(range: RangeResponse, folder: &str) -> Result<PoolListing, String> {
    let at = Revision {
        cluster: parse_number(&range.header.cluster_id)?,
        revision: parse_number(&range.header.revision)?,
    };

    let mut listing = PoolListing { at, ..PoolListing::default() };
    for entry in range.kvs {
        let key = decode_base64(&entry.key)?;
        let value = decode_base64(&entry.value)?;

        let path = key.strip_prefix(folder).unwrap_or_default();
        let is_copy = value == V2_COPY_MARKER;
        if let Some(address) = listing.add_entry(path, Some(value)) {
            listing.in_3.insert(address, is_copy);
        }
    }
    Ok(listing)
}

/// Returns a key or value of version 3 as text.
fn decode_base64(encoded: &str) -> Result<String, String> {
    let bytes = STANDARD.decode(encoded).map_err(|_| "etcd returned invalid base64".to_owned())?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
