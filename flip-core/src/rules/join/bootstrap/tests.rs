//! Seeds in a small world of their own, in which each exchange is delivered, lost or repeated by
//! chance.

use std::ops::Range;

use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use super::*;
use crate::catalog::{self, FileLayer, LocalSettings};
use crate::config::{ConfigOverrides, ConfigSource, load_join_config};
use crate::rules::join::{JoinStep, Joiner};
use crate::wire::join::JoinDirection::{Answer, Question};
use crate::wire::join::{JoinRequestFrame, JoinResponseFrame, open};

const NAME: &str = "seeds.example.net";

fn addr(n: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(n + 1).unwrap()], 2200))
}

fn listed(count: usize) -> Value {
    (0..count).map(|n| addr(n).to_string()).collect()
}

type File = (JoinConfig, LocalSettings);

/// Returns the file of the server at `addr(n)`.
fn file(n: usize, keys: &Value) -> File {
    let mut file = json!({
        "id": format!("s{n}"), "bind": addr(n).ip(), "key": "0".repeat(64), "systems": ["job"], "votes": true,
        "join": listed(3), "bootstrap_expect": 3, "profile": "fast",
        "cluster": {"system": {"job": {"alive": "memory_up", "down": "memory_down", "data": ["x"]}}},
    });
    file.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    let source = ConfigSource { file: "seed.json", text: &file.to_string() };
    let joining = load_join_config(&source, &ConfigOverrides::default()).unwrap();
    let local = catalog::open(source.text, &joining.config, &[]).1;
    (joining, local)
}

fn files(count: usize, keys: &Value) -> Vec<File> {
    (0..count).map(|n| file(n, keys)).collect()
}

#[derive(Default)]
struct Machine<'a> {
    process: Option<Bootstrap<'a>>,
    vote: Vec<u8>,
    catalog: Option<FileLayer>,
    is_up: bool,
    /// The requests of its present phase that are still to be sent, and the responses to the
    /// others.
    unsent: Vec<(SocketAddr, Vec<u8>)>,
    responses: Vec<(SocketAddr, Vec<u8>)>,
    reason: String,
}

struct World<'a> {
    files: &'a [File],
    machines: Vec<Machine<'a>>,
    rng: StdRng,
    loss: f64,
    /// The first file layers with which founders have started.
    foundings: BTreeSet<String>,
    recorded: Vec<(SocketAddr, Vec<u8>)>,
}

impl<'a> World<'a> {
    fn new(files: &'a [File], seed: u64) -> Self {
        crate::testing::use_cheap_seal();
        let machines = files.iter().map(|_| Machine::default()).collect();
        let rng = StdRng::seed_from_u64(seed);
        Self { files, machines, rng, loss: 0.0, foundings: BTreeSet::new(), recorded: Vec::new() }
    }

    /// Starts or restarts a server.
    fn start(&mut self, n: usize) {
        let (machine, (file, local)) = (&mut self.machines[n], &self.files[n]);
        let process = Bootstrap::new(file, local.bootstrap().unwrap(), &machine.vote, self.rng.random());
        machine.process = machine.catalog.is_none().then_some(process);
        (machine.is_up, machine.unsent) = (true, Vec::new());
    }

    fn deliver(&mut self, to: SocketAddr, frame: &[u8]) -> Option<Vec<u8>> {
        let n = (0..self.machines.len()).find(|n| addr(*n) == to && self.machines[*n].is_up)?;
        let machine = &mut self.machines[n];
        let Some((response, vote)) = machine.process.as_mut().and_then(|process| process.serve(frame)) else {
            return Some(Vec::new());
        };
        if !vote.is_empty() {
            machine.vote = vote;
        }
        Some(response)
    }

