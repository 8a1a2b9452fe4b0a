//! Hints for operators: a problem, the steps that fix it, their cost, and when the problem ends by
//! itself. A hint is built as data, from which the status, the web page and error messages are
//! rendered. As text, it reads:
//!
//! ```text
//! web2 does not answer. Start it, or fix the network. If web2 is permanently gone, run
//! `flip server remove web2`
//! ```

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::time::{format_duration, millis};
use crate::catalog::Edit;
use crate::io::Command;
#[doc(hidden)]
pub use crate::report::shell::{shell_operand, shell_path, shell_quote};
use crate::report::status::{HintDetail, Status, StepDetail};

/// A problem and its remedy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorHint {
    /// The problem and its consequences, without a full stop at the end.
    pub trouble: String,
    /// The steps that fix it, in this order. A step whose precondition is not true is left out.
    pub steps: Vec<HintStep>,
    /// What the steps cost, as a sentence; none if they cost nothing.
    pub cost: Option<String>,
    /// The time after which the problem resolves itself; none if it does not.
    pub ends: Option<Duration>,
    /// True if the commands are not for this cluster, but for its federation.
    pub global: bool,
}

impl Status {
    /// Adds a hint, as text and as data.
    pub fn add_hint(&mut self, hint: &OperatorHint) {
        self.hints.push(hint.to_string());
        self.hint_details.push(hint.detail());
    }
}

/// One step of a remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HintStep {
    /// A manual action outside of flip, such as "start web2".
    Act(String),
    /// Restart the daemon of this server.
    Restart(String),
    /// A flip command to run.
    Type {
        /// The command.
        command: Command,
        /// The precondition for running it.
        premise: StepPrecondition,
        /// Ids of the servers on any of which to run it; empty for the server that gives the hint.
        on: Vec<String>,
    },
}

/// The precondition of a step, which only the operator can verify.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepPrecondition {
    /// Nothing.
    Always,
    /// These servers never come back. Otherwise the step does harm.
    Gone(Vec<String>),
    /// This server is at this address now.
    Moved(String, SocketAddr),
    /// The operator's intent, such as "to send it home".
    Wish(String),
}

impl OperatorHint {
    /// Returns a hint without steps.
    #[must_use]
    pub fn new(trouble: impl Into<String>) -> Self {
        Self { trouble: trouble.into(), ..Self::default() }
    }

    /// Adds a manual action outside of flip.
    #[must_use]
    pub fn act(self, what: impl Into<String>) -> Self {
        self.step(HintStep::Act(what.into()))
    }

    /// Adds a command to run on this server.
    #[must_use]
    pub fn run(self, premise: StepPrecondition, command: Command) -> Self {
        self.step(HintStep::Type { command, premise, on: Vec::new() })
    }

    /// Adds a command to run on any of these servers.
    #[must_use]
    pub fn run_on(self, on: Vec<String>, premise: StepPrecondition, command: Command) -> Self {
        self.step(HintStep::Type { command, premise, on })
    }

    /// Adds the command that removes these servers, on condition that they are permanently gone.
    pub(crate) fn with_removal_step(self, ids: &[String], force: bool) -> Self {
        let edits = ids.iter().map(|id| Edit::RemoveServer { id: id.clone() }).collect();
        self.run(StepPrecondition::Gone(ids.to_vec()), Command::from_edits(edits, force))
    }

    /// Adds the step that removes these servers with `--force`, and warns of what that discards.
    pub(crate) fn with_forced_removal_and_cost(self, ids: &[String]) -> Self {
        let force = true;
        let cost = "This discards changes that were saved only on the removed servers";
        Self { cost: Some(cost.into()), ..self.with_removal_step(ids, force) }
    }

    /// Makes the hint name these other servers as the place to run its edits. That is for a server
    /// whose copy of the cluster's config is incomplete: it refuses all edits but forced ones.
    pub(crate) fn redirect_edits(&mut self, servers: &[&str]) {
        for step in &mut self.steps {
            if let HintStep::Type { command: Command::Edit { force: false, .. }, on, .. } = step
                && on.is_empty()
            {
                on.extend(servers.iter().map(|id| (*id).to_owned()));
            }
        }
    }

    /// Returns a hint about servers that do not answer; its text starts with `prefix`.
    pub(crate) fn unreachable_servers(prefix: &str, ids: &[String]) -> Self {
        let verb = pluralize(ids.len(), "does", "do");
        Self::new(format!("{prefix}{} {verb} not answer", join_names(ids)))
            .act(format!("start {}, or fix the network", pluralize(ids.len(), "it", "them")))
    }

    /// Adds a step.
    #[must_use]
    pub fn step(mut self, step: HintStep) -> Self {
        self.steps.push(step);
        self
    }

    /// Returns the hint as it is shown to tools.
    #[must_use]
    pub fn detail(&self) -> HintDetail {
        let Self { trouble, steps, cost, ends, global } = self;
        HintDetail {
            trouble: trouble.clone(),
            steps: steps.iter().map(|step| step.detail(*global)).collect(),
            cost: cost.clone(),
            ends_ms: ends.map(millis),
        }
    }
}

