//! The command line.

mod cli;
mod demo;
mod import;
mod input;
mod inspect;
mod keys;
mod outages;
mod top;
mod trial;
