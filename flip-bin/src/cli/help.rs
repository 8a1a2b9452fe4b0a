//! `flip --help`: the commands, grouped by task.

use clap::{Command, CommandFactory};

use crate::cli::Cli;

/// All visible commands, grouped by task.
const COMMAND_GROUPS: [(&str, &[&str]); 5] = [
    ("Look", &["status", "top", "items", "members", "why", "plan", "holds", "events", "outages", "metrics"]),
    ("Use", &["run"]),
    (
        "Change",
        &["item", "server", "leave", "system", "move", "drain", "undrain", "freeze", "unfreeze", "dc"],
    ),
    ("Maintain", &["reload", "export", "retry", "announce", "confirm-released", "release", "key"]),
    ("Set up", &["keygen", "import", "trial", "check", "simulate", "demo", "hook", "completions", "man"]),
];

/// Returns the command line, with the commands grouped on its help page.
pub fn command() -> Command {
    let command = Cli::command();
    let width = command.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();

    let mut page = "{about-with-newline}\n{usage-heading} {usage}\n\nDaemon options:\n{options}\n".to_owned();
    for (title, names) in COMMAND_GROUPS {
        page.push_str(&format!("\n{title}:\n"));
        for command in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            page.push_str(&format!("  {:width$}  {}\n", command.get_name(), about.trim_end_matches('.')));
        }
    }

    page.push_str("\nRun `flip COMMAND --help` for help on a command.{after-help}");
    command.help_template(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_its_place() {
        let command = command();
        let shown = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut shown: Vec<_> = shown.map(Command::get_name).filter(|name| *name != "help").collect();
        let mut grouped: Vec<_> = COMMAND_GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, shown);
    }
}
