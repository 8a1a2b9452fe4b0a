//! Judges the health of a whole cluster from a `Status`, one node's view of it. `Status::problems`
//! lists what is wrong, and the cluster is healthy if that list is empty.
//!
//! - `wanted` are the servers that should hold an item according to placement. The `holders` are
//!   the servers that report a state for the item.
//! - An item without a standby is *exposed*.
//! - An item is `silent_on` a server that held it last and does not answer, and `unclean_on` one
//!   that failed to release it.
//! - A member's `troubles` are the problems that its daemon has published about its host.

use std::collections::BTreeSet;

use crate::base::event::ItemState;
use crate::base::sorted_map::SortedMap;
use crate::catalog::OLDEST_PEER;
use crate::report::hint::{join_first_names, join_names, pluralize};
use crate::report::status::{
    COPY_PROBLEM_PREFIX, ExposureCause, ItemStatus, MemberState, MemberStatus, PLUGIN_PROBLEM_PREFIX,
    POOL_PROBLEM_PREFIX, Status,
};

/// The number of problems that one line names.
const MAX_LISTED_PROBLEMS: usize = 3;

impl Status {
    /// Returns true if the cluster is healthy: there is a quorum, every member is up and past its
    /// hold-down (or left gracefully), and none is suspect. Every item is active exactly where
    /// placement wants it, healthy and free of conflicts. No fault leaves an item without a standby.
    #[must_use]
    pub fn healthy(&self) -> bool {
        self.problems().next().is_none()
    }

    /// Returns the reasons why the cluster is not healthy, one line each, the worst first.
    pub fn problems(&self) -> impl Iterator<Item = String> + '_ {
        let quorum = (!self.has_quorum).then(|| "this server has no quorum".to_owned());
        let has_config_error = self.catalog.as_ref().is_some_and(|catalog| catalog.invalid.is_some());
        let config = has_config_error.then(|| format!("{} cannot apply the latest config", self.node));
        let members = self.members.iter().filter_map(member_problem);

        let pools = self
            .failing_pools()
            .map(|(system, server)| format!("the pool of system {system} fails on {server}"));
        let plugins = self
            .reported_subjects(PLUGIN_PROBLEM_PREFIX)
            .map(|(plugin, server)| format!("the plugin {plugin} fails on {server}"));
        let copies = self
            .reported_subjects(COPY_PROBLEM_PREFIX)
            .map(|(item, server)| format!("a part of {item} runs on {server} outside of flip"));
        // After its start, a voter grants no leases until all grants of its previous run have
        // expired.
        let leases = self.grants_in_ms.map(|left| {
            format!("this server has just started, and will grant leases in {} s", left.div_ceil(1000))
        });

        // A stray or unclean copy is the reason why its item is not placed.
        let misplaced = self.items.iter().filter(|item| {
            item.stray_copy_on().is_none() && item.second_copy().is_none() && !is_correctly_placed(item)
        });
        let (unheld, moving): (Vec<_>, Vec<_>) = misplaced.partition(|item| is_unheld(item));
        let (partly_started, unheld): (Vec<_>, Vec<_>) =
            unheld.into_iter().partition(|item| partly_started_on(item).is_some());

