//! Named processes in a lab, whose lines of output arrive in one queue.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::Signal;

use crate::lab::{Lab, Process, Scratch, Who};

/// The secret of all clusters.
pub const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
/// The host on which the processes run.
pub const HOST: Who = Who::Host(0);

/// A line that a process has printed.
#[derive(Clone, Debug)]
pub struct Line {
    /// The name of the process.
    pub name: String,
    /// The line.
    pub text: String,
    /// When it was read.
    pub at: Instant,
}

/// The processes. They end with it.
pub struct Processes {
    /// Those that were started, by name.
    pub running: BTreeMap<String, Process>,
    /// Their lab.
    pub lab: Lab,
    /// Has their standard error, as `NAME.log`.
    pub scratch: Scratch,
    lines: (mpsc::Sender<Line>, mpsc::Receiver<Line>),
}

impl Processes {
    /// Builds a lab.
    ///
    /// # Errors
    /// As [`Lab::new`].
    pub fn new() -> anyhow::Result<Self> {
        Self::in_lab(Lab::new(1)?)
    }

    /// Uses a lab that may have more hosts.
    ///
    /// # Errors
    /// When there is no room for the logs.
    pub fn in_lab(lab: Lab) -> anyhow::Result<Self> {
        Ok(Self { running: BTreeMap::new(), lab, scratch: Scratch::new()?, lines: mpsc::channel() })
    }

    /// Returns a command with the variables `SECRET`, `ADDR` and `SEEDS`. Members are numbered by address.
    ///
    /// # Errors
    /// As [`Lab::command`].
    pub fn member(&self, program: impl AsRef<OsStr>, n: usize, seeds: usize) -> anyhow::Result<Command> {
        let mut command = self.lab.command(HOST, program)?;
        let seeds = Vec::from_iter((0..seeds).map(address)).join(",");
        command.envs([("SECRET", SECRET), ("ADDR", &address(n)), ("SEEDS", &seeds)]);
        Ok(command)
    }

    /// Starts a process.
    ///
    /// # Errors
    /// When its program cannot be run.
    pub fn start(&mut self, name: &str, mut command: Command) -> anyhow::Result<()> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(self.scratch.log(&format!("{name}.log"))?);
        let mut process = self.lab.spawn(command)?;
        let output = BufReader::new(process.child().stdout.take().context("no standard output")?);
        let (lines, from) = (self.lines.0.clone(), name.to_owned());
        std::thread::spawn(move || {
            for text in output.lines().map_while(Result::ok) {
                // Nobody reads the last lines.
                let _ = lines.send(Line { name: from.clone(), text, at: Instant::now() });
            }
        });
        self.running.insert(name.to_owned(), process);
        Ok(())
    }

    /// Sends a signal to a process.
    ///
    /// # Errors
    /// When there is no such process.
    pub fn signal(&self, name: &str, signal: Signal) -> anyhow::Result<()> {
        self.running.get(name).with_context(|| format!("{name} does not run"))?.signal(signal)
    }

    /// Sends a signal to a process, and waits until it has ended.
    ///
    /// # Errors
    /// Unless it ends with 0 within a minute.
    pub fn stop(&mut self, name: &str, signal: Signal) -> anyhow::Result<()> {
        self.signal(name, signal)?;
        let status = self.running.remove(name).context("it runs")?.wait(Duration::from_secs(60))?;
        ensure!(status.success(), "{name} has ended with {status}:\n{}", self.warnings([name]));
        Ok(())
    }

    /// Returns the warnings and errors that these processes have logged. They tell whether a
    /// process was paused or declared down, and whether a lease has expired.
    pub fn warnings(&self, names: impl IntoIterator<Item = impl Display>) -> String {
        let logs: String = names.into_iter().map(|name| self.scratch.read(&format!("{name}.log"))).collect();
        // The error that `main` returns, and a panic, have no level.
        let warnings = logs.lines().filter(|line| !line.contains("INFO"));
        Vec::from_iter(warnings).join("\n")
    }

    /// Returns the next line of any process; none if there is none until `deadline`.
    #[must_use]
    pub fn next_line(&self, deadline: Instant) -> Option<Line> {
        self.lines.1.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    }

    /// Skips lines until one is wanted.
    ///
    /// # Errors
    /// After a minute.
    pub fn until_line(&self, what: &str, mut is_wanted: impl FnMut(&Line) -> bool) -> anyhow::Result<Line> {
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut lines = std::iter::from_fn(|| self.next_line(deadline)).take_while(|line| line.at < deadline);
        lines.find(|line| is_wanted(line)).with_context(|| format!("not within a minute: {what}"))
    }

    /// Returns how many packets the loopback interface has carried.
    ///
    /// # Errors
    /// When the kernel's table cannot be read.
    pub fn packets(&self) -> anyhow::Result<u64> {
        let table = self.lab.enter(HOST, || std::fs::read_to_string("/proc/thread-self/net/dev"))??;
        let row =
            table.lines().find_map(|row| row.trim_start().strip_prefix("lo:")).context("no loopback")?;
        Ok(row.split_whitespace().nth(1).context("no count of packets")?.parse()?)
    }
}

/// Returns the address of member `n`, on loopback.
#[must_use]
pub fn address(n: usize) -> String {
    format!("127.1.{}.{}:7946", n / 250, n % 250 + 1)
}
