//! The *view*: the state of each server, as this node sees it. `node::membership` updates the view,
//! and placement decides from it which servers get items.
//!
//! ```text
//! Unknown     ──► Up     a first sign of life
//! Unknown, Up ──► Down   a verdict: a quorum of voters has declared the server down
//! any state   ──► Left   a leave message: the server has stopped in order
//! Down, Left  ──► Up     a sign of life of a newer generation
//! ```
//!
//! A verdict and a leave message are irrevocable for their generation, so knowledge only grows, and
//! all views converge by exchanging them. A server of which nothing is known yet counts as live: no
//! other server takes its items before a quorum has agreed that it is not there.

use std::sync::OnceLock;

use crate::base::hash::finalize_u64;
use crate::base::id::ShortId;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::wire::message::Verdict;

/// The state of a server.
// The order of the variants is part of the wire format: the digest contains their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// It was not seen since this node started.
    Unknown,
    /// It is alive.
    Up,
    /// A verdict declared it down.
    Down,
    /// It sent a leave message.
    Left,
}

/// Everything that is known of one server.
#[derive(Clone, Debug)]
pub struct ViewEntry {
    /// Its state.
    pub life: Liveness,
    /// Its newest known generation; zero if there is none.
    pub generation: u64,
    /// When it got into this state.
    pub since: Time,
    /// The newest verdict. It is boxed, because a node may know thousands of servers, and few of
    /// them have a verdict.
    pub verdict: Option<Box<Verdict>>,
    /// The newest generation that sent a leave message; zero if there is none.
    pub left: u64,
}

impl ViewEntry {
    /// Returns the newest generation that cannot come back.
    fn last_ended_generation(&self) -> u64 {
        self.left.max(self.verdict.as_ref().map_or(0, |verdict| verdict.about.generation))
    }
}

/// The result of [`MembershipView::alive`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AliveOutcome {
    /// It is nothing new.
    Known,
    /// The server was not up in this generation before.
    NewlyUp,
    /// This generation was declared down or has left, and the server must be notified.
    Over,
    /// A newer generation is known, so the message is stale.
    Old,
}

/// The view: one record for each server of the config, in listed order.
#[derive(Clone, Debug)]
pub struct MembershipView {
    records: Vec<ViewEntry>,
    /// Number of servers that are up.
    up_count: usize,
    /// Number of servers that the config names. They come first. The digest contains only them,
    /// because other nodes may not have the rest.
    configured_count: usize,
    /// The digest, cached until something changes.
    digest: OnceLock<u64>,
}

impl MembershipView {
    /// Returns a view of that many unknown servers.
    #[must_use]
    pub fn new(servers: usize, now: Time) -> Self {
        let record = ViewEntry { life: Liveness::Unknown, generation: 0, since: now, verdict: None, left: 0 };
        let records = vec![record; servers];
        Self { records, up_count: 0, configured_count: servers, digest: OnceLock::new() }
    }

    /// Remaps the indices for a new config. New servers are unknown.
    pub fn reindex(&mut self, to: &IndexMap, now: Time) {
        let Self { records, up_count, configured_count, digest } = self;
        let fresh = ViewEntry { life: Liveness::Unknown, generation: 0, since: now, verdict: None, left: 0 };
        to.row_of_servers(records, || fresh.clone());
        *up_count = records.iter().filter(|record| record.life == Liveness::Up).count();
        *configured_count = to.named_servers();
        *digest = OnceLock::new();
    }

    /// Translates the short ids in the stored verdicts to those of a new config, because this node
    /// may have to send these verdicts again.
    pub(crate) fn renumber(&mut self, to: &IndexMap) {
        for verdict in self.records.iter_mut().filter_map(|record| record.verdict.as_mut()) {
            for member in std::iter::once(&mut verdict.about).chain(&mut verdict.ballots) {
                member.id = to.short_id(ShortId(member.id)).map_or(member.id, |short| short.0);
            }
        }
    }

    /// Returns everything that is known of a server.
    #[must_use]
    pub fn get(&self, server: usize) -> &ViewEntry {
        &self.records[server]
    }

    /// Returns the number of servers that the config names. They come first. The others are
    /// retired: they were removed, and are kept until they are no longer needed.
    #[must_use]
    pub const fn named(&self) -> usize {
        self.configured_count
    }

