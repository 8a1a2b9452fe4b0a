//! Turns the records of servers into facts: what they recorded, and what follows for the times in
//! which a daemon could not record.

use std::collections::{BTreeMap, BTreeSet};

use super::{HOST, KEPT, NEAR, Peer, Recorded, Seen, Span};

/// What holds for a server during a [`Fact`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// It was recording.
    Watched,
    /// Its host was up, and its daemon was not.
    NoDaemon,
    /// Its record shows that the host was down in between.
    Rebooted,
    /// It saw no quorum, or stood still.
    Blind,
    /// It was blind, and the others lost it.
    CutOff,
    /// It was declared down.
    Lost,
    /// Its daemon was known not to run. Its host may have been up.
    Left,
    /// It was not heard since the recording daemon started.
    NeverSeen,
    /// The config allowed it to have addresses.
    Member,
    /// It runs on the host of the recording server.
    SameHost,
    /// The item was not in its config yet.
    Unconfigured,
    Has,
    Asks,
    Silent,
    Flip,
}

/// A time in which something held for a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fact<'a> {
    pub(super) kind: Kind,
    pub(super) server: &'a str,
    /// The server that recorded it.
    pub(super) by: &'a str,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl<'a> Fact<'a> {
    /// Returns the fact of a span, and its item if it has one. None if a later release wrote it.
    fn of(span: &'a Span, by: &'a str) -> Option<(Self, Option<&'a str>)> {
        let about = span.item.as_str();
        let (kind, server, item) = match (span.what, about) {
            (Seen::Watched, "") => (Kind::Watched, by, None),
            (Seen::Watched, HOST) => (Kind::NoDaemon, by, None),
            (Seen::Watched, _) => {
                let (peer, server) = Peer::parse(about)?;
                let kind = match peer {
                    Peer::Member => Kind::Member,
                    Peer::Left => Kind::Left,
                    Peer::NeverSeen => Kind::NeverSeen,
                    Peer::HostAnswers => return None,
                    Peer::SameHost => Kind::SameHost,
                };
                (kind, server, None)
            }
            (Seen::Lost, _) => (Kind::Lost, about, None),
            (Seen::Blind, "") => (Kind::Blind, by, None),
            (Seen::Blind, _) => (Kind::Unconfigured, by, Some(about)),
            (Seen::Has, _) => (Kind::Has, by, Some(about)),
            (Seen::Asks, _) => (Kind::Asks, by, Some(about)),
            (Seen::Silent, _) => (Kind::Silent, by, Some(about)),
            (Seen::Flip, _) => (Kind::Flip, by, Some(about)),
        };
        Some((Self { kind, server, by, from: span.from, to: span.to }, item))
    }

    pub(super) const fn overlaps(&self, from: u64, to: u64) -> bool {
        self.from < to && self.to > from
    }
}

/// All facts of a report.
#[derive(Default)]
pub(super) struct Facts<'a> {
    pub(super) of_servers: Vec<Fact<'a>>,
    pub(super) of_items: BTreeMap<&'a str, Vec<Fact<'a>>>,
}

impl<'a> Facts<'a> {
    pub(super) fn new(records: &'a [Recorded]) -> Self {
        let mut facts = Self::default();
        for Recorded { server, spans } in records {
            for (fact, item) in spans.iter().filter_map(|span| Fact::of(span, server)) {
                match item {
                    Some(item) => facts.of_items.entry(item).or_default().push(fact),
                    None => facts.of_servers.push(fact),
                }
            }
        }
        facts.add_members(records);
        facts.spare_hosts_that_answered(records);
        facts.complete_lives();
        facts.add_cut_off();
        facts.of_servers.retain(|fact| fact.from < fact.to);
        facts.of_items.values_mut().for_each(|facts| facts.retain(|fact| fact.from < fact.to));
        facts
    }

