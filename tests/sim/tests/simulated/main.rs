//! Tests that run the simulator. They need an optimized core: `scripts/test --sim` runs them.

mod admin;
mod churn;
mod command_line;
mod file_edits;
mod orchestrator;
mod referee;
mod services;
mod short_sweep;
mod slow_links;
mod snapshots;
mod story;
mod survival;
mod user_cluster;
mod world;
