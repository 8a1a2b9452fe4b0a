//! The simulator, and the targets of the fuzzers.

mod admin;
mod corpus;
mod fuzz_smoke;
