//! Who holds an item: checks, policies, scripts and commands.

mod answers;
mod checks;
mod drain;
mod first;
mod lua;
mod policies;
mod run;
mod run_page;
mod shutdown;
mod standby;
mod standby_scripts;
