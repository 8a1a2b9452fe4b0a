//! Reads the tasks of a page. The page has the code blocks, and its file in `steps/` says what to
//! do with them. docs/internals/contributing.md explains the notation.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::sections::{self, Section};
use crate::support::in_repository;

pub const STEPS_FOLDER: &str = "flip-bin/tests/system/manual/steps";

/// The cluster on which a task begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Three hosts without flip.
    Nothing,
    Pair,
    Three,
}

#[derive(Clone, Debug)]
pub struct Task {
    /// The file of steps, the line and the heading.
    pub name: String,
    pub starts: Vec<Start>,
    /// A command on web1 that tells whether the task fits a cluster with any history. A task
    /// without one is no part of a year.
    pub condition: Option<String>,
    /// For how long the page says that an address may be dead.
    pub outage: Option<Duration>,
    /// False if something fails during it. Hints, warnings and alerts are then to be expected.
    pub is_planned: bool,
    /// A part of each warning that a planned task may log.
    pub warnings: Vec<String>,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub struct Step {
    pub line: usize,
    pub action: Action,
}

#[derive(Clone, Debug)]
pub enum Action {
    /// Types a block as it stands.
    Type {
        hosts: String,
        block: String,
    },
    /// Does what the text says in words. The commands may read a block.
    Run {
        hosts: String,
        commands: String,
        input: String,
    },
    /// Merges JSON into the config file of web1.
    Edit(String),
    /// Tells the judge how to see from outside that an item runs on a host.
    Observe {
        item: String,
        test: String,
    },
    /// Installs a machine. An older one with that name or address is scrapped.
    NewHost {
        name: String,
        address: String,
    },
    PowerOff(String),
    PowerOn(String),
    AwaitReboot(String),
}

#[derive(Default)]
pub struct Page {
    pub tasks: Vec<Task>,
    /// The blocks that are not typed, each with its place and the reason.
    pub untyped: Vec<String>,
}

impl Page {
    /// Reads `README`, or the page with this name in `docs/`.
    pub fn read(name: &str) -> Result<Self> {
        let path = if name == "README" { "README.md".to_owned() } else { format!("docs/{name}.md") };
        let text = fs::read_to_string(in_repository(&path)).context(path)?;

        let path = format!("{STEPS_FOLDER}/{name}.steps");
        let steps = fs::read_to_string(in_repository(&path)).context(path)?;
        Self::parse(name, &text, &steps)
    }

    pub fn parse(name: &str, text: &str, steps: &str) -> Result<Self> {
        let mut page = Self::default();
        let mut sections = sections::of_page(text).with_context(|| format!("{name}.md"))?;

        let mut current = None;
        for (line, step) in logical_lines(steps) {
            let place = format!("{name}.steps:{line}");
            if let Some(heading) = step.strip_prefix("## ") {
                let found = sections.iter().position(|section| section.heading == heading);
                current =
                    Some(found.with_context(|| format!("{place}: the page has no heading `{heading}`"))?);
                continue;
            }

            let section =
                &mut sections[current.with_context(|| format!("{place}: no heading comes first"))?];
            let place = format!("{place} ({})", section.heading);
            let (block, step) = take_block(&step, section).context(place.clone())?;
            page.add(step, block, line, &place).context(place)?;
        }

        if let Some(line) = sections.iter().find_map(Section::line_of_block_left) {
            bail!("{name}.md:{line}: {name}.steps has no step for this block, and no `not typed: WHY`");
        }
        Ok(page)
    }

    fn add(&mut self, step: &str, block: Option<String>, line: usize, place: &str) -> Result<()> {
        let (head, rest) = step.split_once(':').map_or((step, None), |(a, b)| (a, Some(b.trim().to_owned())));
        let words: Vec<_> = head.split([' ', ',']).filter(|word| !word.is_empty()).collect();

        let action = match (block, &words[..], rest) {
            (Some(_), ["not", "typed"], Some(why)) if !why.is_empty() => {
                self.untyped.push(format!("{place}: {why}"));
                return Ok(());
            }
            (None, ["task", "from", words @ ..], condition) => {
                let starts = words.strip_suffix(&["if"]).unwrap_or(words).iter().map(|word| start(word));
                let (name, starts) = (place.to_owned(), starts.collect::<Result<_>>()?);
                self.tasks.push(Task {
                    name,
                    starts,
                    condition,
                    outage: None,
                    is_planned: true,
                    warnings: Vec::new(),
                    steps: Vec::new(),
                });
                return Ok(());
            }
            (None, ["outage", "of", seconds, "s"], None) => {
                self.current()?.outage = Some(Duration::from_secs_f64(seconds.parse()?));
                return Ok(());
            }
            (None, ["unplanned"], None) => {
                self.current()?.is_planned = false;
                return Ok(());
            }
            (None, ["warns"], Some(text)) => {
                self.current()?.warnings.push(text);
                return Ok(());
            }

            (Some(block), ["on", hosts @ ..], None) => Action::Type { hosts: hosts.join(" "), block },
            (block, ["on", hosts @ ..], Some(commands)) => {
                Action::Run { hosts: hosts.join(" "), commands, input: block.unwrap_or_default() }
            }
            (Some(json), ["edit"], None) | (None, ["edit"], Some(json)) => Action::Edit(json),
            (Some(json), ["edit", "systems"], None) => {
                Action::Edit(format!(r#"{{"cluster": {{"system": {{{json}}}}}}}"#))
            }
            (None, [item, "runs", "where"], Some(test)) => Action::Observe { item: (*item).into(), test },
            (None, ["new", "host", name, "at", address], None) => {
                Action::NewHost { name: (*name).into(), address: (*address).into() }
            }
            (None, ["power", "off", hosts @ ..], None) => Action::PowerOff(hosts.join(" ")),
            (None, ["power", "on", name], None) => Action::PowerOn((*name).into()),
            (None, [name, "reboots"], None) => Action::AwaitReboot((*name).into()),
            (None, ..) => bail!("`{step}` is no step, or needs `block N` before it"),
            (Some(_), ..) => bail!("`{step}` is no step for a block"),
        };
        self.current()?.steps.push(Step { line, action });
        Ok(())
    }

    fn current(&mut self) -> Result<&mut Task> {
        ensure!(!self.tasks.is_empty(), "no `task from …` comes before this step");
        self.tasks.last_mut().context("it is not empty")
    }
}

fn start(word: &str) -> Result<Start> {
    Ok(match word {
        "nothing" => Start::Nothing,
        "pair" => Start::Pair,
        "three" => Start::Three,
        _ => bail!("expected nothing, pair or three, found `{word}`"),
    })
}

/// Returns the block that a step names with `block N`, if it does, and the rest of the step.
fn take_block<'a>(step: &'a str, section: &mut Section) -> Result<(Option<String>, &'a str)> {
    let Some(rest) = step.strip_prefix("block ") else { return Ok((None, step)) };
    let (position, rest) = rest.split_once(' ').context("expected `block N`, and then a step")?;
    let repeated = rest.strip_prefix("again ");
    Ok((Some(section.take_block(position.parse()?, repeated.is_some())?), repeated.unwrap_or(rest)))
}

/// Returns the headings and steps of a file, with their lines. An indented line continues a step.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
        match lines.last_mut() {
            Some((_, step)) if line.starts_with(' ') => step.extend(["\n", line.trim()]),
            _ => lines.push((number, line.trim().to_owned())),
        }
    }
    lines
}
