//! Checks the promises about what nodes do and report: P1, P2, P5, P7, P8, P11, untouched items
//! and limits. `judge` checks those about what is in the kernels.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::world::SimWorld;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{Config, IsolationPolicy, ReleaseMechanism, SystemKind, Timing};
use crate::io::{HookAction, HookCall, PostCall};

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The promise, P1 to P12 of the design, or another rule that must hold.
    pub promise: &'static str,
    /// When it was broken.
    pub at: Time,
    /// The observation, as a sentence.
    pub what: String,
}

/// Two servers hold an item that only one may have, but an exception excuses it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExcusedOverlap {
    pub(super) since: Time,
    /// The server that is excused, and the exception.
    pub(super) host: usize,
    pub(super) by: &'static str,
}

/// A Down ballot.
#[derive(Clone, Copy, Debug)]
struct DownBallotRecord {
    /// The generation that it is about.
    about: u64,
    /// When it was taken back.
    back: Option<Time>,
    /// Its voter has lost contact since, and may cast it again.
    abstained: bool,
    /// It is about an earlier generation than this one, which its voter has seen since.
    former_to: Option<u64>,
}

/// The memory of the checks.
#[derive(Debug)]
pub(super) struct InvariantChecker {
    timing: Timing,
    /// True if every server probes all others.
    all_probe: bool,
    /// The newest Down ballot of each voter about each server: (voter, subject).
    cast: BTreeMap<(usize, usize), DownBallotRecord>,
    /// When each server opened its newest case about each other server.
    opened: BTreeMap<(usize, usize), Time>,
    /// When the witness was silent last. None if it never was.
    pub(super) unwitnessed: Option<Time>,
    /// Verdicts that were checked: subject and generation. A server that learns of one later need
    /// not know its ballots.
    pub(super) verdicts_seen: BTreeSet<(usize, u64)>,
    /// While set, every link is cut, and items that are kept must not move.
    pub(super) nothing_may_move: bool,
    /// Every link is cut, but moves that began before may still be in progress.
    pub(super) apart: bool,
    /// The longest time that a datagram can be in flight.
    pub(super) slowest: Duration,
    /// How long a failed hook may wait for its next try. Zero if no hooks fail in this case.
    pub(super) hook_patience: Duration,
    /// How long it may take until an item whose hooks fail moves to another host.
    pub(super) falls_within: Duration,
    /// Items that each host gave up last for another host that has them.
    given_up: BTreeSet<(usize, usize)>,
    /// Items that somebody deleted at a host whose daemon has not acted on it yet. Until then, the
    /// daemon says that it has them.
    pub(super) deleted: BTreeSet<(usize, usize)>,
    /// When a daemon last acted on such an item. Its earlier reports may still be on their way
    /// then.
    deletion_noticed: BTreeMap<(usize, usize), Time>,
    /// When each item belonged last to a host that had it by itself.
    pub(super) left_to_hosts: BTreeMap<usize, Time>,
    /// The hosts that have ever had an item by themselves, each with that item.
    pub(super) hosts_with_copies: BTreeSet<(usize, usize)>,
    /// When the last alive hook of each item began at each host. Zero if the item was found there.
    started: BTreeMap<(usize, usize), Time>,
    /// The last result of each host's ARP probe for each item.
    pub(super) seen: BTreeMap<(usize, usize), super::lan::SimProbeResult>,
    /// Items that moved in a total partition because of their health checks.
    pub(super) unfit: BTreeSet<(usize, usize)>,
    /// When each server was drained.
    pub(super) drained: BTreeMap<usize, Time>,
    /// When each daemon started, if it runs.
    since: Vec<Option<Time>>,
    /// When each daemon ended, if it does not run.
    gone: Vec<Option<Time>>,
    /// When each daemon continued under another config.
    configured: BTreeMap<usize, Time>,
    /// An attacked host, and how many bytes may still leave it in answer.
    pub(super) budget: Option<(usize, usize)>,
    pub(super) violations: Vec<Violation>,
    pub(super) verdicts: u64,
    pub(super) moves: u64,
    /// Longest overlap that each exception excused.
    pub(super) excused: BTreeMap<&'static str, Duration>,
    /// Items that two hosts hold by an exception.
    pub(super) overlaps: BTreeMap<usize, ExcusedOverlap>,
}

