//! The members of one cluster, and whom each of them sees.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::Signal;

use crate::processes::{Line, Processes, address};

const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(150);
/// 32 bytes in Base64.
const SERF_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// The programs that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Peer {
    /// `flip-member`, beside this program.
    Flip,
    /// `serf agent`, from the path.
    Serf,
    /// The same with `-profile local`, its fastest.
    SerfTuned,
    /// `chitchat-member`, beside this program. It cannot leave, so SIGINT kills it.
    Chitchat,
    /// The same with a `gossip_interval` of 100 ms.
    ChitchatTuned,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

pub(super) struct Fleet {
    pub(super) processes: Processes,
    /// The lines that are not about members.
    pub(super) other_lines: Vec<Line>,
    peer: Peer,
    seeds: usize,
    variables: Vec<(&'static str, String)>,
    /// The name of each live member, by address.
    names: BTreeMap<usize, String>,
    views: BTreeMap<String, BTreeSet<String>>,
    /// The live members that another has declared down.
    false_verdicts: BTreeSet<String>,
    starts: usize,
}

impl Fleet {
    pub(super) fn new(peer: Peer, seeds: usize, variables: &[(&'static str, &str)]) -> anyhow::Result<Self> {
        Ok(Self {
            processes: Processes::new()?,
            other_lines: Vec::new(),
            peer,
            seeds,
            variables: variables.iter().map(|(name, value)| (*name, (*value).to_owned())).collect(),
            names: BTreeMap::new(),
            views: BTreeMap::new(),
            false_verdicts: BTreeSet::new(),
            starts: 0,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    pub(super) fn name(&self, n: usize) -> String {
        self.names[&n].clone()
    }

    pub(super) fn false_verdicts(&self) -> usize {
        self.false_verdicts.len()
    }

    /// Starts a member with a new name at address `n`.
    pub(super) fn start(&mut self, n: usize) -> anyhow::Result<()> {
        self.starts += 1;
        let (name, here) = (format!("n{}", self.starts), std::env::current_exe()?);
        let program = match self.peer {
            Peer::Flip => here.with_file_name("flip-member"),
            Peer::Serf | Peer::SerfTuned => "serf".into(),
            Peer::Chitchat | Peer::ChitchatTuned => here.with_file_name("chitchat-member"),
        };

        let mut command = self.processes.member(program, n, self.seeds)?;
        command.env("ID", &name).envs(self.variables.iter().cloned());
        command.env("GOSSIP_INTERVAL_MS", if self.peer == Peer::ChitchatTuned { "100" } else { "1000" });
        if matches!(self.peer, Peer::Serf | Peer::SerfTuned) {
            command.args(["agent", "-node", &name, "-bind", &address(n), "-encrypt", SERF_KEY]);
            command.args(["-rpc-addr", &address(n).replace(":7946", ":7373")]);
            command.args(["-retry-join", &address(0), "-retry-interval", "1s"]);
            command.args(["-profile", if self.peer == Peer::SerfTuned { "local" } else { "lan" }]);
        }

        self.views.insert(name.clone(), BTreeSet::new());
        self.processes.start(&name, command)?;
        self.names.insert(n, name);
        Ok(())
    }

    /// Sends a signal to a member, which then no longer counts as live.
    pub(super) fn remove(&mut self, n: usize, signal: Signal) -> anyhow::Result<()> {
        let name = self.names.remove(&n).context("no such member")?;
        self.views.remove(&name);
        self.processes.signal(&name, signal)
    }

    pub(super) fn remove_newest(&mut self, signal: Signal) -> anyhow::Result<usize> {
        let newest = *self.names.keys().last().context("no member")?;
        self.remove(newest, signal).map(|()| newest)
    }

    /// Waits until all live members see exactly each other. Returns the seconds since `start`.
    pub(super) fn until_agreed(&mut self, start: Instant) -> anyhow::Result<f64> {
        let mut last = start;
        let count = self.views.len();
        while self.views.values().any(|view| view.len() != count)
            || !self.views.values().all(|view| view.iter().eq(self.views.keys()))
        {
            let line = self.processes.next_line(start + AGREEMENT_TIMEOUT);
            let line = line.with_context(|| format!("no agreement within {AGREEMENT_TIMEOUT:?}"))?;
            last = line.at;
            self.read(line);
        }
        Ok(last.duration_since(start).as_secs_f64())
    }

    /// Reads the members' lines for this long.
    pub(super) fn watch(&mut self, period: Duration) {
        let deadline = Instant::now() + period;
        while let Some(line) = self.processes.next_line(deadline) {
            self.read(line);
        }
    }

    fn read(&mut self, line: Line) {
        let event = line.text.split_once("serf: EventMember").map_or(&*line.text, |(_, event)| event);
        let (member, is_up, has_died) = match event.split(' ').collect::<Vec<_>>()[..] {
            [member, "joined"] | ["Join:", member, _] => (member, true, false),
            [member, "left"] | ["Leave:", member, _] => (member, false, false),
            [member, "died"] | ["Failed:", member, _] => (member, false, true),
            _ => return self.other_lines.push(line),
        };
        let is_live = self.views.contains_key(member);
        let Some(view) = self.views.get_mut(&line.name) else { return };
        let _ = if is_up { view.insert(member.to_owned()) } else { view.remove(member) };
        if has_died && is_live {
            self.false_verdicts.insert(member.to_owned());
        }
    }
}
