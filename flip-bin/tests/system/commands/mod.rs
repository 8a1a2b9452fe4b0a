//! The command line.

mod demo;
mod inspect;
mod keys;
mod outages;
mod top;
mod trial;