impl InvariantChecker {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            timing: config.timing.clone(),
            all_probe: config.timing.probes_everybody(config.servers.len()),
            cast: BTreeMap::new(),
            opened: BTreeMap::new(),
            unwitnessed: None,
            falls_within: Duration::ZERO,
            verdicts_seen: BTreeSet::new(),
            nothing_may_move: false,
            apart: false,
            slowest: Duration::from_secs(1),
            hook_patience: Duration::ZERO,
            given_up: BTreeSet::new(),
            deleted: BTreeSet::new(),
            deletion_noticed: BTreeMap::new(),
            left_to_hosts: BTreeMap::new(),
            hosts_with_copies: BTreeSet::new(),
            started: BTreeMap::new(),
            seen: BTreeMap::new(),
            unfit: BTreeSet::new(),
            drained: BTreeMap::new(),
            since: vec![None; config.servers.len()],
            gone: vec![None; config.servers.len()],
            configured: BTreeMap::new(),
            budget: None,
            violations: Vec::new(),
            verdicts: 0,
            moves: 0,
            excused: BTreeMap::new(),
            overlaps: BTreeMap::new(),
        }
    }

    pub(super) const fn all_probe(&self) -> bool {
        self.all_probe
    }

    /// Returns since when a daemon runs.
    pub(super) fn runs_since(&self, host: usize) -> Option<Time> {
        self.since[host]
    }

    /// Returns since when a daemon is dead.
    pub(super) fn gone_since(&self, host: usize) -> Option<Time> {
        self.gone[host]
    }

    /// Returns when the last alive hook of an item began at a host.
    pub(super) fn has_since(&self, host: usize, item: usize) -> Option<Time> {
        self.started.get(&(host, item)).copied()
    }

    pub(super) fn started(&mut self, host: usize, now: Time) {
        self.since[host] = Some(now);
        self.gone[host] = None;
        self.cast.retain(|(voter, _), _| *voter != host);
        self.opened.retain(|(voter, _), _| *voter != host);
    }

    pub(super) fn ended(&mut self, host: usize, now: Time) {
        self.since[host] = None;
        self.gone[host] = Some(now);
        self.seen.retain(|(at, _), _| *at != host);
        self.started.retain(|(at, _), _| *at != host);
        self.given_up.retain(|(at, _)| *at != host);
        self.deleted.retain(|(at, _)| *at != host);
    }

    pub(super) fn leftover(&mut self, host: usize, item: usize) {
        self.started.insert((host, item), Time::ZERO);
    }

    /// Counts bytes that left a host. Returns a description if it answers an attack with more than
    /// came in.
    pub(super) fn sent(&mut self, host: usize, bytes: usize) -> Option<String> {
        let (attacked, left) = self.budget?;
        if attacked != host {
            return None;
        }
        self.budget = Some((attacked, left.saturating_sub(bytes)));
        (bytes > left).then(|| format!("n{host} answers an attacker with {bytes} bytes, {left} were left"))
    }

    /// The longest that silence may last before a voter reports it, including loss and late
    /// datagrams.
    pub(super) fn patience(&self) -> Duration {
        self.timing.probe_interval * 2 + self.timing.ping_timeout * 11 + self.slowest
    }
}

impl SimWorld {
    pub(super) fn broken(&mut self, promise: &'static str, what: String) {
        self.note(None, || format!("BROKEN {promise}: {what}"));
        let at = self.now;
        if self.checker.violations.len() < 20 {
            self.checker.violations.push(Violation { promise, at, what });
        }
    }

