//! What operators and tools are shown: status, reasons, hints, records and outages.

pub(crate) mod health;
pub mod hint;
pub mod link;
pub mod outages;
pub mod record;
pub(crate) mod shell;
pub mod status;
pub mod tally;
pub mod trial;
pub mod why;
