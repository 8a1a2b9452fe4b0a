//! Scripts that start and stop items.

mod answers;
mod lua;
mod secrets;
mod services;
mod standby_scripts;
