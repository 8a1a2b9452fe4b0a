//! Names the steps that a cluster needs before this release may run it (`docs/upgrade.md`).

use flip_core::catalog::CatalogKey;
use flip_core::config::{Item, System};
use flip_core::status::Status;
use flip_systems::flip::files::{self, ConfigBundle};
use serde_json::{Map, Value};

use crate::cli::StateArgs;
use crate::client::ApiClient;
use crate::config::EffectiveConfig;
use crate::paths;

/// In 0.1.5, these handlers differ from that of `services`, so the two releases disagree on the
/// config.
const RENAMED_HANDLERS: [&str; 2] = ["systemd", "ocf"];

/// Returns an error for each step that is still to do.
pub(super) fn missing_steps(config: &EffectiveConfig, state: &StateArgs) -> Vec<String> {
    let running = config.running();
    let mut steps = Vec::new();

    for system in &running.config.systems {
        let items = system.items.iter().filter(|item| item.unsupported_key().is_some());
        steps.extend(items.map(|item| convert_first(running, system, item)));
    }

    let is_inherited = config.stored.as_ref().is_none_or(|stored| !stored.is_fresh());
    if is_inherited {
        let before_upgrade = steps_before_upgrade(config, state);
        if !before_upgrade.is_empty() && !is_upgraded(running, state) {
            steps.extend(before_upgrade);
        }
    }
    steps
}

/// Returns the steps that matter only while some server runs an earlier release.
fn steps_before_upgrade(config: &EffectiveConfig, state: &StateArgs) -> Vec<String> {
    let running = config.running();
    let mut steps = Vec::new();

    let systems = running.config.systems.iter().filter(|_| config.stored.is_some());
    for System { name, alive, .. } in
        systems.filter(|system| RENAMED_HANDLERS.contains(&system.alive.as_str()))
    {
        steps.push(format!(
            "error: system {name} has the handler `{alive}`, which this release runs as `services`\n  \
             help: before the upgrade, run `flip system set {name} alive=services_up down=services_up`, \
             which restarts its services; agents and commands need `flip-host@{name}`"
        ));
    }

    // A script may have been a link to an example that the package no longer has.
    for position in running.config.my().systems.iter().filter(|_| config.stored.is_some()) {
        if let Some(script) = running.config.missing_script(*position) {
            steps.push(format!(
                "error: system {} needs the script \"{script}\", which this server lacks\n  help: before the upgrade, copy it into {}",
                running.config.systems[*position].name,
                running.files.scripts_dir().display(),
            ));
        }
    }

    let dir = paths::state_dir(state).map(|dir| paths::server_dir(&dir, &running.config.my().id));
    let voters = dir
        .ok()
        .filter(|_| !running.elsewhere)
        .and_then(|dir| flip_runtime::state::peek_voter_state(&dir).ok());
    if voters.is_some_and(|voters| voters.is_migrating()) {
        steps.push(
            "error: this cluster has not agreed on its voters yet, and would get no lease while a server is away\n  \
             help: before the upgrade, run 0.1.5 on all servers until `flip status` succeeds with all of them up"
                .to_owned(),
        );
    }
    steps
}

/// Returns whether this server's daemon and all members that it knows run this release.
fn is_upgraded(bundle: &ConfigBundle, state: &StateArgs) -> bool {
    let Ok(daemon) = ApiClient::from_state_dir(state, Some(&bundle.config.my().id)) else { return false };

    let is_this_release = |api: Value| api["info"]["version"] == env!("CARGO_PKG_VERSION");
    let has_no_older_member = |status: Status| !status.members.iter().any(|member| member.older_release);
    daemon.get("/openapi.json").is_ok_and(is_this_release)
        && daemon.get("/v1/status").is_ok_and(has_no_older_member)
}

/// Returns the error for an item with `first`, with the service that replaces it.
fn convert_first(bundle: &ConfigBundle, system: &System, item: &Item) -> String {
    let written = |key: CatalogKey| -> Map<String, Value> {
        bundle.file.value(&key).and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    };

    // The system `services` lacks what the item takes from its present system.
    let mut service = Map::from_iter([("name".to_owned(), Value::from(item.name.as_str()))]);
    let settings = Value::from(written(CatalogKey::System(system.name.clone())));
    service.extend(settings["config"].as_object().cloned().unwrap_or_default());

    for (key, value) in written(CatalogKey::Item(system.name.clone(), item.name.clone())) {
        service.insert(if key == "first" { "group".to_owned() } else { key }, value);
    }

    format!(
        "error: {name} of system {system} has `first`, which this release does not run\n  \
         help: before the upgrade, enable `flip-host@services` on its servers. In one edit of the file, remove the \
         item and add this one to the system `services`. Run `flip reload`, and disable `flip-run@{name}`:\n{text}",
        name = item.name,
        system = system.name,
        text = files::file_text(&service.into()),
    )
}
