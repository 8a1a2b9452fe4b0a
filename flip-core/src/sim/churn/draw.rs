//! Draws a case from a seed.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::departures::Departure;
use super::directed::DirectedFault;
use super::{ChurnCase, ChurnPlan};

/// The kinds of cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// Changes and faults of all kinds, in any order.
    Mixed,
    /// Without faults, all servers are replaced by new ones. No lease may be lost.
    Replacement,
    /// The servers begin without a voter set, and their voters change.
    Upgrade,
    /// A majority is lost, and an operator goes on with `--force`.
    Disaster,
    /// Holders are cut off while the others change the voters.
    Siege,
    /// Several voters propose at once, and fail in the middle of it.
    Duel,
    /// With `forget_after` and no operator, members stop, die and return, among other faults.
    Departures,
    /// With `forget_after` and no faults, all servers are restarted or replaced. No lease may be
    /// lost.
    RollingUpdate,
}

/// One thing that happens. A number chooses among the machines for which the step makes sense then,
/// so that a step stays possible when others are left out.
#[derive(Clone, Debug)]
pub enum ChurnStep {
    /// A new machine joins through a member.
    Join {
        via: usize,
    },
    Remove {
        at: usize,
        server: usize,
    },
    SetVote {
        at: usize,
        server: usize,
        votes: bool,
    },
    /// A founder reloads its file with a higher version.
    Reload {
        at: usize,
    },
    AddItem {
        at: usize,
    },
    /// A machine loses power for so many milliseconds.
    Crash {
        at: usize,
        ms: u64,
    },
    /// It does so without its disk, if the assumptions allow that.
    LoseDisk {
        at: usize,
        ms: u64,
    },
    /// A daemon is stopped in order, and started again.
    Restart {
        at: usize,
    },
    /// After so many more writes of a voter's state, the writer loses power, or else its network.
    Ambush {
        writes: u32,
        crash: bool,
    },
    /// The machines with a bit in the mask are cut off from the others; if `one_way`, they still
    /// hear.
    Partition {
        mask: u32,
        one_way: bool,
    },
    Heal,
    Depart(Departure),
    /// See `siege.rs`.
    Siege(u64),
    Directed(DirectedFault),
    Loss {
        percent: u32,
    },
    /// Writes of one machine take so many milliseconds from now on; with none, they fail.
    Disk {
        at: usize,
        ms: Option<u64>,
    },
    /// Everything is repaired, and the cluster must come to rest.
    Rest,
    /// A new server joins and the oldest one is removed, each as soon as the step before is
    /// answered.
    Replace,
    /// All voters but one lose power, and an operator removes them by force. They may come back.
    Force {
        survivor: usize,
        comes_back: bool,
    },
}

impl ChurnCase {
    /// Draws the case of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x0063_6875_726e);
        let scenario = match seed % 10 {
            0 => Scenario::Replacement,
            1 => Scenario::Upgrade,
            2 => Scenario::Disaster,
            4 | 5 => Scenario::Siege,
            6 => Scenario::Duel,
            8 if seed % 40 == 8 => Scenario::RollingUpdate,
            8 => Scenario::Departures,
            _ => Scenario::Mixed,
        };
        let is_directed = matches!(scenario, Scenario::Siege | Scenario::Duel);
        let founders = pick(&mut rng, if is_directed { &[3, 4, 5, 5] } else { &[1, 2, 3, 3, 3, 4, 5, 5] });
        let lease_ms = pick(&mut rng, &[3000, 4000, 4000, 8000]);
        let joins = if scenario == Scenario::Replacement { 5 - founders } else { rng.random_range(0..3) };
        let mut steps = Vec::new();
        for _ in 0..joins {
            steps.push((ChurnStep::Join { via: any(&mut rng) }, pause(&mut rng)));
        }
        match scenario {
            Scenario::Mixed => {
                if rng.random_ratio(3, 4) {
                    steps.push((ChurnStep::Rest, 0));
                }
                mix(&mut rng, &mut steps, 30);
            }
            Scenario::Replacement => {
                steps.push((ChurnStep::Rest, 0));
                steps.extend((0..5).map(|_| (ChurnStep::Replace, pause(&mut rng))));
            }
            Scenario::Upgrade => {
                mix(&mut rng, &mut steps, 8);
            }
            Scenario::Departures => (0..4).for_each(|_| depart(&mut rng, &mut steps)),
            Scenario::RollingUpdate => {
                steps.push((ChurnStep::Rest, 0));
                let update = pick(&mut rng, &[Departure::Restart, Departure::Replace]);
                steps.push((ChurnStep::Depart(update), 0));
            }
            Scenario::Siege => {
                for _ in 0..4 {
                    steps.extend([(ChurnStep::Rest, 0), (ChurnStep::Siege(rng.random()), 0)]);
                }
            }
            Scenario::Duel => (0..4).for_each(|_| duel(&mut rng, &mut steps)),
            Scenario::Disaster => {
                steps.push((ChurnStep::Rest, 0));
                mix(&mut rng, &mut steps, 8);
                steps.push((ChurnStep::Force { survivor: any(&mut rng), comes_back: rng.random() }, 0));
            }
        }
        let is_migrating = scenario == Scenario::Upgrade;
        let forgets = matches!(scenario, Scenario::Departures | Scenario::RollingUpdate);
        let forget_after_ms = forgets.then(|| pick(&mut rng, &[5000, 15_000, 30_000]));
        Self { plan: ChurnPlan { seed, founders, is_migrating, lease_ms, forget_after_ms }, steps }
    }
}

