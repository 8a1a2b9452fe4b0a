//! An operator who looks at `flip status` now and then, undrains servers whose drain is over, and
//! makes sure that unclean items are released.

use std::time::Duration;

use super::world::SimWorld;
use super::world_event::QueuedInput;
use crate::base::event::ItemState;
use crate::io::Command;

/// How long an operator takes to deal with an unclean item.
const OPERATOR_REACTION_DELAY: Duration = Duration::from_secs(3);

impl SimWorld {
    /// Looks at the status of every running server once, and acts on it.
    pub(super) fn operate(&mut self) {
        self.go_on_rotating();
        self.look_after_catalogs();
        for index in 0..self.hosts.len() {
            if self.hosts[index].heard.is_empty() || !self.hosts[index].runs(self.now) {
                continue;
            }
            if !self.is_named(index)
                && self.hosts[index]
                    .node
                    .as_ref()
                    .is_some_and(|node| node.parts.is_removed() && node.parts.holds_nothing())
            {
                self.note(None, || format!("an operator stops n{index}, which says that it was removed"));
                self.hosts[index].leaving = true;
                self.mail(index, QueuedInput::Leave);
                continue;
            }
            // Servers that left the config are the last ones of the world.
            let known = self.hosts[index].node.as_ref().map_or(0, |node| node.config().servers.len());
            for server in 0..known {
                let Some(node) = self.hosts[index].node.as_ref() else { break };
                if node.is_drained(server) && !self.hosts[server].drained {
                    let id = node.config().servers[server].id.clone();
                    self.mail(index, QueuedInput::command(Command::Undrain { server: id }));
                }
            }
            for item in 0..self.things.len() {
                self.confirm(index, item);
            }
        }
    }

    fn confirm(&mut self, index: usize, item: usize) {
        let Some(at) = self.place_at(index, item) else { return };
        let Some(node) = self.hosts[index].node.as_ref() else { return };
        let Some(spec) = node.config().systems.get(at.system).and_then(|system| system.items.get(at.item))
        else {
            return;
        };
        let Some(server) = node.unclean_on(spec.id) else {
            self.unclean.remove(&(index, item));
            return;
        };
        let name = spec.name.clone();
        let seen = *self.unclean.entry((index, item)).or_insert(self.now);
        if self.now.since(seen) < OPERATOR_REACTION_DELAY
            || self.hosts[server].asleep.is_some()
            || self.holds(server, item)
        {
            return;
        }
        self.unclean.remove(&(index, item));
        self.note(None, || format!("an operator makes sure that item {item} is not on n{server}"));
        self.remove(server, item);
        self.mail(index, QueuedInput::command(Command::ConfirmReleased { item: name }));
    }

    /// Returns whether the daemon of a server says that it holds an item. An operator asks there,
    /// because the item may be back: another server knows only the last message that reached it,
    /// and after a pause does not know how old that is.
    fn holds(&self, server: usize, item: usize) -> bool {
        let Some(at) = self.place_at(server, item) else { return false };
        self.hosts[server].node.as_ref().is_some_and(|node| {
            let known = node.config().has_item(at);
            known && matches!(node.parts.item_state(at).0, ItemState::Active | ItemState::Acquiring)
        })
    }
}
