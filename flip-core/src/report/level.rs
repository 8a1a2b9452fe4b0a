//! Grades a cluster's `Status` as monitoring systems do: ok, warning or critical.
//!
//! `Status::exposed` lists the items without a standby, and is `None` if that is unknown, as
//! without a quorum.

use crate::base::event::ItemState;
use crate::report::status::{ExposureCause, HealthLevel, ItemStatus, Status};

impl Status {
    /// Returns the level of the cluster's health. Unlike [`Self::healthy`], it counts planned
    /// states too: a server that was stopped, or drained of its items by an operator, is no
    /// standby.
    #[must_use]
    pub fn level(&self) -> HealthLevel {
        if !self.items.iter().all(is_served_or_exempt) {
            HealthLevel::Critical
        } else if self.healthy() && self.exposed.as_ref().is_some_and(Vec::is_empty) {
            HealthLevel::Ok
        } else {
            HealthLevel::Warning
        }
    }

    /// Returns whether any one server may be taken away. That is so at the level `Ok`, and also if
    /// the only items without a standby are those that the config binds to one server.
    #[doc(hidden)]
    #[must_use]
    pub fn can_spare_a_server(&self) -> bool {
        let voters = self.members.iter().filter(|member| member.votes && member.state.is_up());
        let has_spare_voter = voters.count() > self.quorum;
        let mut exposed = self.exposed.iter().flatten();
        let is_only_config_exposed = exposed.all(|exposed| exposed.by == ExposureCause::Config);

        match self.level() {
            HealthLevel::Ok => true,
            HealthLevel::Warning => self.healthy() && has_spare_voter && is_only_config_exposed,
            HealthLevel::Critical => false,
        }
    }
}

impl ItemStatus {
    /// Returns whether flip has to serve the item. It does not if the item is in a trial of flip
    /// beside another tool, no server may hold it (`parked`), it was removed from the config
    /// (`retired`), or a host has it outside of flip.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_holder(&self) -> bool {
        !(self.trial || self.parked || self.retired || self.outside.is_some())
    }
}

/// Returns whether an item is active on a server where its checks do not fail, or needs no holder.
fn is_served_or_exempt(item: &ItemStatus) -> bool {
    if !item.needs_holder() {
        return true;
    }

    let mut active = item.holders.iter().filter(|holder| holder.state == ItemState::Active);
    active.any(|holder| !item.unhealthy_on.contains(&holder.server))
}
