//! Converts keepalived's notify scripts into one `notify` program for flip.
//!
//! keepalived has one script for each state; flip runs one program for all events. The result is a shell
//! `case` on `$FLIP_EVENT`, inside a `case` on `$FLIP_NODE` if the hosts have different scripts.

use flip_core::hint::shell_quote;
use serde_json::{Value, json};

use super::blocks::ConfigBlock;
use super::scripts::SHELL;
use super::unsupported;
use crate::import::PushUnique;

/// The scripts of an instance or a group, by the state that starts them.
#[derive(Clone, Debug, Default)]
pub struct NotifyScripts {
    calls: Vec<NotifyCall>,
}

#[derive(Clone, Debug)]
struct NotifyCall {
    state: NotifyState,
    command: String,
    /// The last argument of a script that is called for every state.
    priority: Option<u32>,
}

/// Ignores the priority, which differs between hosts that run the same script.
impl PartialEq for NotifyCall {
    fn eq(&self, other: &Self) -> bool {
        (self.state, &self.command) == (other.state, &other.command)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NotifyState {
    Master,
    Backup,
    Fault,
}

/// The events of flip, and the states of keepalived. Like keepalived, flip also notifies a server
/// that starts as a standby.
const EVENT_STATES: [(&str, NotifyState); 3] = [
    ("acquired", NotifyState::Master),
    ("released|standby", NotifyState::Backup),
    ("failing", NotifyState::Fault),
];
/// The events that remain for `notify` when the scripts are also used as `alive` and `down` hooks.
const NON_HOOK_EVENT_STATES: [(&str, NotifyState); 2] =
    [("standby", NotifyState::Backup), ("failing", NotifyState::Fault)];

impl NotifyScripts {
    /// Reads a line of an instance or group. Returns false if it is none of the notify scripts.
    /// `kind` is INSTANCE or GROUP.
    pub fn read_line(
        &mut self,
        line: &ConfigBlock,
        kind: &str,
        name: &str,
        priority: u32,
        comments: &mut Vec<String>,
    ) -> bool {
        use NotifyState::{Backup, Fault, Master};

        let states: &[(NotifyState, &str)] = match line.keyword() {
            "notify_master" => &[(Master, "")],
            "notify_backup" => &[(Backup, "")],
            "notify_fault" => &[(Fault, "")],
            "notify" => &[(Master, "MASTER"), (Backup, "BACKUP"), (Fault, "FAULT")],
            _ => return false,
        };
        let script = line.word(1).unwrap_or_default().trim().trim_end_matches(';');
        if script.is_empty() {
            return true;
        }
        for &(state, word) in states {
            let (command, priority) = match word {
                "" => (script.to_owned(), None),
                word => (format!("{script} {kind} {} {word}", shell_quote(name)), Some(priority)),
            };
            self.calls.push(NotifyCall { state, command, priority });
        }
        if line.words.len() > 2 {
            let user = line.words[2..].join(" ");
            let reason = unsupported::reason("user");
            comments.push_unique(format!("{} for the user {user}: {reason}", line.keyword()));
        }
        true
    }

    pub fn merge(&mut self, other: Self) {
        self.calls.extend_unique(other.calls);
    }

    /// Returns the same scripts without the argument in which hosts always differ.
    fn without_priority(&self) -> Self {
        Self { calls: self.calls.iter().map(|call| NotifyCall { priority: None, ..call.clone() }).collect() }
    }

    fn commands(&self, state: NotifyState) -> String {
        let mut line = String::new();
        for call in self.calls.iter().filter(|call| call.state == state) {
            // `;` may not follow `&`.
            if !line.is_empty() {
                line.push_str(if line.ends_with('&') { " " } else { "; " });
            }
            line.push_str(&call.command);
            if let Some(priority) = call.priority {
                line.push_str(&format!(" {priority}"));
            }
        }
        line
    }

    /// Returns the line for these events.
    fn shell_case(&self, events: &[(&str, NotifyState)]) -> String {
        let cases = events.iter().map(|(event, state)| (event, self.commands(*state)));
        let cases = cases.filter(|(_, run)| !run.is_empty());
        let cases: Vec<_> = cases.map(|(event, run)| format!("{event}) {run};;")).collect();
        if cases.is_empty() {
            return String::new();
        }
        format!("case \"$FLIP_EVENT\" in {} esac", cases.join(" "))
    }
}

/// The scripts of hosts, each with the id of its server.
pub type ScriptsByHost<'a> = [(&'a str, &'a NotifyScripts)];

/// Returns the value of `notify`: a line for the shell that starts the right script. None without
/// scripts.
pub fn notify_value(hosts: &ScriptsByHost) -> Option<Value> {
    shell_program(hosts, |notify| notify.shell_case(&EVENT_STATES))
}

/// Returns the keys of a system whose items are nothing but their scripts.
pub fn hook_keys(hosts: &ScriptsByHost) -> Vec<(&'static str, Value)> {
    let run =
        |state| shell_program(hosts, |notify| notify.commands(state)).unwrap_or_else(|| json!(["/bin/true"]));
    let mut keys = vec![("alive", run(NotifyState::Master)), ("down", run(NotifyState::Backup))];
    let notify = shell_program(hosts, |notify| notify.shell_case(&NON_HOOK_EVENT_STATES));
    keys.extend(notify.map(|notify| ("notify", notify)));
    keys
}

/// Returns a program that runs the line of its host. None if all are empty.
fn shell_program(hosts: &ScriptsByHost, line: impl Fn(&NotifyScripts) -> String) -> Option<Value> {
    let first = hosts.iter().map(|(_, notify)| *notify).find(|notify| !line(notify).is_empty())?;
    let alike = |notify: &NotifyScripts| line(&notify.without_priority());
    let line = if hosts.iter().all(|(_, notify)| alike(notify) == alike(first)) {
        line(first)
    } else {
        let lines = hosts.iter().map(|(id, notify)| (id, line(notify))).filter(|(_, line)| !line.is_empty());
        let cases: Vec<_> = lines.map(|(id, line)| format!("{id}) {line};;")).collect();
        format!("case \"$FLIP_NODE\" in {} esac", cases.join(" "))
    };
    Some(json!([SHELL, "-c", line]))
}
