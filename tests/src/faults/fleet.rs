//! The servers of a run: their files, and their daemons and jobs, which are restarted as a service
//! manager would do it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::Signal;
use serde_json::{Map, Value, json};

use super::checkers::{Checker, Violation};
use super::history::History;
use crate::lab::{INTERFACE, Lab, Process, Scratch, Who, host_ip, vip};
use crate::local::KEY;

/// The system whose items the operator adds and removes.
pub(super) const NOTES: &str = "notes";
/// The file to which the job appends its server and the number of its start, 20 times a second.
pub(super) const JOB_LOG: &str = "job.log";
const JOB: &str = r#"while echo "$1" >> "$2"; do sleep 0.05; done"#;
const SYSTEMS: [&str; 3] = ["ip", "run", NOTES];
/// The shortest lease that `flip run` allows, so that many faults outlast one.
const LEASE_MS: u64 = 3000;
/// The pause before a process that has ended by itself is started again.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// Returns the `drop` addresses.
pub(super) fn addresses() -> [IpAddr; 2] {
    [vip(0), vip(1)]
}

/// Where a server stands in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It has begun to join since the cluster last converged.
    Newcomer,
    Member,
    /// A member that has lost its disk since then.
    Blank,
    /// The operator removes it. Once its daemon has ended, it is not started again.
    Leaver,
}

pub(super) struct Server {
    pub(super) name: String,
    pub(super) role: Role,
    /// Whether its config file lists servers, so that it could found a cluster.
    pub(super) has_full_file: bool,
    /// The host through which it joins.
    contact: Option<usize>,
    daemon: Option<Process>,
    /// Whether the daemon has got SIGTERM.
    is_stopping: bool,
    /// When the daemon is started, or continued after SIGSTOP.
    resume_at: Option<Instant>,
    job: Option<Process>,
    job_at: Instant,
}

impl Server {
    /// Returns whether its daemon is neither down, nor stopped, nor stopping.
    pub(super) const fn is_running(&self) -> bool {
        self.daemon.is_some() && self.resume_at.is_none() && !self.is_stopping
    }
}

pub(super) struct Fleet {
    /// By host.
    pub(super) servers: BTreeMap<usize, Server>,
    pub(super) history: History,
    pub(super) lab: Lab,
    pub(super) scratch: Scratch,
    flip: PathBuf,
    /// No name is used twice.
    names: usize,
    job_starts: usize,
}

impl Fleet {
    /// Builds a lab whose first hosts are the founders. [`Fleet::supervise`] starts them.
    pub(super) fn new(flip: &Path, hosts: usize, founders: usize) -> anyhow::Result<Self> {
        let mut fleet = Self {
            flip: flip.canonicalize().with_context(|| format!("no flip binary at {}", flip.display()))?,
            servers: BTreeMap::new(),
            history: History::default(),
            lab: Lab::new(hosts)?,
            scratch: Scratch::new()?,
            names: 0,
            job_starts: 0,
        };
        for host in 0..founders {
            fleet.insert(host, None);
        }
        fleet.servers.values_mut().for_each(|server| server.role = Role::Member);
        (0..founders).try_for_each(|host| fleet.write_full_file(host, 1))?;
        Ok(fleet)
    }

    fn insert(&mut self, host: usize, contact: Option<usize>) {
        self.names += 1;
        let server = Server {
            name: format!("s{}", self.names),
            role: Role::Newcomer,
            has_full_file: false,
            contact,
            daemon: None,
            is_stopping: false,
            resume_at: Some(Instant::now()),
            job: None,
            job_at: Instant::now(),
        };
        self.servers.insert(host, server);
    }

    pub(super) fn name(&self, host: usize) -> String {
        self.servers.get(&host).map_or_else(|| format!("host {host}"), |server| server.name.clone())
    }

    pub(super) fn server(&mut self, host: usize) -> anyhow::Result<&mut Server> {
        self.servers.get_mut(&host).with_context(|| format!("host {host} has no server"))
    }

    /// Returns the hosts of the servers that `wanted` accepts.
    pub(super) fn hosts(&self, wanted: impl Fn(&Server) -> bool) -> Vec<usize> {
        self.servers.iter().filter(|(_, server)| wanted(server)).map(|(host, _)| *host).collect()
    }

    /// Returns the hosts of the servers that are to stay in the cluster.
    pub(super) fn staying(&self) -> Vec<usize> {
        self.hosts(|server| server.role != Role::Leaver)
    }

    pub(super) fn free_host(&self) -> Option<usize> {
        (0..self.lab.hosts()).find(|host| !self.servers.contains_key(host))
    }

    fn state_dir(&self, host: usize) -> PathBuf {
        self.scratch.path().join(self.name(host))
    }

