//! Lua scripts.

mod docs;
mod hooks;
mod hostile;
mod https;
mod shipped;
