//! Programs with flip-cluster, as real processes.

mod daemon;
mod leader;
mod released;
mod service;
mod singleton;
