//! Lua scripts.

mod definitions;
mod docs;
mod hooks;
mod hostile;
mod https;
mod library;
mod shipped;