    pub(super) fn event(&mut self, host: usize, event: &Event) {
        let now = self.now;
        match event {
            Event::CaseOpened { server, .. } => {
                self.checker.opened.insert((host, *server), now);
            }
            Event::MemberUp { server, generation } => {
                if let Some(cast) = self.checker.cast.get_mut(&(host, *server)) {
                    cast.back.get_or_insert(now);
                    if cast.about < *generation {
                        cast.former_to = Some(*generation);
                    }
                }
            }
            Event::Abstained { server, .. } => {
                if let Some(cast) = self.checker.cast.get_mut(&(host, *server)) {
                    cast.abstained = true;
                }
            }
            Event::BallotCast { server, .. } => {
                let node = self.hosts[host].node.as_ref();
                let about = node.filter(|node| *server < node.config().servers.len());
                let about = about.map_or(0, |node| node.view().get(*server).generation);
                let cast = DownBallotRecord { about, back: None, abstained: false, former_to: None };
                let before = self.checker.cast.insert((host, *server), cast);
                // A ballot that stands is cast again for a generation that another voter knew of.
                if before.is_none_or(|before| before.back.is_some() || before.abstained) {
                    self.check_own_contact(host, *server);
                }
                if let Some((other, _)) = self.checker.budget
                    && other == host
                {
                    self.broken("P10", format!("an attack makes n{host} cast a ballot"));
                }
            }
            Event::CaseClosed { server, .. } => {
                if let Some(cast) = self.checker.cast.get_mut(&(host, *server)) {
                    cast.back.get_or_insert(now);
                }
            }
            Event::MemberDown { server, voters, generation } => {
                self.verdict(host, *server, *generation, voters);
            }
            Event::Item { item, from: ItemState::Active, reason: Reason::Conflict, .. } => {
                self.judge_release_in_conflict(host, *item);
            }
            Event::MemberLeft { server, generation } => self.check_leave(host, *server, *generation),
            Event::Health { check, healthy } => self.health_changed(host, *check, *healthy),
            Event::DuplicateId { server, .. } => self.check_duplicate(host, *server),
            Event::ClockDiffers { server, ppm } => {
                let sound = |host: usize| self.hosts[host].clock.was_right(10_000);
                if sound(host) && sound(*server) {
                    self.broken("A1", format!("n{host} takes the clock of n{server} for {ppm} ppm fast"));
                }
            }
            Event::Isolated => self.clients.seen_away(host, now),
            Event::ConfigChanged { .. } => {
                self.checker.configured.insert(host, now);
                self.changes_now();
            }
            _ => {}
        }
        self.cover_event(event);
    }

    /// Returns when a host could have known that a ballot was taken back. If the news arrived
    /// during a pause that none of its clocks shows, it is lost, and the ballot does not age
    /// meanwhile (assumption A1 is broken, as in exception X4).
    fn heard_back(&self, host: usize, back: Time) -> Time {
        match self.hosts[host].unaware {
            Some((from, to)) if from <= back + self.checker.slowest && back <= to => to,
            _ => back,
        }
    }

    /// P1: a verdict needs standing, first-hand ballots of a quorum of distinct voters. P11: never
    /// about a server that they reach.
    fn verdict(&mut self, host: usize, server: usize, generation: u64, voters: &[usize]) {
        self.checker.verdicts += 1;
        self.clients.seen_away(server, self.now);
        let now = self.hosts[host].fed;
        let mut distinct = voters.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        if distinct.len() < self.quorum_of(host, &distinct) || distinct.contains(&server) {
            let what = format!("n{host} took n{server} for down by the ballots of {voters:?}");
            self.broken("P1", what);
        }
        if !self.checker.verdicts_seen.insert((server, generation)) {
            return;
        }
        // A verdict may be as old as its subject's generation, and a voter that restarted since
        // forgot its ballot.
        let fresh = self.hosts[host].heard.is_empty();
        // The ballots of second daemons are not recorded (X8).
        distinct.retain(|voter| !self.has_second(*voter));
        for voter in distinct {
            let began = self.checker.since[voter];
            let cast = self.checker.cast.get(&(voter, server)).copied();
            let limit = self.checker.timing.window() * 4 + self.checker.slowest;
            let stands = match cast {
                // A ballot says nothing about a generation that its voter has seen later.
                Some(DownBallotRecord { former_to: Some(former), .. }) if generation >= former => {
                    self.is_old(server, generation)
                }
                Some(DownBallotRecord { back: None, .. }) => true,
                // It was taken back, but the ballot itself may still be in flight.
                Some(DownBallotRecord { back: Some(back), .. }) => {
                    let back = self.heard_back(host, back);
                    now.since(back) <= limit || generation == 0 || self.is_old(server, generation)
                }
                None => {
                    let fresh = |began| now.since(self.heard_back(host, began)) <= limit;
                    began.is_none_or(fresh) || self.is_old(server, generation)
                }
            };
            if !stands && !fresh {
                let what = format!(
                    "n{host} took n{server}@{generation} for down, but no ballot of n{voter} stands: {cast:?}"
                );
                self.broken("P1", what);
            }
        }
        self.check_reach(host, server, generation);
        self.expect_verdict_propagation(host, server, generation);
    }

