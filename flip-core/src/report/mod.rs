//! What operators and tools are shown: status, reasons, hints, records and outages.

pub mod counters;
pub(crate) mod health;
pub mod hint;
mod level;
pub mod link_compat;
pub mod outages;
pub mod record;
pub(crate) mod shell;
pub mod status;
pub mod trial;
pub mod why;
