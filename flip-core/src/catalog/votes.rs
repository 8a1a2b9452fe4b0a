//! Records in the catalog which servers are to vote. An edit sets `votes` on a server, but the
//! catalog stores the list `voters` in the cluster's settings, which every release understands.
//!
//! Without that list, all servers of a small cluster vote, and flip chooses the voters of a large
//! one. Three kinds of notes add to the list:
//!
//! - A *promised vote* becomes a vote once the server runs. A new server does not vote at once,
//!   because it could cost the others their quorum if it never starts.
//! - A *spare vote* marks a server that gets a vote when a voter has to be replaced.
//! - A *desired vote* is an operator's choice for one server, in a cluster whose voters agree on
//!   their set by Paxos (`rules::voters`). It is valid for one founding.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::apply_edit::EditResult;
use super::change::CatalogTransaction;
use super::edit::Edit;
use super::entry::{CatalogKey, HomeKey, LamportStamp};
use super::file::{self, FileLayer};
use super::store::Catalog;
use crate::base::id::ShortId;
use crate::base::{limits, quorum};
use crate::config::VOTES;

pub(super) const VOTERS_KEY: &str = "voters";

impl CatalogTransaction {
    /// Sets the voting state of a new server. `votes` is its setting of that name, if it has one.
    /// The server has no vote until it has stored the catalog, so a server that never starts cannot
    /// cost the others their quorum.
    pub(super) fn set_initial_vote(
        &mut self,
        catalog: &mut Catalog,
        id: &str,
        votes: Option<bool>,
        stamp: LamportStamp,
    ) -> EditResult {
        let ids = catalog.server_ids();
        let listed = catalog.listed_voters();
        let may_have_more_voters =
            listed.as_ref().map_or(ids.len(), Vec::len) < limits::MAX_ALL_VOTING_SERVERS;
        // If the config file lists the voters, a new server gets a vote only if the edit asks for
        // it.
        let is_promised = may_have_more_voters && votes.unwrap_or_else(|| !catalog.file_lists_voters());

        // In a large cluster without a list, flip chooses the voters.
        let voters_are_automatic = listed.is_none() && !may_have_more_voters;
        // No vote is promised if flip chooses, or to the first server of a cluster, which has no
        // others whose quorum it could endanger. An explicit `votes` is then applied at once.
        if ids.is_empty() || voters_are_automatic {
            return match votes {
                Some(votes) => self.set_vote(catalog, id, votes, stamp),
                None => Ok(()),
            };
        }

        // Without a list, the new server would vote at once, like all others. To prevent that, the
        // present servers are written down as the list.
        if listed.is_none() {
            self.set_voters(catalog, ids, stamp);
        }
        if is_promised {
            self.set(catalog, promised_vote_key(id), "true".into(), stamp);
        }
        Ok(())
    }

    /// Gives a server a vote or takes it away.
    pub(super) fn set_vote(
        &mut self,
        catalog: &mut Catalog,
        id: &str,
        votes: bool,
        stamp: LamportStamp,
    ) -> EditResult {
        self.remove_vote_notes(catalog, id, stamp);

        let listed = catalog.listed_voters();
        let has_list = listed.is_some();
        // Without a list, start from the voters that flip chooses by default.
        let mut voters = listed.unwrap_or_else(|| {
            let ids = catalog.server_ids();
            let shorts = ShortId::of_all(ids.iter().map(String::as_str));
            quorum::voters(&shorts).into_iter().map(|at| ids[at].clone()).collect()
        });

        let is_voter = voters.iter().any(|voter| voter == id);
        let nothing_to_do = if has_list {
            is_voter == votes
        } else {
            // Without a list, all servers of a small cluster vote.
            votes && (is_voter || catalog.server_ids().len() < limits::MAX_ALL_VOTING_SERVERS)
        };
        if nothing_to_do {
            return Ok(());
        }

        voters.retain(|voter| voter != id);
        if votes {
            voters.push(id.to_owned());
        } else if voters.is_empty() {
            return Err(format!("server {id} is the only voter; make another server a voter first"));
        }

        self.set_voters(catalog, voters, stamp);
        Ok(())
    }

