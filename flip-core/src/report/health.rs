//! The health of a whole cluster, with the reasons if it is not healthy.

use crate::base::event::ItemState;
use crate::report::hint::{join_first_names, join_names, pluralize};
use crate::report::status::{
    CheckHealth, ExposureCause, ItemStatus, MemberState, MemberStatus, POOL_PROBLEM_PREFIX, Status,
};

impl Status {
    /// Returns true if the cluster is healthy: there is a quorum, every member is up and past its
    /// hold-down (or left gracefully), and none is suspect. Every item is active exactly where
    /// placement wants it, healthy and free of conflicts (or is served outside of flip). No fault
    /// leaves an item without a standby.
    #[must_use]
    pub fn healthy(&self) -> bool {
        self.problems().next().is_none()
    }

    /// Returns the reasons why the cluster is not healthy, one line each, the worst first.
    pub fn problems(&self) -> impl Iterator<Item = String> + '_ {
        let quorum = (!self.has_quorum).then(|| "this server has no quorum".to_owned());
        let (unheld, items): (Vec<_>, Vec<_>) =
            self.items.iter().filter(|item| !is_correctly_placed(item)).partition(|item| is_unheld(item));
        let items = items.into_iter().map(|item| {
            let (name, silent) = (&item.item, item.silent_on.join(", "));
            match item.silent_on.is_empty() || is_active(item) {
                true if item.wanted.is_empty() && !item.retired => {
                    format!("no server is eligible for {name}")
                }
                true => format!("{name} has not moved to its assigned server yet"),
                false => format!("{name} was last active on {silent}, which is not responding"),
            }
        });
        let items = describe_unheld_items(&unheld).into_iter().chain(items);
        let unhealthy =
            self.items.iter().filter(|item| is_correctly_placed(item)).filter_map(describe_unhealthy_holders);
        let leases = self.grants_in_ms.map(|left| {
            format!("this server has just started, and will grant leases in {} s", left.div_ceil(1000))
        });
        let exposed = self.exposed.iter().flatten().filter(|exposed| exposed.by == ExposureCause::Trouble);
        let exposed = exposed.map(|exposed| exposed.text.clone());
        let members = self.members.iter().filter_map(member_problem);
        let drained = self.members.iter().filter(|member| member.drained).filter_map(|member| {
            let held = self.items.iter().filter(|item| item.wanted.contains(&member.id));
            let held: Vec<_> = held.map(|item| item.item.as_str()).collect();
            let names = join_first_names(&held);
            (!held.is_empty()).then(|| format!("no server but the drained {} can hold {names}", member.id))
        });
        let items =
            items.chain(unhealthy).chain(drained).chain(self.conflicts()).chain(self.unmonitored_items());
        let config_error = self.catalog.as_ref().and_then(|catalog| catalog.invalid.as_ref());
        let config = config_error.map(|_| format!("{} cannot apply the latest config", self.node));
        let pools = self.failing_pools();
        let pools = pools.map(|(system, server)| format!("the pool of system {system} fails on {server}"));
        quorum.into_iter().chain(config).chain(members).chain(items).chain(exposed).chain(pools).chain(leases)
    }

    /// Returns each system whose pool's script keeps failing, and the server that calls it.
    #[doc(hidden)]
    pub fn failing_pools(&self) -> impl Iterator<Item = (&str, &str)> {
        self.members.iter().filter(|member| member.state.is_up()).flat_map(|member| {
            let systems = member.troubles.keys().filter_map(|key| key.strip_prefix(POOL_PROBLEM_PREFIX));
            systems.map(|system| (system, member.id.as_str()))
        })
    }

    /// Describes the items held here whose checks keep being inconclusive.
    fn unmonitored_items(&self) -> impl Iterator<Item = String> + '_ {
        self.items.iter().filter(|item| is_active_on(item, &self.node)).filter_map(|item| {
            let mut inconclusive = item.checks.iter().filter(|check| check.unanswered);
            let check = inconclusive.find(|check| check.failures >= UNMONITORED_AFTER_FAILURES)?;
            let why = check.error.as_deref().unwrap_or("the check is inconclusive");
            Some(format!("{} is not being monitored on {}: {why}", item.item, self.node))
        })
    }

    /// Describes the address conflicts of active items: the local ones, then those that other
    /// servers reported.
    fn conflicts(&self) -> impl Iterator<Item = String> + '_ {
        let line = |item: &ItemStatus, server: &str, why: &str| format!("{} on {server}: {why}", item.item);
        let own = self.items.iter().filter_map(move |item| Some(line(item, &self.node, &item.conflict()?)));
        let reported = self.members.iter().filter(|member| !member.is_self);
        let reported =
            reported.flat_map(|member| member.troubles.iter().map(move |problem| (&member.id, problem)));
        own.chain(reported.filter_map(move |(server, (at, why))| {
            let is_active_there = |item: &&ItemStatus| {
                at.split_once('/') == Some((&item.system, &item.item)) && is_active_on(item, server)
            };
            Some(line(self.items.iter().find(is_active_there)?, server, why))
        }))
    }

    /// Returns what becomes of the items if one more server dies, in one line. None if that is
    /// unknown, or if [`Self::problems`] already reports it.
    #[must_use]
    pub fn if_one_more_dies(&self) -> Option<String> {
        let exposed = self.exposed.as_ref()?;
        // If no item has a holder, there is nothing to take over.
        let has_trouble = exposed.iter().any(|exposed| exposed.by == ExposureCause::Trouble);
        if self.items.iter().all(is_unheld) || has_trouble {
            return None;
        }
        let texts: Vec<_> = exposed.iter().map(|exposed| exposed.text.as_str()).collect();
        let fine = match self.items.iter().any(|item| !item.unhealthy_on.is_empty()) {
            true => "the remaining servers take over its items, as far as they pass the checks by then",
            false => "the remaining servers take over its items",
        };
        Some(if texts.is_empty() { fine.to_owned() } else { texts.join("; ") })
    }
}

