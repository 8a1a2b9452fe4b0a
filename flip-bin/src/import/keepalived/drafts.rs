//! Finds which *units* (VRRP instances or sync groups) of different hosts describe the same item.
//!
//! Two units match if they share an address, or an instance name and its router id. The matching
//! units form an `ItemDraft`. A unit may connect several drafts:
//!
//! ```text
//! host 1:  instance A      instance B      two drafts so far
//! host 2:  sync group of A and B           one draft, in which host 1 has A and B merged
//! ```

use std::collections::HashMap;
use std::net::IpAddr;

use super::host::KeepalivedHost;
use super::unit::{HostUnit, InstanceId, ItemDraft, VrrpUnit};

/// Takes the units out of all hosts, and returns one draft for each item.
pub fn group_units(hosts: &mut [KeepalivedHost]) -> Vec<ItemDraft> {
    let mut table = DraftTable::default();
    for (index, host) in hosts.iter_mut().enumerate() {
        for unit in std::mem::take(&mut host.units) {
            table.add(HostUnit { host: index, unit });
        }
    }
    table.drafts.into_iter().filter(|draft| !draft.is_empty()).collect()
}

#[derive(Default)]
struct DraftTable {
    /// A draft that was merged into another one stays as an empty list, so that indexes stay valid.
    drafts: Vec<ItemDraft>,
    index_by_identity: HashMap<UnitIdentity, usize>,
}

/// Units of different hosts that share one of these are the same item.
#[derive(PartialEq, Eq, Hash)]
enum UnitIdentity {
    Address(IpAddr),
    Instance(InstanceId),
}

impl DraftTable {
    /// Merges a unit and all drafts that it matches into the first of those, or starts a new draft.
    fn add(&mut self, new: HostUnit) {
        let matching = self.matching_drafts(&new);
        let target = matching.first().copied().unwrap_or(self.drafts.len());
        if matching.is_empty() {
            self.drafts.push(ItemDraft::new());
        }

        let mut units = Vec::new();
        for index in matching {
            units.append(&mut self.drafts[index]);
        }
        units.push(new);

        for unit in units {
            self.insert(target, unit);
        }
    }

    /// Returns the indexes of the drafts that a unit matches, in ascending order.
    fn matching_drafts(&self, new: &HostUnit) -> Vec<usize> {
        let known =
            identities(&new.unit).filter_map(|identity| self.index_by_identity.get(&identity).copied());
        let mut indexes: Vec<usize> = known.collect();
        indexes.sort_unstable();
        indexes.dedup();

        // Two units of one host stay separate, unless a unit of another host connects them.
        indexes.retain(|&index| self.drafts[index].iter().any(|other| other.host != new.host));
        indexes
    }

    /// Adds a unit to a draft, or merges it into the unit that its host has there.
    fn insert(&mut self, index: usize, new: HostUnit) {
        self.index_by_identity.extend(identities(&new.unit).map(|identity| (identity, index)));

        let draft = &mut self.drafts[index];
        match draft.iter_mut().find(|known| known.host == new.host) {
            Some(known) => known.unit.merge(new.unit),
            None => draft.push(new),
        }
    }
}

fn identities(unit: &VrrpUnit) -> impl Iterator<Item = UnitIdentity> {
    let addresses = unit.addresses.iter().filter_map(|address| address.ip.map(UnitIdentity::Address));
    addresses.chain(unit.instances.iter().cloned().map(UnitIdentity::Instance))
}
