//! `flip --help`: an example, the commands of the first week, the others by task, and the daemon.

use clap::{Command, CommandFactory};

use crate::cli::Cli;

const EXAMPLE: &str = "\
Example:
  flip init web1=10.0.0.1 web2=10.0.0.2 --arbiter vote=10.0.0.3 --address 10.0.0.50
  systemctl enable --now flip
  flip status";

/// All visible commands.
const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    ("Every day", &["status", "why", "check", "reload", "drain", "undrain", "move"]),
    ("Set up", &["init", "keygen", "import", "trial", "demo", "completions", "man"]),
    ("Look closer", &["top", "items", "members", "events", "outages", "metrics", "plan", "simulate"]),
    (
        "Change the cluster",
        &["item", "server", "system", "leave", "freeze", "unfreeze", "export", "key", "dc"],
    ),
    ("Jobs and scripts", &["run", "holds", "hook"]),
    ("Repair", &["retry", "announce", "confirm-released", "release"]),
];

/// Returns the command line, with that help page.
pub fn command() -> Command {
    let command = Cli::command();
    let width = command.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let about = command.get_long_about().map(ToString::to_string).unwrap_or_default();
    let (summary, daemon) = about.split_once("\n\n").unwrap_or_default();

    let mut page = format!("{summary}\n\n{EXAMPLE}\n");
    for (title, names) in COMMAND_GROUPS {
        page.push_str(&format!("\n{title}:\n"));
        for command in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            page.push_str(&format!("  {:width$}  {}\n", command.get_name(), about.trim_end_matches('.')));
        }
    }

    page.push_str(&format!("\n{{usage-heading}} {{usage}}\n\n{daemon}\n\nDaemon options:\n{{options}}\n"));
    page.push_str(
        "\n`flip COMMAND --help` explains a command. The manual is in /usr/share/doc/flip-cluster/docs.",
    );

    // The commands share these two options with the daemon, and show them in their short help too.
    let command = ["state_dir", "socket"]
        .iter()
        .fold(command, |command, id| command.mut_arg(id, |arg| arg.hide_short_help(true)));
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

    #[test]
    fn the_first_screen_has_the_example_and_the_first_week() {
        for help in [command().render_help(), command().render_long_help()] {
            let screen = help.to_string().lines().take(16).collect::<Vec<_>>().join("\n");
            assert!(screen.contains("flip init web1") && screen.contains("\n  move "), "{screen}");
        }

        let (short, long) = (command().render_help().to_string(), command().render_long_help().to_string());
        assert!(!short.contains("--join-timeout") && long.contains("--join-timeout"));
    }

    #[test]
    fn the_example_is_a_valid_command() {
        let line = EXAMPLE.lines().nth(1).expect("a command");
        command().try_get_matches_from(line.split_whitespace()).expect("valid arguments");
    }
}
