//! Watches the network on which clients are: do its hosts answer this server?
//!
//! A carrier only shows that the next switch is on. Behind it the VLAN may be missing, or a cloud
//! may drop the packets of an address that it does not know. So this server asks a neighbour for
//! its hardware address now and then, as the kernel does before it sends a packet. It asks in the
//! name of the items that it holds, one after the other, because clients use their addresses.
//!
//! ```text
//!               no answer             three times in a row     another server gets answers there
//!  Answered ───────────────▶ Doubted ─────────────────▶ Silent ─────────────────────▶ CutOff
//!     ▲                        │                          │                             │
//!     └────────────────────────┴──────── any answer ──────┴─────────────────────────────┘
//!
//!               neighbours answer, but not an item           for 15 s, and no server sees it
//!  Answered ─────────────────────────────────────▶ Unheard ─────────────────────────────▶ Dropped
//! ```
//!
//! Silence alone proves nothing: all hosts may be off, or never answer, or the whole network may be
//! down. So it counts only if another server gets an answer from a host that does not answer here.
//!
//! A switch may pass nothing for half a minute after a carrier has come (spanning tree). So after
//! each start and each loss of the carrier, items that are elsewhere wait for a first answer. If
//! nobody answers any server, they wait no longer than it takes to find that out.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::base::time::Time;

/// The pause between two questions while all is well and items are here.
const PAUSE: Duration = Duration::from_secs(2);
/// The same without items. Only a takeover would need the network then.
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// How long a neighbour may take to answer.
const PATIENCE: Duration = Duration::from_millis(500);
/// The pause between two rounds while an item gets no answers.
const UNHEARD_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two rounds after a long silence, and between two questions to other servers.
const SILENT_PAUSE: Duration = Duration::from_secs(3);
/// How many rounds in a row get no answer before that counts as silence.
const SILENT_ROUNDS: u32 = 3;
/// How many more rounds the host that answers another server has to answer this one.
const LAST_ROUNDS: u32 = 2;
/// How many neighbours are asked in a round, unless all is well.
const NEIGHBOURS: usize = 2;
/// How many neighbours the other servers are asked for.
const ELSEWHERE: usize = 8;
/// How long an item gets no answers before it counts as dropped. Some clouds take a while to move
/// an address.
const UNHEARD: Duration = Duration::from_secs(15);
/// How often it is asked for meanwhile, at least.
const UNHEARD_ROUNDS: u32 = 4;
/// How long nobody has to answer for an item that was dropped here before it may come back: no
/// other server has it, or its clients cannot reach it there either. Doubles each time.
const DROPPED: Duration = Duration::from_secs(60);
/// The longest such time.
const LONGEST_DROPPED: Duration = Duration::from_secs(3600);

/// The answers of the hosts on one network.
#[derive(Debug, Default)]
pub struct LanWatch {
    /// When the present round ends, and the next one begins.
    due: Time,
    /// When the first round began, or would have.
    began: Option<Time>,
    /// Items are here.
    holds: bool,
    /// A neighbour has answered since the link got its carrier.
    heard: bool,
    round: Option<Round>,
    /// The neighbour that answered last, and its hardware address.
    known: Option<(IpAddr, [u8; 6])>,
    /// The number of rounds in a row without an answer.
    silent: u32,
    /// The neighbours that were asked in these rounds.
    tried: Vec<IpAddr>,
    /// The position of the next neighbour to ask.
    next: usize,
    /// When the other servers were last asked.
    consulted: Option<Time>,
    elsewhere: Option<Elsewhere>,
    /// The items that had their turn.
    asked: BTreeSet<IpAddr>,
    /// The items that get no answers although this server does.
    unheard: BTreeMap<IpAddr, Unheard>,
}

/// The questions that were sent together.
#[derive(Debug)]
struct Round {
    began: Time,
    /// Addresses of this server, and whether a neighbour answered them.
    askers: Vec<(IpAddr, bool)>,
    neighbours: Vec<IpAddr>,
}

