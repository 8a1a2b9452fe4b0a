//! Reads the tasks of a page: its code blocks, and the comments that say what to do with them.
//! docs/internals/contributing.md explains the notation.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::support::in_repository;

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
    /// The page, the line and the heading.
    pub name: String,
    pub starts: Vec<Start>,
    /// A command on web1 that tells whether the task fits a cluster with any history. A task
    /// without one is no part of a year.
    pub condition: Option<String>,
    /// For how long the page says that an address may be dead.
    pub outage: Option<Duration>,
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

/// A part of a page that matters here.
enum Part {
    Heading(String),
    Comment(String),
    Block(String),
}

impl Page {
    pub fn read(path: &str) -> Result<Self> {
        Self::parse(path, &fs::read_to_string(in_repository(path))?)
    }

    pub fn parse(path: &str, text: &str) -> Result<Self> {
        let mut page = Self::default();
        let mut heading = String::new();

        let mut parts = parts(text).into_iter().peekable();
        while let Some((line, part)) = parts.next() {
            match part {
                Part::Heading(text) => heading = text,
                Part::Block(_) => {
                    bail!("{path}:{line}: this block is neither typed, nor marked `not typed: WHY`")
                }
                Part::Comment(comment) => {
                    let mut block = || match parts.next_if(|(_, part)| matches!(part, Part::Block(_))) {
                        Some((_, Part::Block(block))) => Ok(block),
                        _ => bail!("no block follows"),
                    };
                    let place = format!("{path}:{line} ({heading})");
                    page.add(&comment, &mut block, line, &place).context(place)?;
                }
            }
        }
        Ok(page)
    }

    fn add(
        &mut self,
        comment: &str,
        block: &mut dyn FnMut() -> Result<String>,
        line: usize,
        place: &str,
    ) -> Result<()> {
        let (head, rest) =
            comment.split_once(':').map_or((comment, None), |(a, b)| (a, Some(b.trim().to_owned())));
        let words: Vec<_> = head.split([' ', ',']).filter(|word| !word.is_empty()).collect();

        let action = match (&words[..], rest) {
            (["not", "typed"], Some(why)) if !why.is_empty() => {
                block()?;
                self.untyped.push(format!("{place}: {why}"));
                return Ok(());
            }
            (["task", "from", words @ ..], condition) => {
                let starts = words.strip_suffix(&["if"]).unwrap_or(words).iter().map(|word| start(word));
                let (name, starts) = (place.to_owned(), starts.collect::<Result<_>>()?);
                self.tasks.push(Task { name, starts, condition, outage: None, steps: Vec::new() });
                return Ok(());
            }
            (["outage", "of", seconds, "s"], None) => {
                self.current()?.outage = Some(Duration::from_secs_f64(seconds.parse()?));
                return Ok(());
            }

            (["on", hosts @ .., "with", "block"], Some(commands)) => {
                Action::Run { hosts: hosts.join(" "), commands, input: block()? }
            }
            (["on", hosts @ ..], Some(commands)) => {
                Action::Run { hosts: hosts.join(" "), commands, input: String::new() }
            }
            (["on", hosts @ ..], None) => Action::Type { hosts: hosts.join(" "), block: block()? },
            (["edit"], Some(json)) => Action::Edit(json),
            (["edit"], None) => Action::Edit(block()?),
            (["edit", "systems"], None) => {
                Action::Edit(format!(r#"{{"cluster": {{"system": {{{}}}}}}}"#, block()?))
            }
            ([item, "runs", "where"], Some(test)) => Action::Observe { item: (*item).into(), test },
            (["new", "host", name, "at", address], None) => {
                Action::NewHost { name: (*name).into(), address: (*address).into() }
            }
            (["power", "off", hosts @ ..], None) => Action::PowerOff(hosts.join(" ")),
            (["power", "on", name], None) => Action::PowerOn((*name).into()),
            ([name, "reboots"], None) => Action::AwaitReboot((*name).into()),
            _ => bail!("unknown step `{comment}`"),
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

/// Returns the parts of a page with their lines. Blocks lose the indent of their fence.
fn parts(text: &str) -> Vec<(usize, Part)> {
    let mut parts = Vec::new();
    let mut lines = text.lines().zip(1..);

    while let Some((line, number)) = lines.next() {
        let bare = line.trim_start();
        let indent = &line[..line.len() - bare.len()];

        if let Some(fence) = ["```", "~~~"].into_iter().find(|fence| bare.starts_with(fence)) {
            let inner = lines.by_ref().map(|(line, _)| line).take_while(|line| line.trim() != fence);
            let block = inner.map(|line| line.strip_prefix(indent).unwrap_or(line).to_owned() + "\n");
            parts.push((number, Part::Block(block.collect())));
        } else if let Some(begun) = bare.strip_prefix("<!--") {
            let mut comment = begun.to_owned();
            while !comment.ends_with("-->")
                && let Some((line, _)) = lines.next()
            {
                comment = comment + "\n" + line.trim();
            }
            let comment = comment.trim_end_matches("-->").trim();
            // These enclose a generated table.
            if !comment.starts_with("made from ") && comment != "end" {
                parts.push((number, Part::Comment(comment.to_owned())));
            }
        } else if line.starts_with('#') {
            parts.push((number, Part::Heading(line.trim_start_matches(['#', ' ']).to_owned())));
        }
    }
    parts
}
