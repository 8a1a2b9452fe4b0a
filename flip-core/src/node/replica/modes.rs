//! Stores the modes of items in the catalog: `flip item stop`, `start`, `pause` and `resume`.

#[cfg(test)]
mod tests;

use crate::base::id::ItemRef;
use crate::catalog::{Catalog, CatalogTransaction, LamportStamp};
use crate::config::{Config, Item, ItemMode};
use crate::interface::{CommandFailure, ItemAction};
use crate::node::items::base::LowerLayers;
use crate::node::replica::edits::refuse_if_leaving;
use crate::node::replica::requester::Requester;
use crate::node::replica::{AnswerAfter, EditRequest, ReplicaManager, RequestedChange};
use crate::report::hint::shell_operand;

impl ReplicaManager {
    /// Sets the mode of an item. The answer comes when a majority of the voters has it.
    pub(crate) fn set_item_mode(
        &mut self,
        base: &mut LowerLayers,
        request: u64,
        at: ItemRef,
        action: ItemAction,
    ) {
        let requester = Requester::Command(request);
        let mode =
            self.check_mode_change(base, action).and_then(|()| next_mode(base.cx.config.item_at(at), action));
        let mode = match mode {
            Ok(mode) => mode,
            Err(why) => return self.answer_edit(base, requester, Err(why)),
        };

        let config = &base.cx.config;
        let system = config.systems[at.system].name.clone();
        let change = RequestedChange::Mode { system, item: config.item_at(at).name.clone(), mode };
        let internal = EditRequest::internal(change, base.cx.now);
        let request = EditRequest { requester, answer_after: AnswerAfter::Majority, ..internal };
        self.replica.queued.requests.push_back(request);
        self.write_next(base);
    }

    fn check_mode_change(&mut self, base: &LowerLayers, action: ItemAction) -> Result<(), CommandFailure> {
        refuse_if_leaving(base)?;
        let force = false;
        self.check_editable(force)?;

        // The edit would take effect when this server is back, and end a stop that came meanwhile.
        if action != ItemAction::Stop && !base.members.has_quorum {
            let me = &base.cx.config.my().id;
            return Err(format!("nothing was changed: {me} has no quorum; run this on another server").into());
        }
        Ok(())
    }
}

/// Returns the mode of an item after a command. Only `start` ends a stop, and it ends no pause.
fn next_mode(item: &Item, action: ItemAction) -> Result<ItemMode, CommandFailure> {
    match (action, item.mode) {
        (ItemAction::Stop, _) => Ok(ItemMode::Stopped),
        (ItemAction::Start, ItemMode::Paused) | (ItemAction::Pause, ItemMode::Running | ItemMode::Paused) => {
            Ok(ItemMode::Paused)
        }
        (ItemAction::Pause | ItemAction::Resume, ItemMode::Stopped) => {
            Err(format!("{} is stopped; run `flip item start {}`", item.name, shell_operand(&item.name))
                .into())
        }
        _ => Ok(ItemMode::Running),
    }
}

/// Removes what the modes of `before` have left in the catalog, if they have ended in `after`.
pub(super) fn clean_up(
    changes: &mut CatalogTransaction,
    catalog: &mut Catalog,
    (before, after): (&Config, &Config),
    stamp: LamportStamp,
) {
    for (at, mode) in before.item_modes() {
        let (system, item) = (&before.systems[at.system].name, before.item_at(at));
        let items = after.systems.iter().find(|it| it.name == *system).map(|it| &it.items);

        match items.and_then(|items| Some(&items[items.position_of(item.id)?])) {
            // A config file has removed the item. A later item of that name must not inherit its
            // mode.
            None => changes.set_mode(catalog, (system, &item.name), ItemMode::Running, stamp),
            // A paused item stays where it is, as in a freeze.
            Some(item) if mode == ItemMode::Paused && item.mode != mode => {
                changes.forget_stays(catalog, after, stamp)
            }
            Some(_) => {}
        }
    }
}