/// A host that answers another server, but not this one.
#[derive(Debug)]
struct Elsewhere {
    neighbour: IpAddr,
    /// How often it has not answered this server since.
    rounds: u32,
}

/// An item that gets no answers although this server does.
#[derive(Debug)]
struct Unheard {
    since: Time,
    rounds: u32,
    /// Another server sees it, so it is not dropped.
    seen: bool,
    dropped: bool,
    /// How often it was dropped here in a row.
    times: u32,
    /// When it left this server, or when another server last answered for it since.
    left: Option<Time>,
}

/// The addresses of this server on a network.
#[derive(Clone, Copy, Debug, Default)]
pub struct LanAddresses<'a> {
    /// Its own address there.
    pub own: Option<IpAddr>,
    /// The addresses of items that it holds there, in ascending order.
    pub items: &'a [IpAddr],
}

/// A question for the hardware address of `neighbour`, in the name of `asker`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LanQuestion {
    /// The address of this server to which the answer goes.
    pub asker: IpAddr,
    /// The host that has to answer.
    pub neighbour: IpAddr,
    /// Its hardware address, if nobody else has to hear the question.
    pub at: Option<[u8; 6]>,
}

/// The work of the driver now.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LanWork {
    /// The questions to send.
    pub questions: Vec<LanQuestion>,
    /// Hosts for which the other servers have to look ([`LanWatch::seen_elsewhere`]).
    pub look_for: Vec<IpAddr>,
    /// An item that another server has to look for ([`LanWatch::seen`]).
    pub confirm: Option<IpAddr>,
}

/// The troubles that keep clients from the items on this server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LanTroubles {
    /// No host answers this server, but one answers another server.
    pub cut_off: bool,
    /// Items that get no answers, although this server does.
    pub dropped: BTreeSet<IpAddr>,
    /// The link has got its carrier, and no host has answered yet. Items that are elsewhere wait.
    pub new: bool,
    /// Nobody answers, neither here nor on other servers. That moves nothing.
    pub silent: bool,
}

impl LanWatch {
    /// Returns when [`LanWatch::work`] has to be called next.
    #[must_use]
    pub const fn due(&self) -> Time {
        self.due
    }

    /// The link has its carrier again: what was heard before proves nothing.
    pub fn begin_anew(&mut self) {
        let unheard = std::mem::take(&mut self.unheard);
        *self = Self { known: self.known, next: self.next, unheard, ..Self::default() };
    }

    /// An item has come to this server, so its turn is soon.
    pub fn hurry(&mut self, now: Time) {
        self.due = self.due.min(now + PAUSE);
    }

    /// Returns what keeps clients from the items here; nothing without proof.
    #[must_use]
    pub fn troubles(&self) -> LanTroubles {
        let dropped = self.unheard.iter().filter(|(_, unheard)| unheard.dropped);
        let cut_off = self.elsewhere.as_ref().is_some_and(|elsewhere| elsewhere.rounds >= LAST_ROUNDS);
        let silent = self.silent > 3 * SILENT_ROUNDS && self.elsewhere.is_none();
        LanTroubles {
            cut_off,
            dropped: dropped.map(|(item, _)| *item).collect(),
            new: !self.heard && !self.holds && self.silent > 0 && !cut_off && !silent,
            silent,
        }
    }

