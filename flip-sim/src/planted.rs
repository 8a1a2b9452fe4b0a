//! The planted bugs. The simulator must catch each of them, or it is worth nothing.

use std::fmt::Write;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use flip_core::sim::planted::{Bug, plant};
use flip_core::sim::{AdminCase, SimCase, SimProtocol, draw_for};

use crate::admin;
use crate::corpus::Entry;
use crate::failure::Failure;
use crate::progress::Progress;

/// The result of the search for one bug.
#[derive(Clone, Debug)]
pub struct Caught {
    /// The planted bug.
    pub bug: Bug,
    /// The broken promise, and how the bug was caught; none if it escaped.
    pub by: Option<(String, How)>,
}

/// The way in which a bug was caught.
#[derive(Clone, Debug)]
pub enum How {
    /// By the swarm, at this seed. The first seed is 1.
    Seed(SimProtocol, u64),
    /// By the directed case of this name, perhaps with another seed.
    Directed(SimProtocol, String),
    /// By an admin who mends clusters, at this seed. The first seed is 1.
    Admin(u64),
}

/// The number of seeds to try for each directed case.
const DICE: u64 = 40;

/// The number of clusters with an admin to try for each bug.
const ADMINS: u64 = 400;

/// Looks for every bug with up to `seeds` seeds each, then with the directed cases.
#[must_use]
pub fn hunt(bugs: &[Bug], seeds: u64, jobs: usize, directed: &[Entry]) -> Vec<Caught> {
    let caught = Mutex::new(Vec::new());
    let next = AtomicUsize::new(0);
    let progress = Progress::new("bugs", Some(bugs.len() as u64));
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let by = catch(*bug, seeds, directed);
                    if let Ok(mut caught) = caught.lock() {
                        caught.push(Caught { bug: *bug, by });
                        progress.show(caught.len() as u64, 0);
                    }
                }
            });
        }
    });
    progress.clear();
    let mut caught = caught.into_inner().unwrap_or_default();
    caught.sort_by_key(|caught| caught.bug);
    caught
}

fn catch(bug: Bug, seeds: u64, directed: &[Entry]) -> Option<(String, How)> {
    let try_seed = |protocol, seed| {
        let promise = fails_by(bug, protocol, &draw_for(protocol, seed))?;
        Some((promise, How::Seed(protocol, seed)))
    };
    let try_case = |protocol, name: &String, case: &SimCase| {
        let promise = fails_by(bug, protocol, case)?;
        Some((promise, How::Directed(protocol, name.clone())))
    };
    // A case also depends on its seed, and any change of the code changes the effect of a seed.
    let try_directed = |protocol, seed: Option<u64>| {
        let mut made = directed.iter().filter(|entry| entry.name.starts_with("directed-"));
        made.find_map(|entry| {
            let case = SimCase { seed: seed.unwrap_or(entry.case.seed), ..entry.case.clone() };
            try_case(protocol, &entry.name, &case)
        })
    };
    let try_corpus =
        |protocol| directed.iter().find_map(|entry| try_case(protocol, &entry.name, &entry.case));
    let try_admin = |seed| Some((fails_by_admin(bug, seed)?, How::Admin(seed)));

    // The cheapest searches come first. Some bugs are in code that only another protocol than the
    // default runs, or only an admin's commands.
    let protocols = || SimProtocol::ALL.into_iter();
    let (soon, some_admins) = (seeds.min(50), ADMINS / 4);
    (1..=soon)
        .find_map(|seed| try_seed(SimProtocol::default(), seed))
        .or_else(|| protocols().find_map(|protocol| try_directed(protocol, None)))
        .or_else(|| (1..=some_admins).find_map(try_admin))
        .or_else(|| protocols().find_map(try_corpus))
        .or_else(|| {
            (1..=DICE).find_map(|seed| protocols().find_map(|protocol| try_directed(protocol, Some(seed))))
        })
        .or_else(|| (some_admins + 1..=ADMINS).find_map(try_admin))
        .or_else(|| (1..=seeds).find_map(|seed| protocols().find_map(|protocol| try_seed(protocol, seed))))
}

/// Returns the promise that a case breaks with the bug, if it breaks none without.
fn fails_by(bug: Bug, protocol: SimProtocol, case: &SimCase) -> Option<String> {
    plant(Some(bug));
    let failure = Failure::of(protocol, case);
    plant(None);
    failure.filter(|_| Failure::of(protocol, case).is_none()).map(|failure| failure.promise)
}

/// Returns the promise that is broken with the bug where an admin mends the cluster of this seed,
/// if none is broken without.
fn fails_by_admin(bug: Bug, seed: u64) -> Option<String> {
    let broken = || {
        admin::attempt(&AdminCase::draw(seed))
            .map_or(Some("panic"), |outcome| outcome.violations.first().map(|first| first.promise))
    };
    plant(Some(bug));
    let promise = broken();
    plant(None);
    promise.filter(|_| broken().is_none()).map(str::to_owned)
}

/// Formats the table as Markdown.
#[must_use]
pub fn table(caught: &[Caught]) -> String {
    let mut text = String::from("| bug | what is wrong | caught by | after |\n| --- | --- | --- | ---: |\n");
    for Caught { bug, by } in caught {
        let (promise, after) = match by {
            Some((promise, How::Seed(protocol, seed))) => {
                (promise.as_str(), format!("{seed} seeds, {protocol}"))
            }
            Some((promise, How::Directed(protocol, name))) => {
                (promise.as_str(), format!("{name}, {protocol}"))
            }
            Some((promise, How::Admin(seed))) => (promise.as_str(), format!("{seed} clusters with an admin")),
            None => ("**nothing**", "escaped".to_owned()),
        };
        let _ = writeln!(text, "| {bug:?} | {} | {promise} | {after} |", bug.what());
    }
    text
}
