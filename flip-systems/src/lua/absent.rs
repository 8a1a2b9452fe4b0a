//! Replaces the module of scripts if the feature `lua` is off: there is no engine, and a system
//! that needs a script cannot be opened.
//!
//! Each item here mirrors one of the real module, so that the callers need no `cfg`. Most types
//! contain an `Infallible`, so no value of them exists and their methods can never run.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use flip_core::PostCall;
use flip_core::config::Config;
use flip_core::id::CheckRef;

use crate::check::{ScriptRun, Scripts as ScriptChecks};
use crate::system::post::Post;
use crate::system::{Context, HookFuture, ObserveFuture, System};

/// No value of this type can exist.
#[derive(Clone, Copy, Debug)]
pub struct Engine(Infallible);

impl Engine {
    pub(crate) fn script(&self, _: &str) -> Option<script::Script> {
        match self.0 {}
    }

    pub(crate) fn set_contexts(&self, _: &Config) {
        match self.0 {}
    }

    pub(crate) fn rules(&self) -> Arc<dyn flip_core::internal::ScriptRules> {
        match self.0 {}
    }
}

/// An empty set of scripts.
#[derive(Clone, Debug, Default)]
pub struct Scripts(());

impl Scripts {
    pub(crate) const fn for_config_in(_: &std::path::Path) -> Self {
        Self(())
    }

    pub(crate) fn add(&mut self, script: script::Script) {
        match script.never {}
    }

    #[expect(clippy::unused_self, reason = "it stands in for a method")]
    pub(crate) fn get(&self, _: &str) -> Option<&script::Script> {
        None
    }
}

/// A system whose hooks are scripts.
pub struct LuaSystem(Infallible);

impl LuaSystem {
    pub(crate) fn new(
        engine: Arc<Engine>,
        _: &flip_core::config::System,
        _: Duration,
    ) -> Result<Self, String> {
        match engine.0 {}
    }

    pub(crate) fn reporting_to(
        self,
        _: &Arc<crate::system::Drift>,
        _: &crate::system::SystemAssignment<'_>,
    ) -> Self {
        self
    }
}

impl System for LuaSystem {
    fn alive(&self, _: usize, _: &Context) -> HookFuture {
        match self.0 {}
    }

    fn down(&self, _: usize, _: &Context) -> HookFuture {
        match self.0 {}
    }

    fn observe(&self) -> ObserveFuture {
        match self.0 {}
    }
}

/// A script under `post`.
pub struct LuaPost(Infallible);

impl LuaPost {
    pub(crate) fn new(engine: &Arc<Engine>, _: &str) -> Option<Self> {
        match engine.0 {}
    }
}

impl Post for LuaPost {
    fn run(&self, _: &flip_core::config::System, _: &PostCall) -> HookFuture {
        match self.0 {}
    }
}

/// Health checks that are scripts.
pub struct LuaChecks(Infallible);

impl LuaChecks {
    pub(crate) fn new(engine: Arc<Engine>, _: Arc<Config>) -> Self {
        match engine.0 {}
    }
}

impl ScriptChecks for LuaChecks {
    fn check(&self, _: &str, _: CheckRef, _: Duration) -> ScriptRun {
        match self.0 {}
    }
}

/// The search for scripts, which finds none.
pub(crate) mod script {
    use std::convert::Infallible;
    use std::path::Path;

    /// No value of this type can exist.
    pub struct Script {
        pub never: Infallible,
    }

    impl Script {
        pub(crate) fn problem(&self) -> Option<String> {
            match self.never {}
        }

        pub(crate) fn exports(&self) -> Option<Vec<String>> {
            match self.never {}
        }
    }

    pub fn list(_: &Path) -> Vec<String> {
        Vec::new()
    }

    pub fn built_in_names() -> Vec<String> {
        Vec::new()
    }

    #[expect(clippy::unnecessary_wraps, reason = "it stands in for a function")]
    pub const fn find(_: &Path, _: &str) -> Result<Option<Script>, String> {
        Ok(None)
    }
}

pub(crate) enum ServiceSystem {}

impl ServiceSystem {
    pub(crate) fn open(
        engine: &Arc<Engine>,
        _: Arc<dyn System>,
        _: &crate::system::SystemAssignment<'_>,
        _: &Arc<crate::system::Drift>,
    ) -> Result<Arc<dyn System>, String> {
        match engine.0 {}
    }
}

pub(crate) async fn try_out_group(
    engine: Arc<Engine>,
    _: Arc<Config>,
    _: flip_core::id::ItemRef,
) -> Vec<flip_core::internal::HostProblem> {
    match engine.0 {}
}
