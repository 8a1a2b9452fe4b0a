//! The admin makes typos that only a host can notice: the addresses get an interface that some or
//! all hosts lack, or on which `alive` fails although an inspection finds nothing.
//!
//! The judge knows which interface works where, and demands the following:
//!
//! - No edit that was answered with success leaves an item unserved that was served before.
//! - A dry run fails exactly if the edit is refused.
//! - A refused edit runs no hook, and no host that is up could have served its items.
//! - An address without a lease survives any interface that is missing, even if the admin insists.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use super::Admin;
use super::document::{KEPT_ADDRESS, LEASED_ADDRESS};
use super::loads::ANSWER_TIMEOUT;
use crate::interface::{ChangeMode, ChangeOptions, CommandFailure, FailureKind, Input};
use crate::io::Command;
use crate::sim::fleet::files::name_of;

const ROUNDS: usize = 3;
/// How long items may need to reach a server on which they work, after a change has succeeded.
const SETTLE_TIME: Duration = Duration::from_secs(20);

const GOOD: &str = "eth0";
/// Some hosts lack it.
const RARE: &str = "eth1";
/// All hosts lack it.
const MISSING: &str = "eth2";
/// All hosts have it, but on most of them `alive` fails.
const BROKEN: &str = "eth3";

/// The way by which a change comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Command,
    /// Each server gets a command of its own at the same moment, for its own interface.
    Race,
    Reload,
    Start,
}

#[derive(Clone, Copy, Debug)]
struct Typo {
    at: usize,
    way: Way,
    interface: &'static str,
    insists: bool,
}

impl Admin {
    /// Makes some typos in a cluster at rest, and corrects each.
    pub(super) fn make_typos(&mut self) {
        for at in self.files.keys().copied() {
            let is_rare_missing: bool = self.fleet.rng.random();
            let is_broken = self.fleet.rng.random_bool(0.8);

            let services = &mut self.fleet.machines[at].services;
            services.missing_interfaces.extend([MISSING].into_iter().chain(is_rare_missing.then_some(RARE)));
            services.broken_interfaces.extend(is_broken.then_some(BROKEN));
        }

        for _ in 0..ROUNDS {
            if !self.fleet.has_failed() {
                self.play_typo();
            }
        }
    }

    fn play_typo(&mut self) {
        // A silent server may be the only one on which the interface works.
        let absent = (self.files.len() > 2 && self.fleet.rng.random_bool(0.3)).then(|| self.any_server());
        if let Some(absent) = absent {
            self.stop(absent);
            self.run(SETTLE_TIME);
        }

        let typo = self.draw_typo();
        self.fleet.note(Some(typo.at), || format!("== {typo:?}"));
        let good_file = self.fleet.machines[typo.at].file.clone();
        if !self.are_served(&[KEPT_ADDRESS, LEASED_ADDRESS]) {
            return self.fail("an address is not served before a typo".into());
        }

        let has_succeeded = match typo.way {
            Way::Command | Way::Reload => self.try_and_make(typo),
            Way::Race => self.race(typo),
            Way::Start => self.start_with(typo),
        };
        self.typos.made += 1;
        self.judge_service(typo, has_succeeded);

        self.correct(typo, &good_file);
        if let Some(absent) = absent {
            self.fleet.start(absent);
        }
        self.await_health();
        // The correction is answered before its hooks have run, and they are not the next typo's.
        self.run(Duration::from_secs(1));
    }

    fn draw_typo(&mut self) -> Typo {
        let running: Vec<_> =
            self.files.keys().copied().filter(|at| self.fleet.machines[*at].node.is_some()).collect();
        let rng = &mut self.fleet.rng;
        let at = *running.choose(rng).expect("some server runs");
        let mut way = *[Way::Command, Way::Race, Way::Reload, Way::Start].choose(rng).expect("some way");
        let interface = *[RARE, RARE, MISSING, BROKEN].choose(rng).expect("some interface");

        // Nobody waits for the answer to a start. And a second server must not stop.
        if way == Way::Start && (interface == BROKEN || running.len() < self.files.len()) {
            way = Way::Reload;
        }
        Typo { at, way, interface, insists: way != Way::Start && rng.random_bool(0.2) }
    }

    /// Makes a change after a dry run of it. Returns whether it has succeeded.
    fn try_and_make(&mut self, typo: Typo) -> bool {
        let command = match typo.way {
            Way::Reload => self.edit_interface_in_file(typo.at, typo.interface),
            _ => edit(
                json!({"change_system": {"name": "ip", "change": {"config": {"interface": typo.interface}}}}),
            ),
        };

        let moves = self.moves;
        let preview = self.change(typo.at, command.clone(), ChangeMode::DryRun, typo.insists);
        let preview = self.answer_to(preview);
        let request = self.change(typo.at, command, ChangeMode::ApplyAndVerify, typo.insists);
        let result = self.answer_to(request);

        let is_refused = result.as_ref().is_err_and(|failure| failure.kind == FailureKind::Refused);
        if preview.is_err() != is_refused {
            self.fail(format!("the dry run says {preview:?}, but the change {result:?}"));
        }
        if is_refused {
            self.typos.refused += 1;
            self.run(Duration::from_secs(1));
            self.judge_refusal(typo, moves);
        }
        result.is_ok()
    }

