use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// A network with hosts that answer, and other servers that probe.
struct Lan {
    watch: LanWatch,
    now: Time,
    own: Option<IpAddr>,
    items: Vec<IpAddr>,
    /// The hosts that this server knows.
    known: Vec<IpAddr>,
    /// Whether a host answers an address of this server.
    answers: Answers,
    /// The host that answers another server, when it probes these.
    elsewhere: fn(&[IpAddr]) -> Option<IpAddr>,
    /// The responses of the other servers come through this network.
    has_peers_on_link: bool,
    /// The other servers get an answer if they probe this server's own address.
    is_reached_by_peers: bool,
    /// How often they were asked to do that.
    probes_by_peers: usize,
    /// Another server sees the items.
    seen: bool,
    asked: Vec<(Time, LanProbe)>,
}

/// What keeps clients from item 9.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Problem {
    CutOff,
    Dropped,
    New,
}

/// The last bytes of the source address and of the neighbour, and the milliseconds since the start.
type Probe = (u8, u8, u64);

/// Returns whether a probe is answered.
type Answers = fn(Probe) -> bool;

fn ip(last: u8) -> IpAddr {
    [192, 0, 2, last].into()
}

fn last(ip: IpAddr) -> u8 {
    match ip {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => 0,
    }
}

const START: Time = Time::from_millis(1_000_000);

impl Lan {
    /// Server 1 with the item 9. It knows the gateway 254, the server 2 and the client 100.
    fn new(answers: Answers) -> Self {
        Self {
            watch: LanWatch::default(),
            now: START,
            own: Some(ip(1)),
            items: vec![ip(9)],
            known: [254, 2, 100].map(ip).to_vec(),
            answers,
            elsewhere: |hosts| hosts.first().copied(),
            has_peers_on_link: false,
            is_reached_by_peers: false,
            probes_by_peers: 0,
            seen: false,
            asked: Vec::new(),
        }
    }

    fn problem(&self) -> Option<Problem> {
        let LanProblems { cut_off, dropped, new, .. } = self.watch.problems();
        let all =
            [(cut_off, Problem::CutOff), (new, Problem::New), (dropped.contains(&ip(9)), Problem::Dropped)];
        all.into_iter().find(|(is_so, _)| *is_so).map(|(_, problem)| problem)
    }

    /// Lets time pass until something is wrong, for at most `seconds`. Returns the problem of the
    /// first item, and after how many seconds it was found.
    fn run(&mut self, seconds: u64) -> Option<(Problem, f32)> {
        let end = START + Duration::from_secs(seconds);
        while self.now <= end {
            self.step();
            if let Some(problem) = self.problem() {
                return Some((problem, self.now.since(START).as_secs_f32()));
            }
        }
        None
    }

    /// Does what is due, and continues to the next time.
    fn step(&mut self) {
        let here = LanAddresses { own: self.own, items: &self.items };
        let work = self.watch.work(here, || self.known.clone(), self.now);
        for probe in work.questions {
            self.asked.push((self.now, probe));
            let at = u64::try_from(self.now.since(START).as_millis()).unwrap();
            if (self.answers)((last(probe.asker), last(probe.neighbour), at)) {
                self.watch.answered(probe.asker, probe.neighbour, [2; 6], self.now);
            }
        }
        match (self.elsewhere)(&work.look_for) {
            Some(host) if self.has_peers_on_link => self.watch.seen_by_peer_on_link(host),
            Some(host) => self.watch.seen_elsewhere(host),
            None => {}
        }
        if self.own.is_some_and(|own| work.look_for.contains(&own)) {
            self.probes_by_peers += 1;
            if self.is_reached_by_peers {
                self.watch.reached_on_link();
            }
        }
        if let Some(item) = work.confirm.filter(|_| self.seen) {
            self.watch.seen(item);
        }
        assert!(self.watch.due() > self.now, "it would never rest");
        self.now = self.watch.due();
    }

    /// Returns the largest number of probes in any second.
    fn most(&self) -> usize {
        let within = |(from, _): &(Time, LanProbe)| {
            let second = *from..*from + Duration::from_secs(1);
            self.asked.iter().filter(|(at, _)| second.contains(at)).count()
        };
        self.asked.iter().map(within).max().unwrap_or(0)
    }
}

