//! Small clusters of flip on one machine, for `flip demo`, the tests and the benchmarks. They run
//! in network namespaces or on loopback, and a client measures its losses.

pub mod cluster;
pub mod lab;
pub mod local;
mod priority;
pub mod probe;
pub mod until;
