//! The manual page. It is made of the command line in `cli`, the keys of the config in `flip-core`,
//! and the texts in `man/`.

use std::io::Write;
use std::process::ExitCode;

use clap::{Arg, Args as _, Command, CommandFactory};
use flip_core::config::reference::{ConfigSection, DefaultValue, Key, sections};

use crate::cli::{Cli, ClientArgs};
use crate::shared::outcome::Outcome;

const OPTIONS_HEADING: &str = ".SH OPTIONS\n";
const CLIENT_HEADING: &str = ".SS Options of all commands that ask a daemon\n";
const COMMANDS_HEADING: &str = ".SH COMMANDS\n";
/// The section about the config, up to its keys.
const CONFIG_INTRO: &str = include_str!("../../man/flip.8.config");
/// The sections after the config.
const TRAILING_SECTIONS: &str = include_str!("../../man/flip.8.tail");

/// Prints the page.
pub fn run() -> Outcome {
    std::io::stdout().write_all(&render_page()?)?;
    Ok(ExitCode::SUCCESS)
}

fn render_page() -> std::io::Result<Vec<u8>> {
    let mut page = Vec::new();
    let man = clap_mangen::Man::new(Cli::command()).section("8");
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;

    let options: String = Cli::command().get_arguments().map(render_argument).collect();
    let shared: String = client_options().get_arguments().map(render_argument).collect();
    let commands: String = Cli::command().get_subcommands().map(|one| render_command("", one)).collect();
    let config: String = sections().iter().map(render_config_section).collect();
    for part in [
        OPTIONS_HEADING,
        &options,
        CLIENT_HEADING,
        &shared,
        COMMANDS_HEADING,
        &commands,
        CONFIG_INTRO,
        &config,
        TRAILING_SECTIONS,
    ] {
        page.extend_from_slice(part.as_bytes());
    }
    Ok(page)
}

/// The options that select a daemon, which the page lists once.
fn client_options() -> Command {
    ClientArgs::augment_args(Command::new("flip"))
}

/// The section about a command and those under it.
fn render_command(parent: &str, command: &Command) -> String {
    if command.is_hide_set() {
        return String::new();
    }
    let name = format!("{parent}{}", command.get_name());
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string);
    let text = escape_roff(&about.unwrap_or_default());
    let usage = escape_roff(&command.clone().bin_name(format!("flip {name}")).render_usage().to_string());

    let shared = client_options();
    let has = |command: &Command, arg: &Arg| command.get_arguments().any(|it| it.get_id() == arg.get_id());
    let is_client = shared.get_arguments().all(|arg| has(command, arg));
    let own = command.get_arguments().filter(|arg| !is_client || !has(&shared, arg));

    let options: String = own.map(render_argument).collect();
    let subcommand: String =
        command.get_subcommands().map(|subcommand| render_command(&format!("{name} "), subcommand)).collect();
    format!(".SS {name}\n{text}\n.PP\n{usage}\n{options}{subcommand}")
}

fn render_argument(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("\\-{short}, ")).unwrap_or_default();
    let long = arg.get_long().map(|long| format!("\\fB{short}\\-\\-{long}\\fR ")).unwrap_or_default();
    let value = match arg.get_value_names() {
        Some([name, ..]) if arg.get_action().takes_values() => format!("\\fI{name}\\fR"),
        _ => String::new(),
    };
    let help = escape_roff(&arg.get_help().map(ToString::to_string).unwrap_or_default());
    format!(".TP\n{}\n{help}\n", format!("{long}{value}").trim_end())
}

/// The section about the keys in one section of the config.
fn render_config_section(section: &ConfigSection) -> String {
    let keys: String = section.keys.iter().map(render_key).collect();
    let newline = if section.text.is_empty() { "" } else { "\n" };
    format!(".SS {}\n{}{newline}{keys}", escape_roff(section.title), markdown_to_roff(&section.text))
}

fn render_key(key: &Key) -> String {
    let default = match &key.default {
        DefaultValue::Required => "required".to_owned(),
        default => format!("default: {default}"),
    };

    let values = key.values.to_string();
    // An alternative spelling of a key has neither values nor a default.
    let values = if values.is_empty() {
        values
    } else {
        markdown_to_roff(&format!("{values}; {default}")) + "\n.br\n"
    };

    let is_structured = key.example.contains(['[', '{']);
    let example = if is_structured { format!(".br\n{}\n", escape_roff(key.example)) } else { String::new() };
    format!(".TP\n\\fB{}\\fR\n{values}{}\n{example}", key.name, markdown_to_roff(&key.text))
}

/// Translates the Markdown that describes keys to roff: `code` becomes bold, and a link its text.
fn markdown_to_roff(text: &str) -> String {
    let mut roff = String::new();
    for (n, part) in text.split('`').enumerate() {
        if n % 2 == 1 {
            roff += &format!("\\fB{}\\fR", escape_roff(part));
        } else {
            roff += &escape_roff(&without_links(part));
        }
    }
    roff
}

fn without_links(text: &str) -> String {
    match split_at_link(text) {
        Some((before, label, after)) => format!("{before}{label}{}", without_links(after)),
        None => text.to_owned(),
    }
}

/// Splits a text at its first link: returns the text before it, its label, and the text after it.
fn split_at_link(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once('[')?;
    let (label, rest) = rest.split_once("](")?;
    let (_, after) = rest.split_once(')')?;
    Some((before, label, after))
}

/// Escapes text for roff: backslashes, dashes, and dots or quotes at the start of a line.
fn escape_roff(text: &str) -> String {
    let escaped = text.replace('\\', "\\e").replace('-', "\\-");
    let lines: Vec<_> = escaped
        .lines()
        .map(|line| if line.starts_with(['.', '\'']) { format!("\\&{line}") } else { line.to_owned() })
        .collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use flip_core::config::{ConfigOverrides, ConfigSource, load};

    use super::*;

    #[test]
    fn markdown_becomes_roff() {
        for (text, roff) in [
            ("Set `a-b` to 1.", "Set \\fBa\\-b\\fR to 1."),
            ("It [votes](voters.md#who-votes), or not.", "It votes, or not."),
            ("`[\"x\"]` is [a list](b.md) of [one](c.md).", "\\fB[\"x\"]\\fR is a list of one."),
        ] {
            assert_eq!(markdown_to_roff(text), roff);
        }
    }

    #[test]
    fn its_config_can_be_used() {
        let (_, rest) = CONFIG_INTRO.split_once(".nf\n").expect("an example");
        let (text, _) = rest.split_once("\n.fi").expect("its end");
        let overrides =
            ConfigOverrides { id: Some("web1"), key_file: Some(&[b'0'; 64]), ..ConfigOverrides::default() };
        let loaded = load(&ConfigSource { file: "flip.8.config", text }, &overrides).expect("no errors");
        assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    }

    #[test]
    #[ignore = "interop"]
    fn groff_has_nothing_to_say_about_it() {
        let mut groff = Command::new("groff");
        groff.args(["-Kutf8", "-man", "-ww", "-z", "-Tutf8"]);
        groff.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut groff = groff.spawn().expect("groff is installed");
        let page = render_page().expect("a page");
        assert!(!String::from_utf8_lossy(&page).contains("]("), "a link is left");
        groff.stdin.take().expect("a pipe").write_all(&page).expect("it reads all");
        let said = groff.wait_with_output().expect("it ends");
        assert_eq!(String::from_utf8_lossy(&said.stderr), "");
    }
}