    /// Ends the round that is over, and begins the next one when it is time. `neighbours` returns
    /// the hosts that may be on the network.
    pub fn work(
        &mut self,
        here: LanAddresses<'_>,
        neighbours: impl FnOnce() -> Vec<IpAddr>,
        now: Time,
    ) -> LanWork {
        let mut work = LanWork::default();
        if now < self.due {
            return work;
        }
        self.holds = !here.items.is_empty();
        self.compare(here.items, now);
        // If this server is late itself, answers may still wait in its socket.
        let is_late = now.since(self.due) > PATIENCE;
        if let Some(round) = self.round.take().filter(|_| !is_late) {
            work.confirm = self.end(&round, now);
            if now < self.due {
                return work;
            }
        }
        // After a start, the other servers soon say which hosts are there.
        let young = now.since(*self.began.get_or_insert(now)) < LONG_PAUSE;
        self.due = now + if young { PATIENCE } else { LONG_PAUSE };
        let item = self.next_item(here.items);
        let Some(asker) = item.or(here.own) else { return work };
        let calm = self.silent == 0 && !self.unheard.contains_key(&asker);
        let (asked, at) = match self.known.filter(|_| self.silent == 0) {
            Some((known, mac)) => (vec![known], Some(mac)),
            None => (self.next_neighbours(&neighbours()), None),
        };
        if asked.is_empty() {
            return work;
        }
        // If the item gets no answer, another address shows whether anybody would answer at all.
        let other = || here.items.iter().copied().find(|other| *other != asker);
        let second = here.own.filter(|own| *own != asker).or_else(other).filter(|_| !calm);
        let askers: Vec<_> =
            [Some(asker), second].into_iter().flatten().map(|asker| (asker, false)).collect();
        // Two questions at most: each packet delays the announcements that can wait. The first
        // neighbour hears the addresses in turn.
        let turns = askers.iter().cycle().skip(self.silent as usize % 2);
        let pairs = turns.zip(asked.iter().cycle()).take(askers.len().max(asked.len()));
        let question = |(asker, neighbour): (&(IpAddr, bool), &IpAddr)| LanQuestion {
            asker: asker.0,
            neighbour: *neighbour,
            at,
        };
        work.questions.extend(pairs.map(question));
        let dropped = self.unheard.iter().filter(|(_, unheard)| unheard.dropped && unheard.left.is_some());
        if let Some((item, _)) = dropped.min_by_key(|(_, unheard)| unheard.left) {
            work.questions.push(LanQuestion { asker: here.own.unwrap_or(asker), neighbour: *item, at: None });
        }
        if self.has_to_look_elsewhere() && self.consulted.is_none_or(|at| now.since(at) >= SILENT_PAUSE) {
            self.consulted = Some(now);
            work.look_for.clone_from(&self.tried);
        }
        self.round = Some(Round { began: now, askers, neighbours: asked });
        let is_open = self.elsewhere.as_ref().is_some_and(|elsewhere| elsewhere.rounds < LAST_ROUNDS);
        let long = self.silent > 3 * SILENT_ROUNDS && !is_open;
        self.due = now + if long { SILENT_PAUSE } else { PATIENCE };
        work
    }

    /// Takes the answer of a neighbour to an address of this server.
    pub fn answered(&mut self, asker: IpAddr, neighbour: IpAddr, mac: [u8; 6], now: Time) {
        if let Some(left) = self.unheard.get_mut(&neighbour).and_then(|unheard| unheard.left.as_mut()) {
            *left = now;
        }
        let Some(round) = self.round.as_mut().filter(|round| round.neighbours.contains(&neighbour)) else {
            return;
        };
        let Some((_, answered)) = round.askers.iter_mut().find(|(ip, _)| *ip == asker) else { return };
        *answered = true;
        self.known = Some((neighbour, mac));
        if round.askers.iter().all(|(_, answered)| *answered)
            && let Some(round) = self.round.take()
        {
            self.end(&round, now);
        }
    }

    /// Another server gets an answer from a host for which it was asked to look.
    pub fn seen_elsewhere(&mut self, neighbour: IpAddr) {
        if self.has_to_look_elsewhere() && self.tried.contains(&neighbour) {
            self.elsewhere = Some(Elsewhere { neighbour, rounds: 0 });
        }
    }

    /// Another server sees an item that is here. Then the network does not drop it.
    pub fn seen(&mut self, item: IpAddr) {
        if let Some(unheard) = self.unheard.get_mut(&item) {
            (unheard.seen, unheard.dropped) = (true, false);
        }
    }

