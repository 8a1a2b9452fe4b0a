//! Checks the promises about what is in the kernels: P3, P4 and P6.

use std::time::Duration;

use super::check::ExcusedOverlap;
use super::world::SimWorld;
use super::world_event::WorldEvent;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, ReleaseMechanism, SystemKind};

impl SimWorld {
    /// Excuses overlaps at this host for `span`, by an exception of `docs/internals/guarantees.md`.
    pub(super) fn excuse(&mut self, index: usize, span: Duration, by: &'static str) {
        let until = self.now + span;
        let host = &mut self.hosts[index];
        if host.excuse.is_none_or(|(at, _)| at < until) {
            host.excuse = Some((until, by));
        }
        for item in 0..self.things.len() {
            if self.things[item].policy == IsolationPolicy::Drop {
                self.queue.push(until + Duration::from_nanos(1), WorldEvent::Look { item });
            }
        }
    }

    /// Notes that a host may have begun to answer for an item, or ceased to.
    pub(super) fn changed(&mut self, index: usize, item: usize) {
        let holds = self.hosts[index].answers(item, self.things[item].release, self.now);
        if !self.truth.set(item, index, holds, self.now) {
            return;
        }
        self.note(Some(index), || format!("{} item {item}", if holds { "has" } else { "lost" }));
        self.judge(item);
        if self.truth.none_since(item).is_some() {
            super::reached!("world: an item is not active on any server");
        }
        if self.truth.holders(item).len() > 1 && self.things[item].policy == IsolationPolicy::Keep {
            super::reached!("world: split brain with isolated=keep");
        }
        let thing = &self.things[item];
        if let Some(since) = self.truth.two_since(item)
            && thing.policy != IsolationPolicy::Drop
            && thing.kind == SystemKind::Shard
        {
            self.queue.push(since + self.settlement(), WorldEvent::Doubled { item, since });
        }
        if let Some(since) = self.truth.none_since(item) {
            match self.things[item].policy {
                IsolationPolicy::Take => {
                    let at = self.now + self.takeover();
                    self.queue.push(at, WorldEvent::Missing { item, since });
                }
                IsolationPolicy::Keep | IsolationPolicy::Drop => self.expect_a_holder(item, since),
            }
        }
    }

    /// P3: an item that is dropped in isolation never has two holders, except by the exceptions.
    pub(super) fn judge(&mut self, item: usize) {
        let thing = &self.things[item];
        if thing.policy != IsolationPolicy::Drop || thing.kind == SystemKind::Replicate {
            return;
        }
        let holders = self.truth.holders(item);
        let now = self.now;
        if holders.len() < 2 {
            if let Some(overlap) = self.checker.overlaps.remove(&item) {
                self.note_overlap(overlap);
            }
            return;
        }
        let mut excuses = Vec::new();
        let mut plain = Vec::new();
        for holder in holders.iter().copied() {
            let host = &self.hosts[holder];
            if let Some((until, by)) = host.excuse
                && until >= now
            {
                excuses.push((holder, by));
            } else if thing.release == ReleaseMechanism::Hook && host.unanswered[item] {
                excuses.push((holder, "R10"));
            } else if self.clock_is_bad(holder) {
                excuses.push((holder, "A1"));
            } else {
                plain.push(holder);
            }
        }
        if plain.len() > 1 {
            self.broken("P3", format!("item {item} is held by n{plain:?} at the same time"));
        }
        if let Some((host, by)) = excuses.first().copied() {
            super::reached!("world: tolerated split brain with isolated=drop");
            self.checker.overlaps.entry(item).or_insert(ExcusedOverlap { since: now, host, by });
        }
    }

    /// Records an overlap that has ended. An item that a dead or stopped daemon left running lasts
    /// until somebody looks (X6), so rule R10 excuses it only from when that daemon runs.
    fn note_overlap(&mut self, ExcusedOverlap { since, host, by }: ExcusedOverlap) {
        let mut note = |by, span: Duration| {
            let longest = self.checker.excused.entry(by).or_default();
            *longest = span.max(*longest);
        };
        if by != "R10" {
            return note(by, self.now.since(since));
        }
        let runs = self.hosts[host].node.is_some() && self.hosts[host].frozen.is_none();
        let acts = self.hosts[host].healthy_since.filter(|_| runs).unwrap_or(self.now).max(since);
        note("X6", acts.since(since));
        note("R10", self.now.since(acts));
    }

