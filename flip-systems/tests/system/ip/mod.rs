//! The ip system against the kernel, in network namespaces.

mod addresses;
mod announce;
mod conflict;
mod connections;
mod fence;
mod groups;
mod interfaces;
mod lifetime;
mod link_state;
mod reconfigure;
