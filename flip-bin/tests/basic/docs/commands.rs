//! `docs/commands.md`, from `--help` of every command and the last sections of `flip man`.

use std::process::Command;

use super::{Page, code, sentence};
use crate::support::flip;
use crate::support::run::Run;

/// A command, an argument or an option, with its description.
type Entry = [String; 2];

/// The output of `--help`.
struct Help {
    about: String,
    usage: String,
    /// The paragraphs between the lists.
    notes: Vec<String>,
    /// The lists under their headings, such as `Options`.
    lists: Vec<(String, Vec<Entry>)>,
}

impl Help {
    fn of(command: &str) -> Self {
        let output = flip_output(&format!("{command} --help"));
        let (head, rest) = output.split_once("\nUsage: ").unwrap();
        let (usage, rest) = rest.split_once("\n\n").unwrap();
        // `flip --help` has an example and lists before its usage.
        let (about, first_lists) = head.split_once("\nExample:\n").unwrap_or((head, ""));
        let rest = format!("{}\n{rest}", first_lists.split_once("\n\n").unwrap_or_default().1);

        let mut notes = Vec::new();
        let mut lists: Vec<(String, Vec<Entry>)> = Vec::new();
        for line in rest.lines().filter(|line| !line.trim().is_empty()) {
            let indent = line.len() - line.trim_start().len();
            if indent == 0 {
                match line.strip_suffix(':') {
                    Some(heading) => lists.push((heading.to_owned(), Vec::new())),
                    None => notes.push(line.to_owned()),
                }
                continue;
            }
            let (_, entries) = lists.last_mut().unwrap();
            // In clap's long layout, the description has lines of its own, indented by ten.
            if indent < 10 {
                let (name, description) = line.trim().split_once("  ").unwrap_or((line.trim(), ""));
                entries.push([name.to_owned(), describe(description)]);
            } else {
                let [_, description] = entries.last_mut().unwrap();
                *description += &describe(line);
            }
        }
        for (_, entries) in &mut lists {
            entries.retain(|[name, _]| !["help", "-h, --help"].contains(&name.as_str()));
        }
        let usage = usage.lines().map(str::trim).collect::<Vec<_>>().join("\n");
        Self { about: about.trim().to_owned(), usage, notes, lists }
    }

    fn list(&self, heading: &str) -> Vec<Entry> {
        self.lists.iter().filter(|(name, _)| name == heading).flat_map(|(_, list)| list.clone()).collect()
    }

    /// Adds the description and the usage to a page. The exit codes get a paragraph of their own.
    fn add_to(&self, page: &mut Page) {
        let about = link_pages(&sentence(&self.about)).replace(" Exit code:", "\n\nExit code:");
        page.add(about.replace("Exit code:", "**Exit code:**"));
        page.add(format!("```text\n{}\n```", self.usage));
    }
}

fn flip_output(arguments: &str) -> String {
    Command::new(flip()).args(arguments.split_whitespace()).run().ok().stdout
}

/// Turns a line of an entry's description into Markdown that can be appended to the lines before it.
fn describe(line: &str) -> String {
    let line = line.trim();
    for (mark, label) in [("[default: ", "Default"), ("[possible values: ", "Possible values")] {
        if let Some((before, rest)) = line.split_once(mark) {
            let (values, after) = rest.split_once(']').unwrap();
            let values = super::code_list(values.split(", "));
            return format!("{} {label}: {values}.{}", describe(before), describe(after));
        }
    }
    match line.strip_prefix("- ").and_then(|value| value.split_once(':')) {
        Some((value, meaning)) => format!("<br>{}: {}", code(value), sentence(meaning)),
        None if line.is_empty() || line == "Possible values:" => String::new(),
        None => format!(" {}", sentence(line)),
    }
}

/// Turns `docs/run.md` into a link.
fn link_pages(text: &str) -> String {
    match text.split_once("docs/").and_then(|(before, rest)| Some((before, rest.split_once(".md")?))) {
        Some((before, (name, after))) => format!("{before}[{name}.md]({name}.md){}", link_pages(after)),
        None => text.to_owned(),
    }
}

fn rows(entries: Vec<Entry>) -> impl Iterator<Item = Entry> {
    entries.into_iter().map(|[name, description]| [code(&name), description.trim().to_owned()])
}

