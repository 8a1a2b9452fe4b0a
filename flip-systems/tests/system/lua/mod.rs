//! Lua scripts, under time limits.

mod hostile;
