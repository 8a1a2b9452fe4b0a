//! Publishes the members and the owners of items, for readers that never wait for the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flip_core::Node;
use flip_core::internal::view::Liveness;

use super::Agent;
use super::owners::{MembersByPosition, Owners};
use crate::member::{MEMBER_FACT, Member, MemberState, Membership};

impl Agent {
    pub(super) fn publish(&mut self, node: &Node) {
        let Some(config) = self.config.clone() else { return };
        let known = self.membership.load_full();
        let by_position: MembersByPosition =
            (0..config.servers.len()).map(|at| member_at(node, at, &known)).collect();
        self.has_seen_quorum |= node.has_quorum();
        self.set_membership(Membership {
            members: by_position
                .iter()
                .flatten()
                .map(|member| (member.0.id.clone(), member.clone()))
                .collect(),
            me: by_position[config.me].clone().or_else(|| known.me.clone()),
            has_quorum: node.has_quorum(),
            is_isolated: !node.has_quorum() && self.has_seen_quorum,
        });

        self.owners.update(node, &config, &by_position);
        for (position, system) in config.systems.iter().enumerate() {
            let Some(declared) = self.systems.get(&system.name) else { continue };
            let owners = match declared.conflict(system) {
                Some(_) => Owners::default(),
                None => self.owners.snapshot(position, &by_position),
            };
            declared.owners.store(Arc::new(owners));
        }
    }

    pub(super) fn set_membership(&mut self, membership: Membership) {
        self.membership.store(Arc::new(membership));
        // A full channel has a wakeup already.
        self.member_watchers.retain(|watcher| watcher.try_send(()).is_ok() || !watcher.is_closed());
    }
}

/// Returns the server at this position if it is a member that is up, and notes the death of its known
/// generation.
fn member_at(node: &Node, position: usize, known: &Membership) -> Option<Member> {
    let (server, record) = (&node.config().servers[position], node.view().get(position));
    let known = known.members.get(&*server.id);
    let is_restarted = |known: &Member| known.0.generation != record.generation;
    if let Some(known) = known.filter(|known| record.life == Liveness::Down || is_restarted(known)) {
        known.0.has_died.store(true, Ordering::Relaxed);
    }
    let facts = node.script_facts(position).filter(|facts| facts.contains_key(MEMBER_FACT))?;
    match known.filter(|known| !is_restarted(known)) {
        _ if record.life != Liveness::Up => None,
        Some(known) if known.0.facts == *facts && known.addr() == server.addr => Some(known.clone()),
        known => Some(Member(Arc::new(MemberState {
            id: server.id.as_str().into(),
            addr: server.addr,
            generation: record.generation,
            facts: facts.clone(),
            has_died: known.map(|known| Arc::clone(&known.0.has_died)).unwrap_or_default(),
        }))),
    }
}
