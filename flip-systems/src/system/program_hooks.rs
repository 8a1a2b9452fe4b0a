//! Programs as a system of the config: one brings an item up, another takes it down.
//!
//! Both get the same information in three ways, so that any shell script can use them: as their
//! last arguments (the item and its settings), in the environment, and as a JSON object on standard
//! input.

use std::future::ready;

use flip_core::CheckFault;
use flip_core::config::{Executable, HookPrograms, System as Spec};
use flip_core::event::Reason;
use serde_json::{Map, Value, json};

use crate::process::external;
use crate::process::launcher::Launcher;
use crate::system::{Context, HookFuture, ObserveFuture, System, fencing_token};

/// A system whose hooks are programs.
pub(crate) struct ProgramSystem {
    programs: HookPrograms,
    /// The id of this server.
    node: String,
    system: Spec,
}

impl ProgramSystem {
    pub(crate) fn new(programs: HookPrograms, node: &str, system: &Spec) -> Self {
        Self { programs, node: node.to_owned(), system: system.clone() }
    }

    fn run_hook(&self, action: &str, program: &Executable, item: usize, context: &Context) -> HookFuture {
        let Some(item) = self.system.items.get(item) else {
            return Box::pin(ready(Err(format!("no item {item}"))));
        };
        let subject = ProgramSubject {
            node: &self.node,
            system: &self.system.name,
            item: &item.name,
            settings: merged_settings(&self.system.config, item.own.as_ref()),
        };
        Box::pin(Launcher::of(&self.system).scope(subject.run_hook(action, program, context)))
    }
}

/// The item for which a program runs.
pub(crate) struct ProgramSubject<'a> {
    pub(crate) node: &'a str,
    pub(crate) system: &'a str,
    pub(crate) item: &'a str,
    pub(crate) settings: Map<String, Value>,
}

impl ProgramSubject<'_> {
    pub(crate) fn run_hook(self, action: &str, program: &Executable, context: &Context) -> HookFuture {
        let Self { node, system, item, settings } = self;
        let reason = reason(context.reason);
        let input = json!({
            "action": action, "item": item, "config": settings,
            "system": system, "node": node, "reason": reason,
        })
        .to_string();

        let settings_json = Value::Object(settings).to_string();
        let mut environment = item_environment(node, system, item);
        environment.extend([
            ("FLIP_ACTION", action.to_owned()),
            ("FLIP_CONFIG", settings_json.clone()),
            ("FLIP_REASON", reason.to_owned()),
            ("FLIP_TIMEOUT", context.timeout.as_millis().to_string()),
        ]);
        if let Some(token) = fencing_token() {
            environment.push((external::TOKEN_VARIABLE, token.to_string()));
        }

        let mut args = program.args.clone();
        args.extend([item.to_owned(), settings_json]);

        let path = program.path.clone();
        Box::pin(async move {
            let last_line =
                external::run(&path, &args, &environment, &input).await.map_err(CheckFault::text)?;
            if let Some(line) = last_line {
                tracing::info!(program = path, said = line, "a hook succeeded but wrote to standard error");
            }
            Ok(())
        })
    }
}

impl System for ProgramSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook("alive", &self.programs.alive, item, context)
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook("down", &self.programs.down, item, context)
    }

    /// Returns no items: there is no program that reports which items are up.
    fn observe(&self) -> ObserveFuture {
        Box::pin(ready(Ok(Vec::new())))
    }
}

/// Returns the reason for a hook as scripts and programs see it. These are the names used in event
/// records, except for three older ones that scripts already use.
#[must_use]
pub fn reason(reason: Reason) -> &'static str {
    match reason {
        Reason::Home => "start",
        Reason::Failover => "member_down",
        Reason::Leave => "member_left",
        reason => reason.name(),
    }
}

/// Returns the variables that name an item.
pub(crate) fn item_environment(node: &str, system: &str, item: &str) -> Vec<(&'static str, String)> {
    vec![("FLIP_NODE", node.to_owned()), ("FLIP_SYSTEM", system.to_owned()), ("FLIP_ITEM", item.to_owned())]
}

/// Returns the settings of a system, overridden by those in the item's own entry of the config.
pub(crate) fn merged_settings(
    config: &Map<String, Value>,
    own: Option<&Map<String, Value>>,
) -> Map<String, Value> {
    let mut settings = config.clone();
    for (key, value) in own.into_iter().flatten() {
        // `name` identifies the item, and `isolated` is flip's policy for it in a partition.
        // Neither is a setting of the program.
        if key != "name" && key != "isolated" {
            settings.insert(key.clone(), value.clone());
        }
    }
    settings
}
