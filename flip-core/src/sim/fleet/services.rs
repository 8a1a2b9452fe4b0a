//! The state of the services on a machine, as its health checks and `observe` find it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::groups::Groups;
use super::stops::StopBehavior;
use crate::base::id::{CheckRef, ItemRef};
use crate::config::{Config, Item};
use crate::interface::{HostFindings, HostInspection, HostProblem};

/// The faults of the services on a machine. By default, there are none.
#[derive(Debug, Default)]
pub(crate) struct Services {
    pub(crate) failing_checks: BTreeMap<CheckRef, CheckFailure>,
    /// The items whose service has ended since their last `alive` hook.
    pub(crate) crashed: BTreeSet<String>,
    /// True if a service ends right after its `alive` hook has succeeded.
    pub(crate) crashes_after_start: bool,
    pub(in crate::sim) observe_fails: bool,
    /// How an item with a `stop_timeout` stops; none if that is as fast as any other hook.
    pub(crate) stop: Option<StopBehavior>,
    pub(crate) groups: Groups,
    /// True if the machine is cut off from the clients' network, where its ARP probes go.
    pub(in crate::sim) is_off_lan: bool,
    pub(crate) missing_interfaces: BTreeSet<&'static str>,
    /// The addresses for which a host outside of the cluster answers.
    pub(crate) foreign_addresses: BTreeSet<IpAddr>,
    /// The interfaces on which `alive` fails, although nothing seems wrong with them.
    pub(in crate::sim) broken_interfaces: BTreeSet<&'static str>,
}

/// How a health check fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckFailure {
    Refused,
    TimesOut,
    OtherRole,
    CannotRun,
}

impl Services {
    pub(super) fn carry_out(&self, inspection: &HostInspection) -> HostFindings {
        let mut problems = self.inspect(&inspection.config, inspection.items.iter().copied());
        for &(item, address) in
            inspection.addresses.iter().filter(|it| self.foreign_addresses.contains(&it.1))
        {
            problems.push(HostProblem { item, reason: format!("{address} is in use"), is_fatal: true });
        }

        let failed = inspection.checks.iter().filter(|check| self.failing_checks.contains_key(check));
        HostFindings {
            problems,
            failed_checks: failed.map(|check| (*check, "no answer".to_owned())).collect(),
        }
    }

    /// Returns the problems of those items whose interface is missing.
    pub(super) fn inspect(&self, config: &Config, items: impl Iterator<Item = ItemRef>) -> Vec<HostProblem> {
        let problem = |item| {
            let name = first_used(config.item_at(item), &self.missing_interfaces)?;
            Some(HostProblem { item, reason: format!("no interface {name}"), is_fatal: true })
        };
        items.filter_map(problem).collect()
    }

    pub(super) fn can_bring_up(&self, item: &Item) -> bool {
        first_used(item, &self.missing_interfaces).or(first_used(item, &self.broken_interfaces)).is_none()
    }

    /// Returns the result of `observe` for an item that this machine holds; none for an error.
    pub(super) fn observe(&self, item: &str) -> Option<bool> {
        (!self.observe_fails).then(|| !self.crashes_after_start && !self.crashed.contains(item))
    }
}

/// Returns the first of these interfaces that an item uses.
fn first_used(item: &Item, interfaces: &BTreeSet<&'static str>) -> Option<&'static str> {
    let addresses = || item.ip.iter().flat_map(|ip| &ip.parts);
    interfaces.iter().copied().find(|name| addresses().any(|address| address.interface.to_string() == *name))
}