impl HintStep {
    /// Returns the step as a sentence. `global` is true if its command is for the federation.
    fn text(&self, global: bool) -> String {
        let (command, premise, on) = match self {
            Self::Act(what) => return what.clone(),
            Self::Restart(server) => return format!("restart the daemon on {server}"),
            Self::Type { command, premise, on } => (command, premise, on),
        };

        let comma = if *premise == StepPrecondition::Always { "" } else { ", " };
        let what = match shell_line(command, global) {
            Some(line) => format!("run `{line}`"),
            None => command.to_string(),
        };
        let place =
            on.first().map_or_else(String::new, |first| format!(" on another server, such as {first}"));
        format!("{premise}{comma}{what}{place}")
    }

    fn detail(&self, global: bool) -> StepDetail {
        let text = self.text(global);
        match self {
            Self::Act(_) | Self::Restart(_) => StepDetail { text, ..StepDetail::default() },
            Self::Type { command, premise, on } => {
                let only_if = (*premise != StepPrecondition::Always).then(|| premise.to_string());
                StepDetail { text, command: shell_line(command, global), on: on.clone(), only_if }
            }
        }
    }
}

/// The hint in one line, without a full stop at its end.
impl fmt::Display for OperatorHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.trouble)?;

        for step in &self.steps {
            let text = step.text(self.global);
            let mut letters = text.chars();
            f.write_str(". ")?;
            if let Some(first) = letters.next() {
                write!(f, "{}", first.to_uppercase())?;
            }
            f.write_str(letters.as_str())?;
        }

        if let Some(cost) = &self.cost {
            write!(f, ". {cost}")?;
        }

        let Some(ends) = self.ends else { return Ok(()) };
        // The time is rounded up to minutes or hours, so that the text does not change every
        // second. Every change of a hint is sent to the watchers of the status.
        let unit = if ends.as_secs() > 3600 { 3600 } else { 60 };
        let rounded = Duration::from_secs(ends.as_secs().div_ceil(unit).max(1).saturating_mul(unit));
        write!(f, ". This clears automatically within {}", format_duration(rounded))
    }
}

/// The step as a sentence that begins in lower case and has no full stop.
impl fmt::Display for HintStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(false))
    }
}

/// Returns the command line, with `--global` if it is for the federation.
fn shell_line(command: &Command, global: bool) -> Option<String> {
    let line = command.shell_line()?;
    Some(if global { line + " --global" } else { line })
}

/// The precondition as the beginning of a sentence; empty if there is none.
impl fmt::Display for StepPrecondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Always => Ok(()),
            Self::Gone(ids) => {
                write!(f, "if {} {} permanently gone", join_names(ids), pluralize(ids.len(), "is", "are"))
            }
            Self::Moved(id, to) => write!(f, "if {id} has moved to {to}"),
            Self::Wish(what) => f.write_str(what),
        }
    }
}

/// Returns the singular or the plural form.
pub(crate) const fn pluralize(count: usize, one: &'static str, more: &'static str) -> &'static str {
    if count == 1 { one } else { more }
}

/// Returns names as a person lists them: `a`, `a and b`, or `a, b and c`.
#[must_use]
pub fn join_names(names: &[impl AsRef<str>]) -> String {
    let names: Vec<_> = names.iter().map(AsRef::as_ref).collect();
    match names.split_last() {
        None => String::new(),
        Some((last, [])) => (*last).to_owned(),
        Some((last, first)) => format!("{} and {last}", first.join(", ")),
    }
}

/// Number of names after which a list is abbreviated.
const MAX_LISTED_NAMES: usize = 3;

/// Returns the first names of a list, and how many more there are.
#[must_use]
pub(crate) fn join_first_names(names: &[&str]) -> String {
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => join_names(names),
        more => format!("{} and {more} more", names[..MAX_LISTED_NAMES].join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_is_read_once() {
        let ids = ["web2".to_owned(), "vote".to_owned()];
        let edits = ids.iter().map(|id| Edit::RemoveServer { id: id.clone() }).collect();
        let mut hint = OperatorHint::new("web2 and vote do not answer")
            .act("start them")
            .run(StepPrecondition::Gone(ids.to_vec()), Command::from_edits(edits, true));
        let text = "web2 and vote do not answer. Start them. If web2 and vote are permanently gone, run `flip server \
                    remove web2 vote --force`";
        assert_eq!(hint.to_string(), text);
        let detail = hint.detail();
        assert_eq!(detail.steps[0].command, None);
        assert_eq!(detail.steps[1].command.as_deref(), Some("flip server remove web2 vote --force"));
        assert_eq!(detail.steps[1].only_if.as_deref(), Some("if web2 and vote are permanently gone"));
        hint.global = true;
        assert_eq!(hint.to_string(), format!("{} --global`", text.trim_end_matches('`')));
        hint = OperatorHint { ends: Some(Duration::from_secs(90)), ..OperatorHint::new("frozen") }.run_on(
            vec!["a".into()],
            StepPrecondition::Always,
            Command::Undrain { server: "b".into() },
        );
        assert_eq!(
            hint.to_string(),
            "frozen. Run `flip undrain b` on another server, such as a. This clears automatically within 2 min"
        );
    }

    #[test]
    fn long_lists_of_names_are_cut() {
        assert_eq!(join_first_names(&["a"]), "a");
        assert_eq!(join_first_names(&["a", "b", "c"]), "a, b and c");
        assert_eq!(join_first_names(&["a", "b", "c", "d", "e"]), "a, b, c and 2 more");
    }
}
