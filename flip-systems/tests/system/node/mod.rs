//! Nodes in a program, and the programs that they run.

mod embed;
mod inspect;
mod programs;
