//! Runs a program to its end, and asserts how it ended: `run(&["check"]).exits(2).warns("no key")`.
//! A failed assertion shows the command and all that it wrote.

use std::process::{Command, Output};

use flip_core::hint::shell_quote;
use flip_lab::cluster::{Cluster, name};
use flip_lab::lab::{Lab, Who};
use flip_lab::local::Local;
use serde::de::DeserializeOwned;

use super::{FLIP, text};

/// A program that has ended.
#[derive(Debug)]
pub struct Outcome {
    command: String,
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Outcome {
    pub fn is_ok(&self) -> bool {
        self.code == Some(0)
    }

    /// Returns the standard output, followed by the standard error.
    pub fn text(&self) -> String {
        self.stdout.clone() + &self.stderr
    }

    /// For `until_ok`.
    pub fn result(self) -> Result<(), String> {
        if self.is_ok() { Ok(()) } else { Err(format!("{self:?}")) }
    }

    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    #[track_caller]
    pub fn ok(self) -> Self {
        self.exits(0)
    }

    #[track_caller]
    pub fn fails(self) -> Self {
        assert!(!self.is_ok(), "{} succeeds:\n{}", self.command, self.text());
        self
    }

    #[track_caller]
    pub fn exits(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{}\n{}", self.command, self.text());
        self
    }

    /// Asserts that the standard output contains `part`.
    #[track_caller]
    pub fn prints(self, part: &str) -> Self {
        assert!(self.stdout.contains(part), "{} does not print {part:?}:\n{}", self.command, self.text());
        self
    }

    /// Asserts that the standard error contains `part`.
    #[track_caller]
    pub fn warns(self, part: &str) -> Self {
        assert!(self.stderr.contains(part), "{} does not warn {part:?}:\n{}", self.command, self.text());
        self
    }

    /// Asserts that either of them contains `part`.
    #[track_caller]
    pub fn says(self, part: &str) -> Self {
        assert!(self.text().contains(part), "{} does not say {part:?}:\n{}", self.command, self.text());
        self
    }
}

pub trait Run {
    fn run(&mut self) -> Outcome;
}

impl Run for Command {
    fn run(&mut self) -> Outcome {
        let command = format!("{self:?}");
        Outcome { command: command.clone(), ..self.output().expect(&command).into() }
    }
}

impl From<Output> for Outcome {
    fn from(Output { status, stdout, stderr }: Output) -> Self {
        Self { command: String::new(), code: status.code(), stdout: text(&stdout), stderr: text(&stderr) }
    }
}

pub trait Daemons {
    /// Runs a command of flip against the daemon `n`.
    fn flip(&self, n: usize, words: &[&str]) -> Outcome;
}

impl Daemons for Local {
    fn flip(&self, n: usize, words: &[&str]) -> Outcome {
        self.command_about(n, words).run()
    }
}

impl Daemons for Cluster {
    fn flip(&self, n: usize, words: &[&str]) -> Outcome {
        Command::new(FLIP).args(words).args(["--id", &name(n), "--socket"]).arg(self.socket(n)).run()
    }
}

/// Runs flip.
pub fn run(words: &[&str]) -> Outcome {
    Command::new(FLIP).args(words).run()
}

/// Runs a command in a terminal, which gets both of its outputs.
pub fn run_in_terminal(command: &Command) -> Outcome {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words = Vec::from_iter(words.map(|word| shell_quote(word.to_str().unwrap()).to_string()));

    let mut script = Command::new("script");
    script.current_dir(command.get_current_dir().unwrap_or(".".as_ref())).env("SHELL", "/bin/sh");
    script.args(["--quiet", "--return", "--command", &words.join(" "), "/dev/null"]).run()
}

/// Runs `ip` at a place of the lab, and returns its output.
#[track_caller]
pub fn ip(lab: &Lab, who: Who, arguments: &str) -> String {
    lab.command(who, "ip").unwrap().args(arguments.split(' ')).run().ok().stdout
}
