//! Hints about servers whose datagrams this node refuses: it cannot decrypt them, or they come from
//! an address that the config does not give that server.
//!
//! `hints.rs` collects them for `flip status`. A hint has a text for the problem, and steps: `act`
//! adds advice in words, `run` a command, and `run_on` a command for other servers. A
//! `StepPrecondition::Wish` says in words when the operator should run the command.

use std::net::SocketAddr;

use serde_json::{Map, json};

use crate::base::event::Refusal;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::Edit;
use crate::io::Command;
use crate::node::channel::admission::UNDECRYPTABLE_HINT_THRESHOLD;
use crate::node::channel::nat::SealMismatch;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::report::hint::{OperatorHint, StepPrecondition};

impl Observer<'_> {
    /// Returns hints about servers whose datagrams cannot be decrypted.
    pub(super) fn undecryptable_hints(&self, now: Time) -> Vec<OperatorHint> {
        let mut hints = Vec::new();
        for (server, failures) in &self.base.cx.channel.refused.undecryptable {
            let is_ongoing = now.since(failures.last_at) <= limits::HINT_TTL
                && failures.count >= UNDECRYPTABLE_HINT_THRESHOLD
                && !self.has_received_since(*server, failures.first_at);
            if is_ongoing {
                hints.push(self.undecryptable_hint(*server, failures.reason));
            }
        }
        hints
    }

    fn undecryptable_hint(&self, server: usize, reason: Refusal) -> OperatorHint {
        let LowerLayers { cx, members, .. } = self.base;
        let spec = &cx.config.servers[server];
        let cause = if reason == Refusal::Version {
            "use an unsupported protocol version: upgrade the server with the older release".to_owned()
        } else {
            cx.describe_seal_mismatch(server)
        };
        let hint =
            OperatorHint::new(format!("datagrams from {} (server {}) {cause}", spec.addr.ip(), spec.id));

        // `KeyAddOwn` makes the cluster accept the key in the config file of the server that runs
        // it. With `FileKey`, the sender uses the key of this server's file, which the cluster has
        // dropped. With an unknown key and no quorum, this server may be the outdated one.
        match cx.channel.nat.seal_mismatch(server) {
            Some(SealMismatch::FileKey) => {
                let intent = StepPrecondition::Wish(format!("to let {} in", spec.id));
                hint.run(intent, Command::KeyAddOwn)
            }
            Some(SealMismatch::OtherKey) if !members.has_quorum => {
                let changed = "or, if the key was changed while this server was offline".to_owned();
                hint.run_on(vec![spec.id.clone()], StepPrecondition::Wish(changed), Command::KeyAddOwn)
            }
            _ => hint,
        }
    }

    /// Returns hints about servers whose messages come from an address that is not in the config.
    pub(super) fn wrong_address_hints(&self, now: Time) -> Vec<OperatorHint> {
        let mut hints = Vec::new();
        for (&server, &(at, since, is_duplicate)) in &self.base.cx.channel.refused.seen_at_other_address {
            if now.since(since) > limits::HINT_TTL {
                continue;
            }

            if is_duplicate {
                hints.push(self.duplicate_id_hint(server, at));
            } else if !self.has_received_since(server, since) {
                hints.push(self.moved_server_hint(server, at));
            }
        }
        hints
    }

    /// Returns the hint about a second daemon, which runs at `at` under the id of a server.
    fn duplicate_id_hint(&self, server: usize, at: SocketAddr) -> OperatorHint {
        let id = &self.base.cx.config.servers[server].id;
        let addr = self.base.cx.addr_of(server);
        let problem = format!("duplicate server id {id}: daemons are running at both {at} and {addr}");
        OperatorHint::new(problem).act("stop one of the two daemons")
    }

    /// Returns the hint about a server that sends from `at` instead of its known address.
    fn moved_server_hint(&self, server: usize, at: SocketAddr) -> OperatorHint {
        let spec = &self.base.cx.config.servers[server];
        let id = &spec.id;
        let addr = self.base.cx.addr_of(server);

        if let Some(host) = &spec.host {
            let name = &host.name;
            let problem =
                format!("refusing messages from server {id} at {at}, because {name} resolves to {addr}");
            return OperatorHint::new(problem).act(format!("correct {name} in DNS or in /etc/hosts"));
        }

        let mut change = Map::from_iter([("ip".to_owned(), json!(at.ip().to_string()))]);
        if at.port() != addr.port() {
            change.insert("port".to_owned(), at.port().into());
        }
        let edit = Edit::ChangeServer { id: id.clone(), change };

        // The `false` in `from_edits` means that the command has no `--force`.
        let problem = format!("refusing messages from server {id} at {at}: its configured address is {addr}");
        OperatorHint::new(problem)
            .run(StepPrecondition::Moved(id.clone(), at), Command::from_edits(vec![edit], false))
            .act(format!("if {addr} is correct, restart the daemon on {id}"))
    }

    /// Returns whether a valid message from a server has arrived at `since` or later.
    fn has_received_since(&self, server: usize, since: Time) -> bool {
        self.base.cx.channel.sessions.last_heard(server).is_some_and(|at| at >= since)
    }
}
