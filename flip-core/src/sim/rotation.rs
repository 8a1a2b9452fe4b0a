//! An operator who changes the cluster's key with the commands of `flip key`, and looks at the
//! present state before each step: the server that was asked may have died, or the command may be
//! lost.

use std::collections::VecDeque;
use std::time::Duration;

use super::config_change::sees;
use super::world::SimWorld;
use super::world_event::QueuedInput;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{ClusterKey, Config};
use crate::io::Command;
use crate::wire::ring::key_id;

/// How long an operator waits before looking again.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(700);
/// The first of the new keys.
const FIRST_NEW_KEY: u8 = 100;

/// Changes of the key that are pending or in progress.
#[derive(Debug, Default)]
pub(super) struct SimKeyRotation {
    /// The host at which the commands are given, one entry for each new key.
    wanted: VecDeque<usize>,
    begun: u8,
    next: Option<Time>,
    /// The key in all config files, which a daemon reads when it starts. None while it is the
    /// case's own.
    pub(super) in_files: Option<ClusterKey>,
}

impl SimWorld {
    /// Requests one more change of the key.
    pub(super) fn rotate(&mut self, at: usize) {
        self.rotation.wanted.push_back(at);
    }

    /// Ends a change, whether it is complete or given up. The keys stay what they are.
    pub(super) fn stop_rotating(&mut self) {
        self.rotation.wanted.pop_front();
        self.rotation.begun += 1;
    }

    /// Takes the next step of the change in progress, if it is time.
    pub(super) fn go_on_rotating(&mut self) {
        let Some(at) = self.rotation.wanted.front().copied() else { return };
        if self.rotation.next.is_some_and(|next| next > self.now) {
            return;
        }
        self.rotation.next = Some(self.now + ROTATION_POLL_INTERVAL);
        let asks = |host: &usize| {
            self.hosts[*host].runs(self.now)
                && self.hosts[*host].node.as_ref().is_some_and(|node| node.has_quorum())
        };
        let Some(asked) = std::iter::once(at).chain(0..self.hosts.len()).find(asks) else { return };
        let Some(node) = self.hosts[asked].node.as_ref() else { return };
        let new = ClusterKey([FIRST_NEW_KEY + self.rotation.begun; 32]);
        let id = key_id(&new);
        let ring = node.parts.ring();
        let there = ring.keys().contains(&new);
        let spare = ring.ids().find(|other| *other != ring.active());
        let spare =
            spare.filter(|_| ring.active() == id || !there && ring.keys().len() >= limits::MAX_RING_KEYS);
        let command = if let Some(id) = spare {
            // A server that is away could not come back after its key is removed, and a server that
            // loses the keys that it learned has only the one in its file.
            let all = (0..self.hosts.len()).all(|host| sees(node, host) && node.parts.has_keys(host));
            if !all {
                return;
            }
            self.rotation.in_files = ring.keys().iter().find(|key| key_id(key) == ring.active()).cloned();
            Command::KeyRemove { id }
        } else if !there {
            Command::KeyAdd { key: new }
        } else if ring.active() != id {
            Command::KeyUse { id }
        } else {
            super::reached!("keys: a full key rotation completed");
            self.stop_rotating();
            return;
        };
        self.note(None, || format!("an operator asks n{asked} for {command:?}"));
        self.mail(asked, QueuedInput::command(command));
    }

    /// Returns whether a daemon cannot talk to the others, because it started with the old key of
    /// its config file and has lost the new one.
    pub(super) fn has_old_key(&self, index: usize) -> bool {
        let Some(key) = &self.rotation.in_files else { return false };
        self.hosts[index].node.as_ref().is_some_and(|node| !node.parts.ring().keys().contains(key))
    }

    /// Makes a host use its config file as it is now.
    pub(super) fn read_file(&mut self, index: usize) {
        if let Some(configs) = &self.edited {
            self.hosts[index].config = std::sync::Arc::new(configs[index].clone());
        }
        self.read_changes(index);
        if let Some(key) = &self.rotation.in_files {
            let host = &mut self.hosts[index];
            host.config = std::sync::Arc::new(Config { key: key.clone(), ..(*host.config).clone() });
        }
    }
}
