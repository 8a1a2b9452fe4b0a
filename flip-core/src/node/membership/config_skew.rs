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
use crate::base::limits::APART_PAUSE;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, fold};
use crate::node::membership::Membership;
use crate::node::membership::records::{ServerRecords, StatedConfig};
use crate::rules::loss::Purpose;
use crate::wire::message::Ping;

impl ServerRecords {
    /// Returns the servers whose digest differs from that of this node's config.
    pub(super) fn with_other_config(&self, cx: &Ctx) -> BTreeSet<usize> {
        let is_other = |digest: u32| !cx.is_config_digest(digest);
        self.all()
            .filter(|(_, record)| record.config.digest.is_some_and(is_other))
            .map(|(at, _)| at)
            .collect()
    }
}

impl Membership {
    /// Notes the digest of the config that a server works with.
    pub(crate) fn note_config(&mut self, cx: &mut Ctx, server: usize, digest: u32) {
        if self.records.at(server).config.digest.replace(digest) == Some(digest) {
            return;
        }
        let changed =
            if cx.is_config_digest(digest) { self.apart.remove(&server) } else { self.apart.insert(server) };
        cx.news.configs |= changed;
    }

    /// Returns the digest of this node's config in the form in which that server knows it.
    pub(crate) fn content_for(&self, cx: &Ctx, server: usize) -> u64 {
        let of_a7e94e9 = fold(cx.electorate, cx.content_of_a7e94e9);
        if self.records.of(server).config.digest == Some(of_a7e94e9) {
            cx.content_of_a7e94e9
        } else {
            cx.content
        }
    }

    /// Returns a ping or a pong for a server, with this number and this node's current generation,
    /// facts and config.
    pub(crate) fn ping_of(&self, cx: &Ctx, to: usize, nonce: u32) -> Ping {
        let config = fold(cx.electorate, self.content_for(cx, to));
        Ping { nonce, generation: cx.generation, facts: cx.facts_seq, config }
    }

    pub(crate) fn has_other_config(&self, server: usize) -> bool {
        self.apart.contains(&server)
    }

    /// Takes a server for one with another config, whatever it states.
    #[cfg(test)]
    pub(crate) fn believe_other_config(&mut self, server: usize) {
        self.apart.insert(server);
    }

    /// Returns whether all servers are known to work with this node's config.
    pub(crate) fn all_have_this_config(&self) -> bool {
        self.apart.is_empty()
    }

    /// Returns whether a server has stated which config it works with.
    pub(crate) fn has_stated_config(&self, server: usize) -> bool {
        self.records.of(server).config.digest.is_some()
    }

    /// Forgets the config of a server, because another generation of it may work with another one.
    pub(crate) fn forget_config(&mut self, server: usize) {
        let config = &mut self.records.at(server).config;
        *config = StatedConfig { is_reported: config.is_reported, ..StatedConfig::default() };
        self.apart.remove(&server);
    }

    /// Pings a server to learn its config, unless it has answered or was asked a moment ago.
    pub(crate) fn ask_config(&mut self, cx: &mut Ctx, server: usize) {
        let lately = |at: Option<Time>| at.is_some_and(|at| cx.now.since(at) < APART_PAUSE);
        let record = self.records.at(server);
        if !lately(record.proven) && !lately(record.asked) {
            record.asked = Some(cx.now);
            self.ping(cx, server, Purpose::Probe);
        }
    }

    /// Takes in the hashes of a server's config. `changing` is true while a change of the config is
    /// on its way between the two.
    pub(crate) fn on_config_stated(&mut self, cx: &mut Ctx, server: usize, said: (u32, u64), changing: bool) {
        let (electorate, content) = said;
        self.note_config(cx, server, fold(electorate, content));
        let config = &mut self.records.at(server).config;
        config.content = Some(said);
        if electorate == cx.electorate && [cx.content, cx.content_of_a7e94e9].contains(&content) {
            (config.doubted, config.is_reported) = (None, false);
        } else if config.doubted.replace(said) == Some(said) && !changing {
            // While a config spreads, some servers run it before others. So a difference counts
            // only if it is stated twice.
            self.note_difference(cx, server);
        }
    }

    /// Reports that a server has another config, unless that was done already.
    pub(crate) fn note_difference(&mut self, cx: &mut Ctx, server: usize) {
        if !std::mem::replace(&mut self.records.at(server).config.is_reported, true) {
            cx.event(Event::ConfigDiffers { server });
        }
    }

    /// Returns the servers that were reported because of their config.
    pub(crate) fn reported_for_config(&self) -> impl Iterator<Item = usize> {
        self.records.all().filter(|(_, record)| record.config.is_reported).map(|(server, _)| server)
    }

    /// Returns whether a server last stated the same voters as this node; none if it has not stated
    /// any.
    pub(crate) fn has_same_electorate(&self, cx: &Ctx, server: usize) -> Option<bool> {
        self.records.of(server).config.content.map(|(electorate, _)| electorate == cx.electorate)
    }
}
