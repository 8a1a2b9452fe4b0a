//! The command line, without a cluster.

mod cli;
mod import;
mod init;
mod input;
