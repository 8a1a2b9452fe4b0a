//! The preconditions and catalog edits of `flip trial end` and `flip trial begin`, computed from a status.
//!
//! In a trial, another failover tool (such as keepalived) manages the addresses, and flip only reports
//! what it would do. The switchover passes through `"both"`, in which both tools have each address on
//! the same server. The `against_*` methods return the reasons not to switch.
//!
//! ```text
//!                     flip trial end                 the other tool is stopped
//!  "trial": true ──────────────────────▶ "both" ───────────────────────────────▶ no trial
//!        ▲                               │    ▲                                     │
//!        └───────────────────────────────┘    └─────────────────────────────────────┘
//!          the other tool has all addresses              flip trial begin
//! ```

use serde_json::Map;

use crate::base::event::ItemState;
use crate::catalog::Edit;
use crate::report::shell::shell_operand;
use crate::report::status::{ItemStatus, MemberState, MemberStatus, Status};

/// The items of the systems that change from one tool to the other.
#[derive(Clone, Debug)]
pub struct TrialSwitchover<'a> {
    status: &'a Status,
    items: Vec<&'a ItemStatus>,
}

impl<'a> TrialSwitchover<'a> {
    /// Selects the items with addresses for which `select` is true.
    #[must_use]
    pub fn new(status: &'a Status, select: impl Fn(&ItemStatus) -> bool) -> Self {
        let has_addresses = |item: &&ItemStatus| !item.addresses.is_empty() && !item.retired;
        let items = status.items.iter().filter(has_addresses).filter(|item| select(item)).collect();
        Self { status, items }
    }

    /// Returns whether there is nothing to change.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the names of the systems.
    #[must_use]
    pub fn systems(&self) -> Vec<String> {
        let mut systems: Vec<_> = self.items.iter().map(|item| item.system.clone()).collect();
        systems.sort();
        systems.dedup();
        systems
    }

    /// Returns the edits that give the key `trial` of the systems this value.
    #[must_use]
    pub fn edits(&self, trial: &serde_json::Value) -> Vec<Edit> {
        let change =
            |name| Edit::ChangeSystem { name, change: Map::from_iter([("trial".to_owned(), trial.clone())]) };
        self.systems().into_iter().map(change).collect()
    }

    /// Returns the edits that pin each item to the server where the other tool has it.
    #[must_use]
    pub fn stays(&self) -> Vec<Edit> {
        let elsewhere = |item: &&&ItemStatus| item.outside_on.len() == 1 && item.wanted != item.outside_on;
        let stay = |item: &&ItemStatus| Edit::MoveItem {
            system: item.system.clone(),
            item: item.item.clone(),
            to: item.outside_on[0].clone(),
        };
        self.items.iter().filter(elsewhere).map(stay).collect()
    }

    /// Returns what is wrong with the servers: each has to be up, with the same config and the
    /// rights that it needs.
    #[must_use]
    pub fn against_servers(&self) -> Vec<String> {
        let members = self.status.members.iter().filter(|member| !member.retired);
        let mut problems: Vec<_> = members.clone().filter_map(member_problem).collect();
        for member in members {
            let concerns = |(at, _): &(&String, &String)| {
                let system = at.split('/').next().unwrap_or_default();
                self.items.iter().any(|item| item.system == system)
            };
            let relevant = member.troubles.iter().filter(concerns);
            problems.extend(relevant.map(|(_, text)| format!("{}: {text}", member.id)));
        }
        problems
    }

    /// Returns the items that the other tool does not have on exactly one server, and what is wrong
    /// with each.
    #[must_use]
    pub fn against_other(&self) -> Vec<String> {
        let wrong = |item: &&ItemStatus| match &item.outside_on[..] {
            [] => Some(format!("no server has {}", item.item)),
            [host] if item.unhealthy_on.contains(host) => Some(format!(
                "{} is active but unhealthy on {host}, so flip would move it: see `flip why {}`",
                item.item,
                shell_operand(&item.item)
            )),
            [_] => None,
            hosts => Some(format!("{} is active on {} at the same time", item.item, hosts.join(" and "))),
        };
        self.items.iter().filter_map(wrong).collect()
    }

    /// Returns the items that flip does not have on exactly one server.
    #[must_use]
    pub fn against_flip(&self) -> Vec<String> {
        let wrong = |item: &&&ItemStatus| active_holders(item).count() != 1;
        let items = self.items.iter().filter(wrong);
        items.map(|item| format!("flip holds {} on either no server or more than one", item.item)).collect()
    }

    /// Returns the items that flip does not yet hold on the same servers as the other tool.
    #[must_use]
    pub fn without_copy(&self) -> Vec<&'a str> {
        let has_copy =
            |item: &ItemStatus| active_holders(item).eq(item.outside_on.iter().map(String::as_str));
        self.items.iter().filter(|item| !has_copy(item)).map(|item| item.item.as_str()).collect()
    }

    /// Returns the servers on which the other tool still has an item.
    #[must_use]
    pub fn others(&self) -> Vec<&'a str> {
        let mut hosts: Vec<_> =
            self.items.iter().flat_map(|item| &item.outside_on).map(String::as_str).collect();
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }
}

/// Returns the servers on which flip has an item.
fn active_holders(item: &ItemStatus) -> impl Iterator<Item = &str> {
    let active = item.holders.iter().filter(|holder| holder.state == ItemState::Active);
    active.map(|holder| holder.server.as_str())
}

fn member_problem(member: &MemberStatus) -> Option<String> {
    let id = &member.id;
    match member.state {
        MemberState::Up if member.config_differs => Some(format!("{id} runs another config")),
        MemberState::Up if member.older_release => Some(format!("{id} runs an older release of flip")),
        MemberState::Up if member.drained => Some(format!("{id} is drained: run `flip undrain {id}`")),
        MemberState::Up => None,
        MemberState::Left => Some(format!("flip is stopped on {id}")),
        MemberState::Unknown | MemberState::Suspect | MemberState::Down => {
            Some(format!("{id} does not answer"))
        }
    }
}