    /// P1: a voter must have been in contact with a quorum since it suspects the subject.
    fn check_own_contact(&mut self, host: usize, server: usize) {
        // Exception X4: no clock of the host knows of the pause.
        let now = self.hosts[host].fed;
        if self.hosts[host].unaware_until.is_some_and(|until| until >= now) {
            return;
        }
        let opened = self.checker.opened.get(&(host, server)).copied().unwrap_or(now);
        // If a window grew with the loss, contact need not last from its beginning to its end.
        let lately = (now.since(opened) / 2).max(self.checker.timing.window() * 3);
        // A slow clock makes its spans longer, even if it has been corrected since.
        let since = opened.max(self.hosts[host].clock.ago(now, lately).min(now - lately));
        if self.hosts[host].heard.is_empty() {
            return;
        }
        let (voters, quorum) = self.voter_set(host);
        let others = voters.iter().filter(|voter| **voter != host && **voter != server);
        let seen = others.filter(|voter| self.has_heard(host, **voter, since)).count();
        if seen + 1 < quorum {
            let what = format!(
                "n{host} casts a ballot on n{server} and has heard only {seen} other voters since {since}"
            );
            self.broken("P1", what);
        }
    }

    /// P11: a server counts as left only after its own leave message.
    fn check_leave(&mut self, host: usize, server: usize, generation: u64) {
        if !self.is_old(server, generation) && !self.hosts[server].leaving {
            let what = format!("n{host} says that n{server}@{generation} left, which it did not");
            self.broken("P11", what);
        }
    }

    /// True if this is not the present generation of a server, so that the verdict is old news.
    fn is_old(&self, server: usize, generation: u64) -> bool {
        self.hosts[server].node.as_ref().is_none_or(|node| node.generation() != generation)
    }

    fn check_reach(&mut self, host: usize, server: usize, generation: u64) {
        let now = self.hosts[host].fed;
        if self.is_old(server, generation) || self.hosts[server].heard.is_empty() {
            return;
        }
        let since = self.undisputed_since(server, now - self.checker.patience());
        let sound = |index: usize| {
            let host = &self.hosts[index];
            host.healthy_since.is_some_and(|at| at < since)
                && self.checker.since[index].is_some_and(|at| at < since)
        };
        if !sound(server) {
            return;
        }
        let voters = self.voter_set(host).0;
        let quorum = self.quorum_of(host, &[]);
        let voters = voters.into_iter().filter(|voter| *voter != server);
        let (able, all) = voters.fold((0, 0), |(able, all), voter| {
            // A second daemon in the place of a voter casts its ballot (X8).
            let reaches = sound(voter)
                && self.network.was_good(voter, server, since)
                && !self.was_replaced(voter, since);
            (able + usize::from(reaches), all + 1)
        });
        if all - able < quorum {
            let what = format!(
                "n{host} took n{server}@{generation} for down, though {able} of {all} voters have reached it all the time"
            );
            self.broken("P11", what);
        }
    }

