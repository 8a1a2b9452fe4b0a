//! An admin edits config files, rolls them out, types commands and restores
//! backups, with crashes and cuts in between. Whenever the cluster is at rest, all servers must run
//! what was asked for.
//!
//! In half of the seeds, one template goes to all servers, as with Ansible. In the others, the
//! admin edits the file of whichever server is at hand, and never copies it. At the end, the admin
//! makes `typos`.

mod document;
mod judge;
mod loads;
mod split;
mod steps;
mod typos;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;

use self::document::{Document, Key, address};
use self::judge::{Judge, Mismatch, WriteId};
use self::loads::{FileWrite, Load};
use self::split::SplitEdits;
use super::fleet::files::name_of;
use super::fleet::{Exit, Fleet, Mode, Observation};
use crate::base::event::Event;
use crate::catalog::FileLayer;
use crate::interface::{CommandFailure, StopReason};
use crate::io::HookAction;

const STEPS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a cluster may take to be healthy. A server that has crashed several times is in
/// hold-down.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(330);

/// How a seed ended.
#[derive(Clone, Debug, Default)]
pub struct FileEditOutcome {
    /// How often the config was compared with what was asked for.
    pub comparisons: usize,
    /// How often flip refused an earlier file of the template, and the admin had to use
    /// `--replace`.
    pub refusals: usize,
    /// The first failure, if there was one.
    pub failure: Option<String>,
    /// One line for each notable event, if a timeline was asked for.
    pub timeline: Vec<String>,
}

/// The typos of a seed, and the changes that it has lost by an exception.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct TypoCount {
    /// How many the admin has made.
    pub made: usize,
    /// How many reloads and commands with one were refused.
    pub refused: usize,
    /// How many changes were lost because both halves of a split pair had changed the key (P9).
    pub lost_in_split: usize,
}

/// Plays the admin of a seed, up to the first failure.
#[must_use]
pub fn run_file_edits(seed: u64, with_timeline: bool) -> FileEditOutcome {
    run_file_edits_counting_typos(seed, with_timeline).0
}

/// Like [`run_file_edits`], and also counts the typos.
#[must_use]
pub fn run_file_edits_counting_typos(seed: u64, with_timeline: bool) -> (FileEditOutcome, TypoCount) {
    let mut admin = Admin::new(seed, with_timeline);
    admin.rest();
    for _ in 0..STEPS {
        if !admin.fleet.has_failed() {
            admin.take_step();
        }
    }
    admin.rest();
    admin.make_typos();

    let failure = admin.fleet.failure();
    let timeline = admin.fleet.timeline.unwrap_or_default();
    (FileEditOutcome { failure, timeline, ..admin.outcome }, admin.typos)
}

struct Admin {
    fleet: Fleet,
    judge: Judge,
    split_edits: SplitEdits,
    outcome: FileEditOutcome,
    typos: TypoCount,
    is_pair: bool,
    /// The machines that belong to the cluster, with the file on each.
    files: BTreeMap<usize, Document>,
    /// The file that each has loaded last, as far as that is certain.
    loaded: BTreeMap<usize, Document>,
    /// The files that were merged since the last rest, just before a power cut. Their servers have
    /// no record of that, and merge them again.
    forgotten_loads: BTreeMap<usize, FileLayer>,
    /// None if the admin edits each file by hand.
    template: Option<Document>,
    /// The changes of files since the last rest.
    file_writes: Vec<FileWrite>,
    /// All files that were ever written.
    history: BTreeSet<Document>,
    /// The files that are known to have been loaded, which a backup may have.
    backups: Vec<Document>,
    /// The keys that some file has had, and lost again.
    removed_keys: BTreeSet<Key>,
    /// The keys that some command has set.
    commanded_keys: BTreeSet<Key>,
    /// The reloads and starts that have not ended, by machine.
    loads: BTreeMap<usize, Load>,
    /// The commands that have no answer yet, by request.
    commands: BTreeMap<u64, WriteId>,
    /// The requests of `typos`, each with its answer once that has come.
    answers: BTreeMap<u64, Option<Result<String, CommandFailure>>>,
    /// True if, since the last rest, a file may have come after a later one, or was an earlier one
    /// again.
    may_refuse_template: bool,
    needs_replace: bool,
    /// True from a crash or a cut until the next rest.
    has_fault: bool,
    /// The number of hooks that have brought an item up or down.
    moves: usize,
    /// The source of values and request ids.
    counter: u64,
}

