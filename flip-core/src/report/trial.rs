//! The preconditions and catalog edits of `flip trial end` and `flip trial begin`, computed from a
//! status.
//!
//! The switchover from the other failover tool (such as keepalived) passes through `"both"`, in
//! which both tools have each address on the same server. The `against_*` methods return the
//! reasons not to switch.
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
        let with_addresses = status.items.iter().filter(|item| !item.addresses.is_empty() && !item.retired);
        let items = with_addresses.filter(|item| select(item)).collect();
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

    /// Returns the edits that set the key `trial` of the selected systems to this value.
    #[must_use]
    pub fn edits(&self, trial: &serde_json::Value) -> Vec<Edit> {
        let change = Map::from_iter([("trial".to_owned(), trial.clone())]);
        self.systems().into_iter().map(|name| Edit::ChangeSystem { name, change: change.clone() }).collect()
    }

    /// Returns the edits that move each item, in flip's placement, to the server where the other
    /// tool has it, so that the switchover moves no address.
    #[must_use]
    pub fn stays(&self) -> Vec<Edit> {
        let mut edits = Vec::new();
        for item in &self.items {
            // `outside_on` lists the servers where the other tool has the item, and `wanted` those
            // where flip would put it.
            if let [host] = &item.outside_on[..]
                && item.wanted != item.outside_on
            {
                edits.push(Edit::MoveItem {
                    system: item.system.clone(),
                    item: item.item.clone(),
                    to: host.clone(),
                });
            }
        }
        edits
    }

    /// Returns the reasons against a switchover that lie in the servers. Each server has to be up
    /// and not drained, run the same config, and report no problem with the
    /// selected systems.
    #[must_use]
    pub fn against_servers(&self) -> Vec<String> {
        let members = self.status.members.iter().filter(|member| !member.retired);
        let mut problems: Vec<_> = members.clone().filter_map(member_problem).collect();

        for member in members {
            // A problem is listed under `system` or `system/item`.
            for (key, text) in &member.troubles {
                let system = key.split('/').next().unwrap_or_default();
                if self.items.iter().any(|item| item.system == system) {
                    problems.push(format!("{}: {text}", member.id));
                }
            }
        }
        problems
    }

    /// Returns a line for each item that the other tool does not have on exactly one healthy
    /// server.
    #[must_use]
    pub fn against_other(&self) -> Vec<String> {
        self.items.iter().copied().filter_map(other_tool_problem).collect()
    }

    /// Returns a line for each item that flip does not have on exactly one server.
    #[must_use]
    pub fn against_flip(&self) -> Vec<String> {
        let items = self.items.iter().filter(|item| active_holders(item).count() != 1);
        items.map(|item| format!("flip holds {} on either no server or more than one", item.item)).collect()
    }

    /// Returns the items that flip does not yet hold on the same servers as the other tool.
    #[must_use]
    pub fn without_copy(&self) -> Vec<&'a str> {
        self.items.iter().filter(|item| !has_copy(item)).map(|item| item.item.as_str()).collect()
    }

    /// Returns the ids of the servers on which the other tool still has an item.
    #[must_use]
    pub fn others(&self) -> Vec<&'a str> {
        let mut hosts: Vec<_> =
            self.items.iter().flat_map(|item| &item.outside_on).map(String::as_str).collect();
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }
}

/// Returns what is wrong with the way in which the other tool holds an item.
fn other_tool_problem(item: &ItemStatus) -> Option<String> {
    let name = &item.item;
    match &item.outside_on[..] {
        [] => Some(format!("no server has {name}")),
        [host] if item.unhealthy_on.contains(host) => Some(format!(
            "{name} is active but unhealthy on {host}, so flip would move it: see `flip why {}`",
            shell_operand(name)
        )),
        [_] => None,
        hosts => Some(format!("{name} is active on {} at the same time", hosts.join(" and "))),
    }
}

/// Returns whether flip holds an item on the same servers as the other tool.
fn has_copy(item: &ItemStatus) -> bool {
    active_holders(item).eq(item.outside_on.iter().map(String::as_str))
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
        MemberState::Up if member.drained => Some(format!("{id} is drained: run `flip undrain {id}`")),
        MemberState::Up => None,
        MemberState::Left => Some(format!("flip is stopped on {id}")),
        MemberState::Unknown | MemberState::Suspect | MemberState::Down => {
            Some(format!("{id} does not answer"))
        }
    }
}