/// Appends members that go away, and the rest that must follow without an operator.
fn depart(rng: &mut StdRng, steps: &mut Vec<(ChurnStep, u64)>) {
    for _ in 0..rng.random_range(0..3) {
        steps.push((ChurnStep::Join { via: any(rng) }, pause(rng)));
    }
    steps.push((ChurnStep::Rest, 0));
    let (at, mask, spread_ms) = (any(rng), rng.random(), pause(rng));
    // Some return just as they are being forgotten.
    let away_percent = rng.random_range(80..200);
    let departure = match rng.random_range(0..8) {
        0 | 1 => Departure::ScaleIn { mask, spread_ms },
        2 => Departure::StopAll { spread_ms: spread_ms % 2000 },
        3 => Departure::Die { at },
        4 => Departure::Absence { at, away_percent, is_cut_off: false },
        5 => Departure::Absence { at, away_percent, is_cut_off: true },
        6 => Departure::Unclean { at },
        _ => return mix(rng, steps, 12),
    };
    steps.push((ChurnStep::Depart(departure), 0));
}

/// Appends up to `most` changes and faults. Some kinds are left out, so that they do not hide
/// others.
fn mix(rng: &mut StdRng, steps: &mut Vec<(ChurnStep, u64)>, most: usize) {
    let mut kinds = vec![0, 1, 2, 2, 9, 10];
    kinds.extend((0..13).filter(|_| rng.random_ratio(2, 3)));
    for _ in 0..rng.random_range(most / 3..=most) {
        let (at, server, ms) = (any(rng), any(rng), pause(rng));
        let step = match pick(rng, &kinds) {
            0 => ChurnStep::Join { via: at },
            1 => ChurnStep::Remove { at, server },
            2 => ChurnStep::SetVote { at, server, votes: rng.random() },
            3 => ChurnStep::Reload { at },
            4 => ChurnStep::AddItem { at },
            5 => ChurnStep::Crash { at, ms },
            6 => ChurnStep::LoseDisk { at, ms },
            7 => ChurnStep::Restart { at },
            8 => ChurnStep::Ambush { writes: rng.random_range(0..10), crash: rng.random() },
            9 => ChurnStep::Partition { mask: rng.random(), one_way: rng.random_ratio(1, 4) },
            10 => ChurnStep::Heal,
            11 => ChurnStep::Loss { percent: pick(rng, &[5, 20, 40]) },
            _ => ChurnStep::Disk { at, ms: pick(rng, &[Some(50), Some(700), None]) },
        };
        steps.push((step, pause(rng)));
    }
}

/// Appends changes of votes whose proposers fail while the acceptors write.
fn duel(rng: &mut StdRng, steps: &mut Vec<(ChurnStep, u64)>) {
    steps.push((ChurnStep::Rest, 0));
    steps.push((ChurnStep::Loss { percent: pick(rng, &[0, 20, 40]) }, 0));
    for _ in 0..rng.random_range(0..4) {
        steps.push((ChurnStep::Disk { at: any(rng), ms: Some(700) }, 0));
    }
    for _ in 0..3 {
        steps.push((ChurnStep::Ambush { writes: rng.random_range(0..12), crash: rng.random() }, 0));
        let vote = ChurnStep::SetVote { at: any(rng), server: any(rng), votes: rng.random() };
        steps.push((vote, rng.random_range(0..2500)));
        steps.push((ChurnStep::Crash { at: any(rng), ms: 0 }, rng.random_range(0..500)));
    }
    steps.push((ChurnStep::Heal, 0));
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(rng).expect("there are choices")
}

fn any(rng: &mut StdRng) -> usize {
    rng.random_range(0..840)
}

/// Draws a pause that ends within a round of Paxos, within a lease, or after it.
fn pause(rng: &mut StdRng) -> u64 {
    let most = pick(rng, &[15, 300, 3000, 3000, 12_000]);
    rng.random_range(0..most)
}