        self.own_link_problem()
            .into_iter()
            .chain(quorum)
            .chain(self.items.iter().filter_map(describe_second_copy))
            .chain(copies)
            .chain(partly_started.into_iter().flat_map(|item| self.describe_partly_started(item)))
            .chain(self.describe_unheld_items(&unheld))
            .chain(self.unhealthy_items())
            .chain(self.stray_copies())
            .chain(config)
            .chain(members)
            .chain(describe_misplaced_items(&moving))
            .chain(self.items_on_drained_servers())
            .chain(self.conflicts())
            .chain(self.missing_standbys())
            .chain(pools)
            .chain(plugins)
            .chain(leases)
    }

    /// Describes a link of this server that has failed, if that may be why it has no quorum.
    fn own_link_problem(&self) -> Option<String> {
        let addresses = self.items.iter().filter(|item| !self.has_quorum && !item.addresses.is_empty());
        let mut faults = addresses.filter_map(|item| item.unusable.as_ref());
        let fault = faults.find(|fault| fault.returns_in_ms.is_none())?;
        Some(format!("on this server, {}", fault.why))
    }

    fn describe_partly_started(&self, item: &ItemStatus) -> Option<String> {
        let server = partly_started_on(item)?;
        Some(format!("{} has not fully started on {server}{}", item.item, self.describe_error(item)))
    }

    /// Describes the items without a holder, in one line per cause.
    fn describe_unheld_items(&self, items: &[&ItemStatus]) -> Vec<String> {
        let with_causes = items.iter().map(|item| {
            let cause = match &item.unclean_on {
                Some(server) => format!(": may still be on {server}"),
                None if item.wanted.is_empty() => describe_unfit_servers(item) + &self.describe_error(item),
                None => self.describe_error(item),
            };
            (cause, *item)
        });

        let lines = group_by_cause(with_causes).into_iter();
        lines
            .map(|(cause, items)| format!("{} active nowhere{cause}", subject(&items, "is", "are")))
            .collect()
    }

    /// Describes the items that are in the right place but unhealthy there, in one line per cause.
    fn unhealthy_items(&self) -> impl Iterator<Item = String> + '_ {
        let placed = self.items.iter().filter(|item| is_correctly_placed(item));
        let unhealthy = placed.filter(|item| unhealthy_holders(item).next().is_some());

        group_by_cause(unhealthy.map(|item| (self.describe_error(item), item))).into_iter().map(
            |(error, items)| {
                let servers: BTreeSet<_> = items.iter().flat_map(|item| unhealthy_holders(item)).collect();
                let fails_elsewhere =
                    items.iter().all(|item| item.unhealthy_on.len() > unhealthy_holders(item).count());

                let why = if fails_elsewhere { ": no server is healthier" } else { "" };
                let servers = join_names(&Vec::from_iter(servers));
                format!("{} active but unhealthy on {servers}{why}{error}", subject(&items, "is", "are"))
            },
        )
    }

    /// Describes the items that a host has outside of flip, in one line per host and cause.
    fn stray_copies(&self) -> impl Iterator<Item = String> + '_ {
        let with_causes = self.items.iter().filter_map(|item| {
            let host = item.stray_copy_on()?;
            let effect = if is_active(item) || item.is_served_or_exempt() {
                ", and cannot fail over".to_owned()
            } else {
                format!(", and unhealthy there{}", self.describe_error(item))
            };
            Some(((host, effect), item))
        });

        group_by_cause(with_causes).into_iter().map(|((host, effect), items)| {
            format!("{} set up on {host} outside of flip{effect}", subject(&items, "is", "are"))
        })
    }

    /// Quotes in parentheses what fails on one of the servers; empty if none has told.
    fn describe_error(&self, item: &ItemStatus) -> String {
        let fails_on = |server: &String| {
            let mut inactive = item.holders.iter().filter(|holder| holder.state != ItemState::Active);
            item.unhealthy_on.contains(server) || inactive.any(|holder| holder.server == *server)
        };
        // Of this server, a reader without a token still sees which check it is.
        let local = item.local_problem().filter(|_| fails_on(&self.node)).map(|why| (&self.node, why));

        let key = format!("{}/{}", item.system, item.item);
        let mut reported = self.members.iter().filter(|member| fails_on(&member.id)).filter_map(|member| {
            let why = member.troubles.get(&key).or_else(|| member.troubles.get(&item.system))?;
            Some((&member.id, why.clone()))
        });
        local
            .or_else(|| reported.next())
            .map_or_else(String::new, |(server, why)| format!(" ({server}: {why})"))
    }

    /// Describes the standbys that a fault has cost, and not an operator or the config. For an item
    /// that is not even served, that would only repeat the error.
    fn missing_standbys(&self) -> impl Iterator<Item = String> + '_ {
        let unserved = self
            .items
            .iter()
            .filter(|item| !item.is_served_or_exempt() && !self.describe_error(item).is_empty());
        let unserved: BTreeSet<_> = unserved.map(|item| &item.item).collect();

        let exposed = self.exposed.iter().flatten().filter(move |exposed| {
            let is_symptom =
                !exposed.items.is_empty() && exposed.items.iter().all(|it| unserved.contains(it));
            exposed.by == ExposureCause::Trouble && !is_symptom
        });
        exposed.map(|exposed| exposed.text.clone())
    }

    /// Describes the items that placement puts on a drained server, in one line per server.
    fn items_on_drained_servers(&self) -> impl Iterator<Item = String> + '_ {
        self.members.iter().filter(|member| member.drained).filter_map(|member| {
            let held = self.items.iter().filter(|item| item.wanted.contains(&member.id));
            let names: Vec<_> = held.map(|item| item.item.as_str()).collect();
            if names.is_empty() {
                return None;
            }
            Some(format!("no server but the drained {} can hold {}", member.id, join_first_names(&names)))
        })
    }

    /// Returns each system whose pool's script keeps failing, and the server that calls it.
    #[doc(hidden)]
    pub fn failing_pools(&self) -> impl Iterator<Item = (&str, &str)> {
        self.reported_subjects(POOL_PROBLEM_PREFIX)
    }

    /// Returns the subject of each problem whose key has this prefix, and the server that reports it.
    fn reported_subjects(&self, prefix: &'static str) -> impl Iterator<Item = (&str, &str)> {
        self.members.iter().filter(|member| member.state.is_up()).flat_map(move |member| {
            let subjects = member.troubles.keys().filter_map(move |key| key.strip_prefix(prefix));
            subjects.map(|subject| (subject, member.id.as_str()))
        })
    }

    /// Describes the address conflicts of active items: the local ones, then those that other
    /// servers reported.
    fn conflicts(&self) -> impl Iterator<Item = String> + '_ {
        let local = self.items.iter().filter_map(|item| {
            let why = item.conflict()?;
            Some(format!("{} on {}: {why}", item.item, self.node))
        });
        let others = self.members.iter().filter(|member| !member.is_self);
        local.chain(others.flat_map(|member| self.conflicts_reported_by(member)))
    }

    /// Describes the problems that a member reports about items that are active there.
    fn conflicts_reported_by<'a>(&'a self, member: &'a MemberStatus) -> impl Iterator<Item = String> + 'a {
        member.troubles.iter().filter_map(|(key, why)| {
            // The key of an item's problem is `system/item`. Other keys concern a whole system.
            let (system, name) = key.split_once('/')?;
            let mut named = self.items.iter().filter(|item| item.system == system && item.item == name);
            // An item that is unhealthy there has a line of its own.
            let is_served_there =
                named.any(|item| is_active_on(item, &member.id) && !item.unhealthy_on.contains(&member.id));
            is_served_there.then(|| format!("{name} on {}: {why}", member.id))
        })
    }

    /// Returns the worst problems, and how many more there are; none if the cluster is healthy.
    #[must_use]
    pub fn problem_summary(&self) -> Option<String> {
        let mut problems = self.problems();
        let worst: Vec<_> = problems.by_ref().take(MAX_LISTED_PROBLEMS).collect();
        if worst.is_empty() {
            return None;
        }

        let listed = worst.join("; ");
        match problems.count() {
            0 => Some(listed),
            more => Some(format!("{listed}; and {more} more")),
        }
    }

    /// Returns what becomes of the items if one more server dies, in one line. None if that is
    /// unknown, or if [`Self::problems`] already reports it.
    #[must_use]
    pub fn if_one_more_dies(&self) -> Option<String> {
        let exposed = self.exposed.as_ref()?;
        let has_stray_copy = self.items.iter().any(|item| item.stray_copy_on().is_some());
        if has_stray_copy || exposed.iter().any(|exposed| exposed.by == ExposureCause::Trouble) {
            return None;
        }
        // If no item has a holder, there is nothing to take over.
        if self.items.iter().all(|item| item.parked || is_unheld(item)) {
            return None;
        }

        if !exposed.is_empty() {
            let texts: Vec<_> = exposed.iter().map(|exposed| exposed.text.as_str()).collect();
            return Some(texts.join("; "));
        }

        let outcome = if self.items.iter().any(|item| !item.unhealthy_on.is_empty()) {
            "the remaining servers take over its items, as far as they pass the checks by then"
        } else {
            "the remaining servers take over its items"
        };
        Some(outcome.to_owned())
    }
}