#[test]
fn a_dead_vlan_is_found_by_an_indirect_probe() {
    let mut lan = Lan::new(|(_, _, at)| at < 60_000);
    let (problem, found) = lan.run(100).expect("nobody answers any more");
    assert_eq!(problem, Problem::CutOff);
    assert!(found < 60.0 + 6.0, "only after {found} s");
    assert!(lan.most() <= 4, "{} probes in a second", lan.most());
}

#[test]
fn a_response_that_comes_through_the_link_refutes_its_death() {
    let mut lan = Lan::new(|(_, _, at)| !(60_000..80_000).contains(&at));
    lan.has_peers_on_link = true;
    assert_eq!(lan.run(100), None);
}

#[test]
fn a_peer_that_reaches_this_server_refutes_the_death_of_its_link() {
    let mut lan = Lan::new(|(_, _, at)| !(60_000..80_000).contains(&at));
    lan.is_reached_by_peers = true;
    assert_eq!(lan.run(100), None);
}

#[test]
fn peers_probe_this_server_in_three_rounds_before_it_is_cut_off() {
    let mut lan = Lan::new(|(_, _, at)| at < 60_000);

    assert_eq!(lan.run(100).map(|(problem, _)| problem), Some(Problem::CutOff));
    assert_eq!(lan.probes_by_peers, 3);
}

#[test]
fn a_takeover_on_another_link_proves_a_silent_link_dead() {
    for is_silent in [true, false] {
        let mut lan = Lan::new(if is_silent { |(_, _, at)| at < 60_000 } else { |_| true });
        lan.elsewhere = |_| None;
        assert_eq!(lan.run(61), None);

        lan.watch.item_claimed_on_other_link();
        assert_eq!(lan.run(66).map(|(problem, _)| problem), is_silent.then_some(Problem::CutOff));
    }
}

/// Returns whether a probe and its answer both pass a link that loses 40 % in each direction.
fn passes_lossy_link((from, to, at): Probe) -> bool {
    let mut rng = StdRng::seed_from_u64(at << 16 | u64::from(from) << 8 | u64::from(to));
    rng.random_bool(0.6 * 0.6)
}

#[test]
fn a_lossy_link_is_not_taken_for_a_dead_vlan() {
    let mut lan = Lan { seen: true, ..Lan::new(|probe| probe.2 < 60_000 || passes_lossy_link(probe)) };

    assert_eq!(lan.run(3600), None);
    assert!(lan.most() <= 4, "{} probes in a second", lan.most());
}

#[test]
fn loss_is_not_taken_for_a_dropped_item_without_a_witness() {
    for items in [vec![ip(9)], (9..74).map(ip).collect()] {
        let lossy = Lan::new(|probe| probe.2 < 60_000 || (probe.1 == 254 && passes_lossy_link(probe)));
        let mut lan = Lan { items, elsewhere: |_| None, ..lossy };
        while lan.now < START + Duration::from_secs(4 * 3600) {
            lan.step();
            assert_eq!(lan.watch.problems().dropped, BTreeSet::new());
        }
    }

    let mut lan = Lan::new(|probe| probe.0 == 1 && passes_lossy_link(probe));
    lan.elsewhere = |_| None;
    assert_eq!(lan.run(300).map(|(problem, _)| problem), Some(Problem::Dropped), "it only takes longer");
}

#[test]
fn a_dead_vlan_is_found_later_only_while_the_link_is_lossy() {
    let lans: [(Answers, f32); 2] = [
        (|probe| probe.2 < 60_000 || (probe.2 < 300_000 && passes_lossy_link(probe)), 13.0),
        (
            |probe @ (_, _, at)| {
                at < 300_000 && (!(60_000..200_000).contains(&at) || passes_lossy_link(probe))
            },
            6.0,
        ),
    ];

    for (answers, limit) in lans {
        let mut lan = Lan { seen: true, ..Lan::new(answers) };
        let (problem, found) = lan.run(400).expect("nobody answers from second 300 on");

        assert_eq!(problem, Problem::CutOff);
        assert!((300.0..=300.0 + limit).contains(&found), "after {found} s");
    }
}

