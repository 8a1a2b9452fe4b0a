//! The system and interop tests of the real program: its daemons in network namespaces, under time
//! limits, and beside other programs.

mod addresses;
mod api;
mod cluster;
mod commands;
mod compat;
mod host;
mod items;
mod lab;
mod manual;
#[path = "../support/mod.rs"]
mod support;
