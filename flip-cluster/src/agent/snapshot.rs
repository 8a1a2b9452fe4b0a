//! Publishes the members and the owners of items, for readers that never wait for the node.
//!
//! A *snapshot* is an immutable value that the agent swaps in at the end of a turn of the event
//! loop. There is one snapshot of the members, and one of the owners for each system. Both kinds
//! are made from each member's facts: the items that it holds, and its tags, which the node calls
//! *script facts*.
//!
//! The node has a *revision* number for the facts, so comparing that shows whether a new snapshot
//! is needed. For any other change, such as a new config or a member that goes down, the agent
//! calls `invalidate` or `note_event`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flip_core::config::System;
use flip_core::internal::MEMBER_FACT;
use flip_core::internal::view::{Liveness, ViewEntry};
use flip_core::{Node, Time};

use super::owners::{MembersByPosition, OwnerSnapshot, OwnerTable};
use super::{Agent, wake_streams};
use crate::member::{Member, MemberState, Membership};

/// The least time between two snapshots is this long for each member, because a snapshot goes
/// through all members.
const PER_MEMBER_SNAPSHOT_DELAY: Duration = Duration::from_micros(100);

/// The content of the last snapshots, and the earliest time for the next.
#[derive(Default)]
pub(super) struct SnapshotState {
    /// The node's revision of all facts; none if the owners are outdated for another reason.
    owners_revision: Option<u64>,
    /// The hash of the node's view, the revision of the script facts alone, and whether it has a
    /// quorum; none if the members are outdated for another reason.
    members_revision: Option<(u64, u64, bool)>,
    members: MembersByPosition,
    owners: OwnerTable,
    earliest_next: Time,
}

impl SnapshotState {
    /// Forces new snapshots, even if no revision of the node has changed.
    pub(super) const fn invalidate(&mut self) {
        self.owners_revision = None;
        self.members_revision = None;
    }

    /// Has the revisions compared after an event, which may have changed the quorum.
    pub(super) const fn note_event(&mut self) {
        self.owners_revision = None;
    }
}

impl Agent {
    /// Takes a snapshot if something has changed. If it is too early, returns when to call again.
    pub(super) fn publish_changes(&mut self, node: &Node, now: Time) -> Option<Time> {
        // This test covers the members too, because the revision of all facts includes the tags.
        if self.snapshot.owners_revision == Some(node.facts_revision()) {
            return None;
        }
        // A caller that waits for the config expects current snapshots, so it ends the delay.
        if now < self.snapshot.earliest_next && self.config_readers.is_empty() {
            return Some(self.snapshot.earliest_next);
        }

        self.snapshot.earliest_next = now + PER_MEMBER_SNAPSHOT_DELAY * node.config().servers.len() as u32;
        self.publish(node);
        None
    }

    /// Takes the snapshots now. The one of the members is kept if it is still current.
    pub(super) fn publish(&mut self, node: &Node) {
        let config = node.config();

        let members_revision = Some((node.view().digest(), node.script_facts_revision(), node.has_quorum()));
        if self.snapshot.members_revision != members_revision {
            self.snapshot.members_revision = members_revision;
            self.publish_members(node);
        }

        let SnapshotState { owners_revision, members, owners, .. } = &mut self.snapshot;
        *owners_revision = Some(node.facts_revision());
        owners.update(node, members);

        for (position, system) in config.systems.iter().enumerate() {
            let Some(declared) = self.systems.get_mut(&system.name) else { continue };
            // With another number of shards than the cluster, this process would route keys to the
            // wrong owners. So it sees none.
            let snapshot = match declared.shard_count_conflict(system) {
                Some(_) => OwnerSnapshot::default(),
                None => owners.snapshot(position, members),
            };
            declared.publish(snapshot);
        }

        // The same changes decide whether a system waits for another version of itself.
        self.log_waiting_versions(node);
    }

    fn publish_members(&mut self, node: &Node) {
        let config = node.config();
        let previous = self.membership.load_full();
        let by_position: MembersByPosition =
            (0..config.servers.len()).map(|position| member_at(node, position, &previous)).collect();
        let programs = by_position.iter().flatten().filter(|member| member.0.facts.contains_key(MEMBER_FACT));
        let by_id = programs.map(|member| (member.0.id.clone(), member.clone()));

        self.set_membership(Membership {
            members: by_id.collect(),
            // `Cluster::me` has to work also after this member has left.
            me: by_position[config.me].clone().or_else(|| previous.me.clone()),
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

/// Returns the server at this position in the config, if it is a member that is up. An unchanged
/// member is reused from the `previous` snapshot.
fn member_at(node: &Node, position: usize, previous: &Membership) -> Option<Member> {
    let server = &node.config().servers[position];
    let record = node.view().get(position);

    let previous_member = previous.members.get(&*server.id);
    if let Some(member) = previous_member {
        mark_if_died(member, record);
    }
    let same_generation = previous_member.filter(|member| member.0.generation == record.generation);

    // Every member of the library publishes `MEMBER_FACT` with its tags. A server without it is a
    // daemon, or its tags have not arrived yet. A daemon is no member, but may own an address.
    let no_facts = BTreeMap::new();
    let facts = node.script_facts(position).unwrap_or(&no_facts);
    let mut systems = server.systems.iter().map(|system| &node.config().systems[*system]);
    let needs_no_tags = !server.systems.is_empty() && !systems.any(System::is_embedded);
    if !(facts.contains_key(MEMBER_FACT) || needs_no_tags) || record.life != Liveness::Up {
        return None;
    }

    if let Some(member) = same_generation
        && member.0.facts == *facts
        && member.addr() == server.addr
    {
        return Some(member.clone());
    }
    Some(Member(Arc::new(MemberState {
        id: server.id.as_str().into(),
        addr: server.addr,
        generation: record.generation,
        facts: facts.clone(),
        has_died: same_generation.map(|member| Arc::clone(&member.0.has_died)).unwrap_or_default(),
    })))
}

/// Marks a member of an earlier snapshot as dead if the node has declared it down since, or if it
/// has restarted, and so has a new generation. The stream of changes then reports `Died` instead of
/// `Left`.
fn mark_if_died(member: &Member, record: &ViewEntry) {
    let has_restarted = member.0.generation != record.generation;
    if has_restarted || record.life == Liveness::Down {
        member.0.has_died.store(true, Ordering::Relaxed);
    }
}