    /// Each change alone may leave a server that works.
    fn race(&mut self, typo: Typo) -> bool {
        let mut requests = Vec::new();
        for at in self.fleet.running() {
            let change = json!({"id": name_of(at), "change": {"config": {"interface": typo.interface}}});
            let command = edit(json!({ "change_server": change }));
            requests.push(self.change(at, command, ChangeMode::ApplyAndVerify, typo.insists));
        }

        let results: Vec<_> = requests.into_iter().map(|request| self.answer_to(request)).collect();
        results.iter().all(|result| result.as_ref().err().is_none_or(|it| it.kind == FailureKind::Refused))
    }

    /// Restarts a server with the typo in its file. Either outcome has to keep the items served.
    fn start_with(&mut self, typo: Typo) -> bool {
        self.edit_interface_in_file(typo.at, typo.interface);
        self.stop(typo.at);
        self.fleet.start(typo.at);
        true
    }

    fn judge_refusal(&mut self, typo: Typo, moves_before: usize) {
        let works =
            |at: &usize| !self.fleet.machines[*at].services.missing_interfaces.contains(typo.interface);
        if let Some(at) = self.fleet.running().into_iter().find(works) {
            self.fail(format!("{typo:?} was refused, although {} has the interface", name_of(at)));
        }
        if self.moves != moves_before {
            self.fail(format!("{typo:?} was refused, but has moved an item"));
        }
    }

    fn judge_service(&mut self, typo: Typo, has_succeeded: bool) {
        self.run(SETTLE_TIME);
        let promised: &[&str] = match (has_succeeded && !typo.insists, typo.interface) {
            (true, _) => &[KEPT_ADDRESS, LEASED_ADDRESS],
            (false, BROKEN) => &[],
            (false, _) => &[KEPT_ADDRESS],
        };

        // An item may be trying a server on which `alive` fails, and come back after that.
        let timeout = if typo.interface == BROKEN { SETTLE_TIME * 3 } else { Duration::ZERO };
        if !self.run_until(timeout, |admin| admin.are_served(promised)) {
            self.fail(format!("{typo:?} has left one of {promised:?} unserved"));
        }
    }

    fn are_served(&self, items: &[&str]) -> bool {
        items.iter().all(|item| !self.fleet.holders(item).is_empty())
    }

    /// Gives all servers the good interface again.
    fn correct(&mut self, typo: Typo, good_file: &str) {
        self.fleet.note(Some(typo.at), || "== corrects the typo".into());
        let command = match typo.way {
            Way::Command => {
                edit(json!({"change_system": {"name": "ip", "change": {"config": {"interface": GOOD}}}}))
            }
            Way::Race => {
                let change =
                    |at: usize| json!({"change_server": {"id": name_of(at), "change": {"config": null}}});
                let edits = self.files.keys().map(|at| serde_json::from_value(change(*at)).expect("an edit"));
                Command::from_edits(edits.collect(), false)
            }
            Way::Reload | Way::Start => {
                good_file.clone_into(&mut self.fleet.machines[typo.at].file);
                self.edit_interface_in_file(typo.at, GOOD)
            }
        };

        let request = self.change(typo.at, command, ChangeMode::Apply, false);
        if let Err(failure) = self.answer_to(request) {
            self.fail(format!("the correction of {typo:?} has failed: {failure}"));
        }
    }

    /// Changes the file of a machine, and returns the command that reloads it.
    fn edit_interface_in_file(&mut self, at: usize, interface: &str) -> Command {
        let mut file: Value = serde_json::from_str(&self.fleet.machines[at].file).expect("JSON");
        file["cluster"]["system"]["ip"]["config"]["interface"] = interface.into();
        // Without a new value, a file could be an old copy.
        file["cluster"]["system"]["job"]["data"]
            .as_array_mut()
            .expect("items")
            .push(format!("i{}", self.next_number()).into());

        self.fleet.machines[at].file = file.to_string();
        self.file_command(at)
    }

    /// Returns the id of the request.
    fn change(&mut self, at: usize, command: Command, mode: ChangeMode, allows_unserved: bool) -> u64 {
        let request = self.next_number();
        self.answers.insert(request, None);

        let options = ChangeOptions { mode, allows_unserved, ..ChangeOptions::default() };
        self.fleet.feed(at, Input::Change { request, command, options });
        request
    }

    fn answer_to(&mut self, request: u64) -> Result<String, CommandFailure> {
        self.run_until(ANSWER_TIMEOUT * 2, |admin| admin.answers[&request].is_some());
        self.answers.remove(&request).flatten().unwrap_or_else(|| {
            self.fail(format!("request {request} has got no answer"));
            Err("no answer".into())
        })
    }
}

fn edit(edit: Value) -> Command {
    Command::from_edits(vec![serde_json::from_value(edit).expect("an edit")], false)
}
