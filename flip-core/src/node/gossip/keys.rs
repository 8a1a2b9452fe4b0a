//! Key rotation: runs the `flip key` commands and spreads the changed key ring to all servers. The
//! ring is the set of cluster keys, one of which is active.
//! [`channel::keys`](crate::node::channel::keys) has the protocol.
//!
//! 1. `on_key_command` computes the next ring.
//! 2. For `use` and `remove`, all servers that are up must first confirm the present ring, so that
//!    none lacks the key that stays in use. `add` needs no such wait.
//! 3. This node adopts the next ring, and sends it until all servers that are up have confirmed it.
//! 4. The operator gets the answer, or an error after `KEY_CHANGE_TIMEOUT`.

use crate::base::limits;
use crate::config::ClusterKey;
use crate::io::Command;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::channel::keys::RingChange;
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::wire::message::{KeyIds, Message, NewRing};
use crate::wire::ring::{KeyRing, RingError, key_id};

impl Gossip {
    /// Begins a change of the keys for an operator. The answer follows when all servers that are up
    /// have confirmed the change, or when time is up.
    pub(crate) fn on_key_command(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        request: u64,
        command: &Command,
        force: bool,
    ) {
        let ring = cx.channel.seals.ring();
        let plan = match command {
            Command::KeyAdd { key } => plan_addition(ring, key),
            // This adds the key in this server's config file to the ring again.
            Command::KeyAddOwn => plan_addition(ring, &cx.config.key),
            Command::KeyUse { id } if *id == ring.active() => {
                return cx.complete_command(request, Ok(format!("key {id:02x} is already in use")));
            }
            Command::KeyUse { id } => ring.using(*id).map(|ring| (format!("key {id:02x} is in use"), ring)),
            Command::KeyRemove { id } => {
                ring.without(*id).map(|ring| (format!("key {id:02x} removed"), ring))
            }
            // `NodeParts::on_command` passes only key commands.
            _ => return,
        };
        let (description, next) = match plan {
            Ok(plan) => plan,
            Err(error) => return cx.complete_command(request, Err(describe_refusal(command, &error))),
        };

        if cx.channel.keys.change.is_some() {
            let error = "a key change is already in progress on this server; wait for it to finish";
            return cx.complete_command(request, Err(error.into()));
        }
        if !members.has_quorum && !force {
            let error = "no quorum: changing the keys on only some servers would split the cluster; if the \
                         other servers are permanently lost, use --force";
            return cx.complete_command(request, Err(error.into()));
        }

        // An added key is adopted at once. Other changes wait until all servers have the current
        // ring.
        let next = if matches!(command, Command::KeyAdd { .. } | Command::KeyAddOwn) {
            cx.adopt_ring(next);
            None
        } else {
            Some(next)
        };
        cx.channel.keys.change = Some(RingChange { requester: request, description, next, since: cx.now });

        self.send_ring_to_all(cx, members);
        cx.timers.set(NodeTimer::Keys, cx.now + limits::KEY_RETRANSMIT_INTERVAL);
        self.continue_key_change(cx, members);
    }

    /// Takes the next step of a change if all servers that are up have the present ring: adopts the
    /// changed ring, or answers the operator if the change is complete.
    pub(crate) fn continue_key_change(&mut self, cx: &mut Ctx, members: &Membership) {
        if cx.channel.keys.change.is_none() || !self.servers_missing_ring(cx, members).is_empty() {
            return;
        }

        if let Some(ring) = cx.channel.keys.change.as_mut().and_then(|change| change.next.take()) {
            cx.adopt_ring(ring);
            self.send_ring_to_all(cx, members);
            return self.continue_key_change(cx, members);
        }

        if let Some(change) = cx.channel.keys.change.take() {
            cx.timers.cancel(NodeTimer::Keys);
            let absent: Vec<_> = cx.others().filter(|server| !members.view.is_up(*server)).collect();
            let absent = cx.ids(&absent).join(", ");
            let mut answer = format!("{} on all servers that are up", change.description);
            if !absent.is_empty() {
                answer += &format!(
                    "; {absent} will be updated after reconnecting, which requires a key that the cluster \
                     still accepts"
                );
            }
            cx.complete_command(change.requester, Ok(answer));
        }
    }

