//! Converts keepalived's notify scripts into one `notify` program for flip.
//!
//! keepalived has one script for each state; flip runs one program for all events. The result is a
//! shell `case` on `$FLIP_EVENT`, inside a `case` on `$FLIP_NODE` if the hosts have different
//! scripts:
//!
//! ```text
//! case "$FLIP_EVENT" in acquired) /etc/up.sh;; released|standby) /etc/down.sh;; esac
//! ```

use flip_core::hint::shell_quote;
use serde_json::{Value, json};

use super::blocks::ConfigBlock;
use super::scripts::{SHELL, read_command};
use super::unsupported;
use crate::import::ImportMessages;
use crate::import::model::ConfigSetting;

/// The scripts of an instance or a group, by the state that starts them.
#[derive(Clone, Debug, Default)]
pub struct NotifyScripts {
    /// Each shell command, with the state in which it runs.
    calls: Vec<(NotifyState, String)>,
    /// The keywords that have a script.
    keywords: Vec<String>,
}

/// The instance or group that has the scripts, as the arguments of a `notify` script describe it.
pub struct NotifyOwner<'a> {
    /// `INSTANCE` or `GROUP`.
    pub kind: &'static str,
    pub name: &'a str,
    pub priority: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NotifyState {
    Master,
    Backup,
    Fault,
    Stop,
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
    pub fn read_line(
        &mut self,
        line: &ConfigBlock,
        owner: &NotifyOwner,
        report: &mut ImportMessages,
    ) -> bool {
        use NotifyState::{Backup, Fault, Master, Stop};

        // Each state, with the word that the script gets as an argument; empty for no arguments.
        let states: &[(NotifyState, &str)] = match line.keyword() {
            "notify_master" => &[(Master, "")],
            "notify_backup" => &[(Backup, "")],
            "notify_fault" => &[(Fault, "")],
            "notify_stop" => &[(Stop, "")],
            "notify" => &[(Master, "MASTER"), (Backup, "BACKUP"), (Fault, "FAULT"), (Stop, "STOP")],
            _ => return false,
        };

        if self.keywords.iter().any(|known| known == line.keyword()) {
            line.report_ignored("the first one counts", report);
            return true;
        }

        let script =
            read_command(line, report).iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ");
        if script.is_empty() {
            return true;
        }

        self.keywords.push(line.keyword().to_owned());
        for &(state, word) in states {
            // Only the script under `notify` gets arguments.
            let command = if word.is_empty() {
                script.clone()
            } else {
                let NotifyOwner { kind, name, priority } = owner;
                format!("{script} {kind} {} {word} {priority}", shell_quote(name))
            };
            self.calls.push((state, command));
        }

        if line.words.len() > 2 {
            let user = line.words[2..].join(" ");
            let reason = unsupported::reason("user");
            let unknown = "keepalived does not run the script if there is no such user";
            report
                .note(format!("{}: `{user}` is the user of the script: {reason}; {unknown}", line.location));
        }
        true
    }

    pub fn merge(&mut self, other: Self) {
        self.calls.extend(other.calls);
    }

    /// Returns the scripts of exactly this state, as one shell line.
    fn joined_commands(&self, state: NotifyState) -> String {
        let calls = self.calls.iter().filter(|(of, _)| *of == state);
        calls.map(|(_, command)| command.as_str()).collect::<Vec<_>>().join("; ")
    }

    /// Returns the shell line for a state. At a shutdown, the stop scripts run instead of the
    /// backup scripts.
    fn shell_line_for(&self, state: NotifyState) -> String {
        let line = self.joined_commands(state);
        let stop = self.joined_commands(NotifyState::Stop);
        if state != NotifyState::Backup || stop.is_empty() {
            return line;
        }
        format!("case \"$FLIP_REASON\" in shutdown) {stop};; *) {line};; esac")
    }

    /// Returns the line for these events.
    fn case_on_event(&self, events: &[(&str, NotifyState)]) -> String {
        let mut cases = Vec::new();
        for (event, state) in events {
            let run = self.shell_line_for(*state);
            if !run.is_empty() {
                cases.push(format!("{event}) {run};;"));
            }
        }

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
    program_for_hosts(hosts, |notify| notify.case_on_event(&EVENT_STATES))
}

/// Returns the `timeout` of a system with scripts. It is finite because a script that never ends
/// would keep the next one from starting.
pub fn timeout_setting() -> ConfigSetting {
    ConfigSetting::new("timeout", 300_000).with_comment(
        "Unlike keepalived, flip runs the notify scripts of an item one after another, and ends them after \
         this timeout. When flip stops, only the holder runs notify_stop, or notify_backup if there is none. \
         Weights do not change the priority that `notify` gets.",
    )
}

/// Returns the keys `alive`, `down` and `notify` for an instance without addresses, whose scripts
/// then bring the item up and down.
pub fn hook_keys(hosts: &ScriptsByHost) -> Vec<(&'static str, Value)> {
    let run = |state| {
        program_for_hosts(hosts, |notify| notify.shell_line_for(state))
            .unwrap_or_else(|| json!(["/bin/true"]))
    };
    let mut keys = vec![("alive", run(NotifyState::Master)), ("down", run(NotifyState::Backup))];
    if let Some(notify) = program_for_hosts(hosts, |notify| notify.case_on_event(&NON_HOOK_EVENT_STATES)) {
        keys.push(("notify", notify));
    }
    keys
}

/// Returns a program that runs the line of its host. None if all are empty. A server without a file
/// of its own runs the line of the first host.
fn program_for_hosts(hosts: &ScriptsByHost, line_of: impl Fn(&NotifyScripts) -> String) -> Option<Value> {
    let first = line_of(hosts.first()?.1);
    let mut cases = String::new();
    for (id, notify) in hosts {
        let line = line_of(notify);
        if line != first {
            cases += &format!("{id}) {line};; ");
        }
    }

    let line =
        if cases.is_empty() { first } else { format!("case \"$FLIP_NODE\" in {cases}*) {first};; esac") };
    (!line.is_empty()).then(|| json!([SHELL, "-c", line]))
}