    /// Lets a server begin a round with this lookup, or make one exchange of its round.
    fn step(&mut self, n: usize, lookup: &[SocketAddr]) {
        if !self.machines[n].is_up || self.machines[n].process.is_none() {
            return;
        }
        let step = if let Some((to, frame)) = self.machines[n].unsent.pop() {
            let response = if self.rng.random_bool(self.loss) { None } else { self.deliver(to, &frame) };
            self.recorded.push((to, frame));
            let machine = &mut self.machines[n];
            machine
                .responses
                .extend(response.filter(|_| !self.rng.random_bool(self.loss)).map(|it| (to, it)));
            if !machine.unsent.is_empty() {
                return;
            }
            machine.process.as_mut().unwrap().on_responses(&machine.responses)
        } else {
            self.machines[n].process.as_mut().unwrap().begin_round(lookup)
        };
        let catalog = match step {
            BootstrapStep::Ask(frames) => {
                (self.machines[n].unsent, self.machines[n].responses) = (frames, Vec::new());
                None
            }
            BootstrapStep::Wait(why) => {
                self.machines[n].reason = why;
                None
            }
            BootstrapStep::Join(at) => {
                let member = (0..self.machines.len()).find(|n| addr(*n) == at).unwrap();
                self.machines[member].catalog.clone().filter(|_| !self.rng.random_bool(self.loss))
            }
            BootstrapStep::Found(catalog) => {
                self.foundings.insert(catalog.file().text.to_string());
                Some(catalog.file().clone())
            }
        };
        if catalog.is_some() {
            (self.machines[n].catalog, self.machines[n].process) = (catalog, None);
        }
    }

    /// Runs without faults, with a lookup that has these servers. Rounds seldom overlap.
    fn run(&mut self, seeds: Range<usize>) {
        let lookup: Vec<_> = seeds.map(addr).collect();
        self.loss = 0.0;
        for _ in 0..100 {
            let n = self.rng.random_range(0..self.machines.len());
            (0..self.rng.random_range(1..30)).for_each(|_| self.step(n, &lookup));
        }
    }

    /// Returns the ids of the founders.
    fn founders(&self) -> String {
        assert!(self.foundings.len() <= 1, "{:#?}", self.foundings);
        let Some(text) = self.foundings.first() else { return String::new() };
        let file: Value = serde_json::from_str(text).unwrap();
        file["servers"].as_object().unwrap().keys().cloned().collect()
    }
}

/// Five seeds and a server that is none. Disks are lost within assumption A7: before their server
/// has voted, or when each quorum has another seed with a catalog. All lookups of the name have
/// server 2.
fn play(files: &[File], seed: u64, by_name: bool) -> String {
    let mut world = World::new(files, seed);
    world.loss = *[0.0, 0.05, 0.3].choose(&mut world.rng).unwrap();
    for _ in 0..world.rng.random_range(0..800) {
        let n = world.rng.random_range(0..files.len());
        match world.rng.random_range(0..200) {
            0..8 => world.start(n),
            8..10 => world.machines[n].is_up = false,
            10..14 => {
                let has_catalog = |other: usize| other != n && world.machines[other].catalog.is_some();
                let is_covered =
                    if by_name { has_catalog(2) } else { (0..5).filter(|it| has_catalog(*it)).count() >= 3 };
                if is_covered || world.machines[n].vote.is_empty() && world.machines[n].catalog.is_none() {
                    world.machines[n] = Machine::default();
                }
            }
            14..20 => {
                if let Some((to, frame)) = world.recorded.choose(&mut world.rng).cloned() {
                    world.deliver(to, &frame);
                }
            }
            _ => {
                let is_shown = |seed: &usize| !by_name || *seed == 2 || world.rng.random_bool(0.6);
                let lookup: Vec<_> = (0..5).filter(is_shown).map(addr).collect();
                world.step(n, &lookup);
            }
        }
    }
    (0..files.len()).for_each(|n| world.start(n));
    world.run(0..5);
    assert_eq!(world.foundings.len(), 1, "seed {seed}: {:#?}", world.foundings);
    assert!(world.machines.iter().all(|machine| machine.catalog.is_some()), "seed {seed}");
    world.founders()
}

