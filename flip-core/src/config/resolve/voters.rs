//! Resolves the keys `voters` and `quorum` while a config is loaded.
//!
//! Removing a server can leave these keys out of date. That is only a warning (`warn_dangling`),
//! and a usable value takes their place.

use crate::base::id::ShortId;
use crate::base::quorum;
use crate::config::nearest::suggest;
use crate::config::parsed::ParsedConfig;
use crate::config::problem::Problems;

/// Returns the positions of the servers that vote, ascending: those under `voters`, else the
/// default choice, which is made from `shorts`, the short ids of all servers.
pub(super) fn find_voters(parsed: &ParsedConfig, shorts: &[ShortId], problems: &mut Problems) -> Vec<usize> {
    let Some(named) = &parsed.voters else { return quorum::voters(shorts) };

    let mut voters = Vec::new();
    for name in &named.value {
        match parsed.server_position(&name.value) {
            Some(index) if voters.contains(&index) => {
                let message = format!("voter `{name}` is listed twice");
                problems.warn_dangling(&name.at, message, "remove the duplicate");
            }
            Some(index) => voters.push(index),
            None => {
                let help = suggest(&name.value, "servers", parsed.server_ids());
                let message = format!("found \"{name}\", expected the id of one of the servers");
                problems.warn_dangling(&name.at, message, help);
            }
        }
    }

    if voters.is_empty() {
        let message = "`voters` contains no valid server id; using the default voters";
        problems.warn_dangling(&named.at, message, "remove `voters`");
        return quorum::voters(shorts);
    }

    voters.sort_unstable();
    voters
}

/// Returns the quorum that applies; none if `quorum` is invalid.
pub(super) fn find_quorum(parsed: &ParsedConfig, voters: usize, problems: &mut Problems) -> Option<usize> {
    let majority = quorum::majority(voters);
    let Some(given) = &parsed.quorum else {
        // An invalid value has been reported already.
        return if parsed.has_quorum_key { None } else { Some(majority) };
    };

    let quorum = usize::try_from(given.value).unwrap_or(usize::MAX);
    let out_of_range =
        format!("`quorum` must be between 1 and the number of voters ({voters}), found {}", given.value);
    if quorum == 0 {
        problems.error(&given.at, out_of_range, format!("set `quorum` to {majority}, or remove the key"));
        return None;
    }
    // This is only a warning, because the removal of a voter can leave such a quorum behind.
    if quorum > voters {
        let message = format!("{out_of_range}; using {majority}");
        problems.warn_dangling(&given.at, message, "remove `quorum` to use a majority");
        return Some(majority);
    }

    // A quorum below the majority is meant for a pair of servers, and is easily forgotten when a
    // third one joins.
    if quorum < majority && voters > 2 {
        let message = format!("`quorum` {quorum} is not a majority of {voters} voters; using {majority}");
        problems.warning(&given.at, message, "remove `quorum`: only a pair may do with less than a majority");
        return Some(majority);
    }
    Some(quorum)
}