    /// Removes all three notes about a server's vote: promised, desired and spare.
    pub(super) fn remove_vote_notes(&mut self, catalog: &mut Catalog, id: &str, stamp: LamportStamp) {
        for key in vote_note_keys(id) {
            self.remove_if_present(catalog, key, stamp);
        }
    }

    pub(crate) fn set_desired_vote(
        &mut self,
        catalog: &mut Catalog,
        id: &str,
        votes: bool,
        founding: u64,
        stamp: LamportStamp,
    ) {
        let desired = json!(DesiredVote { votes, founding, version: catalog.file().version });
        self.set(catalog, desired_vote_key(id), desired.to_string().into(), stamp);
    }

    /// Copies the voter set on which the voters have agreed into the list `voters`, and removes the
    /// promised votes that this fulfils. A member that has lost its vote becomes a spare, unless an
    /// operator has taken that vote.
    pub(crate) fn copy_voters(&mut self, catalog: &mut Catalog, voters: &[String], stamp: LamportStamp) {
        for id in catalog.listed_voters().unwrap_or_else(|| catalog.server_ids()) {
            let is_member = catalog.value(&CatalogKey::Server(id.clone())).is_some();
            // A vote that was given by force is a choice of the former founding, and has expired.
            let is_unwanted = catalog.stored_desired_vote(&id).is_some_and(|desired| !desired.votes);
            if is_member && !voters.contains(&id) && !is_unwanted {
                self.set(catalog, CatalogKey::note(&spare_vote_note(&id)), "true".into(), stamp);
            }
        }

        for id in voters {
            self.remove_if_present(catalog, promised_vote_key(id), stamp);
        }
        self.set_voters(catalog, voters.to_vec(), stamp);
    }

    fn set_voters(&mut self, catalog: &mut Catalog, voters: Vec<String>, stamp: LamportStamp) {
        let patch = Map::from_iter([(VOTERS_KEY.to_owned(), voters.into())]);
        let mut settings = catalog.cluster_settings();
        settings.extend(patch.clone());

        let text = file::canonical_json(&Value::Object(settings));
        self.set_patched(catalog, CatalogKey::Cluster, text, &patch, stamp);
    }
}

impl Catalog {
    /// Returns whether a server gets a vote as soon as it has stored the catalog.
    #[must_use]
    pub fn promises_vote(&self, id: &str) -> bool {
        self.value(&promised_vote_key(id)).is_some()
    }

    /// Returns whether a server is a spare that may get a vote. Spares do not count if the config
    /// file lists the voters.
    #[must_use]
    pub(crate) fn is_spare_voter(&self, id: &str) -> bool {
        self.has_spare_vote_note(id) && !self.file_lists_voters()
    }

    pub(crate) fn has_spare_vote_note(&self, id: &str) -> bool {
        self.value(&CatalogKey::note(&spare_vote_note(id))).is_some()
    }

    /// Returns true if an operator has given a server a vote in this founding, and false if an
    /// operator has taken its vote. Returns none if there is no such choice, or a later config file
    /// that lists the voters has overruled it.
    pub(crate) fn desired_vote(&self, id: &str, founding: u64) -> Option<bool> {
        let desired = self.stored_desired_vote(id)?;
        let is_overruled = desired.version < self.file().version && self.file().lists_voters();
        (desired.founding == founding && !is_overruled).then_some(desired.votes)
    }

    fn stored_desired_vote(&self, id: &str) -> Option<DesiredVote> {
        serde_json::from_str(&self.value(&desired_vote_key(id))?).ok()
    }

