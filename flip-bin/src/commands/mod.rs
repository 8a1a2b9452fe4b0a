//! One module for each command, or for a group of them.

pub(crate) mod check;
pub(crate) mod dc;
pub(crate) mod demo;
pub(crate) mod drain;
pub(crate) mod edit;
pub(crate) mod executor;
pub(crate) mod export;
mod first_results;
pub(crate) mod freeze;
pub(crate) mod hook;
pub(crate) mod init;
pub(crate) mod inspect;
pub(crate) mod key;
pub(crate) mod move_item;
pub(crate) mod operate;
mod output;
pub(crate) mod pending;
pub(crate) mod release;
pub(crate) mod run;
pub(crate) mod simulate;
pub(crate) mod status;
mod table;
pub(crate) mod top;
pub(crate) mod trial;
pub(crate) mod watchdog;
