//! Adds and removes the sites of a federation, and prepares edits of global items. All of this runs
//! on the site leader. In the federation's catalog, each site is a server with a vote.
//!
//! [`SiteAddition`] decides the steps of an addition and their rollback, and `add_site` carries
//! them out:
//!
//! 1. `Invite`: ask the new site, the candidate, to join.
//! 2. `Tell`: announce the candidate to every member, this site included.
//! 3. `Enter`: add the candidate to the federation's catalog.
//! 4. `Arrive`: wait until the candidate is up. If it does not come up, `Remove` it again.
//! 5. `Tell` every member that the addition is over. After a failure, also `Dismiss` the candidate.
//!
//! A standalone site founds a federation before these steps, and leaves it again if they fail.
//!
//! `remove_site` tells the site that it is leaving, drains it so that its global items move away,
//! and then removes it from the catalog.
//!
//! A *transition* is a step in a site's own record of its membership, which the leader of that site
//! applies. A `retired` site or item only lingers in the running config, so the lists of members
//! and the checks below skip it.

use std::net::SocketAddr;
use std::time::Duration;

use flip_core::Command;
use flip_core::catalog::Edit;
use flip_core::config::{Config, Server};
use flip_core::hint::shell_operand;
use flip_core::internal::FailureKind;
use flip_core::internal::federation::{AdditionAction, SiteAddition, SiteMembership, SiteTransition};
use flip_core::status::Status;
use flip_systems::Handle;
use flip_systems::flip::CommandError;
use flip_systems::internal::clock;
use serde_json::{Map, Value, json};

use super::global_items::HANDLERS;
use super::leader::SiteLeader;
use super::site_status::no_majority_hint;
use super::{FederationRequest, FederationResponse, LEADER_REQUEST_TIMEOUT, STEP_TIMEOUT, SiteMessage};
use crate::shared::status_queries::is_up;

