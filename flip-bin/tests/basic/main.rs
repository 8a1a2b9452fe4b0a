//! The basic tests of the real program: its commands, its generated pages, and daemons on loopback.

mod commands;
mod docs;
mod items;
mod smoke;
#[path = "../support/mod.rs"]
mod support;