    /// Checks P2, P5, P7 and P8 when a hook begins.
    pub(super) fn check_hook(&mut self, index: usize, item: usize, call: &HookCall) {
        if self.hosts[index].hooks[item].is_some() {
            self.broken("P7", format!("two hooks of item {item} overlap on n{index}"));
        }
        if self.checker.deleted.remove(&(index, item)) {
            self.checker.deletion_noticed.insert((index, item), self.now);
        }
        let policy = self.things[item].policy;
        let urgent = policy == IsolationPolicy::Drop && call.action == HookAction::Down;
        if call.action != HookAction::Announce && !urgent {
            self.check_parallel(index, call.item.system);
        }
        match call.action {
            HookAction::Announce => return,
            HookAction::Alive => {
                self.checker.moves += 1;
                // flip's copy may be there beside that of the host. A daemon that starts keeps it.
                let is_adopted =
                    call.reason == Reason::Adopted && self.hosts[index].addresses[item].is_some();
                if !is_adopted && self.hosts[index].belongings.get(&item).is_some_and(Option::is_some) {
                    self.broken("P5", format!("n{index} takes item {item}, which its host has by itself"));
                }
                self.checker.started.insert((index, item), self.now);
                self.checker.given_up.remove(&(index, item));
                self.check_wire(index, item, call);
                self.check_unclean(index, call);
                // A retry counts as a new move if the item is not there yet.
                let again = call.reason == Reason::HookFailed && self.hosts[index].addresses[item].is_none();
                let is_rescue = matches!(call.reason, Reason::HealthCheck | Reason::Unusable);
                if (planned(call.reason) || is_rescue || again) && policy == IsolationPolicy::Keep {
                    self.check_contact(index, item);
                    self.check_configs(index, item);
                }
            }
            HookAction::Down => {
                if !self.checker.started.contains_key(&(index, item))
                    && self.hosts[index].addresses[item].is_none()
                {
                    self.broken("P7", format!("n{index} releases item {item}, which it never acquired"));
                }
                if call.reason == Reason::Redefined
                    && !self.changes.redefined_items.contains(&self.things[item].id)
                {
                    self.broken(
                        "untouched",
                        format!("n{index} releases item {item}, which nobody redefined"),
                    );
                }
                if planned(call.reason) && policy != IsolationPolicy::Drop {
                    self.check_successor(index, item, call.reason);
                }
                if (planned(call.reason) || call.reason == Reason::OtherConfig)
                    && policy != IsolationPolicy::Drop
                {
                    self.check_who_stays(index, item);
                }
            }
        }
        // A hook that changes nothing is no move: a retry, or a command of an operator.
        let there = self.hosts[index].addresses[item].is_some();
        let moves = there == (call.action == HookAction::Down) && call.reason != Reason::Shutdown;
        // A host may always release an item that its own health checks call unhealthy, and take it
        // back later. This includes items that it released just after the cut, while earlier moves
        // were still in flight.
        if self.checker.apart && call.reason == Reason::HealthCheck {
            self.checker.unfit.insert((index, item));
        }
        let unfit = self.checker.unfit.contains(&(index, item));
        // If two hosts held it before the cut, one may release it for the other, which it knows of.
        let doubled = call.action == HookAction::Down && self.truth.holders(item).len() > 1;
        if self.checker.nothing_may_move && moves && !unfit && !doubled && policy == IsolationPolicy::Keep {
            let what = format!("{:?} of item {item} on n{index} in a total partition", call.action);
            self.broken("P2", what);
        }
    }

    /// P7: if a system has many hooks to run, they wait for each other, except those that a lease
    /// waits for.
    fn check_parallel(&mut self, index: usize, system: usize) {
        let hooks = self.hosts[index].hooks.iter().zip(&self.things);
        let running = hooks
            .filter(|(hook, thing)| thing.at.system == system && hook.is_some_and(|hook| !hook.announces));
        let (running, most) = (running.count(), self.hosts[index].config.systems[system].hooks.parallel);
        if running >= most {
            let what = format!("n{index} runs {} hooks of system {system} at once, of {most}", running + 1);
            self.broken("P7", what);
        } else if running + 1 == most {
            super::reached!("hook: the concurrency limit was reached");
        }
    }

    /// P7: a plan is reported as done only if no hook of it runs and its changes have happened.
    pub(super) fn check_post(&mut self, index: usize, call: &PostCall) {
        let host = &self.hosts[index];
        let running =
            host.hooks.iter().zip(&self.things).any(|(hook, thing)| {
                thing.at.system == call.system && hook.is_some_and(|hook| !hook.announces)
            });
        if running || call.changes.is_empty() {
            let what = format!("n{index} calls the plan of system {} done, which it is not", call.system);
            self.broken("P7", what);
        }
    }

    /// P5: a server takes an item only if it can have seen a quorum.
    fn check_contact(&mut self, index: usize, item: usize) {
        let host = &self.hosts[index];
        if host.unaware_until.is_some_and(|until| until >= self.now) {
            return;
        }
        if !self.checker.all_probe {
            return;
        }

        let (voters, quorum) = self.voter_set(index);
        let heard_since = |since: Time| {
            voters.iter().filter(|voter| **voter != index && self.has_heard(index, **voter, since)).count()
        };
        let since = self.now - self.checker.patience();
        let seen = heard_since(since);
        if seen + 1 >= quorum {
            return;
        }

        let hears_holder =
            self.truth.holders(item).iter().any(|holder| self.has_heard(index, *holder, since));
        if hears_holder && heard_since(self.now - self.time_to_notice_silence(index)) + 1 >= quorum {
            self.note_excuse("P5 (a takeover before the loss of the quorum was noticed)");
        } else {
            let what = format!("n{index} takes item {item} and has heard only {seen} voters since {since}");
            self.broken("P5", what);
        }
    }

