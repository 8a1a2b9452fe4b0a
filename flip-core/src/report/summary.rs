//! The state of a cluster in a few words. `flip status`, `--nagios`, `flip top` and the page all
//! show a `HealthSummary`, so they cannot disagree.

use crate::base::event::ItemState;
use crate::report::hint::shell_operand;
use crate::report::status::{ExposureCause, HealthLevel, ItemStatus, Status};

/// The cluster's health in brief, for the top of a status.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HealthSummary<'a> {
    /// The grade for monitoring systems.
    pub level: HealthLevel,
    /// The worst condition.
    pub headline: Headline,
    /// The worst problems in one line; none if the cluster is healthy.
    pub problems: Option<String>,
    /// The effect of one more failure; none if it is unknown, or is among the problems.
    pub outlook: Option<String>,
    /// The items that no server is known to serve.
    pub unserved: Vec<&'a ItemStatus>,
    /// The first step towards serving them; none if the hints have it, or all are served.
    pub remedy: Option<String>,
}

/// The worst condition of a cluster, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Headline {
    /// There is no fault.
    Healthy,
    /// There is no known fault, but an operator has paused some item.
    Paused,
    /// There is no fault, but an operator has frozen the cluster, so that a failover is at risk.
    Frozen,
    /// There is no fault, but an operator has left some item without a standby, or without the
    /// votes to give it to one.
    CannotFailOver,
    /// All items are served, and there is a fault.
    Degraded,
    /// The answering server has no quorum, so it does not know what is served.
    Isolated,
    /// Some item is on no server, or only where its checks fail.
    NotServed,
}

impl Headline {
    /// Returns the words with which every view begins.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Paused => "paused",
            Self::Frozen => "healthy, frozen",
            Self::CannotFailOver => "healthy, cannot fail over",
            Self::Degraded => "degraded",
            Self::Isolated => "isolated",
            Self::NotServed => "not served",
        }
    }
}

impl<'a> HealthSummary<'a> {
    /// Summarizes a status.
    #[must_use]
    pub fn of(status: &'a Status) -> Self {
        let problems = status.problem_summary();
        let unserved: Vec<_> = status.items.iter().filter(|item| !item.is_served_or_exempt()).collect();
        let mut planned = status.exposed.iter().flatten().filter(|it| it.by == ExposureCause::Operator);
        let is_exposed = planned.clone().any(|exposed| !exposed.items.is_empty());

        let headline = if !status.has_quorum {
            Headline::Isolated
        } else if !unserved.is_empty() {
            Headline::NotServed
        } else if problems.is_some() {
            Headline::Degraded
        } else if is_exposed && status.frozen.is_some() {
            Headline::Frozen
        } else if is_exposed {
            Headline::CannotFailOver
        } else if planned.next().is_some() {
            Headline::Paused
        } else {
            Headline::Healthy
        };

        // The problems begin with the items that have no holder at all. Without a quorum, the
        // reasons for each item only repeat that.
        let has_holder = |item: &ItemStatus| {
            !item.silent_on.is_empty() || item.holders.iter().any(|holder| holder.state == ItemState::Active)
        };
        let worst = unserved.iter().min_by_key(|item| has_holder(item)).filter(|_| status.has_quorum);
        let remedy = worst.map(|item| {
            let is_on_its_way = item.unclean_on.is_none()
                && item.wanted.iter().any(|server| !item.unhealthy_on.contains(server));
            let what = if is_on_its_way { "what it waits for" } else { "what fails on each server" };
            format!("`flip why {}` shows {what}", shell_operand(&item.item))
        });

        Self {
            level: status.level(),
            headline,
            problems,
            outlook: status.if_one_more_dies(),
            unserved,
            remedy,
        }
    }

    /// Returns the headline and its reason in one line.
    #[must_use]
    pub fn line(&self) -> String {
        let headline = self.headline.text();
        match (&self.problems, &self.outlook) {
            (Some(problems), _) => format!("{headline}: {problems}"),
            (None, Some(outlook)) if self.headline == Headline::Paused => format!("{headline}: {outlook}"),
            (None, Some(outlook)) => format!("{headline}; if one more server dies: {outlook}"),
            (None, None) => headline.to_owned(),
        }
    }
}

impl Status {
    /// Returns in one line whether all is well, and whether it still would be if one more server
    /// died.
    #[must_use]
    pub fn in_one_line(&self) -> String {
        HealthSummary::of(self).line()
    }
}