    pub(super) fn all(&self, kind: Kind) -> impl Iterator<Item = Fact<'a>> {
        self.of_servers.iter().copied().filter(move |fact| fact.kind == kind)
    }

    pub(super) fn about(&self, kind: Kind, server: &str) -> impl Iterator<Item = Fact<'a>> {
        self.all(kind).filter(move |fact| fact.server == server)
    }

    /// Release 0.1.0 recorded no members. For its time, every server that is known counts as one.
    fn add_members(&mut self, records: &'a [Recorded]) {
        for life in self.all(Kind::Watched).collect::<Vec<_>>() {
            if self
                .about(Kind::Member, life.by)
                .any(|own| own.by == life.by && own.overlaps(life.from, life.to))
            {
                continue;
            }
            let lost = self.all(Kind::Lost).filter(|lost| lost.to > life.from).map(|lost| lost.server);
            let known: BTreeSet<_> =
                records.iter().map(|record| record.server.as_str()).chain(lost).collect();
            self.of_servers.extend(known.into_iter().map(|server| Fact {
                kind: Kind::Member,
                server,
                ..life
            }));
        }
    }

    /// A host that answered after the verdict has only lost its daemon, and keeps its addresses for
    /// a while.
    fn spare_hosts_that_answered(&mut self, records: &[Recorded]) {
        for span in records.iter().flat_map(|record| &record.spans) {
            let Some((Peer::HostAnswers, server)) = Peer::parse(&span.item) else { continue };
            for fact in &mut self.of_servers {
                if fact.kind == Kind::Lost && fact.server == server && fact.from.abs_diff(span.from) < NEAR {
                    (fact.kind, fact.from) = (Kind::Left, fact.from + KEPT);
                }
            }
        }
    }

    /// Adds what a daemon that ended could no longer record:
    ///
    /// - Its host went on with an address, if it was up all the time, and still had the address
    ///   when the next daemon looked.
    /// - Otherwise the host died when the others lost it. Its own record may end earlier, because a
    ///   disk without power lacks the last seconds.
    fn complete_lives(&mut self) {
        for life in self.all(Kind::Watched).collect::<Vec<_>>() {
            let (server, end) = (life.server, life.to);
            let next =
                self.about(Kind::Watched, server).map(|next| next.from).filter(|from| *from >= end).min();
            let latest = next.unwrap_or(u64::MAX).min(end + KEPT);
            let restarted = next.filter(|next| {
                self.about(Kind::NoDaemon, server).any(|host| host.from <= end && host.to >= *next)
            });
            if let (Some(next), None) = (next, restarted) {
                self.of_servers.push(Fact { kind: Kind::Rebooted, from: end, to: next, ..life });
            }
            let lost = self.about(Kind::Lost, server).map(|lost| lost.from);
            let lost = lost.filter(|from| (end..latest).contains(from)).min();
            let Some(until) = restarted.map(|_| latest).or(lost) else { continue };
            let ends_here = |fact: &Fact, kind| fact.kind == kind && fact.server == server && fact.to == end;
            for facts in self.of_items.values_mut() {
                let stays = restarted.is_none_or(|next| {
                    let is_back =
                        |fact: &Fact| fact.kind == Kind::Has && (next..next + NEAR).contains(&fact.from);
                    facts.iter().any(|fact| fact.server == server && is_back(fact))
                });
                let goes_on =
                    |fact: &Fact| ends_here(fact, Kind::Flip) || stays && ends_here(fact, Kind::Has);
                facts.iter_mut().filter(|fact| goes_on(fact)).for_each(|fact| fact.to = until);
            }
            if restarted.is_none() {
                let lives = self.of_servers.iter_mut().filter(|fact| ends_here(fact, Kind::Watched));
                lives.for_each(|life| life.to = until);
            }
        }
    }

    /// A server that lost sight of the others, and that they did not lose, may only have been busy.
    fn add_cut_off(&mut self) {
        let is_missed = |blind: &Fact| {
            self.about(Kind::Lost, blind.server).any(|lost| lost.overlaps(blind.from, blind.to))
        };
        let missed: Vec<_> = self.all(Kind::Blind).filter(is_missed).collect();
        self.of_servers.extend(missed.into_iter().map(|blind| Fact { kind: Kind::CutOff, ..blind }));
    }

    /// Returns what happened to servers near an outage, in a report that ends at `end`.
    pub(super) fn causes(&self, (from, to): (u64, u64), end: u64) -> Vec<String> {
        let near = |at: u64| at + NEAR >= from && at <= to + NEAR;
        let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1000.0);
        let mut causes = BTreeSet::new();
        for fact in &self.of_servers {
            let (server, length) = (fact.server, seconds(fact.to - fact.from));
            let is_also = |kind, at| self.about(kind, server).any(|other| other.from == at);
            let concerns = near(fact.from) || fact.overlaps(from, to);
            let text = match fact.kind {
                Kind::NoDaemon if concerns => format!("the daemon of {server} did not run for {length}"),
                Kind::CutOff if concerns => format!("{server} was cut off or stood still for {length}"),
                Kind::Blind if concerns && !is_also(Kind::CutOff, fact.from) => {
                    format!("{server} saw no quorum or stood still for {length}")
                }
                Kind::Watched
                    if near(fact.to) && fact.to + NEAR < end && !is_also(Kind::NoDaemon, fact.to) =>
                {
                    let lives = self.about(Kind::Watched, server).map(|next| next.from);
                    match lives.filter(|next| *next >= fact.to).min() {
                        Some(back) if back == fact.to => continue,
                        Some(back) => format!("{server} recorded nothing for {}", seconds(back - fact.to)),
                        None => format!("{server} has recorded nothing since"),
                    }
                }
                _ => continue,
            };
            causes.insert((server, text));
        }
        // For the other servers, there is only what was seen of them.
        let seen = [
            (Kind::Lost, "was declared down"),
            (Kind::Left, "was stopped"),
            (Kind::NeverSeen, "was not heard"),
            (Kind::Member, "has no record of that time"),
        ];
        for (kind, text) in seen {
            for Fact { server, .. } in self.all(kind).filter(|fact| fact.overlaps(from, to)) {
                let recorded =
                    self.about(Kind::Watched, server).any(|life| life.from <= from && life.to >= to);
                if !(kind == Kind::Member && recorded) && causes.iter().all(|(known, _)| *known != server) {
                    causes.insert((server, format!("{server} {text}")));
                }
            }
        }
        causes.into_iter().map(|(_, text)| text).collect()
    }
}
