//! The lab itself, with real daemons.

mod driver;
mod script;