/// How long a majority of the sites may take to store an edit.
const EDIT_TIMEOUT: Duration = Duration::from_secs(20);
const VOTER_EDIT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a site may take to come up after it was admitted.
const SITE_JOIN_TIMEOUT_MS: u64 = 20_000;
/// How long a refused change of the voter set is retried.
const VOTER_EDIT_RETRY_WINDOW_MS: u64 = 15_000;
/// How long a leaving site may take to hand over its global items.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(50);
/// How often the status is polled between events.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl SiteLeader {
    /// Adds a site (`flip dc add`). If one step fails, all are rolled back.
    pub async fn add_site(&self, name: &str, address: SocketAddr) -> Result<String, String> {
        let _guard = self.change_lock.try_lock().map_err(|_| "another site change is in progress")?;
        // A standalone site first founds a federation of which it is the only member.
        let was_standalone = self.store.get().site.at(clock::wall_millis()) == SiteMembership::Standalone;
        self.apply_transition(&SiteTransition::Found).await?;

        let result = self.run_addition(name, address).await;
        if result.is_err() && was_standalone && self.is_only_site() && !self.has_global_items() {
            // Ignore an error: the only site of a federation accepts an invitation too.
            let _ = self.apply_transition(&SiteTransition::Left).await;
        }
        result
    }

    async fn run_addition(&self, name: &str, address: SocketAddr) -> Result<String, String> {
        let node = self.site_node.clone();
        let config = node.config();
        if config.servers.iter().any(|site| site.id == name && !site.retired) {
            return Err(format!("site {name} already exists in the federation"));
        }
        if let Some(site) = config.servers.iter().find(|site| site.addr == address && !site.retired) {
            return Err(format!("{address} is the address of site {}", site.id));
        }

        let own_site = config.my().id.clone();
        let others = config.servers.iter().filter(|site| site.id != own_site && !site.retired);
        let mut members = vec![own_site.clone()];
        members.extend(others.map(|site| site.id.clone()));

        let mut addition = SiteAddition::new(name.to_owned(), members.clone(), clock::wall_millis());
        loop {
            let result = match addition.next() {
                AdditionAction::End(Ok(())) => {
                    return Ok(format!("site {name} joined {}", members.join(", ")));
                }
                AdditionAction::End(Err(why)) => return Err(format!("{why}; nothing has changed")),
                AdditionAction::Invite => {
                    let addresses = config.servers.iter().filter(|site| !site.retired).map(|site| site.addr);
                    let step = SiteTransition::Invite {
                        name: name.to_owned(),
                        by: own_site.clone(),
                        members: addresses.collect(),
                        until_ms: addition.until_ms,
                    };
                    let sent = self.send_transition(address, step).await;
                    sent.map_err(|why| format!("site {name} at {address}: {why}"))
                }
                AdditionAction::Tell(site, step) if site == own_site => self.apply_transition(&step).await,
                AdditionAction::Tell(site, step) => {
                    let sent = match config.servers.iter().find(|known| known.id == site) {
                        Some(known) => self.send_transition(known.addr, step).await,
                        None => Ok(()),
                    };
                    sent.map_err(|why| format!("site {site}: {why}"))
                }
                AdditionAction::Dismiss(step) => self.send_transition(address, step).await,
                AdditionAction::Enter => {
                    // Stop retrying early enough to leave the candidate time to come up.
                    let edits = vec![new_site_edit(name, address, &config)];
                    edit_voters(&node, edits, addition.until_ms.saturating_sub(SITE_JOIN_TIMEOUT_MS)).await
                }
                AdditionAction::Arrive => wait_for_arrival(&node, name, addition.until_ms).await,
                AdditionAction::Remove => remove_voter(&node, name).await,
            };
            addition.done(result);
        }
    }

    /// Removes a site (`flip dc remove`), after its global items are elsewhere.
    pub async fn remove_site(&self, name: &str) -> Result<String, String> {
        let _guard = self.change_lock.try_lock().map_err(|_| "another site change is in progress")?;
        let node = self.site_node.clone();
        let config = node.config();

        let sites: Vec<_> = config.servers.iter().filter(|site| !site.retired).collect();
        let Some(site) = sites.iter().find(|site| site.id == name) else {
            let known: Vec<_> = sites.iter().map(|site| site.id.as_str()).collect();
            return Err(format!("site {name} does not exist; available sites: {}", known.join(", ")));
        };
        if sites.len() == 1 {
            return Err(format!(
                "{name} is the only site and cannot be removed; to join another federation, run `flip dc add` \
                 on one of its sites"
            ));
        }

        let index = config.servers.iter().position(|other| other.id == name);
        let mut items = config.systems.iter().flat_map(|system| &system.items);
        if let Some(item) = items.find(|item| item.prefer == index && !item.retired) {
            let item = &item.name;
            let operand = shell_operand(item);
            return Err(format!(
                "the preferred site of {item} is {name}: choose another site with `flip item set --global \
                 SYSTEM {operand} prefer=SITE`, or clear the preference with prefer=null"
            ));
        }

        if site.id == config.my().id {
            return self.request_own_removal(&sites).await;
        }
        if let Some(why) = node.status().await.and_then(|status| no_majority_hint(&status)) {
            return Err(format!("nothing was changed: {why}"));
        }

        // Ignore an error: a site that does not answer must be removable too.
        let _ = self.send_transition(site.addr, SiteTransition::Leave).await;
        if let Err(refusal) = node.drain(name).await {
            // Roll back: the site remains a full member.
            let _ = self.send_transition(site.addr, SiteTransition::Admitted).await;
            return Err(refusal.to_string());
        }
        let has_handed_over = wait_for_status(&node, HANDOVER_TIMEOUT, |status| {
            let mut holders = status.items.iter().flat_map(|item| &item.holders);
            !is_up(status, name) || !holders.any(|holder| holder.server == name)
        })
        .await;
        let caveat = if has_handed_over { "" } else { ", although no other site took over its global items" };

        if let Err(why) = remove_voter(&node, name).await {
            // Roll back: the site remains a full member.
            let _ = node.undrain(name).await;
            let _ = self.send_transition(site.addr, SiteTransition::Admitted).await;
            return Err(why);
        }
        Ok(format!("site {name} removed{caveat}"))
    }

    /// Asks another site to remove this site. This site cannot do that itself, because its node
    /// stops before the removal completes.
    async fn request_own_removal(&self, sites: &[&Server]) -> Result<String, String> {
        let own = &self.federation.0.settings.site;
        let mut last_error = String::new();
        for site in sites.iter().filter(|site| site.id != *own) {
            let request = FederationRequest::new("DELETE", &format!("/v1/sites/{own}"), String::new());
            let message = SiteMessage::Request(request);
            match self.federation.send_to_leader(site.addr, &message, LEADER_REQUEST_TIMEOUT).await {
                Ok(reply) => return FederationResponse::from_value(reply)?.to_result(),
                Err(why) => last_error = format!("site {}: {why}", site.id),
            }
        }
        Err(format!("none of the other sites could remove site {own}: {last_error}"))
    }

    async fn send_transition(&self, to: SocketAddr, step: SiteTransition) -> Result<(), String> {
        self.federation.send_to_leader(to, &SiteMessage::Step(step), STEP_TIMEOUT).await.map(drop)
    }
}

