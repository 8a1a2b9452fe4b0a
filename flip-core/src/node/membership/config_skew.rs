//! Tracks the servers that run a different config (config skew): briefly while a change spreads, or
//! for longer if a server lacks a script or has not reloaded its file.
//! `items::assignment::config_skew` decides who holds an item meanwhile.
//!
//! Each ping and pong carries a digest of its sender's config. So the pong that proves a holder
//! alive also shows which config it runs.
//!
//! A config has two hashes: `voters_hash` covers the list of servers and voters, and `content_hash`
//! everything that must be equal on all servers. The *digest* folds both into 32 bits. Skew is
//! tracked at two levels:
//!
//! - `note_config` takes each digest at once, because decisions about items depend on it.
//! - `on_config_hashes` gets both hashes from the periodic comparison of states, and warns the
//!   operator only of a difference that lasts.
//!
//! A node of 0.1.5 without a catalog sends `content_hash` in the format `Listed`, and reads no
//! other. So this node accepts both formats, and answers in the one that the server has used.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::event::Event;
use crate::config::DigestFormat;
use crate::node::channel::ctx::{Ctx, fold_config_digest};
use crate::node::membership::Membership;
use crate::node::membership::records::{ConfigHashes, PeerConfigState, ServerRecord, ServerRecords};
use crate::rules::loss::PingPurpose;
use crate::wire::message::Ping;

/// How long a config may take to reach all servers.
const CONFIG_SPREAD_TIME: Duration = Duration::from_secs(1);

/// The first feature version that knows `DigestFormat::Summed`.
const SUMMED_DIGEST_VERSION: u16 = 7;

impl Membership {
    /// Records the digest of the config that a server runs.
    pub(crate) fn note_config(&mut self, cx: &mut Ctx, server: usize, digest: u32) {
        let former_hash = self.content_hash_for(cx, server);
        let record = self.records.get_mut(server);
        if record.config.digest.replace(digest) == Some(digest) {
            return;
        }

        let format = record.format_of(cx, digest);
        record.config.format = format.or(record.config.format);
        record.config.is_stuck &= format.is_none();
        self.resend_digest_if_changed(cx, server, former_hash);

        let changed = if format.is_some() {
            self.skewed_servers.remove(&server)
        } else {
            self.skewed_servers.insert(server)
        };
        if changed {
            // The items react to this later, and look again at those that this server has or gets.
            cx.changes.peer_config_changed = true;
            cx.changes.step_servers.push(server);
        }
    }

    /// Returns this node's `content_hash` as the release of that server computes it.
    pub(crate) fn content_hash_for(&self, cx: &Ctx, server: usize) -> u64 {
        cx.content_hashes.in_format(self.records.get(server).format_to_send())
    }

    /// Tells a server again which config this node runs, if it has turned out to need another hash
    /// than `former_hash`, which it would take for that of another config.
    pub(super) fn resend_digest_if_changed(&mut self, cx: &mut Ctx, server: usize, former_hash: u64) {
        if self.content_hash_for(cx, server) != former_hash {
            self.ping(cx, server, PingPurpose::Probe);
        }
    }

    /// Returns a ping or a pong for a server. Besides the nonce, it carries this node's generation,
    /// the version of its facts, and the digest of its config.
    pub(crate) fn build_ping(&self, cx: &Ctx, to: usize, nonce: u32) -> Ping {
        let config = fold_config_digest(cx.voters_hash, self.content_hash_for(cx, to));
        Ping { nonce, generation: cx.generation, facts: cx.facts_seq, config }
    }

    pub(crate) fn has_other_config(&self, server: usize) -> bool {
        self.skewed_servers.contains(&server)
    }

    pub(crate) fn servers_with_other_config(&self) -> impl Iterator<Item = usize> {
        self.skewed_servers.iter().copied()
    }

    /// Returns whether no server is known to run another config. Servers whose config is unknown do
    /// not count.
    pub(crate) fn all_have_this_config(&self) -> bool {
        self.skewed_servers.is_empty()
    }

    /// Returns whether a server has advertised which config it runs.
    pub(crate) fn is_config_known(&self, server: usize) -> bool {
        self.records.get(server).config.digest.is_some()
    }

