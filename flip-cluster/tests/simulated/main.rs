//! Tests of the public API with whole clusters on the virtual network. They need an optimized core:
//! `scripts/test --sim` runs them.

#[cfg(feature = "file")]
mod config_file;
mod failures;
mod handlers;
mod health;
mod members;
mod one_cluster;
mod replicas;
mod rollouts;
mod router;
mod scale;
mod seats;
mod secrets;
mod shards;
mod stopping;
#[path = "../support/mod.rs"]
mod support;
mod versions;
mod warm_up;