#[test]
#[ignore = "sim"]
fn exactly_one_cluster_is_founded_whatever_happens() {
    for (join, by_name) in [(listed(5), false), (json!(NAME), true)] {
        let files = files(6, &json!({ "join": join }));
        let outcomes: BTreeSet<_> = (0..100).map(|seed| play(&files, seed, by_name)).collect();
        assert!(outcomes.len() > 4, "the orders must differ: {outcomes:?}");
        assert!(
            outcomes.iter().all(|ids| (2..=6).contains(&ids.len()) && !ids.contains("s5")),
            "{outcomes:?}"
        );
    }
}

/// Starts these servers, and returns their world at rest.
fn settled<'a>(files: &'a [File], up: &[usize], lookup: Range<usize>) -> World<'a> {
    let mut world = World::new(files, 1);
    for n in up {
        world.start(*n);
    }
    world.run(lookup);
    world
}

#[test]
fn a_majority_of_listed_seeds_is_enough_but_a_name_needs_all() {
    let (listed, named) = (files(4, &json!({})), files(4, &json!({ "join": NAME })));
    for (files, up, lookup, founders, reason) in [
        (&listed, &[0, 1, 2][..], 0..3, "s0s1s2", ""),
        (&listed, &[0, 2], 0..3, "s0s2", ""),
        (&listed, &[0, 3], 0..3, "", "waiting for seeds: no answer from [10.0.0.2:2200, 10.0.0.3:2200]"),
        (&named, &[0, 1, 2], 0..4, "", "waiting for seeds: no answer from [10.0.0.4:2200]"),
        (&named, &[0, 1, 2], 0..2, "", "found 2 of 3 expected seeds in `join`"),
        (&named, &[0, 1, 2, 3], 0..4, "s0s3s2", ""),
    ] {
        let world = settled(files, up, lookup);
        assert_eq!(world.founders(), founders, "{up:?}");
        assert!(reason.is_empty() || world.machines[0].reason == reason, "{}", world.machines[0].reason);
    }
}

#[test]
fn seeds_whose_files_disagree_found_nothing() {
    for (keys, reason) in [
        (json!({ "profile": "balanced" }), "the config of seed s2 at 10.0.0.3:2200 differs"),
        (json!({ "cluster": {} }), "the config of seed s2"),
        (json!({ "bootstrap_expect": 2 }), "the config of seed s2"),
        (json!({ "join": listed(4) }), "the config of seed s2"),
        (json!({ "id": "s1" }), "the seeds at 10.0.0.2:2200 and 10.0.0.3:2200 have the same id s1"),
    ] {
        let files = [file(0, &json!({})), file(1, &json!({})), file(2, &keys)];
        let world = settled(&files, &[0, 1, 2], 0..3);
        assert_eq!(world.founders(), "", "{keys}");
        assert!(world.machines[0].reason.starts_with(reason), "{}", world.machines[0].reason);
    }
}

#[test]
fn the_order_of_the_seeds_does_not_count() {
    let join =
        |order: &[usize]| json!({ "join": Vec::from_iter(order.iter().map(|n| addr(*n).to_string())) });
    let orders: [&[usize]; 3] = [&[1, 0, 2], &[1, 2, 0], &[2, 0, 1, 2]];
    let files: Vec<_> = (0..3).map(|n| file(n, &join(orders[n]))).collect();
    let mut world = World::new(&files, 1);
    (0..3).for_each(|n| world.start(n));

    // Server 0 proposes, after a round in which each has found that it may vote.
    let lookup = [0, 1, 2].map(addr);
    for (n, steps) in [(1, 4), (2, 4), (0, 40)] {
        (0..steps).for_each(|_| world.step(n, &lookup));
    }
    assert_eq!(world.founders(), "s0s1s2");
}

