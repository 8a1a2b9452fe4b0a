//! Tells the resources that an edit brings into the config from those that it keeps or moves.

use serde_json::{Map, Value};

use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::config::Config;

type Resource = Map<String, Value>;

/// The resources of the config before an edit.
pub(super) struct KnownResources {
    by_item: SortedMap<ItemId, Vec<Resource>>,
    /// Those that their items have lost. Only these count for another item, because several items
    /// may have the same script, which then runs something else for each.
    lost: Vec<Resource>,
}

impl KnownResources {
    pub(super) fn between(old: Option<&Config>, new: &Config) -> Self {
        let by_item = old.map(|old| resources_by_item(old, true)).unwrap_or_default();
        let present = resources_by_item(new, false);

        let mut lost = Vec::new();
        for (id, resources) in &by_item {
            let is_kept = |resource: &Resource| present.get(id).is_some_and(|it| it.contains(resource));
            lost.extend(resources.iter().filter(|resource| !is_kept(resource)).cloned());
        }
        Self { by_item, lost }
    }

    /// Returns the positions of a service's new resources. If it `is_waiting` for its first
    /// start since an earlier edit, all count as new.
    pub(super) fn new_positions(&self, config: &Config, at: ItemRef, is_waiting: bool) -> Vec<usize> {
        let item = config.item_at(at);
        let former = self.by_item.get(&item.id).map_or(&[][..], Vec::as_slice);
        let is_new = |resource: &Resource| {
            let is_known = former.contains(resource) || self.lost.contains(resource);
            !resource.contains_key("ip") && (is_waiting || !is_known)
        };

        let resources = config.systems[at.system].resources(&item.name, item.own.as_ref());
        (0..resources.len()).filter(|position| is_new(&resources[*position])).collect()
    }
}

fn resources_by_item(config: &Config, with_retired: bool) -> SortedMap<ItemId, Vec<Resource>> {
    let mut resources = SortedMap::new();
    for system in config.systems.iter().filter(|system| system.is_redefined_in_place()) {
        for item in system.items.iter().filter(|item| with_retired || !item.retired) {
            resources.insert(item.id, system.resources(&item.name, item.own.as_ref()));
        }
    }
    resources
}
