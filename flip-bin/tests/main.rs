//! Tests of the real program: its daemons on loopback and in network namespaces, and its commands.

mod addresses;
mod api;
mod cluster;
mod commands;
mod compat;
mod docs;
mod host;
mod items;
mod lab;
mod smoke;
mod support;
