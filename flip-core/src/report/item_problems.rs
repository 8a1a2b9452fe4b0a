//! Describes the problems that one item has on the *answering node*: the server whose status
//! contains this `ItemStatus`.

use crate::base::event::ItemState;
use crate::report::status::{CheckHealth, CheckStatus, ItemStatus, PREFLIGHT_CHECK};

impl ItemStatus {
    /// Returns whether the item's `failure` on the server `me` is no real failure: its script has
    /// only asked to be called again (`flip.later`), which sets a retry but counts no failure.
    #[doc(hidden)]
    #[must_use]
    pub fn is_deferred(&self, me: &str) -> bool {
        let is_here = self.holders.iter().any(|holder| {
            holder.server == me && matches!(holder.state, ItemState::Acquiring | ItemState::Active)
        });
        let Some(failure) = &self.failure else { return false };
        is_here && failure.failures == 0 && failure.retry_ms.is_some()
    }

    /// Describes the item's conflict with another host, if the answering node holds the item: that
    /// host answers for the item's IP address, or has its MAC address (`same_mac`).
    #[must_use]
    pub fn conflict(&self) -> Option<String> {
        let announced = self.announced.as_ref()?;
        match &announced.other {
            Some(mac) => Some(format!(
                "another host answers for it ({mac}): remove the duplicate address from that host, or turn \
                 off its proxy ARP"
            )),
            None => announced.same_mac.clone(),
        }
    }

    /// Returns why the answering node cannot hold the item: its link, its checks and its hooks.
    /// None if nothing is known against it.
    #[must_use]
    pub fn local_problem(&self) -> Option<String> {
        let mut problems = Vec::new();
        // With `returns_in_ms`, the problem is over, and the item only waits that long to return.
        if let Some(unusable) = &self.unusable
            && unusable.returns_in_ms.is_none()
        {
            problems.push(unusable.why.clone());
        }
        let failed_checks = self.checks.iter().filter(|check| check.health == CheckHealth::Unhealthy);
        // A preflight only foretells the failure of a hook, and must not crowd out its error.
        let shown = failed_checks.filter(|check| self.failure.is_none() || check.check != PREFLIGHT_CHECK);
        problems.extend(shown.map(describe_failed_check));
        if let Some(failure) = &self.failure {
            problems.push(failure.error.clone());
        }

        // Two checks of one service fail alike while it is down.
        problems.dedup();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

fn describe_failed_check(check: &CheckStatus) -> String {
    let Some(error) = &check.error else { return check.check.clone() };

    // The error of a program begins with its path, which need not be repeated.
    let names_program = check.check.strip_prefix("exec ").is_some_and(|path| error.starts_with(path));
    if names_program { error.clone() } else { format!("{}: {error}", check.check) }
}
