//! Who holds an item: checks, policies, scripts and commands.

mod checks;
mod drain;
mod guard;
mod observe;
mod policies;
mod run;
mod shutdown;
mod standby;
