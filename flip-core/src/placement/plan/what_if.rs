//! The hypothetical events that an operator can ask `flip plan` about. `apply_what_if` changes a
//! copy of the config and of the cluster's state as if an event had happened.

use serde::{Deserialize, Serialize};

use super::{ClusterState, ServerCondition, stop};
use crate::config::{Config, IsolationPolicy, Item};

/// A hypothetical event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WhatIf {
    /// The server with this id dies.
    Down(String),
    /// The server with this id comes back, and stays up for long enough to get items.
    Up(String),
    /// An operator drains the server with this id.
    Drain(String),
    /// An operator undrains the server with this id.
    Undrain(String),
    /// The server with this id stops after it has handed its items over. Drained servers without
    /// items count as stopped, too.
    Stop(String),
    /// An item is added at the end of a system's list.
    AddItem {
        /// Name of the system.
        system: String,
        /// Name of the item.
        name: String,
    },
}

/// Changes the config and the state as an event would, and adds notes for the operator.
pub(super) fn apply_what_if(
    event: &WhatIf,
    config: &mut Config,
    state: &mut ClusterState,
    notes: &mut Vec<String>,
) -> Result<(), String> {
    match event {
        WhatIf::Down(id) => {
            let server = config.server_called(id)?;
            if !state.servers[server].live {
                notes.push(format!("{id} is already down"));
            }
            state.set_down(server);
        }
        WhatIf::Up(id) => {
            let server = config.server_called(id)?;
            if state.servers[server].live {
                notes.push(format!("{id} is already up"));
            } else {
                // The daemon starts afresh, and only the operator's drain flag carries over. The
                // plan shows the final state, in which its hold-down is over.
                state.clear_reports_of(server);
                let drained = state.servers[server].drained;
                state.servers[server] = ServerCondition { drained, ..ServerCondition::WELL };
                if drained {
                    notes.push(format!("{id} is drained until flip undrain {id}"));
                }
            }
        }
        WhatIf::Stop(id) => {
            for server in stop::impact_of_stop(config, state, config.server_called(id)?).stopped_servers {
                state.set_down(server);
            }
        }
        WhatIf::Drain(id) => state.servers[config.server_called(id)?].drained = true,
        WhatIf::Undrain(id) => state.servers[config.server_called(id)?].drained = false,
        WhatIf::AddItem { system, name } => add_item(config, system, name)?,
    }
    Ok(())
}

/// Adds an item to the end of a system, with the isolation policy of the item before it.
fn add_item(config: &mut Config, system: &str, name: &str) -> Result<(), String> {
    let Some(spec) = config.systems.iter_mut().find(|spec| spec.name == system) else {
        let known: Vec<_> = config.systems.iter().map(|spec| spec.name.as_str()).collect();
        return Err(format!("there is no system {system}; known systems: {}", known.join(", ")));
    };
    if spec.items.iter().any(|item| item.is_called(name)) {
        return Err(format!("item {name} already exists in system {system}"));
    }

    let mut item = Item::plain(system, name);
    item.policy.isolated = spec.items.last().map_or(IsolationPolicy::default(), |last| last.policy.isolated);
    spec.items.push(item);
    Ok(())
}
