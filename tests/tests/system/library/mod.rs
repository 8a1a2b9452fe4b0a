//! Programs with flip-cluster, as real processes.

mod daemon;
mod edge;
mod leader;
mod leader_program;
mod recovery;
mod released;
mod replacement;
mod service;
mod tenants;
mod tenures;
mod upgrade;
