//! The interface for flip's own crates. **Nothing here is stable:** it may change in any release.

pub use crate::base::event::JOIN_ACTION;
pub use crate::base::secret::{Secret, without_arguments};
pub use crate::base::time::format_millis;
pub use crate::base::{codec, limits, text};
pub use crate::catalog::merged_file::merged_file;
pub use crate::config::hosts::own_address;
pub use crate::config::items::{ItemChanges, item_visits};
pub use crate::config::key_path::{KeyPath, PathStep};
pub use crate::config::names::check_system_names;
pub use crate::config::nearest::nearest;
pub use crate::config::reference::kinds::{ValueKind, kinds_of};
pub use crate::config::scripts::{DECLARES_SETTINGS, SCRIPT_FLAGS, ScriptRules};
pub use crate::config::secrets::secrets_in_arguments;
pub use crate::config::services::{PASSIVE_KEYS, ResourceKind};
pub use crate::config::trust::TrustedPrograms;
pub use crate::embedded::{
    Declaration, DeclarationConflict, DeclarationKind, DeclaringMember, EditScope, ItemTurn, MemberOptions,
    MemberSettings, MemberTiming, handler_conflict, is_shard_of, item_names, item_owner,
};
pub use crate::interface::{
    Alert, ChangeMode, ChangeOptions, CommandFailure, Effect, FailureKind, HostFindings, HostInspection,
    HostProblem, HostState, ItemAction, ProgramSystems, ProgramWait, RecoveryCause, ResourceCopy,
    ServiceSight, StateWrite, StopReason, SystemFault, SystemRole,
};
pub use crate::lifecycle::{
    CatalogFetch, ExchangeError, IsLocal, JoinError, JoinTarget, Lifecycle, LifecycleInput, LifecycleOutput,
    NodeRun, Server, ServerFile, StoredMembership, StoredNodeState, WaitReason,
};
pub use crate::node::explain::gauges::HealthGauges;
pub use crate::node::explain::hints::GUARD_PROBLEM;
pub use crate::node::explain::partial_status::{ItemSelection, PartialStatus};
pub use crate::node::explain::snapshot::StatusSnapshot;
pub use crate::node::gossip::script_facts::{can_publish_facts, check_fact_name};
pub use crate::node::replica::adoption::difference::NO_DIFFERENCE;
pub use crate::node::setup::{HostSetup, NodeSetup, Protocol};
pub use crate::report::shell::shell_quote;
pub use crate::report::stop::StopProgress;
pub use crate::report::summary::{Headline, HealthSummary};
pub use crate::report::{counters, link_compat, outages, trial};
pub use crate::rules::member_fact::{MEMBER_FACT, format_warm_up};
pub use crate::rules::voters::spread::ZONE_FACT;
pub use crate::rules::{federation, host, join, lan, lease, supervise, view};

pub mod stored {
    //! The small files of the state dir.

    pub use crate::wire::stored::*;
}

#[cfg(feature = "sweeps")]
pub mod sim {
    //! The insides of the simulator, for its directed cases.

    pub use crate::sim::internal::*;
}
