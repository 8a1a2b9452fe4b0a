//! Hands each command of an operator, a script or a program to the part of the node that carries it
//! out. `NodeParts::handle` calls it. Every command gets exactly one answer, under its `request`
//! id.
//!
//! `gossip` has the state that all servers share (flags, facts of scripts, keys), `items` has what
//! this server holds, and `replica` edits the catalog.

use crate::base::event::Event;
use crate::base::limits;
use crate::interface::{ChangeMode, ChangeOptions, ItemAction};
use crate::io::Command;
use crate::node::discovery::ClusterParts;
use crate::node::explain::Observer;
use crate::node::gossip::script_facts::ScriptFactUpdate;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::Restart;
use crate::node::parts::NodeParts;
use crate::node::replica::requester::Requester;

impl NodeParts {
    pub(in crate::node) const fn observer(&self) -> Observer<'_> {
        let Self { base, items, replica, voters, .. } = self;
        Observer { base, items, cluster: replica, voters: voters.as_ref() }
    }

    /// Runs a command and answers it. Key changes and edits are answered later, by their parts.
    pub(super) fn on_command(&mut self, request: u64, command: &Command) {
        let Self { base, items, .. } = self;
        let LowerLayers { cx, members, gossip, .. } = base;
        let (plain, force) = command.split_force();

        let result = match plain {
            Command::Drain { server } => gossip.drain(cx, members, server),
            Command::Undrain { server } => gossip.undrain(cx, members, server),
            Command::ConfirmReleased { item } => gossip.confirm_released(cx, members, item),
            Command::SetFact { key, value } => {
                let fact = ScriptFactUpdate::Fact { key: key.clone(), value: value.clone() };
                let result = gossip.apply_script_fact_update(cx, members, fact);
                return cx.complete_command(request, result);
            }
            Command::SetActive { active, reason } => {
                let active = ScriptFactUpdate::Active { active: *active, reason: reason.clone() };
                let result = gossip.apply_script_fact_update(cx, members, active);
                return cx.complete_command(request, result);
            }
            Command::Retry { item } => items.retry(base, item),
            // The next two commands only put something into the event log.
            Command::Reloaded { result } => {
                cx.event(Event::Reloaded { result: result.clone() });
                result.clone()
            }
            Command::Asked { by, from, what, result } => {
                cx.event(Event::Asked {
                    by: by.clone(),
                    from: from.clone(),
                    what: what.clone(),
                    result: result.clone(),
                });
                Ok(String::new())
            }
            Command::Announce { item } => items.announce_now(base, item.as_deref()),
            Command::KeyAdd { .. }
            | Command::KeyAddOwn
            | Command::KeyUse { .. }
            | Command::KeyRemove { .. } => {
                return gossip.on_key_command(cx, members, request, plain, force);
            }
            // `split_force` has removed every `ByForce`, so that pattern only completes the match.
            // The replica gets the original command, from which it reads `force` itself.
            Command::File { .. } | Command::Edit { .. } | Command::ByForce(_) => {
                return self.on_catalog_command(request, command, ChangeOptions::default());
            }
        };

        // The items react to the command, for example to a drain, before the answer goes out.
        items.apply_pending_changes(base);
        base.cx.complete_command(request, result);
    }

    pub(super) fn on_item_command(&mut self, request: u64, name: &str, action: ItemAction) {
        let at = match self.observer().find_item(name) {
            Ok(at) => at,
            Err(why) => return self.base.cx.complete_command(request, Err(why)),
        };

        let Self { base, items, replica, .. } = self;
        let result = match action {
            ItemAction::Stop | ItemAction::Start | ItemAction::Pause | ItemAction::Resume => {
                base.leases.repeat_stop_check(&mut base.cx, at);
                return replica.set_item_mode(base, request, at, action);
            }
            ItemAction::Restart => items.request_restart(base, at, Restart::Whole),
            ItemAction::RestartInPlace => items.request_restart(base, at, Restart::InPlace),
        };
        base.cx.complete_command(request, result);
    }

    /// Passes an edit or a config file to the replica. One that may force a quorum has to pass the
    /// gate first.
    pub(super) fn on_catalog_command(&mut self, request: u64, command: &Command, options: ChangeOptions) {
        let Self { base, replica, voters, discovery, .. } = self;
        if let Some(voters) = voters
            && options.mode != ChangeMode::DryRun
            && discovery.take_forced_command(
                &ClusterParts { base, replica, voters },
                request,
                command,
                &options,
            )
        {
            return self.schedule_voter_agreement();
        }
        replica.on_command(base, Requester::Command(request), command, options);
    }

    pub(super) fn on_force_quorum(&mut self, request: u64) {
        if self.voters.is_none() {
            return self.base.cx.complete_command(request, Err("this server has no voter set".into()));
        }
        self.discovery.on_force_quorum(request, self.base.cx.now);
        self.schedule_voter_agreement();
    }

    /// Begins to stop this node in order.
    pub(super) fn on_leave(&mut self) {
        self.was_asked_to_leave = true;
        self.items.leave(&mut self.base);

        if let Some(voters) = &mut self.voters {
            // The agreement on who votes has to run again, because the others may still need this
            // server's vote. `stop_at` is the time at which this server stops even then.
            voters.is_due = true;
            // With `forget_after` (which removes absent servers), a voter that stops hands its vote
            // over. That may take longer, so no such time is set here.
            if self.base.cx.config.forget_after.is_none() {
                voters.stop_at.get_or_insert(self.base.cx.now + limits::HANDOVER_TIMEOUT);
            }
        }
    }
}
