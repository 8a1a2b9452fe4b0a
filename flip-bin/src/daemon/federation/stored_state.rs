//! Saves and loads what the leader of a site must hand on to the next leader.
//!
//! The state is stored in the catalog of the site's own cluster, as notes. It is one JSON text,
//! split over the notes `federation`, `federation 1`, `federation 2` and so on.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flip_core::catalog::{Catalog, Edit, disk};
use flip_core::internal::federation::SiteMembership;
use flip_core::internal::limits::MAX_CATALOG_ENTRY_LEN;
use flip_core::internal::stored::StoredVoterState;
use flip_systems::Handle;
use flip_systems::internal::join;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::submit_edits;
use crate::shared::status_queries::is_up;

/// The name of the first note. Further notes get a number appended.
const NOTE_NAME: &str = "federation";
/// Leaves room for the key in a catalog entry.
const MAX_NOTE_BYTES: usize = MAX_CATALOG_ENTRY_LEN - 1024;
/// How long a majority may take to store the state.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new leader waits for another server's copy of the state.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Everything that the next site leader needs to resume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StoredSiteState {
    pub site: SiteMembership,
    /// The largest generation that the site's node has used.
    #[serde(default)]
    pub generation: u64,
    /// Counts the writes, so that the newest of several copies can be told.
    #[serde(default)]
    pub revision: u64,
    /// The federation's catalog in its disk format.
    #[serde(default)]
    catalog: Base64Bytes,
    /// The federation's encryption keys, in their disk format.
    #[serde(default)]
    pub keys: Base64Bytes,
    /// The flags of sites and items, in their disk format.
    #[serde(default)]
    pub marks: Base64Bytes,
    /// The longest lease that the node may have promised.
    #[serde(default)]
    pub lease_ms: u64,
    /// The node's state as a voter; empty before its first write. `None` in a state from before
    /// 0.1.2, which has no voter set.
    #[serde(default)]
    pub voters: Option<Base64Bytes>,
}

/// Bytes in a JSON text.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Base64Bytes(String);

impl Base64Bytes {
    pub fn encode(bytes: &[u8]) -> Self {
        Self(STANDARD.encode(bytes))
    }

    pub fn decode(&self) -> Option<Vec<u8>> {
        STANDARD.decode(&self.0).ok().filter(|bytes| !bytes.is_empty())
    }
}

impl StoredSiteState {
    /// Loads the state that the previous leader stored.
    ///
    /// That leader waited only for a majority, which need not include this server. The site is a
    /// voter in the federation and must not forget its promises. So this fetches the copies of the
    /// cluster's voters that are up, and takes the newest one.
    pub async fn load(node: &Handle) -> Result<Self, String> {
        let catalog = node.catalog().await.map_err(|refusal| refusal.to_string())?;
        let mut newest = Self::from_notes(&catalog)?;

        for catalog in catalogs_of_voters(node).await {
            if let Ok(other) = Self::from_notes(&catalog)
                && (other.generation, other.revision) > (newest.generation, newest.revision)
            {
                newest = other;
            }
        }
        Ok(newest)
    }

    fn from_notes(catalog: &Catalog) -> Result<Self, String> {
        let parts = (0..).map_while(|at| catalog.note(&note_name(at)));
        let text: String = parts.map(|part| part.to_string()).collect();
        if text.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_str(&text).map_err(|error| format!("the stored site state is damaged: {error}"))
    }

    /// Writes the state to the disks of a majority.
    pub async fn store(&self, node: &Handle) -> Result<(), String> {
        let text = serde_json::to_string(self).map_err(|error| error.to_string())?;
        // The text is ASCII, including the site names, so it can be split at any byte.
        let parts: Vec<_> = text.as_bytes().chunks(MAX_NOTE_BYTES).map(String::from_utf8_lossy).collect();

        let mut edits = Vec::new();
        for (at, part) in parts.iter().enumerate() {
            edits.push(Edit::SetNote { name: note_name(at), text: Some(part.to_string()) });
        }
        // A reader stops at the first missing note, so this cuts off the rest of a longer state.
        edits.push(Edit::SetNote { name: note_name(parts.len()), text: None });
        submit_edits(node, edits, STORE_TIMEOUT).await
    }

    /// Forgets the federation. The two counters stay, because `load` finds the newest copy by them.
    pub fn leave(&mut self) {
        *self = Self { generation: self.generation, revision: self.revision, ..Self::default() };
    }

    /// Makes the site a new voter, which has promised nothing.
    pub fn reset_voter_state(&mut self) {
        self.voters = Some(Base64Bytes::default());
    }

    pub fn voter_state(&self) -> StoredVoterState {
        match &self.voters {
            Some(voters) => voters.decode().map_or(StoredVoterState::Empty, StoredVoterState::Written),
            None => StoredVoterState::Listed,
        }
    }

    /// Returns the catalog of the federation, if there is one.
    pub fn catalog(&self) -> Option<Catalog> {
        disk::read(&self.catalog.decode()?).ok().map(|(catalog, _)| catalog)
    }

    pub fn set_catalog(&mut self, catalog: &Catalog) {
        self.catalog = Base64Bytes::encode(&disk::encode_file(catalog));
    }

    /// Applies a catalog write of the node: it replaces the catalog if `whole`, and appends
    /// otherwise.
    pub fn write_catalog(&mut self, bytes: &[u8], whole: bool) {
        let mut all = if whole { Vec::new() } else { self.catalog.decode().unwrap_or_default() };
        all.extend(bytes);
        // Compact it: re-encoding drops superseded entries.
        match disk::read(&all) {
            Ok((catalog, _)) => self.set_catalog(&catalog),
            Err(_) => self.catalog = Base64Bytes::encode(&all),
        }
    }
}

/// Fetches the catalogs of the cluster's other voters that are up and answer.
async fn catalogs_of_voters(node: &Handle) -> Vec<Catalog> {
    let Some(status) = node.status().await else { return Vec::new() };
    let config = node.config();

    let mut fetches = JoinSet::new();
    for voter in config.voters.iter().filter(|voter| **voter != config.me) {
        let server = &config.servers[*voter];
        if is_up(&status, &server.id) {
            let address = server.addr;
            let config = Arc::clone(&config);
            fetches.spawn(async move { join::catalog(&[address], &config, FETCH_TIMEOUT).await });
        }
    }
    fetches.join_all().await.into_iter().flatten().collect()
}

fn note_name(at: usize) -> String {
    if at == 0 { NOTE_NAME.to_owned() } else { format!("{NOTE_NAME} {at}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_without_voters_comes_from_an_older_release() {
        let site = serde_json::to_value(SiteMembership::Member).unwrap();
        let older = serde_json::json!({ "site": site, "generation": 7, "lease_ms": 15000 });
        let mut stored: StoredSiteState = serde_json::from_value(older).unwrap();
        assert_eq!(stored.voter_state(), StoredVoterState::Listed);

        stored.reset_voter_state();
        let text = serde_json::to_string(&stored).unwrap();
        let stored: StoredSiteState = serde_json::from_str(&text).unwrap();
        assert_eq!(stored.voter_state(), StoredVoterState::Empty);
    }
}