/// Number of inconclusive checks in a row after which an item counts as unmonitored.
const UNMONITORED_AFTER_FAILURES: u32 = 10;
/// The number of problems that one line names.
const MAX_LISTED_PROBLEMS: usize = 3;

impl Status {
    /// Returns in one line whether all is well, and whether it still would be if one more server
    /// died.
    #[must_use]
    pub fn in_one_line(&self) -> String {
        match (self.problem_summary(), self.if_one_more_dies()) {
            (Some(problems), _) => format!("degraded: {problems}"),
            (None, Some(then)) => format!("healthy; if one more server dies: {then}"),
            (None, None) => "healthy".to_owned(),
        }
    }

    /// Returns the worst problems, and how many more there are; none if the cluster is healthy.
    #[must_use]
    pub fn problem_summary(&self) -> Option<String> {
        let mut problems = self.problems();
        let first: Vec<_> = problems.by_ref().take(MAX_LISTED_PROBLEMS).collect();
        let more = match problems.count() {
            0 => String::new(),
            more => format!("; and {more} more"),
        };
        (!first.is_empty()).then(|| first.join("; ") + &more)
    }
}

impl ItemStatus {
    /// Returns whether its `failure` on the server `me` only says that its script waits (`flip.later`).
    #[doc(hidden)]
    #[must_use]
    pub fn is_deferred(&self, me: &str) -> bool {
        let is_here = self.holders.iter().any(|holder| {
            holder.server == me && matches!(holder.state, ItemState::Acquiring | ItemState::Active)
        });
        is_here
            && self
                .failure
                .as_ref()
                .is_some_and(|failure| failure.failures == 0 && failure.retry_ms.is_some())
    }

    /// Describes the item's conflict with another host, if the answering node holds it.
    #[must_use]
    pub fn conflict(&self) -> Option<String> {
        let announced = self.announced.as_ref()?;
        let other = announced.other.as_ref();
        let other = other.map(|mac| {
            format!(
                "another host answers for it ({mac}): remove the duplicate address from that host, or turn \
                 off its proxy ARP"
            )
        });
        other.or_else(|| announced.same_mac.clone())
    }

    /// Returns why the answering node cannot hold the item: its link, its checks and its hooks.
    /// None if nothing is known against it.
    #[must_use]
    pub fn local_problem(&self) -> Option<String> {
        let link = self.unusable.iter().filter(|unusable| unusable.returns_in_ms.is_none());
        let checks = self.checks.iter().filter(|check| check.health == CheckHealth::Unhealthy);
        let checks = checks.map(|check| match &check.error {
            // The error of a program begins with its path.
            Some(error) if check.check.strip_prefix("exec ").is_some_and(|path| error.starts_with(path)) => {
                error.clone()
            }
            Some(error) => format!("{}: {error}", check.check),
            None => check.check.clone(),
        });
        let hooks = self.failure.iter().map(|failure| failure.error.clone());
        let mut all: Vec<_> = link.map(|unusable| unusable.why.clone()).chain(checks).chain(hooks).collect();
        // Two checks of one service fail alike while it is down.
        all.dedup();
        (!all.is_empty()).then(|| all.join("; "))
    }
}

