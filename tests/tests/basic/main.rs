//! The basic tests of the repository as a whole, and of the programs that the manual shows.

mod fuzz_smoke;
mod many_systems;
mod native;
mod process;
mod repository;
mod singleton;