    /// Returns the bound of P5's exception: how long a server may need to notice that it has no
    /// quorum. In a cluster with much work, its cases may share the pings of two.
    fn time_to_notice_silence(&self, index: usize) -> Duration {
        let patience = self.checker.patience();
        if !self.hosts[index].node.as_ref().is_some_and(|node| node.parts.base.cx.can_be_overloaded()) {
            return patience;
        }

        let is_silent =
            |other: &usize| *other != index && !self.has_heard(index, *other, self.now - patience);
        patience * (0..self.hosts.len()).filter(is_silent).count().div_ceil(2) as u32
    }

    /// P5: no item is taken from a server that is in contact and works with another config, by
    /// which it may keep the item.
    fn check_configs(&mut self, index: usize, item: usize) {
        let since = self.now - self.checker.patience();
        let calm = |host: usize| {
            self.checker.since[host].is_some_and(|at| at < since)
                && self.hosts[host].healthy_since.is_some_and(|at| at < since)
        };
        let Some(node) = self.hosts[index].node.as_ref().filter(|_| calm(index)) else { return };
        // A server that started with a config without the holder knows nothing of it.
        let named = node.config().servers.len();
        let keeps = |other: &usize| {
            let there = self.hosts[*other].node.as_ref();
            *other != index
                && self.things[item].kind == SystemKind::Shard
                && !self.checker.given_up.contains(&(*other, item))
                && self.checker.has_since(*other, item).is_some_and(|at| at < since)
                && there.is_some_and(|there| there.parts.config_digest() != node.parts.config_digest())
                && *other < named
                // The taker may still consider a server down that came back a moment ago.
                && node.view().is_up(*other)
                && !node.parts.must_release_all(*other)
                && calm(*other)
                && self.checker.configured.get(other).is_none_or(|at| *at < since)
                && self.network.was_good(index, *other, since)
                && self.network.is_lossless(index, *other)
        };
        if let Some(other) = self.truth.holders(item).iter().copied().find(keeps) {
            let what = format!("n{index} takes item {item} from n{other}, which works with another config");
            self.broken("P5", what);
        }
    }

    /// R10: no server takes an item that it knows to be unclean on another one.
    fn check_unclean(&mut self, index: usize, call: &HookCall) {
        let Some(node) = self.hosts[index].node.as_ref() else { return };
        let id = node.config().systems[call.item.system].items[call.item.item].id;
        if let Some(other) = node.unclean_on(id).filter(|other| *other != index) {
            let what = format!("n{index} takes {:?}, which is unclean on n{other}", call.item);
            self.broken("R10", what);
        }
    }

    /// P8 and K3: if several hosts have an item, one keeps it.
    fn check_who_stays(&mut self, index: usize, item: usize) {
        self.checker.given_up.insert((index, item));
        let since = self.now - limits::HANDOVER_LINGER_PERIOD;
        // When many daemons start again, not all know who fell before. They place items by
        // different views until they have met.
        let known = self.now - (self.checker.timing.mature + self.checker.patience());
        let calm = |host: usize| {
            self.checker.since[host].is_some_and(|at| at < known)
                && self.hosts[host].healthy_since.is_some_and(|at| at < since)
                && self
                    .checker
                    .configured
                    .get(&host)
                    .is_none_or(|at| *at < self.now - self.checker.patience())
        };
        let others: Vec<_> =
            self.truth.holders(item).iter().copied().filter(|other| *other != index).collect();
        let goes = |other: &usize| {
            self.checker.given_up.contains(&(*other, item))
                && calm(*other)
                && self.network.was_good(index, *other, since)
        };
        // A third host that took it from all of them may have died a moment ago.
        let lately = self.now - limits::HANDOVER_LINGER_PERIOD * 2;
        let third = self.truth.others_since(item, index, lately).any(|host| !others.contains(&host))
            || self.was_deleted_elsewhere(index, item);
        // In a large cluster, not all learn of each verdict at once, and place items by different
        // views until then.
        let one = self.things[item].kind == SystemKind::Shard && !third && self.checker.all_probe;
        if one && calm(index) && !others.is_empty() && others.iter().all(goes) {
            let what = format!("n{index} and n{others:?} have item {item}, and all of them give it up");
            self.broken("P8", what);
        }
    }

