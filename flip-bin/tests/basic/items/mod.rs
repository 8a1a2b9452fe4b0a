//! Scripts that start and stop items.

mod answers;
mod lua;
mod standby_scripts;
