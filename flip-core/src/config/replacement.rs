//! Finds the systems that replace each other. A program that uses the library flip-cluster cannot
//! change the number of shards of a system. Instead it declares a new system that `replaces` the
//! old one:
//!
//! ```text
//! orders (16 shards)  <--replaces--  orders-2 (32 shards)  <--replaces--  orders-3 (64 shards)
//! ```
//!
//! The systems of such a chain are *versions* of one system. Voters grant leases for only one
//! version at a time, so that two versions never run at once (rule R14 in
//! `docs/internals/guarantees.md`). All results are positions in `Config::systems`.

use std::collections::BTreeSet;

use super::{Config, REPLACES, System};

impl System {
    /// Returns the name of the system that this system replaces. The config may no longer have the
    /// replaced system.
    pub(crate) fn replaced_system(&self) -> Option<&str> {
        let replaced = self.config.get(REPLACES)?;
        // In a system that the library has not declared, `replaces` is an ordinary setting for
        // hooks.
        if self.is_declared() { replaced.as_str() } else { None }
    }
}

impl Config {
    /// Returns the systems that replace another one, or are replaced.
    pub(crate) fn versioned_systems(&self) -> Vec<usize> {
        let replaced: BTreeSet<_> = self.systems.iter().filter_map(System::replaced_system).collect();

        let mut versioned = Vec::new();
        for (index, system) in self.systems.iter().enumerate() {
            if system.replaced_system().is_some() || replaced.contains(system.name.as_str()) {
                versioned.push(index);
            }
        }
        versioned
    }

    /// Returns the other versions of a system: those that a chain of replacements links with it.
    pub(crate) fn other_versions(&self, system: usize) -> Vec<usize> {
        let mut versions = self.versions_of(&self.systems[system].name);
        versions.retain(|other| *other != system);
        versions
    }

    /// Returns all versions of the system called `name`, including that system if the config has
    /// it.
    pub(crate) fn versions_of(&self, name: &str) -> Vec<usize> {
        let links = self.systems.iter().filter_map(|new| Some([new.name.as_str(), new.replaced_system()?]));
        let links: Vec<_> = links.collect();

        // The set grows along each link that has exactly one end in it.
        let mut names = BTreeSet::from([name]);
        while let Some(link) = links.iter().find(|[new, old]| names.contains(new) != names.contains(old)) {
            names.extend(link);
        }
        (0..self.systems.len()).filter(|system| names.contains(self.systems[*system].name.as_str())).collect()
    }

    /// Returns the predecessors of a system along its chain of replacements, newest first.
    pub(crate) fn earlier_versions(&self, system: usize) -> Vec<usize> {
        let mut earlier = Vec::new();
        let mut last = system;
        // The last two conditions end the walk if the replacements form a cycle.
        while let Some(name) = self.systems[last].replaced_system()
            && let Some(replaced) = self.systems.iter().position(|other| other.name == name)
            && replaced != system
            && !earlier.contains(&replaced)
        {
            earlier.push(replaced);
            last = replaced;
        }
        earlier
    }
}
