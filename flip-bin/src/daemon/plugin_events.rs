//! Translates the node's events into those that plugins (long-running Lua scripts) get.
//!
//! A plugin hears of an item twice: before its hook runs (`Will`), and afterwards (`Did`). `up`
//! tells whether the item arrives or leaves.

use flip_core::HookAction;
use flip_core::event::{Event, ItemState, Reason};
use flip_core::record::Record;
use flip_systems::lua::plugin::{HookPhase, PluginEvent};
use flip_systems::lua::reason;

/// Converts an event for plugins, with the names from its record; `None` if plugins do not receive
/// its kind.
pub fn plugin_event(event: &Event, record: &Record) -> Option<PluginEvent> {
    const ARRIVES: bool = true;
    const LEAVES: bool = false;

    let item_event = |up, phase, why: Reason, error| {
        let system = record.system.clone()?;
        let item = record.item.clone()?;
        Some(PluginEvent::Item { up, phase, system, item, reason: reason(why).to_owned(), error })
    };

    match event {
        Event::Item { from, to, reason, .. } => match (from, to) {
            (_, ItemState::Acquiring) => item_event(ARRIVES, HookPhase::Will, *reason, None),
            (_, ItemState::Releasing) => item_event(LEAVES, HookPhase::Will, *reason, None),
            (ItemState::Acquiring, ItemState::Active) => item_event(ARRIVES, HookPhase::Did, *reason, None),
            (ItemState::Releasing, ItemState::Standby) => item_event(LEAVES, HookPhase::Did, *reason, None),
            _ => None,
        },
        Event::HookFailed { action, error, .. } => {
            item_event(*action != HookAction::Down, HookPhase::Did, Reason::HookFailed, Some(error.clone()))
        }
        _ => None,
    }
}
