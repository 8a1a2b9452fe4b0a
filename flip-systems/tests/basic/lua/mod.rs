//! Lua scripts.

mod contract;
mod definitions;
mod docs;
mod faults;
mod hooks;
mod https;
mod library;
mod plugins;
mod queues;
mod shipped;
