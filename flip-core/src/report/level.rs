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
        if !self.items.iter().all(|item| item.is_served_or_exempt() && item.second_copy().is_none()) {
            HealthLevel::Critical
        } else if self.healthy() && self.exposed.as_ref().is_some_and(Vec::is_empty) {
            HealthLevel::Ok
        } else {
            HealthLevel::Warning
        }
    }

    /// Returns whether any one server may be taken away. That is so at the level `Ok`, and also if
    /// the only items without a standby are those that the config binds to one server. In both
    /// cases, neither the quorum nor a failover may depend on a drained server.
    #[doc(hidden)]
    #[must_use]
    pub fn can_spare_a_server(&self) -> bool {
        // As for `flip drain`, a drained server may stop at any time, so its vote does not count.
        let voters = self.members.iter().filter(|member| member.votes && member.state.is_up());
        let has_drained_voter = voters.clone().any(|member| member.drained);
        let has_spare_voter = voters.filter(|member| !member.drained).count() > self.quorum;
        let mut exposed = self.exposed.iter().flatten();
        let is_only_config_exposed = exposed.all(|exposed| exposed.by == ExposureCause::Config);

        if self.may_depend_on_drained_server() {
            return false;
        }

        match self.level() {
            HealthLevel::Ok => has_spare_voter || !has_drained_voter,
            HealthLevel::Warning => self.healthy() && has_spare_voter && is_only_config_exposed,
            HealthLevel::Critical => false,
        }
    }

    /// Returns whether a drained server, as the last resort, may be the only standby of an item.
    fn may_depend_on_drained_server(&self) -> bool {
        let workers = self.members.iter().filter(|member| !member.arbiter && member.state.is_up());
        if !workers.clone().any(|member| member.drained) {
            return false;
        }

        self.items.iter().filter(|item| item.needs_holder()).any(|item| {
            let failing = item.holders.iter().filter(|holder| holder.state == ItemState::Failing);
            let is_fit = |id: &String| failing.clone().all(|holder| holder.server != *id);
            workers.clone().filter(|member| !member.drained && is_fit(&member.id)).count() < 2
        })
    }
}

impl ItemStatus {
    /// Returns whether flip has to serve the item. It does not if the item is in a trial of flip
    /// beside another tool, no server may hold it (`parked`), it was removed from the config
    /// (`retired`), or the other tool still has it in a switchover.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_holder(&self) -> bool {
        !(self.trial || self.parked || self.retired || (self.both && self.outside.is_some()))
    }

    /// Returns a server on which the item is active, and another one on which it is unclean.
    pub(crate) fn second_copy(&self) -> Option<(&str, &str)> {
        let unclean = self.unclean_on.as_deref()?;
        let active = self.holders.iter().find(|it| it.state == ItemState::Active && it.server != unclean)?;
        Some((&active.server, unclean))
    }

    /// Returns the host that has the item outside of flip, if that is a conflict.
    pub(crate) fn stray_copy_on(&self) -> Option<&String> {
        self.outside.as_ref().filter(|_| self.needs_holder())
    }

    /// Returns whether the item is active on a server where its checks do not fail, or needs no
    /// holder. Without a holder, clients get to a host that has the item outside of flip.
    pub(crate) fn is_served_or_exempt(&self) -> bool {
        let active = self.holders.iter().filter(|holder| holder.state == ItemState::Active);
        let mut servers: Vec<_> = active.map(|holder| &holder.server).collect();
        if servers.is_empty() {
            servers.extend(&self.outside);
        }
        !self.needs_holder() || servers.iter().any(|server| !self.unhealthy_on.contains(server))
    }
}