    /// Returns the id of the existing server whose key `votes` an edit sets, and the value.
    pub(crate) fn vote_set_by<'e>(&self, edit: &'e Edit) -> Option<(&'e str, bool)> {
        let (Edit::SetServer { id, value, .. } | Edit::ChangeServer { id, change: value }) = edit else {
            return None;
        };
        let exists = self.value(&CatalogKey::Server(id.clone())).is_some();
        if !exists {
            return None;
        }
        Some((id, value.get(VOTES)?.as_bool()?))
    }

    /// Returns the list `voters` for a file that asks for the same votes as this catalog; none if a
    /// file without that key does. The stored list would not do: it is often flip's own
    /// bookkeeping, and lacks the promised votes, so a file with it would take these away.
    pub(super) fn requested_voters(&self) -> Option<Vec<String>> {
        let voters = self.expected_voters()?;
        let has_default_vote = |id: &String| voters.contains(id) || self.has_spare_vote_note(id);

        let is_default = !self.file_lists_voters() && self.server_ids().iter().all(has_default_vote);
        (!is_default).then_some(voters)
    }

    /// Returns the servers that vote once all of them run; none if no list says so.
    pub(super) fn expected_voters(&self) -> Option<Vec<String>> {
        let mut voters = self.listed_voters()?;
        let mut promised = self.server_ids();
        promised.retain(|id| !voters.contains(id) && self.promises_vote(id));
        voters.append(&mut promised);
        Some(voters)
    }

    fn cluster_settings(&self) -> Map<String, Value> {
        parse_settings(self.value(&CatalogKey::Cluster))
    }

    /// Returns the list `voters` of the cluster's settings, from the file or from an edit.
    fn listed_voters(&self) -> Option<Vec<String>> {
        let voters = self.cluster_settings().remove(VOTERS_KEY)?;
        Some(voters.as_array()?.iter().filter_map(|id| Some(id.as_str()?.to_owned())).collect())
    }
}

impl FileLayer {
    /// Returns whether the file names the voters.
    #[must_use]
    pub fn lists_voters(&self) -> bool {
        parse_settings(self.value(&CatalogKey::Cluster)).contains_key(VOTERS_KEY)
    }
}

/// Returns the key of the note that a server gets a vote as soon as it runs.
fn promised_vote_key(id: &str) -> CatalogKey {
    CatalogKey::note(&format!("vote of {id}"))
}

/// The beginning of the names of the notes that hold a [`DesiredVote`].
const DESIRED_VOTE_NOTE: &str = "desired vote of ";

/// An operator's choice of one server's vote, where the voters agree on their set. Each server has
/// a note of its own, so that edits of different servers do not overwrite each other.
#[derive(Deserialize, Serialize)]
struct DesiredVote {
    votes: bool,
    /// The founding in which the choice was made. The choice does not outlast that founding,
    /// because a new one sets the voters without updating this note.
    founding: u64,
    /// The version of the config file at the time. A later one that lists the voters prevails.
    version: u64,
}

pub(crate) fn vote_note_keys(id: &str) -> [CatalogKey; 3] {
    [promised_vote_key(id), desired_vote_key(id), CatalogKey::note(&spare_vote_note(id))]
}

fn desired_vote_key(id: &str) -> CatalogKey {
    CatalogKey::note(&format!("{DESIRED_VOTE_NOTE}{id}"))
}

pub(crate) fn is_desired_vote(key: &CatalogKey) -> bool {
    matches!(key.as_home(), Some(HomeKey::Note(name)) if name.starts_with(DESIRED_VOTE_NOTE))
}

/// Returns the name of the note that a server may get a vote when one of the others is removed.
pub(crate) fn spare_vote_note(id: &str) -> String {
    format!("spare vote of {id}")
}

/// Removes the key `votes` from the settings of a server, and returns its value.
pub(super) fn take_votes_setting(value: &mut Map<String, Value>) -> Result<Option<bool>, String> {
    match value.shift_remove(VOTES) {
        None => Ok(None),
        Some(Value::Bool(votes)) => Ok(Some(votes)),
        Some(other) => Err(format!("`{VOTES}` must be true or false, found {other}")),
    }
}

