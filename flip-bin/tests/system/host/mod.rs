//! flip on a host: packages, privileges and the service manager.

mod ansible;
mod init;
mod install;
mod privileges;
mod service;
