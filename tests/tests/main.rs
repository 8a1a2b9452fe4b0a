//! Tests of the lab, programs with flip-cluster, the simulator and the repository.

mod lab;
mod library;
mod repository;
mod simulator;
