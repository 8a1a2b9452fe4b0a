//! flip on a host: packages, privileges and the service manager.

mod ansible;
mod install;
mod privileges;
mod service;
