//! Carries out an operator's commands for one item, on whichever servers they concern, and waits
//! for their effect.
//!
//! The mode of an item is in the catalog, so any node can set it. But only its holder can restart
//! it, and each server has its own failures and resources. Those requests go to the other daemons.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flip_core::event::ItemState;
use flip_core::hint::shell_operand;
use flip_core::id::ItemId;
use flip_core::internal::{CommandFailure, FailureKind, ItemAction, StopProgress};
use flip_core::why::ItemExplanation;
use flip_systems::Handle;
use flip_systems::flip::{CommandError, ProgramRequest};
use flip_systems::internal::ResourceReport;
use flip_systems::lua::Engine;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::guard::HookGuard;
use super::peers::Peers;
use crate::shared::api::{ResourceStatus, ResourcesResponse, StopsResponse};
use crate::shared::status_queries::{active_servers, is_up};

const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time that a command may take beyond its hooks, as for a lease.
const WAIT_MARGIN: Duration = Duration::from_secs(10);
/// Placement has followed a change of the mode after this time.
const PLACEMENT_DELAY: Duration = Duration::from_secs(3);

/// A request for one daemon. Its response is a `Result` with a line of text as the error.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ItemRequest {
    Retry { item: String },
    Restart { item: String, resource: Option<String> },
    Why { item: String },
    Resources {},
    Stops {},
}

type CommandResult = Result<String, CommandFailure>;

#[derive(Clone)]
pub struct ItemCommands {
    pub node: Handle,
    pub peers: Peers,
    pub engine: Arc<Engine>,
    pub guard: HookGuard,
}

impl ItemCommands {
    /// Stops, starts, pauses or resumes an item.
    pub async fn set_mode(&self, item: &str, action: ItemAction) -> CommandResult {
        let saved =
            self.node.item_command(item, action).await.ok_or_else(|| refusal(CommandError::Ended))??;
        let me = self.node.config().my().id.clone();
        match action {
            ItemAction::Stop => self.wait_on(&me, item, stop_result).await,
            ItemAction::Start => {
                let began = Instant::now();
                self.wait_on(&me, item, |why| start_result(why, began.elapsed())).await
            }
            _ => Ok(saved),
        }
    }

    /// Restarts an item from `resource` on, or all of it. The holders of a replicated item take
    /// turns, and a failure spares the rest.
    pub async fn restart(&self, item: &str, resource: Option<String>) -> CommandResult {
        let why = self.node.why(item).await.map_err(refusal)?;
        let holders = active_servers(&why.holders);
        if holders.is_empty() {
            return Err(format!("{} is not active on any server; {}", why.item, see_why(&why)).into());
        }

        let mut results = Vec::new();
        for server in holders {
            let began = Instant::now();
            self.ask::<String>(
                server,
                ItemRequest::Restart { item: item.to_owned(), resource: resource.clone() },
            )
            .await?;
            results.push(self.wait_on(server, item, |why| restart_result(why, began.elapsed())).await?);
        }
        let part = resource.map(|name| format!(", from {name} on")).unwrap_or_default();
        Ok(results.join("; ") + &part)
    }

    /// Forgets the failures of an item on all servers that have any.
    pub async fn retry(&self, item: &str) -> CommandResult {
        let request = ItemRequest::Retry { item: item.to_owned() };
        let me = self.node.config().my().id.clone();
        let own = self.ask::<String>(&me, request.clone()).await;

        // A name that several systems have is only retried here.
        let holders = self.node.why(item).await.map(|why| why.holders).unwrap_or_default();
        let others = holders.into_iter().map(|holder| holder.server).filter(|server| *server != me);
        let results = self.ask_all::<String>(others, &request).await.into_iter().map(|(_, result)| result);

        let done: Vec<_> = results.chain([own.clone()]).flatten().collect();
        if done.is_empty() { Ok(own?) } else { Ok(done.join("; ")) }
    }

    /// Returns the resources of all services, from the live servers that have them or have failed.
    pub async fn resources(&self) -> ResourcesResponse {
        let config = self.node.config();
        let systems = config.systems.iter().filter(|system| system.hooks.runs_groups);
        let systems: BTreeSet<_> = systems.map(|system| &system.name).collect();

        let mut response = ResourcesResponse::default();
        if systems.is_empty() {
            return response;
        }
        let Some(status) = self.node.status().await else { return response };

        let items = status.items.iter().filter(|item| systems.contains(&item.system));
        let servers = items.flat_map(|item| &item.holders).map(|holder| &holder.server);
        let servers: BTreeSet<_> = servers.filter(|id| is_up(&status, id)).cloned().collect();

        for (server, result) in self.ask_all::<Vec<_>>(servers, &ItemRequest::Resources {}).await {
            match result {
                Ok(resources) => response.resources.extend(resources),
                Err(_) => response.missing.push(server),
            }
        }
        response
    }

