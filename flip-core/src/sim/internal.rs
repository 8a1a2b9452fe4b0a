//! The insides of the simulator and of its nodes, for the directed cases in `tests/sim/tests/`.

use super::SimWorld;
pub use super::admin::run_admin;
pub use super::churn::{ChurnPlan, ChurnStep, ChurnWorld, Departure, Request, set_vote};
use super::fleet::Machine;
pub use super::fleet::files::{ITEMS, founder_file, name_of};
pub use super::fleet::{Congestion, Disk};
pub use super::lasting::Conditions;
pub use super::orchestrator::{BehindCut, Group, Orchestrator, OrchestratorPlan, Step, Stop, Workload};
pub use super::scale::{draw_scale, with_scale};
pub use super::user_cluster::draw as draw_for_config;
use crate::node::Node;

/// Returns the node of a host, if its daemon runs.
#[must_use]
pub fn node_of(world: &SimWorld, host: usize) -> Option<&Node> {
    world.hosts[host].node.as_deref()
}

/// Returns the number of the voter set that a machine knows.
#[must_use]
pub fn voter_set_number(machine: &Machine) -> Option<u64> {
    machine.voter_set().map(|set| set.number)
}

/// Returns the id under which a machine's disk votes.
#[must_use]
pub fn disk_id(machine: &Machine) -> Option<impl Eq + use<>> {
    machine.disk_id()
}

/// Returns the number of servers that a node suspects.
#[must_use]
pub fn open_cases(node: &Node) -> usize {
    node.parts.base.members.cases.len()
}

/// Makes a node count on from a fencing token, as if it had seen that one.
pub fn observe_token(node: &mut Node, token: u64) {
    node.parts.base.leases.token_counter.observe(token);
}

/// Makes a node compute its placement now, although nothing has changed.
pub fn compute_placement(node: &mut Node) {
    let parts = &mut node.parts;
    parts.items.compute_placement(&mut parts.base);
}

/// Returns the situations that the last run of this thread has reached.
#[must_use]
pub fn reached_situations() -> Vec<&'static str> {
    #[cfg(feature = "harness")]
    return super::coverage::reached().map(|at| super::MARKS[at]).collect();
    #[cfg(not(feature = "harness"))]
    Vec::new()
}
