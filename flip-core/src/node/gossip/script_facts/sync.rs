//! Repairs lost *script facts*, the key-value pairs that a server's scripts publish. Their
//! *version* is the server's generation and a sequence number.
//!
//! 1. With each periodic digest, a node sends the list of the versions that it knows
//!    (`Message::Heard` on the wire).
//! 2. The receiver sends back the script facts of which it has newer versions.
//! 3. If the receiver lacks some, it also answers with its own list, and step 2 repeats in the
//!    other direction.

use std::collections::BTreeMap;

use rand::seq::SliceRandom;

use crate::base::limits;
use crate::node::channel::ctx::Ctx;
use crate::node::gossip::Gossip;
use crate::wire::message::{MemberId, Message, ScriptFactVersion};

impl Gossip {
    /// Sends the list of known versions that goes with each digest.
    pub(crate) fn send_script_versions(&mut self, cx: &mut Ctx, to: usize) {
        if !self.scripts.servers.is_empty() {
            let versions = self.script_versions(cx);
            cx.send(to, &Message::Heard(versions));
        }
    }

    /// Returns the versions of the script facts that this node knows. If there are too many for one
    /// message, it is a random selection.
    pub(crate) fn script_versions(&mut self, cx: &mut Ctx) -> Vec<ScriptFactVersion> {
        let servers = self.scripts.servers.iter();
        let mut versions: Vec<_> = servers
            .map(|(server, published)| ScriptFactVersion {
                about: MemberId { id: cx.config.servers[*server].short.0, generation: published.generation },
                seq: published.seq,
            })
            .collect();

        if versions.len() > limits::MAX_SCRIPT_FACT_VERSIONS {
            versions.shuffle(&mut cx.rng);
            versions.truncate(limits::MAX_SCRIPT_FACT_VERSIONS);
        }
        versions
    }

    /// Compares the versions that `from` knows with this node's. Sends `from` the script facts that
    /// it lacks. If this node lacks some, it sends its own list of versions, which `from` answers
    /// in the same way.
    pub(crate) fn on_script_versions(&mut self, cx: &mut Ctx, from: usize, versions: &[ScriptFactVersion]) {
        let mut their_versions = BTreeMap::new();
        let mut lacks_facts = false;
        for entry in versions {
            let Some(server) = cx.server_of(entry.about) else { continue };
            their_versions.insert(server, (entry.about.generation, entry.seq));
            lacks_facts |= server != cx.config.me
                && self.scripts.is_older_than(server, entry.about.generation, entry.seq);
        }

        // A full list may be a selection, which says nothing about the servers that it leaves out.
        let is_complete = versions.len() < limits::MAX_SCRIPT_FACT_VERSIONS;
        let mut newer_here = Vec::new();
        for (&server, published) in &self.scripts.servers {
            let is_newer = match their_versions.get(&server) {
                Some(theirs) => *theirs < (published.generation, published.seq),
                None => is_complete,
            };
            if is_newer && server != from {
                newer_here.push(server);
            }
        }
        for server in newer_here {
            self.send_script_facts(cx, from, server);
        }

        if lacks_facts {
            // The answer to a selection lists the same servers. A new random selection would rarely
            // name the missing facts, and would cause yet another answer.
            let own_versions = if is_complete {
                self.script_versions(cx)
            } else {
                versions.iter().map(|theirs| self.own_script_version(cx, *theirs)).collect()
            };
            cx.send(from, &Message::Heard(own_versions));
        }
    }

    /// Returns this node's version for the server that `theirs` is about, or `theirs` if the config
    /// has no such server.
    fn own_script_version(&self, cx: &Ctx, theirs: ScriptFactVersion) -> ScriptFactVersion {
        let Some(server) = cx.server_of(theirs.about) else { return theirs };
        let (generation, seq) = self.scripts.version_of(server);
        ScriptFactVersion { about: MemberId { generation, ..theirs.about }, seq }
    }
}
