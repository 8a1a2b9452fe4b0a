//! The command line.

mod demo;
mod forecast;
mod headlines;
mod inspect;
mod keys;
mod outages;
mod top;
mod trial;
