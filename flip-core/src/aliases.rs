//! The paths of earlier releases, for items that have moved or have another name now. Nothing in
//! this crate uses them.

pub use crate::base::{codec, event, id, limits, quorum, time};
pub use crate::config::translation;
pub use crate::placement::{eligible, plan};
pub use crate::report::{hint, link, outages, record, status, tally, trial, why};
pub use crate::rules::{
    ballot, facts, federation, host, join, lan, lease, loss, supervise, swim, timer, view,
};
pub use crate::wire::stored;