fn parse_settings(text: Option<Arc<str>>) -> Map<String, Value> {
    text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalog(text: &str) -> Catalog {
        Catalog::new(FileLayer::new(1, &serde_json::from_str(text).expect("JSON")).expect("a file"))
    }

    fn edit(catalog: &mut Catalog, edit: &str) -> Result<(), String> {
        let stamp = catalog.next_stamp(1);
        CatalogTransaction::default().apply(catalog, &serde_json::from_str(edit).expect("an edit"), stamp)
    }

    fn voters(catalog: &Catalog) -> Option<String> {
        catalog.listed_voters().map(|voters| voters.concat())
    }

    const THREE: &str = r#"{"profile": "fast", "servers": {"a": {"ip": "10.0.0.1"}, "b": {"ip": "10.0.0.2"},
        "c": {"ip": "10.0.0.3"}}}"#;

    #[test]
    fn votes_are_stored_in_the_list_of_voters() {
        let mut all = catalog(THREE);
        let server = |id: &str, votes: &str| {
            format!(
                r#"{{"set_server": {{"id": "{id}", "value": {{"ip": "10.0.0.9"{votes}}}, "new": true}}}}"#
            )
        };
        for (id, votes, promised) in
            [("d", r#", "votes": true"#, true), ("e", r#", "votes": false"#, false), ("f", "", true)]
        {
            edit(&mut all, &server(id, votes)).expect("it is new");
            assert_eq!(voters(&all).as_deref(), Some("abc"), "{id} has never connected");
            assert_eq!(all.promises_vote(id), promised, "{id}");
            assert!(!all.value(&CatalogKey::Server(id.into())).expect("it is there").contains("votes"));
        }
        for id in ["e", "d"] {
            let votes = format!(r#"{{"change_server": {{"id": "{id}", "change": {{"votes": true}}}}}}"#);
            edit(&mut all, &votes).expect("it votes now");
        }
        edit(&mut all, r#"{"change_server": {"id": "a", "change": {"votes": false}}}"#).expect("it does not");
        assert_eq!(voters(&all).as_deref(), Some("bced"));
        edit(&mut all, r#"{"remove_server": {"id": "f"}}"#).expect("removed");
        assert_eq!(["d", "e", "f"].map(|id| all.promises_vote(id)), [false; 3]);
        let wrong = edit(&mut all, r#"{"change_server": {"id": "a", "change": {"votes": 1}}}"#);
        assert!(wrong.is_err_and(|why| why.contains("must be true or false")));
    }

    #[test]
    fn a_server_of_a_large_cluster_can_be_given_a_vote() {
        let ids: Vec<_> = (1..=70).map(|n| format!("s{n}")).collect();
        let servers: Vec<_> =
            ids.iter().map(|id| format!(r#""{id}": {{"ip": "10.0.0.{}"}}"#, &id[1..])).collect();
        let text = format!(r#"{{"servers": {{{}}}}}"#, servers.join(", "));

        let mut new_voters = 0;
        for id in &ids {
            let mut large = catalog(&text);
            let votes = format!(r#"{{"change_server": {{"id": "{id}", "change": {{"votes": true}}}}}}"#);
            edit(&mut large, &votes).expect("it votes now");
            new_voters += usize::from(large.listed_voters().is_some_and(|voters| voters.contains(id)));
        }

        // The others have a vote already, so they need no list.
        assert_eq!(new_voters, ids.len() - limits::LARGE_CLUSTER_VOTERS);
    }

    #[test]
    fn a_list_in_the_file_is_left_alone() {
        let mut named = catalog(&THREE.replacen('{', r#"{"voters": ["a"], "#, 1));
        edit(&mut named, r#"{"set_server": {"id": "d", "value": {"ip": "10.0.0.4"}, "new": true}}"#)
            .expect("added");
        assert_eq!((voters(&named).as_deref(), named.promises_vote("d")), (Some("a"), false));
        let last = edit(&mut named, r#"{"change_server": {"id": "a", "change": {"votes": false}}}"#);
        assert!(last.is_err_and(|why| why.contains("the only voter")));
    }
}
