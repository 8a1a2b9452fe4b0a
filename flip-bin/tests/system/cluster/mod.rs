//! Servers, their catalog and their sites.

mod admission;
mod bootstrap;
mod catalog;
mod departures;
mod edit;
mod faults;
mod federation;
mod file_edits;
mod flood;
mod join;
mod kubernetes;
mod links;
mod names;
mod pool;
mod recovery;
mod reload;
mod rest;
mod start;
mod voters;
mod without_key;
