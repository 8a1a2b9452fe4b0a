//! The parts of a status that only the daemon has.

use flip_core::config::ItemMode;
use flip_core::status::ItemStatus;

use crate::client::ApiClient;
use crate::shared::api::{ItemModes, ResourceStatus, ResourcesResponse};

#[derive(Debug, Default)]
pub struct ItemDetails {
    pub modes: ItemModes,
    pub resources: Vec<ResourceStatus>,
}

impl ItemDetails {
    /// Reads the modes from a status in JSON, and asks for the resources. The status is worth
    /// showing without them, so an error is ignored.
    pub fn fetch(client: &ApiClient, status: &str) -> Self {
        let ResourcesResponse { resources, .. } = client.get("/v1/resources").unwrap_or_default();
        Self { modes: serde_json::from_str(status).unwrap_or_default(), resources }
    }

    pub fn mode(&self, item: &ItemStatus) -> ItemMode {
        self.modes.get(&item.system, &item.item)
    }

    pub fn resources_of<'a>(
        &'a self,
        system: &'a str,
        item: &'a str,
    ) -> impl Iterator<Item = &'a ResourceStatus> + Clone {
        self.resources.iter().filter(move |resource| resource.system == system && resource.item == item)
    }
}

/// Describes the failures of a resource; none if it has had none.
pub fn describe_failures(resource: &ResourceStatus) -> Option<String> {
    let reason = resource.reason.as_deref()?;
    let reason = reason.strip_prefix(&format!("{}: ", resource.name)).unwrap_or(reason);
    Some(match resource.failures {
        1 => format!("failed once: {reason}"),
        count => format!("failed {count} times: {reason}"),
    })
}
