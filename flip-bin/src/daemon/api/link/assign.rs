//! Adds an IP to this server, for the API of LINK (a virtual IP manager that flip can replace).
//!
//! In LINK, hosts share an IP by each adding it. In flip, an IP is one item of the catalog. So the
//! first request creates the item, and a request on a further server adds that server to the item's
//! `servers`: the list of those that may hold it.

use std::net::IpAddr;

use flip_core::catalog::{Catalog, CatalogKey, Edit};
use flip_core::config::{Config, Item, SystemKind};
use serde_json::{Map, Value};

use super::ip::{self, LinkHealthCheck, NewLinkIp};
use super::replication::submit_edits;
use super::{IpSystemQuery, LinkApiError, find_ip_system};
use crate::daemon::api::ApiState;

pub(super) struct AssignedIp {
    /// LINK's id of the IP, which is also the name of the item.
    pub id: String,
    /// The result of the edit, for the audit event.
    pub done: String,
}

/// Adds an IP to this server. If other servers have it already, `new` gets their health checks.
pub(super) async fn add_to_this_server(
    api: &ApiState,
    query: &IpSystemQuery,
    new: &mut NewLinkIp,
) -> Result<AssignedIp, LinkApiError> {
    let config = api.node.config();
    let system = find_ip_system(&config, query)?;
    let system_name = config.systems[system].name.clone();
    let address = new.net.addr();
    let me = config.my().id.clone();
    let may_hold_items = config.takes_part(config.me, system);

    // If the IP was added to other servers before, this one joins them.
    if may_hold_items
        && let Some(item) = ip::find_api_item(&config, system, address)
        && let Ok(catalog) = api.node.catalog().await
        && let Some(mut servers) = assigned_servers(&catalog, &config, &system_name, item)
        && !servers.contains(&me)
    {
        new.checks = check_can_share(item, &servers, new)?;
        servers.push(me);
        let edit = sharing_edit(&catalog, system_name, item, servers);
        let done = submit_edits(api, vec![edit]).await?;
        return Ok(AssignedIp { id: item.name.clone(), done });
    }

    let is_on_host = tokio::task::spawn_blocking(move || host_has_address(address));
    if ip::is_item_address(&config, address) || is_on_host.await.unwrap_or(false) {
        return Err(LinkApiError::bad_request("IP already assigned"));
    }

    let id = ip::new_id();
    // Use no newer keys, so that servers of every release can read the item.
    let mut edits = vec![Edit::SetItem { system: system_name.clone(), value: new.to_item(&id), new: true }];
    // Only an item that is on one server at a time (`Shard`) can have this server as its home.
    if may_hold_items && config.systems[system].kind == SystemKind::Shard {
        edits.push(Edit::MoveItem { system: system_name, item: id.clone(), to: me });
    }
    let done = submit_edits(api, edits).await?;
    Ok(AssignedIp { id, done })
}

/// Returns the servers to which an IP was added through this API; `None` if that is not
/// recorded.
fn assigned_servers(catalog: &Catalog, config: &Config, system: &str, item: &Item) -> Option<Vec<String>> {
    if let Some(servers) = ip::allowed_servers(config, item) {
        return Some(servers);
    }

    // An IP that was added to only one server has no list of `servers`. It was moved to that server
    // instead, and the catalog records the target of a move under the key `chosen`.
    let moved_to = catalog.value(&CatalogKey::chosen(system, &item.name))?;
    Some(vec![moved_to.to_string()])
}

/// Checks that an IP, which `servers` have as `item`, may be added to another server as `new`.
/// Returns the health checks that all of them use.
fn check_can_share(
    item: &Item,
    servers: &[String],
    new: &NewLinkIp,
) -> Result<Vec<LinkHealthCheck>, LinkApiError> {
    let checks = ip::tcp_checks(item);
    if !new.checks.iter().all(|check| checks.contains(check)) {
        return Err(LinkApiError::bad_request(&format!(
            "{} has different health checks on {}. All hosts must use the same checks; update the \
             existing checks first",
            new.net,
            servers.join(", ")
        )));
    }
    Ok(checks)
}

/// Returns the edit that restricts an item to these servers.
fn sharing_edit(catalog: &Catalog, system: String, item: &Item, servers: Vec<String>) -> Edit {
    let mut change = Map::from_iter([("servers".to_owned(), servers.into())]);
    // LINK promises that one of the servers always has the IP. So let them take it even without a
    // quorum (`"isolated": "take"`), unless the system has its own policy.
    if !sets_isolated_policy(catalog, &system) {
        change.insert("isolated".to_owned(), "take".into());
    }
    Edit::ChangeItem { system, item: item.name.clone(), change }
}

/// Returns whether a system sets `isolated` explicitly.
fn sets_isolated_policy(catalog: &Catalog, system: &str) -> bool {
    let Some(entry) = catalog.value(&CatalogKey::System(system.to_owned())) else { return false };
    serde_json::from_str::<Value>(&entry).is_ok_and(|entry| entry.get("isolated").is_some())
}

fn host_has_address(address: IpAddr) -> bool {
    let interfaces = flip_systems::internal::interfaces::interfaces().unwrap_or_default();
    interfaces.iter().flat_map(|interface| &interface.addresses).any(|net| net.addr() == address)
}
