//! Lua scripts as hooks: with them anything can be an item, without a line of Rust.
//!
//! A script is found by a plain name in one directory, compiled when it is read, and run in an
//! isolated state of its own for every call. The language is Luau, the only Lua dialect in which
//! every hostile script of the tests could be stopped: it checks whether to continue at every
//! function call and loop iteration, and during pattern matching. `docs/scripts.md` is the manual
//! for authors of scripts.
//!
//! ```text
//!  System::alive ─► Engine::call ─► a thread "flip-lua"
//!                                     │ new state: memory limit, interrupt, prelude, sandbox
//!                                     │ chunk (compiled once), item, config
//!                                     ▼
//!                                   coroutine ◄─► flip.exec, flip.http, flip.sleep, … (async)
//!                                     │
//!  HookFuture ◄─ CallReport ◄─────────┘ or stopped at its deadline; the state is thrown away
//! ```
//!
//! The threads belong to the engine: a busy script delays other scripts by a millisecond, and the
//! node's loop not at all. Dropping the future of a call cancels it, and kills all processes that
//! it started.

mod api;
mod call;
mod dry_run;
mod engine;
mod errors;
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

pub use crate::aliases::lua::*;
pub use crate::system::program_hooks::reason;
