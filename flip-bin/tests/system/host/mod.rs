//! flip on a host: packages, privileges and the service manager.

mod agents;
mod ansible;
mod context;
mod init;
pub mod install;
mod privileges;
mod release;
mod service;
mod units;
mod watchdog;