#[test]
fn lookups_that_share_one_address_found_one_cluster_only_if_it_keeps_its_vote() {
    let files = files(5, &json!({ "join": NAME }));
    for (keeps_vote, foundings) in [(true, 1), (false, 2)] {
        let mut world = World::new(&files, 1);
        let (left, right) = ([0, 1, 2].map(addr), [2, 3, 4].map(addr));
        // A round with too few addresses, after which each may vote.
        for n in 0..5 {
            world.start(n);
            (0..2).for_each(|_| world.step(n, &[addr(n)]));
        }
        (0..10).for_each(|_| world.step(0, &left));
        assert_eq!(world.founders(), "s0s1s2");
        if !keeps_vote {
            world.machines[2].vote.clear();
        }
        world.start(2);
        world.machines[0].is_up = false;
        (0..4).for_each(|_| world.step(2, &right));
        (0..30).for_each(|_| world.step(3, &right));
        assert_eq!(world.foundings.len(), foundings, "{}", world.machines[3].reason);
    }
}

#[test]
fn two_seeds_without_disks_found_nothing_while_one_of_them_sees_a_member() {
    let files = files(3, &json!({}));
    let mut world = settled(&files, &[0, 1, 2], 0..3);
    for n in [0, 1] {
        world.machines[n] = Machine::default();
        world.start(n);
    }
    // The member does not admit server 1, and server 0 does not reach it.
    let lookup = [0, 1, 2].map(addr);
    let sees_member = world.machines[1].process.as_mut().unwrap();
    sees_member.begin_round(&lookup);
    assert!(matches!(sees_member.on_responses(&[(addr(2), Vec::new())]), BootstrapStep::Join(_)));
    world.machines[2].is_up = false;
    (0..200).for_each(|_| world.step(0, &lookup));
    assert_eq!(world.machines[0].reason, "choosing the initial voters");
    assert!(world.machines[0].catalog.is_none());
}

#[test]
fn a_recording_of_an_earlier_bootstrap_changes_nothing() {
    let files = files(3, &json!({}));
    let recorded = settled(&files, &[0, 1, 2], 0..3).recorded;
    let mut world = World::new(&files, 2);
    world.start(0);
    world.run(0..3);
    assert!(world.machines[0].process.as_ref().unwrap().may_vote);
    for (_, frame) in recorded {
        assert!(!world.deliver(addr(0), &frame).unwrap().is_empty(), "it opens");
        assert_eq!(world.machines[0].vote, [0; 0]);
    }
}

/// A node of any release opens a frame as a join request, and a joining server as a response.
#[test]
fn a_frame_of_a_seed_is_none_of_the_join_protocol() {
    let files = files(3, &json!({}));
    let (mut world, config) = (settled(&files, &[0], 0..3), &files[0].0.config);
    let response = world.deliver(addr(0), &world.recorded[0].1.clone()).unwrap();
    assert!(open::<JoinResponseFrame>([&config.key], &config.cluster_id, Answer, &response).is_none());
    for (_, frame) in settled(&files, &[0, 1, 2], 0..3).recorded {
        assert!(open::<JoinRequestFrame>([&config.key], &config.cluster_id, Question, &frame).is_none());
    }
}

#[test]
fn a_waiting_seed_tells_a_joining_server_to_come_back() {
    let files = files(2, &json!({}));
    let mut joiner = Joiner::new(&files[1].0.config, &files[1].0.entry, [1; 16]);
    let response = settled(&files, &[0], 0..3).deliver(addr(0), &joiner.question([2; 24])).unwrap();
    assert!(matches!(joiner.answer(&response), Ok(JoinStep::Refused { again: true, .. })));
}

#[test]
fn the_first_catalog_runs_and_a_later_edit_of_the_file_is_reported() {
    let files = files(3, &json!({}));
    let first = settled(&files, &[0, 1, 2], 0..3).machines[0].catalog.clone().unwrap();
    let start = |keys: Value| {
        catalog::load_at_start(&FileLayer::default(), &file(1, &keys).1, Some(Catalog::new(first.clone())))
            .unwrap()
    };
    let same = start(json!({ "log_level": "debug", "join": listed(4) }));
    assert_eq!((same.config.me, same.config.voters.len(), same.config.systems[0].items.len()), (1, 3, 1));
    assert_eq!(same.notes, [""; 0]);
    let edited = start(json!({ "cluster": {} }));
    assert_eq!(edited.config.systems.len(), 1);
    assert!(edited.notes.concat().starts_with("ignoring `cluster`"), "{:?}", edited.notes);
}
