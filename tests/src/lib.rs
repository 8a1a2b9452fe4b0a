//! The benchmarks of flip, and helpers that only its tests need beside the small clusters of
//! `flip-lab`.

#![cfg(any(test, feature = "labs"))]

#[cfg(feature = "system-tests")]
pub mod browser;
pub mod busy;
pub mod catalog_bench;
pub mod edits_bench;
pub mod failover;
pub mod faults;
pub mod flood;
pub mod keepalived;
pub mod links;
pub mod machine;
pub mod matrix;
pub mod membership_bench;
pub mod postgres;
pub mod processes;
pub mod rest_bench;
pub mod services;
pub mod services_bench;
pub mod sites;
pub mod sites_bench;
pub mod spread;
pub mod takeover;
pub mod vip_bench;

pub use flip_lab::{cluster, lab, local, probe, until};
