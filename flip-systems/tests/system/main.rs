//! Tests of flip-systems from outside, against the real kernel and real servers.

mod checks;
mod ip;
mod lua;
mod node;
#[path = "../support/mod.rs"]
mod support;
