//! Creates the isolated Lua state in which a call or a plugin runs:
//!
//! 1. It opens the standard libraries that the script may need.
//! 2. It runs the *prelude*, flip's own Lua code in `prelude.luau`. That creates the table `flip`,
//!    replaces the library functions that cannot be interrupted, removes dangerous globals, and
//!    returns the four functions by which Rust works with the state.
//! 3. It closes Luau's sandbox. The globals that exist by then become read-only, and code that is
//!    loaded later gets globals of its own. So this has to follow the prelude.
//! 4. It sets the memory limit, and the interrupt by which the `Meter` stops a script that is out
//!    of time or steps.
//!
//! The setting `unsafe_lua` opens all libraries, keeps all globals and skips step 3. Creating the
//! state takes most of the time of a short hook.

use std::sync::Arc;

use mlua::chunk::{ChunkMode, Compiler};
use mlua::{Function, Lua, LuaOptions, StdLib};

use super::api::{self, ApiContext};
use super::limits::ScriptLimits;
use super::meter::Meter;

/// The name of the prelude in stack traces.
pub(super) const PRELUDE_NAME: &str = "flip";

/// A state in which no script has run yet.
pub(super) struct Sandbox {
    pub(super) lua: Lua,
    pub(super) meter: Arc<Meter>,
    /// The prelude's `run`, which runs a script and calls one of its hooks.
    pub(super) run: Function,
    /// Returns which function of flip is waiting, and where.
    pub(super) wait_location: Function,
    /// Sets the values of `flip` that are not functions.
    pub(super) set_globals: Function,
    /// The prelude's `enter`, which calls a function of a plugin.
    pub(super) enter: Function,
}

/// Returns the standard libraries whose names occur in a script's text, and the basic ones. The
/// others are left out to save time: opening one that reads a clock, such as `math`, costs as much
/// as the rest of a state. A library whose name is not in the text can only be reached through
/// `_G`, so a script that mentions `_G` gets them all.
pub(super) fn required_libraries(text: &str) -> StdLib {
    let optional = [
        ("math", StdLib::MATH),
        ("bit32", StdLib::BIT),
        ("utf8", StdLib::UTF8),
        ("buffer", StdLib::BUFFER),
        ("os", StdLib::OS),
    ];
    let may_reach_all = text.contains("_G");

    // `debug` is for the prelude, which then removes it. In Luau it can only read.
    let mut libraries = StdLib::TABLE | StdLib::STRING | StdLib::COROUTINE | StdLib::DEBUG;
    for (name, library) in optional {
        if may_reach_all || text.contains(name) {
            libraries |= library;
        }
    }
    libraries
}

/// Compiles the prelude.
pub(super) fn compile_prelude() -> Result<Vec<u8>, mlua::Error> {
    Compiler::new().set_optimization_level(2).set_debug_level(1).compile(include_str!("prelude.luau"))
}

impl Sandbox {
    /// Creates a state. `libraries` comes from [`required_libraries`].
    pub(super) fn new(
        prelude: &[u8],
        limits: &ScriptLimits,
        libraries: StdLib,
        context: &Arc<ApiContext>,
    ) -> mlua::Result<Self> {
        let libraries = if limits.unsafe_lua { StdLib::ALL } else { libraries };
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let meter = Arc::clone(&context.meter);

        let native = api::create_native_loader(&lua, Arc::clone(context))?;
        let chunk = lua.load(prelude).set_name(format!("={PRELUDE_NAME}")).set_mode(ChunkMode::Binary);
        let (run, wait_location, set_globals, enter) = chunk.call((native, limits.unsafe_lua))?;

        if !limits.unsafe_lua {
            lua.sandbox(true)?;
        }
        lua.set_memory_limit(limits.memory)?;
        let interrupt_meter = Arc::clone(&meter);
        lua.set_interrupt(move |lua| interrupt_meter.interrupt(lua));

        Ok(Self { lua, meter, run, wait_location, set_globals, enter })
    }

    /// Loads a script as a function.
    pub(super) fn load(&self, script: &super::Script) -> mlua::Result<Function> {
        load_bytecode(&self.lua, &script.bytecode, &script.file)
    }
}

/// Loads bytecode as a function. It must come from the compiler of this process.
pub(super) fn load_bytecode(lua: &Lua, bytecode: &[u8], file: &str) -> mlua::Result<Function> {
    lua.load(bytecode).set_name(format!("={file}")).set_mode(ChunkMode::Binary).into_function()
}