    /// Returns all records in listed order.
    pub fn iter(&self) -> impl Iterator<Item = &ViewEntry> {
        self.records.iter()
    }

    /// Returns whether the server keeps its items, because it is up or nothing is known against it.
    #[must_use]
    pub fn is_live(&self, server: usize) -> bool {
        matches!(self.records[server].life, Liveness::Unknown | Liveness::Up)
    }

    /// Returns whether the server was seen alive, and has neither left nor been declared down
    /// since.
    #[must_use]
    pub fn is_up(&self, server: usize) -> bool {
        self.records[server].life == Liveness::Up
    }

    /// Returns whether all servers are up.
    #[must_use]
    pub const fn all_up(&self) -> bool {
        self.up_count == self.records.len()
    }

    fn set_liveness(&mut self, server: usize, liveness: Liveness, generation: u64, now: Time) {
        let record = &mut self.records[server];
        self.up_count -= usize::from(record.life == Liveness::Up);
        self.up_count += usize::from(liveness == Liveness::Up);

        record.life = liveness;
        record.generation = generation;
        record.since = now;
        self.digest = OnceLock::new();
    }

    /// Records that a server is alive in `generation`.
    pub fn alive(&mut self, server: usize, generation: u64, now: Time) -> AliveOutcome {
        let record = &self.records[server];
        let last_ended = record.last_ended_generation();
        if generation == 0 || (last_ended < generation && generation < record.generation) {
            return AliveOutcome::Old;
        }
        if generation <= last_ended {
            return AliveOutcome::Over;
        }
        if record.life == Liveness::Up && generation == record.generation {
            return AliveOutcome::Known;
        }

        self.set_liveness(server, Liveness::Up, generation, now);
        AliveOutcome::NewlyUp
    }

    /// Moves `since` back to `at`, the time at which others saw this generation of a server up.
    /// Returns false, and changes nothing, unless it is up here and `at` is earlier.
    pub fn seen_before(&mut self, server: usize, generation: u64, at: Time) -> bool {
        let record = &mut self.records[server];
        let is_earlier = record.life == Liveness::Up && record.generation == generation && at < record.since;
        if is_earlier {
            record.since = at;
        }
        is_earlier
    }

    /// Notes a generation that another server mentioned, which is no proof that it is alive.
    pub fn heard_of(&mut self, server: usize, generation: u64) {
        let record = &mut self.records[server];
        if generation > record.generation {
            record.generation = generation;
            self.digest = OnceLock::new();
        }
    }

    /// Applies a verdict. Returns false if it is outdated.
    pub fn verdict(&mut self, server: usize, verdict: Verdict, now: Time) -> bool {
        let record = &mut self.records[server];
        let generation = verdict.about.generation;
        // A verdict about generation zero is about a server that was never seen.
        // `last_ended_generation` is zero too while nothing has ended, so the first such verdict
        // needs this exception.
        let is_first_never_seen = generation == 0
            && record.life == Liveness::Unknown
            && record.verdict.is_none()
            && record.left == 0;
        let has_ended = generation <= record.last_ended_generation() && !is_first_never_seen;
        if generation < record.generation || has_ended {
            return false;
        }

        record.verdict = Some(Box::new(verdict));
        self.set_liveness(server, Liveness::Down, generation, now);
        true
    }

    /// Applies a leave message. Returns true if that changes the server's state to `Left`.
    pub fn left(&mut self, server: usize, generation: u64, now: Time) -> bool {
        let record = &mut self.records[server];
        if generation <= record.left {
            return false;
        }
        record.left = generation;
        if generation < record.generation {
            return false;
        }

        let changed = record.life != Liveness::Left;
        self.set_liveness(server, Liveness::Left, generation, now);
        changed
    }

