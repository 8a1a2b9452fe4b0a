//! Code that the daemon and its clients both need. It uses no other module of this crate.

pub mod api;
pub mod certificates;
pub mod durations;
pub mod explain;
pub(crate) mod journal;
pub mod keys;
pub(crate) mod lint;
pub mod outcome;
pub mod programs;
pub mod remaining;
pub mod service;