    /// Draws the conclusions from a round, and sets the time of the next one. Returns an item for
    /// which another server has to look.
    fn end(&mut self, round: &Round, now: Time) -> Option<IpAddr> {
        if !round.askers.iter().any(|(_, answered)| *answered) {
            self.silent = self.silent.saturating_add(1);
            for neighbour in &round.neighbours {
                if self.tried.len() < ELSEWHERE && !self.tried.contains(neighbour) {
                    self.tried.push(*neighbour);
                }
            }
            if let Some(elsewhere) = &mut self.elsewhere
                && round.neighbours.contains(&elsewhere.neighbour)
            {
                elsewhere.rounds = elsewhere.rounds.saturating_add(1);
            }
            return None;
        }
        (self.heard, self.silent, self.consulted, self.elsewhere) = (true, 0, None, None);
        self.tried.clear();
        self.due = round.began + if self.holds { PAUSE } else { LONG_PAUSE };
        // The first address is the one whose turn it is; the second only helps to judge.
        let (item, answered) = *round.askers.first()?;
        if answered {
            self.asked.insert(item);
            self.unheard.remove(&item);
            return None;
        }
        let new = Unheard { since: now, rounds: 0, seen: false, dropped: false, times: 0, left: None };
        let unheard = self.unheard.entry(item).or_insert(new);
        unheard.rounds = unheard.rounds.saturating_add(1);
        let was_dropped = unheard.dropped;
        unheard.dropped =
            !unheard.seen && unheard.rounds >= UNHEARD_ROUNDS && now.since(unheard.since) >= UNHEARD;
        unheard.times += u32::from(unheard.dropped && !was_dropped);
        if unheard.dropped || unheard.seen {
            self.asked.insert(item);
        } else {
            self.due = round.began + UNHEARD_PAUSE;
        }
        (unheard.rounds == 1).then_some(item)
    }

    /// Returns whether the answers of other servers would say more.
    const fn has_to_look_elsewhere(&self) -> bool {
        self.silent >= SILENT_ROUNDS && self.elsewhere.is_none()
    }

    /// Takes in which items are here now.
    fn compare(&mut self, items: &[IpAddr], now: Time) {
        let is_here = |item: &IpAddr| items.binary_search(item).is_ok();
        self.asked.retain(is_here);
        self.unheard.retain(|item, unheard| {
            let left = unheard.left;
            if is_here(item) {
                if left.is_some() {
                    // It is back, and gets as much time as before.
                    *unheard = Unheard {
                        since: now,
                        rounds: 0,
                        seen: false,
                        dropped: false,
                        left: None,
                        ..*unheard
                    };
                }
                return true;
            }
            let away = now.since(*unheard.left.get_or_insert(now));
            let pause = DROPPED * 2u32.saturating_pow(unheard.times.saturating_sub(1).min(6));
            unheard.dropped &= away < pause.min(LONGEST_DROPPED);
            unheard.dropped || away < 2 * LONGEST_DROPPED && unheard.times > 0
        });
    }

    /// Returns the item whose turn it is.
    fn next_item(&mut self, items: &[IpAddr]) -> Option<IpAddr> {
        if self.asked.len() >= items.len() {
            self.asked.clear();
        }
        let rounds = |item: &IpAddr| self.unheard.get(item).map_or(0, |unheard| unheard.rounds);
        items.iter().copied().filter(|item| !self.asked.contains(item)).min_by_key(rounds)
    }

    /// Returns the neighbours to ask if nobody has answered: the one that did before, and others in
    /// turn.
    fn next_neighbours(&mut self, all: &[IpAddr]) -> Vec<IpAddr> {
        let seen = self.elsewhere.as_ref().map(|elsewhere| elsewhere.neighbour);
        let first = seen.or(self.known.map(|(known, _)| known));
        let mut chosen: Vec<_> = first.into_iter().collect();
        for _ in 0..all.len() {
            if chosen.len() >= NEIGHBOURS {
                break;
            }
            let neighbour = all[self.next % all.len()];
            self.next = (self.next + 1) % all.len();
            if !chosen.contains(&neighbour) {
                chosen.push(neighbour);
            }
        }
        chosen
    }
}