    /// Returns a digest of everything that views exchange. Two nodes with equal digests have
    /// nothing to exchange.
    #[must_use]
    pub fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| self.compute_digest())
    }

    fn compute_digest(&self) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip members v1");
        for record in &self.records[..self.configured_count] {
            hasher.update(&record.generation.to_be_bytes()).update(&[record.life as u8]);
        }
        finalize_u64(&hasher)
    }

    /// Returns the view id: a digest of the live servers. Nodes with equal view ids and configs
    /// place items alike.
    #[must_use]
    pub fn id(&self, ids: &[ShortId]) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip view v1");
        for (server, id) in ids.iter().enumerate() {
            if self.is_live(server) {
                hasher.update(&id.0.to_be_bytes());
            }
        }
        finalize_u64(&hasher)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::message::MemberId;

    fn verdict(generation: u64) -> Verdict {
        Verdict { electorate: 0, about: MemberId { id: 0, generation }, ballots: Vec::new(), ack: false }
    }

    /// Every transition: a state, an input, and the resulting state.
    #[test]
    fn transition_table() {
        // Columns: initial state, input, expected state; each with its generation.
        let table = "
            unknown:0 alive:5     up:5
            unknown:0 verdict:0   down:0
            unknown:0 verdict:5   down:5
            unknown:0 left:5      left:5
            up:5      alive:4     up:5
            up:5      alive:5     up:5
            up:5      alive:6     up:6
            up:5      verdict:0   up:5
            up:5      verdict:4   up:5
            up:5      verdict:5   down:5
            up:5      verdict:6   down:6
            up:5      left:4      up:5
            up:5      left:5      left:5
            up:5      left:6      left:6
            down:5    alive:5     down:5
            down:5    alive:4     down:5
            down:5    alive:6     up:6
            down:5    verdict:5   down:5
            down:5    verdict:6   down:6
            down:5    left:5      left:5
            down:5    left:4      down:5
            down:0    alive:1     up:1
            left:5    alive:5     left:5
            left:5    alive:6     up:6
            left:5    verdict:5   left:5
            left:5    verdict:6   down:6
            left:5    left:5      left:5
        ";
        for line in table.lines().map(str::trim).filter(|l| !l.is_empty()) {
            let words: Vec<_> = line.split_whitespace().collect();
            let split = |word: &str| {
                let (name, number) = word.split_once(':').expect("name:number");
                (name.to_string(), number.parse::<u64>().expect("number"))
            };
            let mut view = MembershipView::new(1, Time::ZERO);
            let apply = |view: &mut MembershipView, (name, generation): (String, u64)| match name.as_str() {
                "unknown" => {}
                "alive" | "up" => {
                    view.alive(0, generation, Time::ZERO);
                }
                "verdict" | "down" => {
                    view.verdict(0, verdict(generation), Time::ZERO);
                }
                _ => {
                    view.left(0, generation, Time::ZERO);
                }
            };
            apply(&mut view, split(words[0]));
            assert_eq!(view.digest(), view.compute_digest());
            apply(&mut view, split(words[1]));
            assert_eq!(view.digest(), view.compute_digest(), "{line}: a digest of before");
            assert_eq!(view.all_up(), view.is_up(0), "{line}");
            let record = view.get(0);
            let name = match record.life {
                Liveness::Unknown => "unknown",
                Liveness::Up => "up",
                Liveness::Down => "down",
                Liveness::Left => "left",
            };
            assert_eq!(format!("{name}:{}", record.generation), words[2], "{line}");
        }
    }

    #[test]
    fn the_order_of_arrival_does_not_matter() {
        let inputs: [&dyn Fn(&mut MembershipView); 4] = [
            &|view| {
                let _ = view.verdict(0, verdict(5), Time::ZERO);
            },
            &|view| {
                let _ = view.verdict(0, verdict(7), Time::ZERO);
            },
            &|view| {
                let _ = view.left(0, 6, Time::ZERO);
            },
            &|view| {
                let _ = view.alive(0, 8, Time::ZERO);
            },
        ];
        let mut digests = std::collections::BTreeSet::new();
        for order in 0..24usize {
            let mut left: Vec<usize> = (0..4).collect();
            let mut view = MembershipView::new(1, Time::ZERO);
            let mut code = order;
            while !left.is_empty() {
                let pick = left.remove(code % left.len());
                code /= left.len() + 1;
                inputs[pick](&mut view);
            }
            assert_eq!((view.get(0).life, view.get(0).generation), (Liveness::Up, 8));
            digests.insert(view.digest());
        }
        assert_eq!(digests.len(), 1, "whatever the order, nothing is left to exchange");
    }
}
