//! Three clusters in one lab, as the sites of a federation.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use rustix::process::Signal;
use serde_json::{Map, Value, json};

use crate::lab::{INTERFACE, Lab, Process, Scratch, Who, host_ip, vip};
use crate::probe::wait_held;
use crate::until::until_ok;

/// The limit of every wait.
pub const LIMIT: Duration = Duration::from_secs(60);
/// The sites with their hosts. Site `n` has the virtual address number `n`.
pub const SITES: [(&str, &[usize]); 3] = [("a", &[0, 1, 2]), ("b", &[3, 4, 5]), ("c", &[6])];
/// The number of hosts in all sites.
pub const HOSTS: usize = 7;

/// The sites, each with running daemons. They belong to no federation yet.
pub struct Sites {
    lab: Lab,
    binary: PathBuf,
    scratch: Scratch,
    daemons: Vec<Option<Process>>,
}

impl Sites {
    /// Starts all daemons. All sites have `items` in their files, beside their own address, and these
    /// other systems, in which `SITE` stands for that address. Scripts come from this repository.
    ///
    /// # Errors
    /// When a lab cannot be built, or a site does not get its address.
    pub fn start(binary: &Path, items: &[Value], systems: &Value) -> anyhow::Result<Self> {
        let (lab, scratch) = (Lab::new(HOSTS)?, Scratch::new()?);
        scratch.write("federation.key", &"5a".repeat(32))?;
        let daemons = (0..HOSTS).map(|_| None).collect();
        let mut sites = Self { lab, binary: binary.to_owned(), scratch, daemons };
        for (at, (site, hosts)) in SITES.iter().enumerate() {
            let text = systems.to_string().replace("SITE", &vip(at).to_string());
            let mut systems: Map<String, Value> = serde_json::from_str(&text)?;
            let names: Vec<_> = ["ip".to_owned()].into_iter().chain(systems.keys().cloned()).collect();
            let server = |n: &usize| (server(*n), json!({ "ip": host_ip(Who::Host(*n)), "systems": names }));
            let data = [vec![format!("{}/24", vip(at)).into()], items.to_vec()].concat();
            systems.insert("ip".to_owned(), json!({ "data": data }));
            let config = json!({
                "key": format!("{at}7").repeat(32),
                "profile": "fast",
                "servers": hosts.iter().map(server).collect::<Map<_, _>>(),
                "cluster": {
                    "config": { "interface": INTERFACE },
                    "system": systems,
                },
                "scripts_dir": concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts"),
                "federation": { "site": site, "ip": vip(at), "key_file": "federation.key" },
            });
            sites.scratch.write(&format!("{site}.json"), &config.to_string())?;
        }
        for n in 0..HOSTS {
            sites.run(n)?;
        }
        for (at, (_, hosts)) in SITES.iter().enumerate() {
            sites.held(vip(at), |held| held.len() == 1)?;
            until_ok("somebody speaks for the site", LIMIT, || sites.status(hosts[0]).map(drop));
        }
        Ok(sites)
    }

    /// Lets sites `b` and `c` join site `a`.
    ///
    /// # Errors
    /// The error of the command.
    pub fn join(&self) -> Result<(), String> {
        for (at, (site, _)) in SITES.iter().enumerate().skip(1) {
            self.flip(1, &["dc", "add", &format!("{site},{},9610", vip(at))])?;
        }
        self.voted();
        Ok(())
    }

