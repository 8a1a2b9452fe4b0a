//! Judges an item by the facts: cuts time into slices in which nothing changes, and gives each its
//! verdicts.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Fact, Facts, Kind};
use super::{KEPT, NEAR};

/// How soon after losing its quorum a server must get an address for that to be a takeover, in
/// milliseconds. keepalived needs 3.6 s by default, and the profile `wan` about 7 s.
const TAKEOVER: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Nobody,
    Two,
    Partly,
    Unknown,
}

/// Whether a verdict is about what clients had, or about what flip would have had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Had,
    Flip,
}

impl Subject {
    /// Returns the fact that makes a server a holder.
    const fn holds(self) -> Kind {
        match self {
            Self::Had => Kind::Has,
            Self::Flip => Kind::Flip,
        }
    }
}

/// A time with a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Trouble {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) subject: Subject,
    pub(super) verdict: Verdict,
}

type Servers<'a> = BTreeSet<&'a str>;

/// The facts that hold during a slice, counted by kind, server and recording server.
#[derive(Default)]
struct Slice<'a>(BTreeMap<Kind, BTreeMap<(&'a str, &'a str), usize>>);

impl<'a> Slice<'a> {
    fn change(&mut self, fact: &Fact<'a>, begins: bool) {
        let count = self.0.entry(fact.kind).or_default().entry((fact.server, fact.by)).or_default();
        *count = if begins { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Returns the servers of a kind of fact, as far as the recording server is trusted.
    fn by(&self, kind: Kind, trusted: impl Fn(&str) -> bool) -> Servers<'a> {
        let facts = self.0.get(&kind).into_iter().flatten();
        facts.filter(|((_, by), count)| **count > 0 && trusted(by)).map(|((server, _), _)| *server).collect()
    }

    fn all(&self, kind: Kind) -> Servers<'a> {
        self.by(kind, |_| true)
    }

    /// Returns the servers whose word on the network counts: they record, see a quorum, and no such
    /// server has lost them.
    fn observers(&self) -> Servers<'a> {
        let blind = self.all(Kind::Blind);
        &(&self.all(Kind::Watched) - &blind) - &self.by(Kind::Lost, |by| !blind.contains(by))
    }
}

/// An item with all facts that concern it.
pub(super) struct ItemFacts<'a> {
    pub(super) facts: &'a Facts<'a>,
    pub(super) own: &'a [Fact<'a>],
    pub(super) trial: bool,
}

