//! Repairs lost *script facts*, the key-value pairs that a server's scripts publish. Their
//! *version* is the server's generation and a sequence number.
//!
//! 1. With each periodic digest, a node sends the list of the versions that it knows
//!    (`Message::Heard` on the wire).
//! 2. The receiver sends back the script facts of which it has newer versions.
//! 3. If the receiver lacks some, it also answers with its own list, and step 2 repeats in the
//!    other direction.

use rand::Rng;
use rand::seq::SliceRandom;

use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::node::channel::ctx::Ctx;
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::wire::message::{MemberId, Message, ScriptFactVersion};

impl Gossip {
    /// Sends the list of known versions that goes with each digest.
    pub(crate) fn send_script_versions(&mut self, cx: &mut Ctx, members: &Membership, to: usize) {
        if !self.scripts.servers.is_empty() {
            let versions = self.script_versions(cx, members);
            cx.send(to, &Message::Heard(versions));
        }
    }

    /// Returns the versions of the script facts that this node knows. If they would fill a message,
    /// it is a selection.
    fn script_versions(&self, cx: &mut Ctx, members: &Membership) -> Vec<ScriptFactVersion> {
        let mut servers: Vec<_> = self.scripts.servers.keys().copied().collect();
        if servers.len() >= limits::MAX_SCRIPT_FACT_VERSIONS {
            let mut missing = members.up_others(cx);
            missing.retain(|server| self.script_facts_of(members, *server).is_none());
            servers = select_servers(servers, missing, &mut cx.rng);
        }
        servers.into_iter().map(|server| self.script_version(cx, server)).collect()
    }

    /// Compares the versions that `from` knows with this node's. Sends `from` the script facts that
    /// it lacks. If this node lacks some, it sends its own list of versions, which `from` answers
    /// in the same way.
    pub(crate) fn on_script_versions(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        from: usize,
        versions: &[ScriptFactVersion],
    ) {
        let mut their_versions = SortedMap::new();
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
                self.script_versions(cx, members)
            } else {
                let own = |theirs: &ScriptFactVersion| {
                    cx.server_of(theirs.about).map_or(*theirs, |server| self.script_version(cx, server))
                };
                versions.iter().map(own).collect()
            };
            cx.send(from, &Message::Heard(own_versions));
        }
    }

    /// Returns the version that this node knows of a server's script facts.
    fn script_version(&self, cx: &Ctx, server: usize) -> ScriptFactVersion {
        let (generation, seq) = self.scripts.version_of(server);
        ScriptFactVersion { about: MemberId { id: cx.config.servers[server].short.0, generation }, seq }
    }
}

/// Chooses the servers of a full list, from those whose script facts are `known`, and those that
/// are up but whose script facts are `missing`.
///
/// The missing ones come first. The library does not list a member without its script facts, and
/// among 1,000 members a random selection takes minutes to find them all. They get only half of the
/// list, because a daemon may never publish any.
fn select_servers(mut known: Vec<usize>, mut missing: Vec<usize>, rng: &mut impl Rng) -> Vec<usize> {
    missing.shuffle(rng);
    missing.truncate(limits::MAX_SCRIPT_FACT_VERSIONS / 2);

    // A server is in both if the known script facts are of its former generation.
    known.retain(|server| !missing.contains(server));
    known.shuffle(rng);

    missing.into_iter().chain(known).take(limits::MAX_SCRIPT_FACT_VERSIONS).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::interface::Input;
    use crate::io::Command;
    use crate::node::items::base::LowerLayers;
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    #[test]
    #[ignore = "sim"]
    fn one_list_repairs_the_missing_script_facts_of_a_large_cluster() {
        const SERVERS: usize = limits::MAX_SCRIPT_FACT_VERSIONS + 16;
        let ids: String = ('\u{4e00}'..).take(SERVERS).collect();
        let mut net = TestCluster::from_configs([]);
        for id in ids.chars() {
            net.add_node(testing::config(&ids, &id.to_string()));
        }
        net.run_until(TestCluster::all_up);
        for at in 0..SERVERS {
            net.command(at, Command::SetFact { key: "zone".into(), value: Some("a".into()) }).unwrap();
        }
        net.run(MS(500));

        let LowerLayers { cx, members, gossip, .. } = &mut net[0].parts.base;
        for server in 10..20 {
            gossip.scripts.forget(server);
        }
        gossip.send_script_versions(cx, members, 1);
        net.feed(0, Input::Timeout);

        assert_eq!(net[0].parts.base.gossip.scripts.servers.len(), SERVERS);
    }

    #[test]
    fn servers_that_never_publish_leave_room_for_the_others() {
        let (known, missing) = ((0..100).collect(), (90..500).collect());
        let servers = select_servers(known, missing, &mut StdRng::seed_from_u64(1));

        // A shorter list would count as complete.
        assert_eq!(BTreeSet::from_iter(&servers).len(), limits::MAX_SCRIPT_FACT_VERSIONS);
        assert!(servers.iter().filter(|server| **server < 100).count() >= servers.len() / 2);
    }
}
