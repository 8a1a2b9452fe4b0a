//! The simulator, and the targets of the fuzzers.

mod corpus;
mod fuzz_smoke;
