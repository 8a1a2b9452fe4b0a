//! The basic tests of flip-systems from outside: Lua scripts, and mocks on loopback.

mod lua;
mod nodes;
#[path = "../support/mod.rs"]
mod support;