fn member_problem(member: &MemberStatus) -> Option<String> {
    let id = &member.id;
    match member.state {
        MemberState::Unknown => Some(format!("{id} has not been seen yet")),
        MemberState::Suspect => Some(format!("{id} does not answer")),
        MemberState::Down => Some(format!("{id} is down")),
        MemberState::Up | MemberState::Left if member.config_differs => {
            Some(format!("{id} runs another config"))
        }
        MemberState::Up | MemberState::Left => {
            let wait = member.immature_ms?.div_ceil(1000);
            Some(format!("{id} is in hold-down, and can take items in {wait} s"))
        }
    }
}

/// Describes the items without a holder, in one line per cause.
fn describe_unheld_items(items: &[&ItemStatus]) -> Vec<String> {
    let mut causes: Vec<(String, Vec<&str>)> = Vec::new();
    for item in items {
        let cause = match &item.unclean_on {
            Some(server) => format!(": may still be on {server}"),
            None if item.wanted.is_empty() => describe_unfit_servers(item),
            None => String::new(),
        };
        match causes.iter_mut().find(|(known, _)| *known == cause) {
            Some((_, names)) => names.push(&item.item),
            None => causes.push((cause, vec![&item.item])),
        }
    }
    let lines = causes.into_iter().map(|(cause, names)| {
        format!("{} {} active nowhere{cause}", join_first_names(&names), pluralize(names.len(), "is", "are"))
    });
    lines.collect()
}

/// Lists the servers on which an item's hooks or checks fail.
fn describe_unfit_servers(item: &ItemStatus) -> String {
    let failing = servers_in_state(item, ItemState::Failing);
    let hooks: Vec<_> = failing.filter(|server| !item.unhealthy_on.contains(server)).collect();
    let hooks = (!hooks.is_empty()).then(|| format!("hooks fail on {}", join_names(&hooks)));
    let checks =
        (!item.unhealthy_on.is_empty()).then(|| format!("unhealthy on {}", join_names(&item.unhealthy_on)));
    let causes: Vec<_> = hooks.into_iter().chain(checks).collect();
    if causes.is_empty() { String::new() } else { format!(": {}", causes.join(", ")) }
}

/// Lists the servers that hold an item although its checks fail there, because they fail everywhere
/// (`when_all_fail`).
fn describe_unhealthy_holders(item: &ItemStatus) -> Option<String> {
    let active = servers_in_state(item, ItemState::Active);
    let servers: Vec<_> = active.filter(|server| item.unhealthy_on.contains(server)).collect();
    (!servers.is_empty()).then(|| {
        format!("{} is active but unhealthy on {}: no server is healthier", item.item, join_names(&servers))
    })
}

/// Returns the servers on which an item is in this state.
fn servers_in_state(item: &ItemStatus, state: ItemState) -> impl Iterator<Item = &String> {
    item.holders.iter().filter(move |holder| holder.state == state).map(|holder| &holder.server)
}

fn is_active(item: &ItemStatus) -> bool {
    servers_in_state(item, ItemState::Active).next().is_some()
}

fn is_active_on(item: &ItemStatus, server: &str) -> bool {
    servers_in_state(item, ItemState::Active).any(|holder| holder == server)
}

/// Returns whether an item that should be held has no holder, not even an unreachable one.
fn is_unheld(item: &ItemStatus) -> bool {
    !is_correctly_placed(item) && !is_active(item) && item.silent_on.is_empty()
}

fn is_correctly_placed(item: &ItemStatus) -> bool {
    if item.trial {
        return true;
    }
    // It is served outside of flip, and flip may hold it on the same host too.
    if let Some(outside) = &item.outside {
        return item.holders.iter().all(|h| h.state == ItemState::Active && h.server == *outside);
    }
    if item.parked {
        return item.holders.is_empty();
    }
    let mut active: Vec<_> = servers_in_state(item, ItemState::Active).collect();
    let mut wanted: Vec<_> = item.wanted.iter().collect();
    active.sort();
    wanted.sort();
    // Placement knows which servers gave an item up, because of its checks, its link or its hooks.
    let mut others = item.holders.iter().filter(|h| h.state != ItemState::Active);
    !wanted.is_empty() && active == wanted && others.all(|h| h.state == ItemState::Failing)
}