    /// Forgets the config of a server, because its next generation may have another config.
    pub(crate) fn forget_config(&mut self, server: usize) {
        let config = &mut self.records.get_mut(server).config;
        // `is_reported` stays, so that the operator is not warned again after each restart.
        *config = PeerConfigState { is_reported: config.is_reported, ..PeerConfigState::default() };
        self.skewed_servers.remove(&server);
    }

    /// Handles the hashes of a server's config. `is_replicating` is true while a change of the
    /// config is still on its way between the two.
    pub(crate) fn on_config_hashes(
        &mut self,
        cx: &mut Ctx,
        server: usize,
        voters_hash: u32,
        content: u64,
        is_replicating: bool,
    ) {
        self.note_config(cx, server, fold_config_digest(voters_hash, content));

        let hashes = ConfigHashes { voters: voters_hash, content };
        let record = self.records.get_mut(server);
        let has_same_content =
            record.possible_formats().iter().any(|it| cx.content_hashes.in_format(*it) == content);
        let config = &mut record.config;
        config.hashes = Some(hashes);
        if voters_hash == cx.voters_hash && has_same_content {
            config.suspected_skew = None;
            config.is_reported = false;
            return;
        }

        // While a config spreads, some servers run it before others. So a difference counts only if
        // it is advertised again a while later.
        let known = config.suspected_skew.filter(|(earlier, _)| *earlier == hashes);
        let (_, since) = *config.suspected_skew.insert(known.unwrap_or((hashes, cx.now)));
        if cx.now.since(since) < CONFIG_SPREAD_TIME {
            return;
        }

        config.is_stuck = true;
        if !is_replicating {
            self.report_config_skew(cx, server);
        }
    }

    /// Reports that a server has another config, unless that was done already.
    pub(crate) fn report_config_skew(&mut self, cx: &mut Ctx, server: usize) {
        let config = &mut self.records.get_mut(server).config;
        if !config.is_reported {
            config.is_reported = true;
            cx.event(Event::ConfigDiffers { server });
        }
    }

    /// Returns the servers that were reported because of their config.
    pub(crate) fn servers_with_reported_skew(&self) -> impl Iterator<Item = usize> {
        self.records.iter().filter(|(_, record)| record.config.is_reported).map(|(server, _)| server)
    }

    /// Returns whether a server last advertised the same voters as this node; none if it has not
    /// advertised any.
    pub(crate) fn has_same_voter_set(&self, cx: &Ctx, server: usize) -> Option<bool> {
        self.records.get(server).config.hashes.map(|hashes| hashes.voters == cx.voters_hash)
    }
}

impl ServerRecord {
    /// Returns whether the server announces the summed format; none if that is not known.
    fn has_summed_digests(&self) -> Option<bool> {
        self.feature_version.map(|version| version >= SUMMED_DIGEST_VERSION)
    }

    /// Returns the formats in which the server may send its hash, the cheapest first.
    fn possible_formats(&self) -> &'static [DigestFormat] {
        if self.has_summed_digests() == Some(true) {
            &[DigestFormat::Summed]
        } else {
            &[DigestFormat::Summed, DigestFormat::Listed]
        }
    }

    /// Returns the format in which a digest from the server stands for this node's config; none if
    /// the server runs another config.
    fn format_of(&self, cx: &Ctx, digest: u32) -> Option<DigestFormat> {
        let digest_in = |format| fold_config_digest(cx.voters_hash, cx.content_hashes.in_format(format));
        // The digest may be from before the server knew which formats this node reads.
        let mut formats = self.possible_formats().iter().copied().chain(self.config.format);
        formats.find(|format| digest_in(*format) == digest)
    }

    fn format_to_send(&self) -> DigestFormat {
        match (self.has_summed_digests(), self.config.format) {
            (Some(true), _) => DigestFormat::Summed,
            // For a small config the formats are mostly equal, so `Summed` in the record proves
            // nothing.
            (Some(false), None | Some(DigestFormat::Summed)) => DigestFormat::Listed,
            (_, format) => format.unwrap_or(DigestFormat::Summed),
        }
    }
}

impl ServerRecords {
    /// Returns the servers whose digest differs from that of this node's config.
    pub(super) fn with_other_config(&self, cx: &Ctx) -> BTreeSet<usize> {
        let skewed = self
            .iter()
            .filter(|(_, record)| record.config.digest.is_some_and(|it| record.format_of(cx, it).is_none()));
        skewed.map(|(server, _)| server).collect()
    }
}