    /// P8 and K3: no server gives an item up for a successor that never had it.
    fn check_successor(&mut self, index: usize, item: usize, reason: Reason) {
        let thing = &self.things[item];
        // An item that is to be apart from others may have to leave for no other server.
        let may_be_nowhere = !thing.members.contains(&true);
        if thing.kind == SystemKind::Replicate || may_be_nowhere {
            return;
        }
        if self.truth.holders(item) != [index] {
            // This is for a drained server that held the item before a successor took it. If two
            // had the item before, for whatever reason, the winner announces it once the other one
            // has released it.
            let began = |host: usize| self.checker.started.get(&(host, item));
            let moved = self.checker.drained.get(&index).is_some_and(|drained| {
                let holders = self.truth.holders(item);
                let well = self.hosts.iter().all(|host| {
                    host.healthy_since.is_some_and(|at| at + self.checker.patience() * 4 < *drained)
                });
                well && holders
                    .iter()
                    .all(|host| (*host == index) == began(*host).is_none_or(|began| began < drained))
            });
            if reason == Reason::Drain
                && moved
                && thing.release == ReleaseMechanism::Kernel
                && let Some(what) = self.left_behind(index, item)
            {
                self.broken("P8", what);
            }
            return;
        }
        // A successor without its interface answers nobody, but it still has the item.
        let has = |other: usize| other != index && self.hosts[other].addresses[item].is_some();
        let lately = self.truth.held_elsewhere(item, index, self.believed_since())
            || self.was_deleted_elsewhere(index, item);
        if !(0..self.hosts.len()).any(has) && !lately {
            let what = format!("n{index} gives up item {item}, and nobody else has it or had it lately");
            self.broken("P8", what);
        }
    }

    /// Since when a successor's report is trusted: as long as the slowest datagram and two digests
    /// take.
    fn believed_since(&self) -> Time {
        self.now - self.checker.patience() - self.checker.timing.digest_interval * 4
    }

    /// Returns whether another host may have just reported that it has an item, although the item
    /// was deleted there. Its daemon was stopped or busy, and restores the item once it sees that.
    /// A daemon that is still stopped sends nothing.
    fn was_deleted_elsewhere(&self, index: usize, item: usize) -> bool {
        let since = self.believed_since();
        let heard = &self.hosts[index].heard;
        let spoke = |host: &usize| heard.get(*host).is_none_or(|at| at.is_some_and(|at| at >= since));

        let just_noticed = self.checker.deletion_noticed.iter().filter(|(_, at)| **at >= since);
        let mut deletions = self.checker.deleted.iter().chain(just_noticed.map(|(deletion, _)| deletion));
        deletions.any(|(host, deleted)| *host != index && *deleted == item && spoke(host))
    }

    /// Checks that tables and queues are within their limits.
    pub(super) fn check_limits(&mut self) {
        for index in 0..self.hosts.len() {
            // A daemon that is still busy with its outputs is not judged.
            if !self.hosts[index].runs(self.now) {
                continue;
            }
            let Some(node) = self.hosts[index].node.as_ref() else { continue };
            let over = node.parts.table_sizes().into_iter().find(|(_, len, most)| len > most);
            if let Some((name, len, most)) = over {
                self.broken("limits", format!("n{index} has {len} {name}, the limit is {most}"));
            }
        }
        let hosts = self.hosts.len();
        let most = 12_000 + 600 * hosts * hosts.min(64) + 8 * self.things.len();
        if self.queue.len() > most {
            self.broken("limits", format!("{} happenings wait", self.queue.len()));
        }
    }
}

/// True for hooks that placement asked for, false for repairs.
const fn planned(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::Home | Reason::Failover | Reason::Failback | Reason::Leave | Reason::Drain | Reason::Inactive
    )
}