fn describe_second_copy(item: &ItemStatus) -> Option<String> {
    let (active, unclean) = item.second_copy()?;
    Some(format!("{} is active on {active}, and may still run on {unclean} too", item.item))
}

fn member_problem(member: &MemberStatus) -> Option<String> {
    let id = &member.id;
    match member.state {
        MemberState::Suspect => Some(format!("{id} does not answer")),
        MemberState::Down if member.generation > 0 => Some(format!("{id} is down")),
        MemberState::Unknown | MemberState::Down => Some(format!("{id} has not been seen yet")),
        MemberState::Up if member.unsupported_release => {
            Some(format!("{id} runs a flip before {OLDEST_PEER}, and has to be upgraded"))
        }
        MemberState::Up | MemberState::Left if member.config_differs => {
            Some(format!("{id} runs another config"))
        }
        MemberState::Up | MemberState::Left => {
            // Without a hold-down there is no problem. That includes a member that has left
            // gracefully.
            let wait = member.immature_ms?.div_ceil(1000);
            Some(format!("{id} is in hold-down, and can take items in {wait} s"))
        }
    }
}

/// Describes the items that have a holder, or had an unreachable one, but are not where they
/// belong.
fn describe_misplaced_items(items: &[&ItemStatus]) -> Vec<String> {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Cause<'a> {
        SilentHolders(&'a [String]),
        NoServer,
        Moving,
    }

    let with_causes = items.iter().map(|item| {
        if !item.silent_on.is_empty() && !is_active(item) {
            (Cause::SilentHolders(&item.silent_on), *item)
        } else if item.wanted.is_empty() && !item.retired {
            (Cause::NoServer, *item)
        } else {
            (Cause::Moving, *item)
        }
    });
    let lines = group_by_cause(with_causes).into_iter().map(|(cause, items)| match cause {
        Cause::SilentHolders(servers) => {
            let servers = servers.join(", ");
            format!("{} last active on {servers}, which is not responding", subject(&items, "was", "were"))
        }
        Cause::NoServer => format!("no server is eligible for {}", names_of(&items)),
        Cause::Moving => {
            format!(
                "{} assigned server yet",
                subject(&items, "has not moved to its", "have not moved to their")
            )
        }
    });
    lines.collect()
}