    pub(super) fn socket(&self, host: usize) -> PathBuf {
        self.state_dir(host).join("flip.sock")
    }

    /// Gives a server a config file that lists all servers but the newcomers.
    pub(super) fn write_full_file(&mut self, host: usize, version: u64) -> anyhow::Result<()> {
        let listed = self.servers.iter().filter(|(_, server)| server.role != Role::Newcomer);
        let servers: Map<String, Value> = listed
            .map(|(at, server)| {
                (server.name.clone(), json!({ "ip": host_ip(Who::Host(*at)), "systems": SYSTEMS }))
            })
            .collect();
        let config = json!({
            "version": version, "key": KEY, "profile": "balanced", "lease": LEASE_MS, "mature": 500,
            "servers": servers,
            "cluster": { "system": {
                "ip": { "isolated": "drop", "config": { "interface": INTERFACE }, "data": addresses() },
                "run": { "data": ["job"] },
                NOTES: { "alive": "memory_up", "down": "memory_down", "data": [] },
            }},
        });
        self.server(host)?.has_full_file = true;
        self.write_file(host, &config)
    }

    fn write_join_file(&self, host: usize, votes: bool) -> anyhow::Result<()> {
        let mut config = json!({ "id": self.name(host), "key": KEY, "bind": host_ip(Who::Host(host)), "systems": SYSTEMS });
        if votes {
            config["votes"] = true.into();
        }
        self.write_file(host, &config)
    }

    fn write_file(&self, host: usize, config: &Value) -> anyhow::Result<()> {
        // A daemon may be reading the file.
        let written = self.scratch.write("new.json", &config.to_string())?;
        Ok(fs::rename(written, self.state_dir(host).with_extension("json"))?)
    }

    /// Starts a server with a new name and an empty state dir on a free host.
    pub(super) fn join(&mut self, host: usize, contact: usize, votes: bool) -> anyhow::Result<()> {
        self.insert(host, Some(contact));
        let (name, contact) = (self.name(host), self.name(contact));
        self.history.record(format!("{name} joins on host {host} through {contact}, votes: {votes}"));
        self.write_join_file(host, votes)
    }

    /// Kills a daemon, and starts it again after `downtime`. Its `flip run` goes on.
    pub(super) fn kill(&mut self, host: usize, downtime: Duration) -> anyhow::Result<()> {
        self.history.record(format!("kill -9 {}, down for {downtime:?}", self.name(host)));
        let server = self.server(host)?;
        (server.daemon, server.is_stopping) = (None, false);
        server.resume_at = Some(Instant::now() + downtime);
        Ok(())
    }

    /// Sends SIGTERM to a daemon, and starts it again when it has ended.
    pub(super) fn restart(&mut self, host: usize) -> anyhow::Result<()> {
        self.history.record(format!("restart {}", self.name(host)));
        let server = self.server(host)?;
        server.is_stopping = true;
        server.daemon.iter().try_for_each(|daemon| daemon.signal(Signal::TERM))
    }

    /// Stops a daemon for some time.
    pub(super) fn suspend(&mut self, host: usize, time: Duration) -> anyhow::Result<()> {
        self.history.record(format!("SIGSTOP {} for {time:?}", self.name(host)));
        let server = self.server(host)?;
        server.resume_at = Some(Instant::now() + time);
        server.daemon.iter().try_for_each(|daemon| daemon.signal(Signal::STOP))
    }

    /// Kills all processes of a server, and starts it after `downtime` with an empty state dir.
    pub(super) fn lose_disk(
        &mut self,
        host: usize,
        contact: usize,
        downtime: Duration,
    ) -> anyhow::Result<()> {
        self.kill(host, downtime)?;
        self.history.record(format!("{} loses its disk", self.name(host)));
        let server = self.server(host)?;
        (server.job, server.role) = (None, Role::Blank);
        if !server.has_full_file {
            server.contact = Some(contact);
            self.write_join_file(host, false)?;
        }
        Ok(fs::remove_dir_all(self.state_dir(host))?)
    }

    /// Kills all processes of a server for good, which frees its host.
    pub(super) fn destroy(&mut self, host: usize) {
        self.history.record(format!("{} is gone for good", self.name(host)));
        self.servers.remove(&host);
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) -> anyhow::Result<()> {
        self.history.record("== heal");
        self.lab.heal()?;
        let members = self.hosts(|server| server.role == Role::Member);
        let has_lost_contact = |server: &Server| server.contact.is_some_and(|host| !members.contains(&host));
        for host in self.hosts(has_lost_contact) {
            self.server(host)?.contact = members.first().copied();
            self.kill(host, Duration::ZERO)?;
        }
        for server in self.servers.values_mut() {
            server.resume_at = server.resume_at.map(|_| Instant::now());
        }
        Ok(())
    }

