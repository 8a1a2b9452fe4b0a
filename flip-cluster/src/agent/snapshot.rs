//! Publishes the members and the owners of items, for readers that never wait for the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flip_core::internal::MEMBER_FACT;
use flip_core::internal::view::Liveness;
use flip_core::{Node, Time};

use super::owners::{MembersByPosition, OwnerSnapshot, OwnerTable};
use super::{Agent, wake_streams};
use crate::member::{Member, MemberState, Membership};

/// The time between two snapshots, for each member, because a snapshot goes through all of them.
const PER_MEMBER_SNAPSHOT_DELAY: Duration = Duration::from_micros(100);

/// The content of the last snapshots, and the earliest time for the next.
#[derive(Default)]
pub(super) struct SnapshotState {
    /// The node's revision of all facts; none if the owners are outdated for another reason.
    owners_revision: Option<u64>,
    /// The digest of its view, and its revision of script facts; likewise for the members.
    members_revision: Option<(u64, u64)>,
    members: MembersByPosition,
    owners: OwnerTable,
    next: Time,
}

impl SnapshotState {
    pub(super) const fn outdate(&mut self) {
        self.owners_revision = None;
        self.members_revision = None;
    }
}

impl Agent {
    /// Takes a snapshot if something has changed. Returns when to call it again, if that has to wait.
    pub(super) fn publish_changes(&mut self, node: &Node, now: Time) -> Option<Time> {
        if self.snapshot.owners_revision == Some(node.facts_revision()) {
            return None;
        }
        // A caller that waits for the config relies on the snapshots then.
        if now < self.snapshot.next && self.config_readers.is_empty() {
            return Some(self.snapshot.next);
        }

        self.snapshot.next = now + PER_MEMBER_SNAPSHOT_DELAY * node.config().servers.len() as u32;
        self.publish(node);
        None
    }

    pub(super) fn publish(&mut self, node: &Node) {
        let Some(config) = self.config.clone() else { return };
        let members_revision = Some((node.view().digest(), node.script_facts_revision()));
        if self.snapshot.members_revision != members_revision {
            self.snapshot.members_revision = members_revision;
            self.publish_members(node);
        }

        let SnapshotState { owners_revision, members, owners, .. } = &mut self.snapshot;
        *owners_revision = Some(node.facts_revision());
        owners.update(node, &config, members);

        for (position, system) in config.systems.iter().enumerate() {
            let Some(declared) = self.systems.get_mut(&system.name) else { continue };
            let snapshot = match declared.conflict(system) {
                Some(_) => OwnerSnapshot::default(),
                None => owners.snapshot(position, members),
            };
            declared.publish(snapshot);
        }
        self.note_shares(node);
        self.log_waiting_versions(node);
    }

    fn publish_members(&mut self, node: &Node) {
        let (config, known) = (node.config(), self.membership.load_full());
        let by_position: MembersByPosition =
            (0..config.servers.len()).map(|at| member_at(node, at, &known)).collect();

        self.set_membership(Membership {
            members: by_position
                .iter()
                .flatten()
                .map(|member| (member.0.id.clone(), member.clone()))
                .collect(),
            me: by_position[config.me].clone().or_else(|| known.me.clone()),
            has_quorum: node.has_quorum(),
            is_isolated: self.is_isolated,
        });
        self.snapshot.members = by_position;
    }

    pub(super) fn set_membership(&mut self, membership: Membership) {
        self.membership.store(Arc::new(membership));
        wake_streams(&mut self.member_watchers);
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