    /// Records that an assumption has excused something other than an overlap.
    pub(super) fn note_excuse(&mut self, by: &'static str) {
        self.checker.excused.entry(by).or_default();
    }

    /// Records the overlaps that are still on.
    pub(super) fn close_overlaps(&mut self) {
        for overlap in std::mem::take(&mut self.checker.overlaps).into_values() {
            self.note_overlap(overlap);
        }
    }

    pub(super) const fn broken_already(&self) -> bool {
        !self.checker.violations.is_empty()
    }

    pub(super) const fn all_probe(&self) -> bool {
        self.checker.all_probe()
    }

    /// True while a clock runs beyond what assumption A1 allows.
    fn clock_is_bad(&self, index: usize) -> bool {
        self.hosts[index].clock.ppm().abs() > 10_000
    }

    /// The bound of P4: detection by the slowest path, a second round in case another server fails
    /// meanwhile, and the hooks.
    pub(super) fn takeover(&self) -> Duration {
        self.checker.patience() * 2 + Duration::from_secs(6) + self.checker.falls_within
    }

    /// How long two hosts that reach each other may have the same item until one of them releases
    /// it, whatever their configs are.
    fn settlement(&self) -> Duration {
        self.takeover() + limits::CONFIG_SKEW_DELAY * 4 + self.checker.hook_patience
    }

    /// P5: on one side of a cut no item has two holders for long.
    pub(super) fn judge_doubled(&mut self, item: usize, since: Time) {
        if self.truth.two_since(item) != Some(since) {
            return;
        }
        let span = self.settlement();
        self.queue.push(self.now + span, WorldEvent::Doubled { item, since });
        let then = self.now - span;
        let sound = |index: usize| {
            let host = &self.hosts[index];
            host.healthy_since.is_some_and(|at| at < then)
                && host.check_sound.is_some_and(|at| at < then)
                && self.checker.runs_since(index).is_some_and(|at| at < then)
        };
        // Other hosts may have it as well, but these do not learn of them.
        let long =
            |host: &usize| sound(*host) && self.checker.has_since(*host, item).is_some_and(|at| at < then);
        let holders: Vec<_> = self.truth.holders(item).iter().copied().filter(long).collect();
        let hear = |a: usize, b: usize| a == b || self.network.was_good(a, b, then);
        let Some((a, b)) = holders
            .iter()
            .enumerate()
            .find_map(|(n, a)| holders[n + 1..].iter().find(|b| hear(*a, **b)).map(|b| (*a, *b)))
        else {
            return;
        };
        let (voters, quorum) = self.voter_set(a);
        let seen = voters.iter().filter(|voter| sound(**voter) && hear(a, **voter) && hear(b, **voter));
        if seen.count() >= quorum {
            let what = format!("n{a} and n{b} hear each other, and both have item {item} since {since}");
            self.broken("P5", what);
        }
    }

    /// Returns whether a host must take an item that no other one can hold, as far as drains
    /// matter.
    pub(super) fn may_step_in(&self, index: usize, item: usize) -> bool {
        let host = &self.hosts[index];
        !host.drained
            || host.config.rules.drained_as_last_resort && self.things[item].kind == SystemKind::Shard
    }

