//! Nodes in a program, and the programs that they run.

mod embed;
mod firewall;
mod inspect;
mod programs;
