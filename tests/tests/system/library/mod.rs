//! Programs with flip-cluster, as real processes.

mod daemon;
mod leader;
mod readme;
mod recovery;
mod released;
mod replacement;
mod service;
mod tenures;
mod upgrade;