/// Each line is a network without a fault of this server.
#[test]
fn nothing_moves_without_proof() {
    let lans: [(&str, Answers); 6] = [
        ("all is well", |_| true),
        ("one answer is lost", |(_, _, at)| !(60_000..60_400).contains(&at)),
        ("two seconds are lost", |(_, _, at)| !(60_000..62_000).contains(&at)),
        ("the gateway is off", |(_, to, _)| to != 254),
        ("only the gateway answers", |(_, to, _)| to == 254),
        ("every second answer is lost", |(from, to, at)| (at / 500 + u64::from(from ^ to)) % 2 == 0),
    ];
    for (what, answers) in lans {
        let mut lan = Lan::new(answers);
        assert_eq!(lan.run(600), None, "{what}");
    }
    // The whole network is down, hosts never answer, or the other servers are ill themselves.
    let lans: [(&str, Answers); 2] =
        [("all are silent", |(_, _, at)| at < 60_000), ("nobody ever answered", |_| false)];
    for (what, answers) in lans {
        let mut lan = Lan { elsewhere: |_| None, ..Lan::new(answers) };
        assert_eq!(lan.run(600), None, "{what}");
        assert!(lan.watch.problems().silent, "{what}");
    }
}

#[test]
fn probes_are_few_while_all_is_well() {
    let mut lan = Lan::new(|_| true);
    lan.items = (9..=29).map(ip).collect();
    lan.run(120);
    let asked = lan.asked.len();
    assert!((55..=65).contains(&asked), "{asked} probes in two minutes");
    assert!(lan.most() <= 2, "{} probes in a second", lan.most());
    // The first one finds a neighbour, and the later ones are unicast to it.
    assert!(lan.asked[1..].iter().skip(3).all(|(_, probe)| probe.at == Some([2; 6])));
    let names: BTreeSet<_> = lan.asked.iter().map(|(_, probe)| probe.asker).collect();
    assert_eq!(names.len(), 21, "each item has its turn");

    let mut standby = Lan { items: Vec::new(), ..Lan::new(|_| true) };
    standby.run(120);
    assert!(standby.asked.len() <= 14, "{} probes", standby.asked.len());
}

#[test]
fn an_address_that_the_network_drops_is_told_from_a_dead_network() {
    let mut lan = Lan::new(|(from, ..)| from == 1);
    let (problem, found) = lan.run(100).expect("only the server's own address is answered");
    assert_eq!(problem, Problem::Dropped);
    assert!((15.0..20.0).contains(&found), "after {found} s");
    assert!(lan.most() <= 4, "{} probes in a second", lan.most());
    assert_eq!(lan.watch.problems().dropped, [ip(9)].into(), "of other items nothing is known");

    // A cloud needs some seconds to move the address.
    assert_eq!(Lan::new(|(from, _, at)| from == 1 || at > 12_000).run(100), None);
    // Another server sees it: these neighbours only do not answer it.
    assert_eq!(Lan { seen: true, ..Lan::new(|(from, ..)| from == 1) }.run(100), None);
    // The other neighbour that it knows is off.
    let mut lan =
        Lan { known: [254, 2].map(ip).to_vec(), ..Lan::new(|(from, to, _)| from == 1 && to == 254) };
    assert_eq!(lan.run(100).map(|(problem, _)| problem), Some(Problem::Dropped));
    // Without an address of its own, the server learns it from another item.
    let mut bare = Lan { own: None, items: vec![ip(8), ip(9)], ..Lan::new(|(from, ..)| from == 8) };
    assert_eq!(bare.run(100).map(|(problem, _)| problem), Some(Problem::Dropped));
}

#[test]
fn problem_ends_with_an_answer_or_after_a_while() {
    let mut lan = Lan::new(|(_, _, at)| !(60_000..90_000).contains(&at));
    assert_eq!(lan.run(100).map(|(problem, _)| problem), Some(Problem::CutOff));
    lan.items.clear();
    while lan.problem().is_some() {
        assert!(lan.now < START + Duration::from_secs(94), "it answers again since second 90");
        lan.step();
    }
}

