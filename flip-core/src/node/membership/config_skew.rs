//! Keeps track of the servers that work with another config than this one: for a moment while a
//! change spreads, or for longer if a server lacks a script or has not read its file again. By
//! their config, an item may belong elsewhere. [`items::config_skew`](crate::node::items::config_skew)
//! decides who has it:
//!
//! ```text
//!  it is wanted here, and one of them has it    ─▶ it stays there, unless that one is to be empty
//!  it is here, and belongs to one of them       ─▶ it stays here
//!  it belongs to one of them, and nobody has it ─▶ after a while it goes to one of the others
//!  it is here, and one of them has it too       ─▶ one lets go: first one that does not want it
//! ```
//!
//! Each ping and pong carries a digest of its sender's config. So the pong that proves a holder
//! alive also shows which config it works with.

use std::collections::BTreeSet;

use crate::base::event::Event;
use crate::base::limits::CONFIG_SKEW_DELAY;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, fold_config_digest};
use crate::node::membership::Membership;
use crate::node::membership::records::{PeerConfigState, ServerRecords};
use crate::rules::loss::PingPurpose;
use crate::wire::message::Ping;

impl ServerRecords {
    /// Returns the servers whose digest differs from that of this node's config.
    pub(super) fn with_other_config(&self, cx: &Ctx) -> BTreeSet<usize> {
        let is_other = |digest: u32| !cx.is_config_digest(digest);
        self.iter()
            .filter(|(_, record)| record.config.digest.is_some_and(is_other))
            .map(|(at, _)| at)
            .collect()
    }
}

impl Membership {
    /// Notes the digest of the config that a server works with.
    pub(crate) fn note_config(&mut self, cx: &mut Ctx, server: usize, digest: u32) {
        if self.records.get_mut(server).config.digest.replace(digest) == Some(digest) {
            return;
        }
        let changed = if cx.is_config_digest(digest) {
            self.skewed_servers.remove(&server)
        } else {
            self.skewed_servers.insert(server)
        };
        cx.changes.peer_config_changed |= changed;
    }

    /// Returns the digest of this node's config in the form in which that server knows it.
    pub(crate) fn content_hash_for(&self, cx: &Ctx, server: usize) -> u64 {
        let of_a7e94e9 = fold_config_digest(cx.voters_hash, cx.content_hash_of_a7e94e9);
        if self.records.get(server).config.digest == Some(of_a7e94e9) {
            cx.content_hash_of_a7e94e9
        } else {
            cx.content_hash
        }
    }

    /// Returns a ping or a pong for a server, with this number and this node's current generation,
    /// facts and config.
    pub(crate) fn build_ping(&self, cx: &Ctx, to: usize, nonce: u32) -> Ping {
        let config = fold_config_digest(cx.voters_hash, self.content_hash_for(cx, to));
        Ping { nonce, generation: cx.generation, facts: cx.facts_seq, config }
    }

    pub(crate) fn has_other_config(&self, server: usize) -> bool {
        self.skewed_servers.contains(&server)
    }

    /// Takes a server for one with another config, whatever it states.
    #[cfg(test)]
    pub(crate) fn assume_other_config(&mut self, server: usize) {
        self.skewed_servers.insert(server);
    }

    /// Returns whether all servers are known to work with this node's config.
    pub(crate) fn all_have_this_config(&self) -> bool {
        self.skewed_servers.is_empty()
    }

    /// Returns whether a server has stated which config it works with.
    pub(crate) fn is_config_known(&self, server: usize) -> bool {
        self.records.get(server).config.digest.is_some()
    }

    /// Forgets the config of a server, because another generation of it may work with another one.
    pub(crate) fn forget_config(&mut self, server: usize) {
        let config = &mut self.records.get_mut(server).config;
        *config = PeerConfigState { is_reported: config.is_reported, ..PeerConfigState::default() };
        self.skewed_servers.remove(&server);
    }

    /// Pings a server to learn its config, unless it has answered or was asked a moment ago.
    pub(crate) fn probe_config(&mut self, cx: &mut Ctx, server: usize) {
        let lately = |at: Option<Time>| at.is_some_and(|at| cx.now.since(at) < CONFIG_SKEW_DELAY);
        let record = self.records.get_mut(server);
        if !lately(record.last_proven_alive) && !lately(record.holder_pinged_at) {
            record.holder_pinged_at = Some(cx.now);
            self.ping(cx, server, PingPurpose::Probe);
        }
    }

    /// Takes in the hashes of a server's config. `changing` is true while a change of the config is
    /// on its way between the two.
    pub(crate) fn on_config_hashes(&mut self, cx: &mut Ctx, server: usize, said: (u32, u64), changing: bool) {
        let (electorate, content) = said;
        self.note_config(cx, server, fold_config_digest(electorate, content));
        let config = &mut self.records.get_mut(server).config;
        config.hashes = Some(said);
        if electorate == cx.voters_hash && [cx.content_hash, cx.content_hash_of_a7e94e9].contains(&content) {
            (config.suspected_skew, config.is_reported) = (None, false);
        } else if config.suspected_skew.replace(said) == Some(said) && !changing {
            // While a config spreads, some servers run it before others. So a difference counts
            // only if it is stated twice.
            self.report_config_skew(cx, server);
        }
    }

    /// Reports that a server has another config, unless that was done already.
    pub(crate) fn report_config_skew(&mut self, cx: &mut Ctx, server: usize) {
        if !std::mem::replace(&mut self.records.get_mut(server).config.is_reported, true) {
            cx.event(Event::ConfigDiffers { server });
        }
    }

    /// Returns the servers that were reported because of their config.
    pub(crate) fn servers_with_reported_skew(&self) -> impl Iterator<Item = usize> {
        self.records.iter().filter(|(_, record)| record.config.is_reported).map(|(server, _)| server)
    }

    /// Returns whether a server last stated the same voters as this node; none if it has not stated
    /// any.
    pub(crate) fn has_same_voter_set(&self, cx: &Ctx, server: usize) -> Option<bool> {
        self.records.get(server).config.hashes.map(|(electorate, _)| electorate == cx.voters_hash)
    }
}
