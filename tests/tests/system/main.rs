//! The system tests of the lab, and of programs with flip-cluster.

mod lab;
mod library;