/// An item that was dropped here does not come back while it works elsewhere.
#[test]
fn an_item_may_come_back_when_nobody_answers_for_it() {
    let mut lan = Lan::new(|(from, to, at)| from == 1 && (to != 9 || at < 5_000_000));
    for pause in [60, 120, 240] {
        lan.items = vec![ip(9)];
        while lan.problem().is_none() {
            lan.step();
        }
        lan.items.clear();
        let left = lan.now.max(START + Duration::from_secs(5_000));
        while lan.problem().is_some() {
            lan.step();
        }
        let away = lan.now.since(left).as_secs();
        assert!((pause - 20..pause + 20).contains(&away), "tried again after {away} s instead of {pause}");
    }
}

/// A switch with spanning tree passes nothing for half a minute after the carrier has come.
#[test]
fn a_link_is_usable_after_the_first_answer() {
    let mut lan = Lan { items: Vec::new(), ..Lan::new(|(_, _, at)| !(60_000..90_000).contains(&at)) };
    assert_eq!(lan.run(58), None);
    lan.now = START + Duration::from_secs(60);
    lan.watch.begin_anew();
    lan.step();
    while lan.now < START + Duration::from_secs(90) {
        lan.step();
        assert!(lan.problem().is_some(), "{:?}", lan.now.since(START));
    }
    while lan.problem().is_some() {
        assert!(lan.now < START + Duration::from_secs(94), "it answers again since second 90");
        lan.step();
    }
    // Nobody answers any server: after a while, items may come anyway.
    let mut silent = Lan { items: Vec::new(), elsewhere: |_| None, ..Lan::new(|_| false) };
    assert_eq!(silent.run(60).map(|(problem, _)| problem), Some(Problem::New));
    while silent.problem().is_some() {
        assert!(silent.now < START + Duration::from_secs(8));
        silent.step();
    }
}

/// A server that starts behind a dead port knows the hosts that the others named.
#[test]
fn a_server_that_never_got_an_answer_is_cut_off_as_well() {
    let mut lan = Lan { items: Vec::new(), ..Lan::new(|_| false) };
    assert_eq!(lan.run(60).map(|(problem, _)| problem), Some(Problem::New));
    while lan.problem() == Some(Problem::New) {
        lan.step();
    }
    assert_eq!(lan.problem(), Some(Problem::CutOff));
    let mut alone = Lan { known: Vec::new(), ..Lan::new(|_| false) };
    assert_eq!(alone.run(60), None);
    assert_eq!(alone.asked, [], "there is nobody to ask");
}

#[test]
fn a_server_that_is_late_itself_blames_no_network() {
    let mut lan = Lan::new(|_| false);
    for _ in 0..100 {
        lan.step();
        lan.now += 2 * PROBE_TIMEOUT;
        assert_eq!(lan.problem(), None);
    }
    let began = lan.now;
    while lan.problem().is_none() && lan.now.since(began) < SILENT_PROBE_INTERVAL * 10 {
        lan.step();
    }
    assert_eq!(lan.problem(), Some(Problem::CutOff), "it is in time again");
}

#[test]
fn a_repaired_link_is_found_in_one_round_although_most_neighbours_are_off() {
    // Only the gateway answers at first, and after the repair only one other neighbour.
    let repairs: [Answers; 2] = [
        |(_, to, at)| (to == 254 && at < 5000) || (to == 2 && at >= 60_000),
        |(_, to, at)| (to == 254 && at < 5000) || (to == 5 && at >= 60_000),
    ];
    for answers in repairs {
        let mut lan = Lan::new(answers);
        lan.known = [254, 2, 3, 4, 5, 6, 7].map(ip).to_vec();
        while lan.now < START + Duration::from_secs(60) {
            lan.step();
        }
        assert_eq!(lan.problem(), Some(Problem::CutOff));

        // The round begins, and ends.
        lan.step();
        lan.step();
        assert_eq!(lan.problem(), None);
    }
}