    /// Records that the cluster has converged: leavers are switched off, and all others are members.
    pub(super) fn confirm_members(&mut self) {
        self.servers.retain(|_, server| server.role != Role::Leaver);
        for server in self.servers.values_mut() {
            // With a contact, it would join again after its removal.
            (server.role, server.contact) = (Role::Member, None);
        }
    }

    /// Starts and continues the processes that are due. Returns the daemons that have ended unasked.
    pub(super) fn supervise(&mut self) -> anyhow::Result<Vec<Violation>> {
        let mut crashes = Vec::new();
        for host in self.hosts(|_| true) {
            crashes.extend(self.reap_daemon(host)?);
            let (now, server) = (Instant::now(), self.server(host)?);
            if server.resume_at.take_if(|at| *at <= now).is_some() {
                match &server.daemon {
                    Some(daemon) => daemon.signal(Signal::CONT)?,
                    None => self.start_daemon(host)?,
                }
            }
            let server = self.server(host)?;
            if server.job.take_if(|job| !job.running()).is_some() {
                server.job_at = now + RESTART_DELAY;
            }
            if server.job.is_none() && server.is_running() && server.job_at <= now {
                self.start_job(host)?;
            }
        }
        Ok(crashes)
    }

    fn reap_daemon(&mut self, host: usize) -> anyhow::Result<Option<Violation>> {
        let server = self.server(host)?;
        let Some(mut daemon) = server.daemon.take_if(|daemon| !daemon.running()) else { return Ok(None) };
        let (status, was_asked) = (daemon.wait(Duration::ZERO)?, std::mem::take(&mut server.is_stopping));
        server.resume_at = (was_asked || server.role != Role::Leaver).then(|| Instant::now() + RESTART_DELAY);
        let is_expected = match status.code() {
            // A join may be refused during a fault.
            Some(0 | 1) => was_asked || server.role == Role::Leaver || server.contact.is_some(),
            Some(_) => false,
            // SIGTERM may come before the daemon handles it.
            None => {
                was_asked && std::os::unix::process::ExitStatusExt::signal(&status) == Some(libc::SIGTERM)
            }
        };
        let event = format!("the daemon of {} ended ({status})", server.name);
        self.history.record(&event);
        Ok((!is_expected).then(|| Checker::Crash.violation(event)))
    }

    fn start_daemon(&mut self, host: usize) -> anyhow::Result<()> {
        let (name, state_dir) = (self.name(host), self.state_dir(host));
        fs::create_dir_all(&state_dir)?;
        let mut command = self.command(host, ["--id", &name])?;
        command.arg("--config").arg(state_dir.with_extension("json")).arg("--state-dir").arg(state_dir);
        if let Some(contact) = self.server(host)?.contact {
            command.args(["--join", &host_ip(Who::Host(contact)).to_string()]);
        }
        self.history.record(format!("start {name}"));
        let daemon = self.spawn(command, &format!("{name}.log"))?;
        self.server(host)?.daemon = Some(daemon);
        Ok(())
    }

    fn start_job(&mut self, host: usize) -> anyhow::Result<()> {
        self.job_starts += 1;
        let (name, mut command) = (self.name(host), self.command(host, ["run", "job"])?);
        command.args(["--", "sh", "-c", JOB, "job", &format!("{name} {}", self.job_starts)]);
        command.arg(self.scratch.path().join(JOB_LOG));
        let job = self.spawn(command, &format!("{name}.run.log"))?;
        self.server(host)?.job = Some(job);
        Ok(())
    }

    /// Returns a command of flip on a host, with the socket of its server.
    pub(super) fn command(
        &self,
        host: usize,
        words: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> anyhow::Result<Command> {
        let mut command = self.lab.command(Who::Host(host), &self.flip)?;
        command.args(words).arg("--socket").arg(self.socket(host)).stdin(Stdio::null());
        Ok(command)
    }

    fn spawn(&self, mut command: Command, log: &str) -> anyhow::Result<Process> {
        let log = self.scratch.log(log)?;
        command.stdout(log.try_clone()?).stderr(log);
        self.lab.spawn(command)
    }

    /// Returns the logs of all daemons that ever ran, by name.
    pub(super) fn logs(&self) -> impl Iterator<Item = (String, String)> {
        (1..=self.names).map(|n| (format!("s{n}"), self.scratch.read(&format!("s{n}.log"))))
    }

    /// Ends all processes, and returns the folder with their files, which is not removed.
    pub(super) fn keep_files(self) -> PathBuf {
        std::mem::ManuallyDrop::new(self.scratch).path().to_owned()
    }
}