    /// Sends the ring again to servers that have not confirmed it. After
    /// [`limits::KEY_CHANGE_TIMEOUT`], the change ends with an error.
    pub(crate) fn retransmit_ring(&mut self, cx: &mut Ctx, members: &Membership) {
        let Some(change) = &cx.channel.keys.change else { return };
        if cx.now.since(change.since) < limits::KEY_CHANGE_TIMEOUT {
            self.send_ring_to_all(cx, members);
            cx.timers.set(NodeTimer::Keys, cx.now + limits::KEY_RETRANSMIT_INTERVAL);
            // A server that did not confirm the ring may have been declared down meanwhile.
            return self.continue_key_change(cx, members);
        }

        let missing = cx.ids(&self.servers_missing_ring(cx, members)).join(", ");
        if let Some(RingChange { requester, description, next, .. }) = cx.channel.keys.change.take() {
            let error = if next.is_some() {
                format!("nothing was changed: {missing} did not confirm the current keys")
            } else {
                format!(
                    "{description}, but {missing} did not confirm the change; it will propagate in the \
                    background"
                )
            };
            cx.complete_command(requester, Err(error));
        }
    }

    /// Sends the present ring to all servers that are up and have not confirmed it.
    pub(crate) fn send_ring_to_all(&mut self, cx: &mut Ctx, members: &Membership) {
        for server in self.servers_missing_ring(cx, members) {
            cx.send_ring(server);
        }
    }

    /// Returns the other servers that are up and have not confirmed the present ring.
    pub(crate) fn servers_missing_ring(&self, cx: &Ctx, members: &Membership) -> Vec<usize> {
        members.up_others(cx).into_iter().filter(|server| !cx.has_current_ring(*server)).collect()
    }

    /// Handles the list of key ids by which a server confirms its ring. If that ring is older, the
    /// server gets this node's ring. Otherwise it gets this node's list, if it asks for that.
    pub(crate) fn on_keys(&mut self, cx: &mut Ctx, members: &Membership, server: usize, keys: KeyIds) {
        if keys.ids.len() > limits::MAX_RING_KEYS {
            return;
        }

        let is_older = keys.stamp < cx.ring_stamp();
        let want = keys.want;
        cx.channel.keys.peer_keys.insert(server, keys);
        if is_older {
            cx.send_ring(server);
        } else if want {
            cx.send(server, &Message::Keys(cx.own_key_ids()));
        }

        self.continue_key_change(cx, members);
    }

    /// Handles a server's ring, and adopts it if it is newer. A change that this node is making
    /// then fails, because it is based on the older ring.
    pub(crate) fn on_ring(&mut self, cx: &mut Ctx, members: &Membership, server: usize, mut new: NewRing) {
        let keys = std::mem::take(&mut new.keys);
        let Some(ring) = KeyRing::from_parts(new.version, new.active, keys) else { return };
        let stamp = ring.stamp();
        let peer_keys = KeyIds { stamp, ids: ring.ids().collect(), active: ring.active(), want: false };
        cx.channel.keys.peer_keys.insert(server, peer_keys);

        if stamp > cx.ring_stamp() {
            cx.adopt_ring(ring);
            if let Some(change) = cx.channel.keys.change.take() {
                let error = "the keys were changed concurrently on another server; see `flip key list`";
                cx.complete_command(change.requester, Err(error.into()));
            }
        }

        cx.send(server, &Message::Keys(cx.own_key_ids()));
        self.continue_key_change(cx, members);
    }
}

/// Returns the description of the change that adds a key, and the ring with that key.
fn plan_addition(ring: &KeyRing, key: &ClusterKey) -> Result<(String, KeyRing), RingError> {
    let next = ring.with(key.clone())?;
    Ok((format!("key {:02x} added", key_id(key)), next))
}

/// Tells the operator why a key command cannot change the ring.
fn describe_refusal(command: &Command, error: &RingError) -> String {
    match (command, error) {
        (Command::KeyAddOwn, RingError::Present(_)) => format!(
            "{error}; to add a server that has a different key, copy this server's key file to it and \
             restart flip there"
        ),
        _ => error.to_string(),
    }
}
