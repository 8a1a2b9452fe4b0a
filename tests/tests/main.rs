//! Tests of the lab, the simulator and the repository.

mod lab;
mod repository;
mod simulator;
