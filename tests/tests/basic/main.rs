//! The basic tests of the repository as a whole, and of a program with flip-cluster.

mod fuzz_smoke;
mod repository;
mod singleton;