/// Groups items by their causes, in the order in which these first occur.
fn group_by_cause<'a, C: Ord>(
    items: impl Iterator<Item = (C, &'a ItemStatus)>,
) -> Vec<(C, Vec<&'a ItemStatus>)> {
    let mut groups = SortedMap::<C, (usize, Vec<_>)>::new();
    for (position, (cause, item)) in items.enumerate() {
        groups.entry(cause).or_insert((position, Vec::new())).1.push(item);
    }

    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, (first, _))| *first);
    groups.into_iter().map(|(cause, (_, items))| (cause, items)).collect()
}

/// Returns the first names of some items, and how many more there are.
fn names_of(items: &[&ItemStatus]) -> String {
    join_first_names(&Vec::from_iter(items.iter().map(|item| item.item.as_str())))
}

/// Returns those names with a verb in the right number.
fn subject(items: &[&ItemStatus], singular: &'static str, plural: &'static str) -> String {
    format!("{} {}", names_of(items), pluralize(items.len(), singular, plural))
}

/// Lists the servers on which an item's hooks or checks fail.
fn describe_unfit_servers(item: &ItemStatus) -> String {
    let failing = servers_in_state(item, ItemState::Failing);
    let hooks_fail_on: Vec<_> = failing.filter(|server| !item.unhealthy_on.contains(server)).collect();

    let mut causes = Vec::new();
    if !hooks_fail_on.is_empty() {
        causes.push(format!("hooks fail on {}", join_names(&hooks_fail_on)));
    }
    if !item.unhealthy_on.is_empty() {
        causes.push(format!("unhealthy on {}", join_names(&item.unhealthy_on)));
    }
    if causes.is_empty() { String::new() } else { format!(": {}", causes.join(", ")) }
}

/// Returns the servers that hold an item although it does not work there.
fn unhealthy_holders(item: &ItemStatus) -> impl Iterator<Item = &String> {
    servers_in_state(item, ItemState::Active).filter(|server| item.unhealthy_on.contains(server))
}

/// Returns the server that keeps an item although its start fails there.
fn partly_started_on(item: &ItemStatus) -> Option<&String> {
    servers_in_state(item, ItemState::Acquiring).find(|server| item.unhealthy_on.contains(server))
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

/// Returns whether an item is active exactly where it should be.
fn is_correctly_placed(item: &ItemStatus) -> bool {
    // In a trial another tool manages the item, and flip only watches.
    if item.trial {
        return true;
    }
    // In a switchover, flip may hold the item where the other tool has it, but nowhere else.
    if let Some(outside) = item.outside.as_ref().filter(|_| item.both) {
        return item.holders.iter().all(|h| h.state == ItemState::Active && h.server == *outside);
    }
    // The config lets no server hold a parked item.
    if item.parked {
        return item.holders.is_empty();
    }

    let mut active: Vec<_> = servers_in_state(item, ItemState::Active).collect();
    let mut wanted: Vec<_> = item.wanted.iter().collect();
    active.sort();
    wanted.sort();

    // A server in the state `Failing` has given the item up because of its checks, its link or its
    // hooks, and placement has allowed for that. Any other state means that a move is under way or
    // stuck.
    let mut others = item.holders.iter().filter(|h| h.state != ItemState::Active);
    !wanted.is_empty() && active == wanted && others.all(|h| h.state == ItemState::Failing)
}
