//! Ten members, of which one after the other vanishes with its address, and is replaced at a new one.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use flip_core::catalog::disk;
use flip_tests::lab::{Lab, Who};
use flip_tests::processes::{Processes, SECRET};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::tenures::Tenures;

const MEMBERS: usize = 10;
const SHARDS: usize = 64;
const ROUND: Duration = Duration::from_secs(10);
/// The addresses between that of the lab's client and its virtual ones.
const ADDRESSES: usize = 99;

fn address(number: usize) -> SocketAddr {
    let ip = Ipv4Addr::new(10, 77, 0, u8::try_from(101 + number % ADDRESSES).unwrap());
    SocketAddr::new(IpAddr::V4(ip), u16::try_from(7946 + number / ADDRESSES).unwrap())
}

struct Deployment {
    processes: Processes,
    /// By host, the number of its member.
    members: BTreeMap<usize, usize>,
    next_number: usize,
}

impl Deployment {
    fn start(&mut self, host: usize) {
        // An address comes around again, with another port, unless a member still has it.
        let is_free =
            |number: &usize| self.members.values().all(|it| address(*it).ip() != address(*number).ip());
        let number = (self.next_number..).find(is_free).unwrap();
        self.next_number = number + 1;

        let seeds = if number < MEMBERS { vec![0, 1, 2] } else { self.members.values().copied().collect() };
        let seeds: Vec<_> = seeds.into_iter().map(|seed| address(seed).to_string()).collect();
        self.members.insert(host, number);

        let Processes { lab, scratch, .. } = &self.processes;
        lab.add_address(Who::Host(host), address(number).ip()).unwrap();
        let mut command = lab.command(Who::Host(host), env!("CARGO_BIN_EXE_flip-member")).unwrap();
        command.env("SECRET", SECRET).env("ID", number.to_string()).env("ADDR", address(number).to_string());
        command.env("SEEDS", seeds.join(",")).env("SHARDS", SHARDS.to_string()).env("STATE", scratch.path());
        self.processes.start(&number.to_string(), command).unwrap();
    }

    /// Returns the memory and the number of catalog records of the member that is never replaced.
    fn footprint(&self) -> (u64, usize) {
        let file = std::fs::read(self.processes.scratch.path().join("0/catalog")).unwrap();
        (self.processes.running["0"].rss().unwrap(), disk::read(&file).unwrap().0.len())
    }
}

/// With `FLIP_ROUNDS=180` it takes half an hour, and also checks that nothing grows.
#[test]
#[ignore = "system"]
fn members_that_are_replaced_at_new_addresses_leave_no_shard_unserved_or_doubled() {
    let rounds: usize = std::env::var("FLIP_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    let processes = Processes::in_lab(Lab::new(MEMBERS).unwrap()).unwrap();
    let mut deployment = Deployment { processes, members: BTreeMap::new(), next_number: 0 };
    let mut tenures = Tenures::default();
    (0..MEMBERS).for_each(|host| deployment.start(host));
    tenures.follow_until_spread(&deployment.processes, SHARDS);

    let mut rng = StdRng::seed_from_u64(1);
    let mut footprints = Vec::new();
    for _ in 0..rounds {
        let end = Instant::now() + ROUND;
        let host = rng.random_range(1..MEMBERS);
        let victim = deployment.members.remove(&host).unwrap();
        tenures.kill(&mut deployment.processes, &victim.to_string());
        deployment.processes.lab.delete_address(Who::Host(host), address(victim).ip()).unwrap();

        deployment.start(host);
        tenures.follow(&deployment.processes, end);
        footprints.push(deployment.footprint());
    }
    tenures.follow_until_spread(&deployment.processes, SHARDS);
    println!("longest gap: {:?}", tenures.judge(&deployment.processes));

    if rounds >= 60 {
        let peaks = |part: &[(u64, usize)]| part.iter().fold((0, 0), |(a, b), it| (it.0.max(a), it.1.max(b)));
        let (early, late) = (peaks(&footprints[..rounds / 3]), peaks(&footprints[2 * rounds / 3..]));
        println!("peak memory and records: {early:?} in the first third, {late:?} in the last");
        assert!(late.0 <= early.0 * 5 / 4 && late.1 <= early.1 * 5 / 4);
    }
}