/// Options that many commands have, and that the page therefore lists once.
struct SharedOptions {
    link: &'static str,
    options: Vec<Entry>,
}

fn add_command(page: &mut Page, command: &str, shared: &[SharedOptions]) {
    let help = Help::of(command);
    page.add(format!("{} flip {command}", if command.contains(' ') { "####" } else { "###" }));
    help.add_to(page);
    let mut entries = [help.list("Arguments"), help.list("Options")].concat();
    let mut links = Vec::new();
    for SharedOptions { link, options } in shared {
        if options.iter().all(|option| entries.contains(option)) {
            entries.retain(|entry| !options.contains(entry));
            links.push(*link);
        }
    }
    page.table(["argument", "meaning"], rows(entries));
    if !links.is_empty() {
        page.add(format!("It accepts the {}.", links.join(" and the ")));
    }
    for [name, _] in help.list("Commands") {
        add_command(page, &format!("{command} {name}"), shared);
    }
}

/// Adds sections of the manual page. Fails on a macro that it does not know.
fn add_roff(page: &mut Page, roff: &str) {
    let mut markdown = String::new();
    let mut is_tag = false;
    for line in roff.lines() {
        let line = line.replace("\\-", "-").replace("\\fB", "`").replace("\\fI", "`").replace("\\fR", "`");
        let (name, rest) = line.split_once(' ').unwrap_or((&line, ""));
        match name {
            ".SH" => markdown += &format!("\n## {}{}\n\n", &rest[..1], rest[1..].to_lowercase()),
            ".SS" => markdown += &format!("\n### {rest}\n\n"),
            ".PP" => markdown += "\n",
            ".TP" => {}
            ".B" | ".I" | ".BR" | ".IR" if is_tag => {
                markdown += &format!("- {}: ", super::code_list(rest.split(" \", \" ")));
            }
            _ if name.starts_with('.') => panic!("cannot convert {line}"),
            _ => markdown += &format!("{line}\n"),
        }
        is_tag = name == ".TP";
    }
    page.add(markdown.trim());
}

#[test]
fn the_page_of_commands_is_current() {
    let mut page = Page::new("Commands", "`flip --help` and `flip man`");
    page.add(
        "The program `flip` is both the daemon and the tool that controls it. `flip --config FILE` \
         runs\n\
         [the daemon](#the-daemon). Most commands talk to the daemon on the same host, and those that \
         change something\n\
         need root:\n\n\
         ```sh\n\
         flip status                 # is all well, and which server holds what\n\
         flip move 10.0.0.50 web2    # move an address to the server web2\n\
         ```\n\n\
         This page has the text of `flip COMMAND --help` for every command, and `flip man | man -l -` \
         shows it in a\n\
         terminal. [Exit status](#exit-status), [signals](#signals) and [files](#files) are at the \
         end.",
    );
    page.add(super::SEE_GLOSSARY);
    page.add("## All commands");
    let top = Help::of("");
    // The options of the daemon come after the groups of commands.
    let (_, groups) = top.lists.split_last().unwrap();
    for (group, commands) in groups {
        let row = |[name, about]: &Entry| [format!("[`flip {name}`](#flip-{name})"), about.trim().to_owned()];
        page.table([group, ""], commands.iter().map(row));
    }

    let connection = Help::of("metrics").list("Options");
    let mut change = Help::of("leave").list("Options");
    change.retain(|option| !connection.contains(option));
    let shared = [
        SharedOptions { link: "[options of changes](#options-of-changes)", options: change.clone() },
        SharedOptions { link: "[connection options](#which-daemon-answers)", options: connection.clone() },
    ];
    for (group, commands) in groups {
        page.add(format!("## {group}"));
        for [name, _] in commands {
            add_command(&mut page, name, &shared);
        }
    }
    page.add(
        "## Which daemon answers\n\nCommands ask the daemon on this host, unless an option selects another.",
    );
    page.table(["option", "meaning"], rows(connection));
    page.add("## Options of changes\n\nCommands that change the cluster's config accept these options.");
    page.table(["option", "meaning"], rows(change));
    page.add("## The daemon");
    page.add(&top.notes[0]);
    page.table(["option", "meaning"], rows(top.list("Daemon options")));

    let manual = flip_output("man");
    add_roff(&mut page, &manual[manual.find(".SH SIGNALS").unwrap()..]);
    page.assert_current("docs/commands.md");
}
