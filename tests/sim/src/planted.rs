//! The planted bugs. The simulator must catch each of them, or it is worth nothing.

use std::fmt::{Debug, Write};

use flip_core::sim::planted::{Bug, ChurnBug, plant};
use flip_core::sim::{AdminCase, ChurnCase, SimProtocol};

use crate::corpus::Entry;
use crate::figures::side_by_side;
use crate::mode::Mode;
use crate::modes::{Admin, Churn, World, WorldCase};

/// The number of seeds to try for each directed case of the main world, and of churn.
const DIRECTED_SEEDS: u64 = 40;
const DIRECTED_CHURN_SEEDS: u64 = 3;

/// The number of clusters with an admin to try for each bug.
const ADMIN_SEEDS: u64 = 400;

/// How a bug was caught.
struct Catch {
    promise: &'static str,
    after: String,
}

/// Looks for each bug with the directed cases and up to `seeds` seeds. Returns a table, and whether
/// all were caught.
#[must_use]
pub fn hunt(bugs: &[Bug], seeds: u64, jobs: usize, corpus: &[Entry]) -> (String, bool) {
    hunt_each(bugs, jobs, |bug| (bug.what(), catch(bug, seeds, corpus)))
}

/// Likewise for the bugs in the agreement on the voters.
#[must_use]
pub fn hunt_churn(seeds: u64, jobs: usize) -> (String, bool) {
    hunt_each(ChurnBug::ALL, jobs, |bug| {
        let mode = Churn;
        let directed = (1..=DIRECTED_CHURN_SEEDS).flat_map(ChurnCase::directed);
        let directed = directed.map(|case| (case, "a directed case".to_owned()));
        let drawn = (1..=seeds).map(|seed| (ChurnCase::draw(seed), format!("{seed} seeds")));

        let catch = directed.chain(drawn).find_map(|(case, after)| {
            let promise = bug.with(|| mode.broken_promise(&case))?;
            mode.broken_promise(&case).is_none().then_some(Catch { promise, after })
        });
        (bug.what(), catch)
    })
}

fn hunt_each<B: Copy + Debug + Sync>(
    bugs: &[B],
    jobs: usize,
    hunt: impl Fn(B) -> (&'static str, Option<Catch>) + Sync,
) -> (String, bool) {
    let results = side_by_side(bugs.len() as u64, jobs, |at| hunt(bugs[at as usize]));
    let escaped = results.iter().filter(|(_, catch)| catch.is_none()).count();

    let mut table = String::from("| bug | what is wrong | caught by | after |\n| --- | --- | --- | ---: |\n");
    for (bug, (what, catch)) in bugs.iter().zip(results) {
        let Catch { promise, after } =
            catch.unwrap_or(Catch { promise: "**nothing**", after: "escaped".into() });
        let _ = writeln!(table, "| {bug:?} | {what} | {promise} | {after} |");
    }

    let verdict = if escaped == 0 { "ok" } else { "FAILED" };
    (format!("{table}\n{verdict}: {} planted bugs, {escaped} escaped", bugs.len()), escaped == 0)
}

fn catch(bug: Bug, seeds: u64, corpus: &[Entry]) -> Option<Catch> {
    let try_case = |protocol, name: &str, case: &WorldCase| {
        fails_by(bug, &World { protocol, ..World::default() }, case, format!("{name}, {protocol}"))
    };
    let try_seed = |protocol, seed| {
        try_case(protocol, &format!("{seed} seeds"), &World { protocol, ..World::default() }.draw(seed)?)
    };
    // A case also depends on its seed, and any change of the code changes the effect of a seed.
    let try_directed = |protocol, seed: Option<u64>| {
        let mut directed = corpus.iter().filter(|entry| entry.name.starts_with("directed-"));
        directed.find_map(|entry| {
            let mut case = entry.case.clone();
            case.case.seed = seed.unwrap_or(case.case.seed);
            try_case(protocol, &entry.name, &case)
        })
    };
    let try_corpus = |protocol| corpus.iter().find_map(|entry| try_case(protocol, &entry.name, &entry.case));
    let try_admin =
        |seed| fails_by(bug, &Admin, &AdminCase::draw(seed), format!("{seed} clusters with an admin"));

    // The cheapest searches come first. Some bugs are in code that only another protocol than the
    // default runs, or only an admin's commands.
    let protocols = || SimProtocol::ALL.into_iter();
    let (first_seeds, first_admins) = (seeds.min(50), ADMIN_SEEDS / 4);
    (1..=first_seeds)
        .find_map(|seed| try_seed(SimProtocol::default(), seed))
        .or_else(|| protocols().find_map(|protocol| try_directed(protocol, None)))
        .or_else(|| (1..=first_admins).find_map(try_admin))
        .or_else(|| protocols().find_map(try_corpus))
        .or_else(|| {
            (1..=DIRECTED_SEEDS)
                .find_map(|seed| protocols().find_map(|protocol| try_directed(protocol, Some(seed))))
        })
        .or_else(|| (first_admins + 1..=ADMIN_SEEDS).find_map(try_admin))
        .or_else(|| (1..=seeds).find_map(|seed| protocols().find_map(|protocol| try_seed(protocol, seed))))
}

/// Returns the promise that a case breaks with the bug, if it breaks none without.
fn fails_by<M: Mode>(bug: Bug, mode: &M, case: &M::Case, after: String) -> Option<Catch> {
    plant(Some(bug));
    let promise = mode.broken_promise(case);
    plant(None);

    let promise = promise?;
    mode.broken_promise(case).is_none().then_some(Catch { promise, after })
}