    /// Waits until all sites vote. A site that joins does so only when it has shown that it lives.
    ///
    /// # Panics
    /// If that takes too long.
    pub fn voted(&self) {
        until_ok("all sites vote", LIMIT, || {
            // A voice answers few questions a second.
            std::thread::sleep(Duration::from_secs(1));
            // Only the voice may be asked again and again.
            let voice = self.status(1)?["voice"].as_str().unwrap_or_default().to_owned();
            let voice = (0..HOSTS).find(|n| server(*n) == voice).ok_or("nobody speaks for site a")?;
            let said = self.flip(voice, &["status", "--global", "--json"])?;
            let status: Value = serde_json::from_str(&said).map_err(|error| error.to_string())?;
            let members = status["members"].as_array().ok_or("no members")?;
            let vote = members.iter().filter(|member| member["votes"] == true).count();
            if vote == SITES.len() { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Returns the lab.
    #[must_use]
    pub const fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Starts the daemon of a host.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn run(&mut self, n: usize) -> anyhow::Result<()> {
        let (site, _) = SITES.iter().find(|(_, hosts)| hosts.contains(&n)).context("no such host")?;
        let binary = self.binary.to_str().context("a path in UTF-8")?;
        let mut command = self.lab.command(Who::Host(n), binary)?;
        command.arg("--config").arg(self.scratch.path().join(format!("{site}.json")));
        command.args(["--id", &server(n)]).arg("--state-dir").arg(self.scratch.path());
        command.stderr(self.scratch.log(&format!("{}.log", server(n)))?);
        self.daemons[n] = Some(self.lab.spawn(command)?);
        Ok(())
    }

    /// Stops the daemon of a host in order, and starts another program in its place. All commands and
    /// later starts use that program too.
    ///
    /// # Errors
    /// When the daemon does not end, or the program cannot be started.
    pub fn restart_with(&mut self, n: usize, binary: &Path) -> anyhow::Result<()> {
        let mut daemon = self.daemons[n].take().context("the daemon does not run")?;
        daemon.signal(Signal::TERM)?;
        daemon.wait(LIMIT)?;

        binary.clone_into(&mut self.binary);
        self.run(n)
    }

    /// Returns the path of a file in the state dir of a host.
    #[must_use]
    pub fn state_file(&self, n: usize, name: &str) -> PathBuf {
        self.scratch.path().join(server(n)).join(name)
    }

    /// Kills the daemon of a host.
    pub fn kill(&mut self, n: usize) {
        self.daemons[n] = None;
    }

    /// Waits until the right hosts have an address, and returns them.
    ///
    /// # Errors
    /// When they do not get it in time.
    pub fn held(
        &self,
        address: IpAddr,
        is_right: impl Fn(&BTreeSet<usize>) -> bool,
    ) -> anyhow::Result<BTreeSet<usize>> {
        let held = wait_held(&self.lab, address, LIMIT, is_right);
        held.map_err(|error| anyhow::anyhow!("{error}\n{}", self.logs()))
    }

    /// Runs a command on a host. Returns what it printed, or its error.
    ///
    /// # Errors
    /// The text that the command wrote to standard error.
    pub fn flip(&self, n: usize, words: &[&str]) -> Result<String, String> {
        let done = self.command(n, words).and_then(|mut command| Ok(command.output()?));
        let done = done.map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    }

    /// Begins a command on a host. It ends with the process that this returns.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn begin(&self, n: usize, words: &[&str]) -> anyhow::Result<Process> {
        self.lab.spawn(self.command(n, words)?)
    }

    fn command(&self, n: usize, words: &[&str]) -> anyhow::Result<Command> {
        let mut command = self.lab.command(Who::Host(n), self.binary.to_str().context("a path")?)?;
        command.args(words).args(["--id", &server(n)]).arg("--state-dir").arg(self.scratch.path());
        Ok(command)
    }

    /// Returns the sites as a host sees them.
    ///
    /// # Errors
    /// The error of the command.
    pub fn status(&self, n: usize) -> Result<Value, String> {
        serde_json::from_str(&self.flip(n, &["dc", "status", "--json"])?).map_err(|error| error.to_string())
    }

    /// Returns the last lines of all daemons.
    #[must_use]
    pub fn logs(&self) -> String {
        let tail = |n| format!("{}:\n{}", server(n), self.scratch.tail(&format!("{}.log", server(n))));
        (0..HOSTS).map(tail).collect::<Vec<_>>().join("\n")
    }
}

/// Returns the id of the server on a host.
#[must_use]
pub fn server(n: usize) -> String {
    format!("h{n}")
}