    /// P4: an item has a holder while a host could hold it.
    pub(super) fn judge_missing(&mut self, item: usize, since: Time) {
        if self.truth.none_since(item) != Some(since) {
            return;
        }
        if self.is_changing() || self.is_left_to_a_host(item, self.takeover()) {
            self.queue.push(self.now + self.takeover(), WorldEvent::Missing { item, since });
            return;
        }
        if self.things[item].policy != IsolationPolicy::Take {
            self.judge_with_quorum(item, since);
            return;
        }
        let mut bound = self.takeover();
        if self.configs_differ() {
            // The server to which the item belongs may not know that.
            bound += limits::CONFIG_SKEW_DELAY * 5;
            if self.now.since(since) < bound {
                self.queue.push(since + bound, WorldEvent::Missing { item, since });
                return;
            }
        }
        // A host whose hooks failed may believe for a while that they still do.
        let recovered = bound + self.checker.hook_patience;
        let witnessed = self.hosts.iter().all(|host| host.unwitnessed == 0)
            && self.checker.unwitnessed.is_none_or(|at| self.now.since(at) >= bound);
        let could = (0..self.hosts.len()).find(|index| {
            let host = &self.hosts[*index];
            self.things[item].members[*index]
                && self.is_named(*index)
                && self.names(*index, item)
                && self.may_step_in(*index, item)
                && !host.leaving
                && host.node.is_some()
                && self.checker.runs_since(*index).is_some_and(|at| self.now.since(at) >= bound)
                && witnessed
                && host.check_sound.is_some_and(|at| self.now.since(at) >= recovered)
                && host
                    .healthy_since
                    .is_some_and(|at| self.now.since(at) >= if host.was_ill { recovered } else { bound })
        });
        if let Some(host) = could {
            let what =
                format!("item {item} has no holder since {since}, and n{host} is healthy all the time");
            self.broken("P4", what);
        } else {
            self.queue.push(self.now + bound / 2, WorldEvent::Missing { item, since });
        }
    }

    /// Returns how long it takes until all of these hosts may have items, by what they know of each
    /// other. None if all may have some now.
    pub(super) fn matures_in(&self, core: &[usize]) -> Option<Duration> {
        let nodes = core.iter().filter_map(|host| self.hosts[*host].node.as_ref());
        nodes.filter_map(|node| node.parts.hold_down_remaining(core)).max()
    }

    /// P6: among the healed hosts all views are equal, and every item has exactly its holders.
    /// Returns a description of what is not so yet.
    #[must_use]
    pub fn unsettled(&self, core: &[usize]) -> Option<String> {
        let nodes =
            || core.iter().filter_map(|host| self.hosts[*host].node.as_ref().map(|node| (*host, node)));
        let mut digests = nodes().map(|(_, node)| node.view().digest());
        let first = digests.next()?;
        if digests.any(|digest| digest != first) {
            let views: Vec<_> = nodes()
                .map(|(host, node)| {
                    (host, node.view().iter().map(|r| (r.life, r.generation)).collect::<Vec<_>>())
                })
                .collect();
            return Some(format!("views differ: {views:?}"));
        }
        let mut facts = nodes().map(|(_, node)| node.parts.base.gossip.facts.digest());
        let first = facts.next()?;
        if facts.any(|digest| digest != first) {
            return Some("the versions of the servers' facts differ".into());
        }
        let mut rings = nodes().map(|(_, node)| node.parts.ring());
        let first = rings.next()?;
        if rings.any(|ring| ring != first) {
            return Some("key rings differ".into());
        }
        if let Some((host, _)) = nodes().find(|(_, node)| !node.has_quorum()) {
            return Some(format!("n{host} sees no quorum"));
        }
        let (any_host, any) = nodes().next()?;
        if let Some(left) = self.left_of_before(core).or_else(|| self.unsettled_catalogs(core)) {
            return Some(left);
        }
        let config = any.config();
        for system in 0..config.systems.len() {
            let eligible = |server: usize, _| any.view().is_up(server) && !self.hosts[server].drained;
            let holds = |server: usize, item: usize| {
                let thing = self.item_at(any_host, crate::base::id::ItemRef { system, item });
                thing.is_some_and(|thing| self.truth.holders(thing).contains(&server))
            };
            let placed = crate::placement::place_sticky(config, system, eligible, holds);
            for (at, wanted) in placed.into_iter().enumerate() {
                let Some(item) = self.item_at(any_host, crate::base::id::ItemRef { system, item: at }) else {
                    continue;
                };
                let mut wanted = wanted;
                wanted.sort_unstable();
                if self.lacks_granters(item, core) {
                    wanted.clear();
                }
                let holders: Vec<_> =
                    self.truth.holders(item).iter().copied().filter(|host| core.contains(host)).collect();
                if holders != wanted && !(holders.is_empty() && self.is_left_to_a_silent_host(item, core)) {
                    return Some(format!("item {item} is on {holders:?}, wanted on {wanted:?}"));
                }
            }
        }
        if core.len() == self.hosts.len() {
            return self.stale_client();
        }
        None
    }
}