/// Returns the edit that adds a site to the federation's catalog, as a voter in all systems.
fn new_site_edit(name: &str, address: SocketAddr, config: &Config) -> Edit {
    let systems: Vec<_> = config.systems.iter().map(|system| system.name.as_str()).collect();
    let value = json!({ "ip": address.ip(), "port": address.port(), "systems": systems, "votes": true });
    let value = value.as_object().cloned().unwrap_or_default();
    Edit::SetServer { id: name.to_owned(), value, new: true }
}

/// Waits until a site that was just added is up, or until `until_ms`.
async fn wait_for_arrival(node: &Handle, name: &str, until_ms: u64) -> Result<(), String> {
    let limit = Duration::from_millis(until_ms.saturating_sub(clock::wall_millis()));
    if wait_for_status(node, limit, |status| is_up(status, name)).await {
        Ok(())
    } else {
        Err(format!("site {name} was added to the federation but did not come online in time"))
    }
}

/// Submits edits that change the voter set. Voters reject such a change for a while after they
/// start, so it is retried until `until_ms`.
async fn edit_voters(node: &Handle, edits: Vec<Edit>, until_ms: u64) -> Result<(), String> {
    loop {
        // Wait for the disks of a majority (not `local`), and let only one vote change (no
        // `force`).
        let edit = Command::Edit { edits: edits.clone(), local: false, force: false, timeout: EDIT_TIMEOUT };
        let result = node.submit(edit).await.ok_or_else(|| CommandError::Ended.to_string())?;
        let Err(failure) = result else { return Ok(()) };

        if failure.kind != FailureKind::VotersBusy || clock::wall_millis() >= until_ms {
            return Err(failure.message);
        }
        tokio::time::sleep(VOTER_EDIT_RETRY_INTERVAL).await;
    }
}

/// Removes a site from the federation's catalog, and so from the voter set.
async fn remove_voter(node: &Handle, site: &str) -> Result<(), String> {
    let remove = vec![Edit::RemoveServer { id: site.to_owned() }];
    edit_voters(node, remove, clock::wall_millis() + VOTER_EDIT_RETRY_WINDOW_MS).await
}

/// Waits up to `limit` until the status satisfies `is_done`. Returns false on a timeout.
async fn wait_for_status(node: &Handle, limit: Duration, is_done: impl Fn(&Status) -> bool) -> bool {
    let mut events = node.events();
    let done = async {
        while !node.status().await.is_some_and(|status| is_done(&status)) {
            let _ = tokio::time::timeout(STATUS_POLL_INTERVAL, events.recv()).await;
        }
    };
    tokio::time::timeout(limit, done).await.is_ok()
}

/// Completes edits of global items. If an item's system does not exist in the federation yet, this
/// inserts edits that create the system with the federation's handlers, and that make all sites
/// take part in it.
pub fn complete_global_edits(edits: Vec<Edit>, config: &Config) -> Vec<Edit> {
    let mut systems: Vec<String> = config.systems.iter().map(|system| system.name.clone()).collect();
    let mut all = Vec::new();
    for edit in edits {
        let Edit::SetItem { system, value, new } = edit else {
            all.push(edit);
            continue;
        };

        if !systems.contains(&system) {
            systems.push(system.clone());
            let [alive, down] = HANDLERS;
            let value = Map::from_iter([("alive".into(), alive.into()), ("down".into(), down.into())]);
            all.push(Edit::SetSystem { name: system.clone(), value, new: true });

            let sites = config.servers.iter().filter(|site| !site.retired);
            let change = Map::from_iter([("systems".into(), json!(systems))]);
            all.extend(sites.map(|site| Edit::ChangeServer { id: site.id.clone(), change: change.clone() }));
        }
        all.push(Edit::SetItem { system, value: with_default_name(value), new });
    }
    all
}

/// Uses an item's address as its default name, because the federation identifies items by name
/// only.
pub fn with_default_name(mut value: Value) -> Value {
    let ip = value.get("ip").cloned();
    if let (Some(entry), Some(ip)) = (value.as_object_mut(), ip) {
        entry.entry("name").or_insert(ip);
    }
    value
}