    /// Returns what a server has measured of its last stops.
    pub async fn stops(&self, server: &str) -> Result<StopsResponse, String> {
        Ok(StopsResponse { stops: self.ask(server, ItemRequest::Stops {}).await? })
    }

    /// Responds to a request of another daemon, and ignores those that are not about items.
    pub fn handle_request(&self, request: &ProgramRequest) {
        let Ok(parsed) = serde_json::from_str(&request.text) else { return };
        let (commands, request) = (self.clone(), request.clone());
        tokio::spawn(async move {
            let response = json!(commands.carry_out(parsed).await).to_string();
            commands.node.answer(&request, response).await;
        });
    }

    /// Polls a server's view of an item until `result` has an answer, or the hooks have had their
    /// time.
    async fn wait_on(
        &self,
        server: &str,
        item: &str,
        result: impl Fn(&ItemExplanation) -> Option<CommandResult> + Send,
    ) -> CommandResult {
        let deadline = Instant::now() + self.time_for_hooks(item).await;
        loop {
            let why = self.ask::<ItemExplanation>(server, ItemRequest::Why { item: item.to_owned() }).await;
            let is_late = Instant::now() > deadline;
            match why {
                Ok(why) => match result(&why) {
                    Some(result) => return result,
                    None if is_late => {
                        return Err(late(format!("{} has not finished yet; {}", why.item, see_why(&why))));
                    }
                    None => {}
                },
                // A server that is busy with the hooks may miss a poll.
                Err(_) if !is_late && self.may_answer_later(server, item).await => {}
                Err(why) => return Err(late(format!("cannot follow {item}: {why}"))),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns how long an item may take to stop and start.
    async fn time_for_hooks(&self, item: &str) -> Duration {
        let Ok(why) = self.node.why(item).await else { return Duration::ZERO };
        let config = self.node.config();
        let system = config.systems.iter().find(|system| system.name == why.system);
        let entry = system.and_then(|system| system.items.iter().find(|entry| entry.name == why.item));

        let hook_timeout = system.map(|system| system.hook_timeout(&config.timing)).unwrap_or_default();
        let stop_timeout = entry.and_then(|entry| entry.stop_timeout).unwrap_or_default();
        2 * hook_timeout + config.lease + stop_timeout + WAIT_MARGIN
    }

    /// Returns whether a server is still up, and an item still exists.
    async fn may_answer_later(&self, server: &str, item: &str) -> bool {
        self.node.why(item).await.is_ok()
            && self.node.status().await.is_some_and(|status| is_up(&status, server))
    }

    /// Returns the response of each server, in the order of their ids.
    async fn ask_all<T: DeserializeOwned + Send + 'static>(
        &self,
        servers: impl IntoIterator<Item = String>,
        request: &ItemRequest,
    ) -> Vec<(String, Result<T, String>)> {
        let mut requests = JoinSet::new();
        for server in servers {
            let (commands, request) = (self.clone(), request.clone());
            requests.spawn(async move {
                let result = commands.ask(&server, request).await;
                (server, result)
            });
        }

        let mut results = requests.join_all().await;
        results.sort_by(|a, b| a.0.cmp(&b.0));
        results
    }

    async fn ask<T: DeserializeOwned>(&self, server: &str, request: ItemRequest) -> Result<T, String> {
        if server == self.node.config().my().id {
            return serde_json::from_value(self.carry_out(request).await?).map_err(|error| error.to_string());
        }
        self.peers.ask(server, &request, PEER_TIMEOUT).await.map_err(|why| format!("{server}: {why}"))?
    }

    async fn carry_out(&self, request: ItemRequest) -> Result<Value, String> {
        match request {
            ItemRequest::Retry { item } => self.retry_here(&item).await.map(Value::from),
            ItemRequest::Restart { item, resource } => {
                self.restart_here(&item, resource).await.map(Value::from)
            }
            ItemRequest::Why { item } => {
                Ok(json!(self.node.why(&item).await.map_err(|error| error.to_string())?))
            }
            ItemRequest::Stops {} => Ok(json!(self.guard.describe_last_stops(&self.node.config()))),
            ItemRequest::Resources {} => Ok(json!(self.own_resources())),
        }
    }

    async fn retry_here(&self, item: &str) -> Result<String, String> {
        let why = self.node.why(item).await.ok();
        let cleared =
            why.filter(|why| self.engine.groups().clear_failures(ItemId::of(&why.system, &why.item)));

        match (self.node.retry(item).await, cleared) {
            (Err(_), Some(why)) => Ok(format!("reset the failures of {item} on {}", why.node)),
            (result, _) => result.map_err(|error| error.to_string()),
        }
    }

    async fn restart_here(&self, item: &str, resource: Option<String>) -> Result<String, String> {
        let why = self.node.why(item).await.map_err(|error| error.to_string())?;
        let id = ItemId::of(&why.system, &why.item);
        let names: Vec<_> = self.engine.groups().resources(id).into_iter().map(|it| it.name).collect();

        let first = match &resource {
            None => names.first(),
            Some(name) if names.contains(name) => Some(name),
            Some(name) if names.is_empty() => {
                return Err(format!("{item} has no resources; leave out {name} to restart it"));
            }
            Some(name) => return Err(format!("{item} has no resource {name}; it has {}", names.join(", "))),
        };
        let Some(first) = first else { return self.submit(item, ItemAction::Restart).await };

        self.engine.groups().set_restart(id, Some(first));
        let result = self.submit(item, ItemAction::RestartInPlace).await;
        result.inspect_err(|_| self.engine.groups().set_restart(id, None))
    }

    async fn submit(&self, item: &str, action: ItemAction) -> Result<String, String> {
        let result = self.node.item_command(item, action).await;
        result.ok_or_else(|| CommandError::Ended.to_string())?.map_err(|failure| failure.message)
    }

    fn own_resources(&self) -> Vec<ResourceStatus> {
        let config = self.node.config();
        let mut all = Vec::new();
        for system in config.systems.iter().filter(|system| system.hooks.runs_groups) {
            for item in &system.items {
                for ResourceReport { name, state, failures, reason } in
                    self.engine.groups().resources(item.id)
                {
                    let (system, item, server) =
                        (system.name.clone(), item.name.clone(), config.my().id.clone());
                    all.push(ResourceStatus { system, item, server, name, state, failures, reason });
                }
            }
        }
        all
    }
}

/// Returns the result of a stop; none while it goes on.
fn stop_result(why: &ItemExplanation) -> Option<CommandResult> {
    let item = &why.item;
    match StopProgress::of(why) {
        StopProgress::Pending => None,
        StopProgress::Failed(on) => {
            Some(Err(failed(format!("{item} has failed to stop on {on}; {}", see_why(why)))))
        }
        StopProgress::Stopped { unconfirmed_on: None } => Some(Ok(format!("{item} is stopped"))),
        StopProgress::Stopped { unconfirmed_on: Some(on) } => Some(Ok(format!(
            "{item} is stopped, but {on} does not answer and has not confirmed that; check on {on} before you rely on it"
        ))),
    }
}

/// Returns the result of a start that was requested `age` ago; none while it goes on.
fn start_result(why: &ItemExplanation, age: Duration) -> Option<CommandResult> {
    let active = active_servers(&why.holders);
    if !active.is_empty() && why.wanted.iter().all(|server| active.contains(&server.as_str())) {
        return Some(Ok(format!("{} is active on {}", why.item, active.join(", "))));
    }

    let is_starting = why.holders.iter().any(|holder| holder.state == ItemState::Acquiring);
    let has_failed = |server: &String| {
        why.holders.iter().any(|holder| holder.server == *server && holder.state == ItemState::Failing)
    };
    let is_hopeless = !is_starting && why.wanted.iter().all(has_failed) && age > PLACEMENT_DELAY;
    is_hopeless.then(|| {
        Err(failed(format!("{} may run again, but no server can start it; {}", why.item, see_why(why))))
    })
}

/// Returns the result of a restart that the explaining server was asked for `age` ago; none while
/// it goes on.
fn restart_result(why: &ItemExplanation, age: Duration) -> Option<CommandResult> {
    let ItemExplanation { item, node, .. } = why;
    let own = why.holders.iter().find(|holder| holder.server == *node);

    match (own, &why.failure) {
        (Some(own), _) if own.state == ItemState::Active => {
            (Duration::from_millis(own.since_ms) <= age).then(|| Ok(format!("restarted {item} on {node}")))
        }
        (_, Some(failure)) => Some(Err(failed(format!("{item} has failed on {node}: {}", failure.error)))),
        (None, None) if !why.wanted.contains(node) => {
            Some(Err(failed(format!("{item} has left {node} during its restart; {}", see_why(why)))))
        }
        _ => None,
    }
}

fn see_why(why: &ItemExplanation) -> String {
    format!("see `flip why {}`", shell_operand(&why.item))
}

fn refusal(error: CommandError) -> CommandFailure {
    error.to_string().into()
}

const fn late(message: String) -> CommandFailure {
    CommandFailure { kind: FailureKind::Late, message }
}

const fn failed(message: String) -> CommandFailure {
    CommandFailure { kind: FailureKind::Unserved, message }
}