impl ItemFacts<'_> {
    /// Returns the troubles between two times, oldest first.
    pub(super) fn troubles(&self, from: u64, to: u64) -> Vec<Trouble> {
        let facts = self.facts.of_servers.iter().chain(self.own).filter(|fact| fact.overlaps(from, to));
        let ends = facts.flat_map(|fact| [(fact.from.max(from), fact, true), (fact.to.min(to), fact, false)]);
        let mut changes: Vec<_> = ends.collect();
        changes.sort_by_key(|(at, ..)| *at);
        let (mut slice, mut open, mut troubles) = (Slice::default(), BTreeMap::new(), Vec::new());
        for changes in changes.chunk_by(|a, b| a.0 == b.0) {
            let at = changes[0].0;
            changes.iter().for_each(|(_, fact, begins)| slice.change(fact, *begins));
            let verdicts = if at < to { self.verdicts(&slice, at) } else { BTreeSet::new() };
            open.retain(|&(subject, verdict), began| {
                let goes_on = verdicts.contains(&(subject, verdict));
                if !goes_on {
                    troubles.push(Trouble { from: *began, to: at, subject, verdict });
                }
                goes_on
            });
            for verdict in verdicts {
                open.entry(verdict).or_insert(at);
            }
        }
        // All records may end before the report does.
        troubles.extend(open.into_iter().map(|((subject, verdict), from)| Trouble {
            from,
            to,
            subject,
            verdict,
        }));
        troubles.retain(|one| one.to - one.from >= self.least(one) && !self.is_first_start(one, from));
        troubles.sort_unstable();
        troubles
    }

    fn verdicts(&self, slice: &Slice, at: u64) -> BTreeSet<(Subject, Verdict)> {
        let mut verdicts = BTreeSet::new();
        let unconfigured = slice.all(Kind::Unconfigured);
        if !unconfigured.is_empty() && slice.all(Kind::Watched).is_subset(&unconfigured) {
            return verdicts;
        }
        for subject in [Subject::Had].into_iter().chain(self.trial.then_some(Subject::Flip)) {
            if self.are_on_two_hosts(&slice.all(subject.holds()), subject) {
                verdicts.insert((subject, Verdict::Two));
            }
            // Answers are what clients get, whatever the kernels have.
            let answers = Self::answers(slice).filter(|_| subject == Subject::Had);
            let verdict = match answers {
                Some(Answers::All) => None,
                Some(Answers::Some) => Some(Verdict::Partly),
                Some(Answers::None) => Some(Verdict::Nobody),
                None => self.by_holders(slice, subject, at),
            };
            verdicts.extend(verdict.map(|verdict| (subject, verdict)));
        }
        verdicts
    }

    /// Daemons that share a host all see its addresses.
    fn are_on_two_hosts(&self, holders: &Servers, subject: Subject) -> bool {
        let share_host = |a: &str, b: &str| {
            let says = |a: &str, b: &str| self.facts.about(Kind::SameHost, a).any(|fact| fact.by == b);
            subject == Subject::Had && (says(a, b) || says(b, a))
        };
        holders.first().is_some_and(|first| holders.iter().skip(1).any(|other| !share_host(first, other)))
    }

    /// Returns which of the servers that ping the address get answers; none if that shows nothing.
    fn answers(slice: &Slice) -> Option<Answers> {
        let askers = &slice.all(Kind::Asks) - &slice.all(Kind::Has);
        let answered = &askers - &slice.all(Kind::Silent);
        // A server that may be cut off proves something only by an answer.
        let silent = &(&askers & &slice.observers()) - &answered;
        match (answered.is_empty(), silent.is_empty()) {
            (true, true) => None,
            (true, false) => Some(Answers::None),
            (false, true) => Some(Answers::All),
            (false, false) => Some(Answers::Some),
        }
    }

    /// Returns the verdict by who has the address; none if a host in reach has it.
    fn by_holders(&self, slice: &Slice, subject: Subject, at: u64) -> Option<Verdict> {
        let (watched, observers, holders) =
            (slice.all(Kind::Watched), slice.observers(), slice.all(subject.holds()));
        let mut away = slice.by(Kind::Lost, |by| observers.is_empty() || observers.contains(by));
        if observers.is_empty() {
            if !holders.is_empty() {
                // Of servers that have lost each other, none knows which one the clients reach.
                return (watched.len() > 1).then_some(Verdict::Unknown);
            }
            if watched.is_empty() {
                return Some(Verdict::Unknown);
            }
            if self.is_taken_over(subject, at) {
                return Some(Verdict::Nobody);
            }
            away.extend(slice.all(Kind::Rebooted));
        } else {
            let out_of_reach = &(&away | &slice.all(Kind::CutOff)) & &watched;
            if !holders.is_subset(&out_of_reach) {
                return None;
            }
        }
        // In a trial, the other tool goes on without flip's daemon.
        if !self.trial || subject == Subject::Flip {
            away.extend(&slice.all(Kind::Left) | &slice.all(Kind::NeverSeen));
        }
        let unrecorded = &slice.all(Kind::Member) - &watched;
        Some(if unrecorded.is_subset(&away) { Verdict::Nobody } else { Verdict::Unknown })
    }

    /// Returns whether a server had just lost its quorum at this time, and then took the address.
    /// This is how a pair fails over: it declares nobody down.
    fn is_taken_over(&self, subject: Subject, at: u64) -> bool {
        let begins = |kind, near: u64| self.facts.all(kind).any(|fact| fact.from.abs_diff(near) < NEAR);
        self.facts.all(Kind::Blind).filter(|blind| (blind.from..blind.to).contains(&at)).any(|blind| {
            let mut held =
                self.own.iter().filter(|fact| fact.kind == subject.holds() && fact.server == blind.server);
            held.any(|held| (at + 1..blind.from + TAKEOVER).contains(&held.from))
                && !begins(Kind::Left, blind.from)
                && self.facts.about(Kind::Watched, blind.server).all(|life| life.from != blind.from)
        })
    }

    /// Returns how long a trouble must last to count. The clocks of servers differ, and release
    /// 0.1.0 looked at its kernel only five times a second.
    fn least(&self, trouble: &Trouble) -> u64 {
        let ends_by_takeover = self.own.iter().any(|fact| fact.kind == Kind::Has && fact.from == trouble.to);
        match (trouble.subject, trouble.verdict) {
            (Subject::Had, Verdict::Nobody) if ends_by_takeover && self.begins_with(Kind::Lost, trouble) => {
                100
            }
            (Subject::Had, Verdict::Nobody) => 300,
            (Subject::Flip, Verdict::Nobody) => 100,
            (_, Verdict::Two) => 700,
            (_, Verdict::Partly | Verdict::Unknown) => 1_000,
        }
    }

    fn begins_with(&self, kind: Kind, trouble: &Trouble) -> bool {
        self.facts.all(kind).any(|fact| fact.from.abs_diff(trouble.from) < NEAR)
    }

    /// Returns whether a trouble is the time that a new cluster needs to bring the address up, in a
    /// report that begins at `from`. No client has had the address before.
    fn is_first_start(&self, trouble: &Trouble, from: u64) -> bool {
        let kinds = match trouble.subject {
            Subject::Had => [Kind::Has, Kind::Asks, Kind::Unconfigured].as_slice(),
            Subject::Flip => &[Kind::Flip, Kind::Unconfigured],
        };
        trouble.verdict == Verdict::Nobody
            && trouble.to - trouble.from < KEPT
            && self.facts.all(Kind::Watched).all(|life| life.from >= from)
            && !self.own.iter().any(|fact| kinds.contains(&fact.kind) && fact.from < trouble.to)
            && !self.begins_with(Kind::Lost, trouble)
            && !self.begins_with(Kind::Left, trouble)
            && !self.is_taken_over(trouble.subject, trouble.from)
    }
}

/// Which of the servers that ping an address get answers.
enum Answers {
    All,
    Some,
    None,
}
