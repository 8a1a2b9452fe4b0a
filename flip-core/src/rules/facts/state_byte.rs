//! The byte in which a member tells the others about one item: the item's state on that member,
//! and the member's *fitness*, which says whether its health checks allow it to hold the item.
//!
//! ```text
//! low 4 bits    the position of the state in STATES, or 0x0f for standby
//! high 4 bits   0 if the member is fit for the item, else one flag: 0x20, 0x40 or 0x80
//! 0x1f          special value: the host has the item outside of flip
//! ```
//!
//! *Standby* means that the item is not on that member. It is the state `None` below.

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::wire::message::STATES;

/// Stands for standby on the wire. The other states are sent as positions in [`STATES`].
pub(super) const WIRE_STANDBY: u8 = 0x0f;

/// Means that the host has the item outside of flip. Servers of the first release ignore it.
pub(super) const WIRE_HOST_OWNED: u8 = 0x1f;

/// Flag: the checks have not completed.
const WIRE_UNPROVEN: u8 = 0x40;

/// Flag: checks fail.
const WIRE_UNHEALTHY: u8 = 0x80;

/// Flag: the checks are warming up.
const WIRE_WARMING_UP: u8 = 0x20;

/// Returns state and fitness from the wire; none for a value of a newer version.
pub(super) fn unpack(byte: u8) -> Option<(Option<ItemState>, Fitness)> {
    let state = match byte & WIRE_STANDBY {
        WIRE_STANDBY => None,
        at => Some(*STATES.get(usize::from(at))?),
    };
    let fitness = match byte & !WIRE_STANDBY {
        0 => Fitness::Fit,
        WIRE_WARMING_UP => Fitness::Young,
        WIRE_UNPROVEN => Fitness::Unproven,
        WIRE_UNHEALTHY => Fitness::Unhealthy,
        _ => return None,
    };
    Some((state, fitness))
}

/// Returns state and fitness in the form that [`unpack`] reads.
pub(super) fn pack(state: Option<ItemState>, fitness: Fitness) -> Option<u8> {
    let at = match state {
        None | Some(ItemState::Standby) => WIRE_STANDBY,
        Some(state) => u8::try_from(STATES.iter().position(|known| *known == state)?).ok()?,
    };
    Some(match fitness {
        Fitness::Fit => at,
        Fitness::Young => at | WIRE_WARMING_UP,
        Fitness::Unproven => at | WIRE_UNPROVEN,
        Fitness::Unhealthy => at | WIRE_UNHEALTHY,
    })
}