impl Admin {
    fn new(seed: u64, with_timeline: bool) -> Self {
        let mut fleet = Fleet::new(seed, with_timeline);
        let server_count = [2, 3, 3, 3, 4, 5][fleet.rng.random_range(0..6)];
        let first = Document((0..server_count).map(|at| (Key::Server(at), 0)).collect());

        let mut admin = Self {
            template: fleet.rng.random::<bool>().then(|| first.clone()),
            fleet,
            judge: Judge::default(),
            split_edits: SplitEdits::default(),
            outcome: FileEditOutcome::default(),
            typos: TypoCount::default(),
            is_pair: server_count == 2,
            files: BTreeMap::new(),
            loaded: BTreeMap::new(),
            forgotten_loads: BTreeMap::new(),
            file_writes: Vec::new(),
            history: BTreeSet::from([first.clone()]),
            backups: vec![first.clone()],
            removed_keys: BTreeSet::new(),
            commanded_keys: BTreeSet::new(),
            loads: BTreeMap::new(),
            commands: BTreeMap::new(),
            answers: BTreeMap::new(),
            may_refuse_template: false,
            needs_replace: false,
            has_fault: false,
            moves: 0,
            counter: 0,
        };
        admin.judge.reset(first.clone());
        for at in 0..server_count {
            admin.fleet.add_machine(name_of(at), address(at, 0), String::new());
            admin.put_file(at, first.clone());
        }
        admin
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn fail(&mut self, why: String) {
        self.fleet.fail("files", why);
    }

    fn run(&mut self, time: Duration) {
        self.pass_time(time);
        self.poll_starts();
    }

    /// Returns whether the condition has come true in time.
    fn run_until(&mut self, timeout: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.fleet.now + timeout;
        self.run(Duration::ZERO);
        while !is_done(self) && self.fleet.now < end {
            self.run(POLL_INTERVAL);
        }
        is_done(self)
    }

    /// Ends all faults, completes the rollout, and compares the cluster with what was asked for.
    fn rest(&mut self) {
        if self.fleet.has_failed() {
            return;
        }

        self.fleet.note(None, || "== rest".into());
        self.fleet.heal_network();
        for at in self.files.keys().copied().collect::<Vec<_>>() {
            if !self.fleet.machines[at].has_process() {
                self.boot(at);
            }
        }
        self.await_health();
        self.has_fault = false;

        self.complete_loads();
        self.await_health();
        let running = self.running_config();
        for Mismatch { key, allowed } in self.judge.mismatches(&running) {
            let value = running.get(key);
            if self.split_edits.may_have_won(key, value) {
                self.typos.lost_in_split += 1;
            } else {
                self.fail(format!("{key:?} is {value:?}, but the admin has asked for {allowed:?}"));
            }
        }
        self.split_edits.reset(&running);
        self.judge.reset(running);

        self.outcome.comparisons += 1;
        self.file_writes.clear();
        self.commands.clear();
        self.forgotten_loads.clear();
        self.may_refuse_template = false;
    }

    fn await_health(&mut self) {
        // Each server has at most one start that asks for a reload.
        for _ in 0..=self.files.len() {
            let needs_admin = |admin: &Self| admin.problem().is_none() || admin.contested_start().is_some();
            self.run_until(RECOVERY_TIMEOUT, needs_admin);

            let Some(at) = self.contested_start() else { break };
            self.settle_contested_start(at);
        }

        if let Some(problem) = self.problem() {
            self.fail(problem);
        }
    }

    /// Returns why the cluster is not at rest.
    fn problem(&self) -> Option<String> {
        if !self.has_one_catalog() {
            return Some("some servers do not run, or have another catalog".into());
        }

        self.files.keys().find_map(|at| {
            let machine = &self.fleet.machines[*at];
            let (node, now) = (machine.node.as_ref()?, machine.clock.local(self.fleet.now));
            if node.parts.replica.has_pending_file() {
                return Some(format!("{} has not merged its file", machine.name));
            }
            Some(format!("{} says: {}", machine.name, node.status(now).problem_summary()?))
        })
    }

    fn has_one_catalog(&self) -> bool {
        let digest = |at: &usize| {
            let digest = self.fleet.machines[*at].node.as_ref()?.catalog()?.digest();
            digest.complete.then_some((digest.file, digest.records))
        };
        let digests: BTreeSet<_> = self.files.keys().map(digest).collect();
        digests.len() == 1 && !digests.contains(&None)
    }

    fn running_config(&self) -> Document {
        let mut catalogs =
            self.files.keys().filter_map(|at| self.fleet.machines[*at].node.as_ref()?.catalog());
        catalogs.next().map(Document::of_catalog).unwrap_or_default()
    }
}

impl Mode for Admin {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    fn observe(&mut self, at: usize, observation: Observation) {
        match observation {
            Observation::Response { request, result } if self.answers.contains_key(&request) => {
                self.answers.insert(request, Some(result));
            }
            Observation::Response { request, result } => match self.commands.remove(&request) {
                Some(write) if result.is_ok() => self.judge.confirm(write),
                Some(_) => {}
                None => self.on_reload_answer(at, request, result),
            },
            Observation::Event(Event::Reloaded { result }) => {
                self.fleet.note(Some(at), || format!("merges its file: {result:?}"));
                if result.is_err() {
                    self.on_start_refusal(at);
                }
            }
            Observation::Event(Event::ConfigChanged { .. }) if self.is_pair => self.note_config_of_pair(at),
            Observation::Hook(hook) if matches!(hook.action, HookAction::Alive | HookAction::Down) => {
                self.moves += 1;
            }
            Observation::Exited(Exit::Stopped(StopReason::Left)) => {}
            Observation::Exited(exit) if self.files.contains_key(&at) => {
                self.fail(format!("{} has ended by itself: {exit:?}", name_of(at)));
            }
            _ => {}
        }
    }
}
