//! Draws a config file that daemons and programs share.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

use crate::sim::fleet::files::{address_of, name_of};

/// The native system whose items have leases. Each cluster has it.
pub(super) const TENANTS: &str = "tenants";
/// The native systems, each with whether it is replicated.
const NATIVE_SYSTEMS: [(&str, bool); 3] = [(TENANTS, false), ("kept", false), ("lists", true)];

pub(super) struct MixedPlan {
    /// The file, without `id`.
    pub(super) file: Value,
    /// By server.
    pub(super) is_program: Vec<bool>,
    pub(super) native_systems: Vec<(&'static str, bool)>,
    /// True if the programs also declare a singleton.
    pub(super) has_singleton: bool,
    /// A program without a state dir. With more of them, a cut could let a second cluster form.
    pub(super) stateless: Option<usize>,
}

impl MixedPlan {
    pub(super) fn draw(rng: &mut StdRng) -> Self {
        let server_count = if rng.random_bool(0.1) { 11 } else { rng.random_range(3..=6) };
        let is_program: Vec<_> = (0..server_count).map(|at| at < 2 || rng.random_bool(0.6)).collect();
        let mut native_systems = NATIVE_SYSTEMS.to_vec();
        native_systems.retain(|(name, is_replicated)| {
            *name == TENANTS || rng.random_bool(if *is_replicated { 0.6 } else { 0.3 })
        });

        let mut systems = Map::new();
        for (name, _) in &native_systems {
            systems.insert((*name).to_owned(), draw_native_system(rng, name));
        }
        // Half of the clusters begin with native systems alone, whose renewals are their heartbeat.
        if rng.random_bool(0.4) {
            systems.insert("ip".into(), draw_addresses(rng));
        }
        if rng.random_bool(0.2) {
            let system =
                json!({"alive": "memory_up", "down": "memory_down", "isolated": "drop", "data": ["hooked"]});
            systems.insert("hooks".into(), system);
        }

        let profile = ["fast", "balanced", "balanced", "lan"].choose(rng);
        let servers =
            (0..server_count).map(|at| (name_of(at), draw_server(rng, at, is_program[at], &systems)));
        let file = json!({
            "profile": profile,
            "servers": Value::from_iter(servers),
            "cluster": {"system": systems},
        });
        let stateless = rng.random_bool(0.2).then(|| rng.random_range(0..2));
        Self { file, is_program, native_systems, has_singleton: rng.random_bool(0.3), stateless }
    }

    /// Returns the file with hooks in the place of the programs' handlers.
    pub(super) fn twin_file(&self) -> Value {
        let mut twin = self.file.clone();
        for (name, _) in &self.native_systems {
            let system = &mut twin["cluster"]["system"][name];
            (system["alive"], system["down"]) = ("memory_up".into(), "memory_down".into());
        }
        twin
    }
}

fn draw_native_system(rng: &mut StdRng, name: &str) -> Value {
    let data = Vec::from_iter((0..rng.random_range(1..=8)).map(|number| format!("{name}{number}")));
    let mut system = json!({"alive": "native", "data": data});
    match name {
        "kept" => system["isolated"] = "keep".into(),
        "lists" => system["type"] = "replicate".into(),
        _ => {}
    }
    system
}

pub(super) fn draw_addresses(rng: &mut StdRng) -> Value {
    let isolated = ["keep", "drop"].choose(rng);
    json!({"config": {"interface": "eth0"}, "isolated": isolated, "data": ["10.0.1.1", "10.0.1.2"]})
}

fn draw_server(rng: &mut StdRng, at: usize, is_program: bool, systems: &Map<String, Value>) -> Value {
    let takes_part = |(_, system): &(&String, &Value)| match (system["alive"] == "native", is_program) {
        _ if at < 2 => true,
        // That is a mistake of the operator.
        (true, false) => rng.random_bool(0.1),
        _ => rng.random_bool(0.8),
    };
    let own = Vec::from_iter(systems.iter().filter(takes_part).map(|(name, _)| name));

    let mut server = json!({"ip": address_of(at).ip(), "systems": own});
    if rng.random_bool(0.5) {
        server["priority"] = rng.random_range(0..4).into();
    }
    server
}
