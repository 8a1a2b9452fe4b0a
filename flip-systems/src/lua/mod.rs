//! Lua scripts as hooks: with them anything can be an item, without a line of Rust.
//!
//! A script is found by a plain name in one directory, and compiled when it is read. One call of a
//! hook then takes these steps:
//!
//! 1. The node calls a hook of a `LuaSystem` (`handler.rs`), which hands it to the `Engine`.
//! 2. One of the engine's threads creates a new Lua state with a memory limit (`sandbox.rs`).
//!    The *prelude*, flip's own Lua code in `prelude.luau`, sets up the table `flip` in that state.
//! 3. The script runs as a coroutine (`call.rs`). It is suspended while it waits in a function such
//!    as `flip.http` (`api/`), and stopped at its time or step limit (`meter.rs`).
//! 4. The result becomes a `CallReport`, and the state is thrown away.
//!
//! Only *plugins*, scripts with timers and event handlers, keep their state from call to call.
//!
//! The threads belong to the engine: a busy script delays other scripts by a millisecond, and the
//! node's loop not at all. Dropping the future of a call cancels the call, and kills all processes
//! that it started.
//!
//! The language is Luau, the only Lua dialect in which every hostile script of the tests could be
//! stopped: it checks whether to continue at every function call and loop iteration, and during
//! pattern matching. `docs/lua.md` is the manual for authors of scripts.

mod api;
mod call;
mod dry_run;
mod engine;
mod errors;
pub(crate) mod group;
mod handler;
pub mod host;
mod json;
mod library;
#[doc(hidden)]
pub mod limits;
mod lint;
mod meter;
pub mod plugin;
#[doc(hidden)]
pub mod pool;
mod post_and_checks;
mod preflight;
#[doc(hidden)]
pub mod recording;
mod sandbox;
pub(crate) mod saved;
pub mod script;
pub(crate) mod settings;
mod validation;

pub use engine::{CallReport, Engine, EngineSetup, ScriptCall, ScriptHook, ScriptOutcome};
pub use handler::LuaSystem;
pub use host::{Host, Log};
pub use limits::ScriptLimits;
pub use plugin::Plugins;
pub use post_and_checks::{LuaChecks, LuaPost};
pub use script::{Script, Scripts};

pub(crate) use self::group::ServiceSystem;
pub(crate) use self::handler::try_out_group;
pub use crate::system::program_hooks::reason;
