//! The faults that each server really has, and when each one began and ended.

use std::time::Duration;

use super::plan::{ItemKind, Plan};
use crate::base::event::Reason;
use crate::base::time::Time;

/// Something that is wrong with one server. A shared fault is the same one on all servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    PoweredOff,
    /// The daemon was stopped in order.
    Stopped,
    Drained,
    WebServerDown,
    GatewayLost,
    DatabaseDown,
    /// The database runs as a standby.
    NotPrimary,
    NoCarrier,
    /// The link has a carrier, but passes nothing, as without its VLAN.
    LinkCut,
    /// The service has ended once, and runs after its next start.
    ServiceCrashed,
    ServiceCrashesAfterStart,
    ObserveFails,
    /// The program of a check is missing.
    CheckCannotRun,
    /// The witness answers no pings, although the network works.
    WitnessSilent,
}

impl Fault {
    /// Returns how long flip may take to know of the fault, with the intervals of `Plan::file`.
    pub(super) const fn detection_time(self) -> Duration {
        Duration::from_millis(match self {
            Self::Stopped | Self::Drained => 200,
            Self::PoweredOff | Self::NoCarrier => 2_000,
            Self::WebServerDown
            | Self::GatewayLost
            | Self::DatabaseDown
            | Self::NotPrimary
            | Self::CheckCannotRun => 5_000,
            Self::ServiceCrashed | Self::ServiceCrashesAfterStart => 6_000,
            Self::ObserveFails => 16_000,
            // A standby probes every 10 s, and a link that has lost probes needs 19 silent rounds.
            Self::LinkCut => 25_000,
            Self::WitnessSilent => 27_000,
        })
    }

    pub(super) const fn is_of_link(self) -> bool {
        matches!(self, Self::NoCarrier | Self::LinkCut)
    }

    pub(super) const fn hides_witness(self) -> bool {
        self.is_of_link() || matches!(self, Self::GatewayLost | Self::WitnessSilent)
    }

    /// Returns whether the fault keeps a server from serving an item that it holds.
    pub(super) const fn breaks(self, kind: ItemKind, plan: &Plan) -> bool {
        match self {
            Self::PoweredOff | Self::Stopped => true,
            Self::Drained | Self::ObserveFails | Self::CheckCannotRun | Self::WitnessSilent => false,
            Self::WebServerDown | Self::GatewayLost => matches!(kind, ItemKind::Web),
            Self::DatabaseDown | Self::NotPrimary => matches!(kind, ItemKind::Database),
            Self::NoCarrier | Self::LinkCut => !matches!(kind, ItemKind::Service) || plan.has_one_network,
            Self::ServiceCrashed | Self::ServiceCrashesAfterStart => matches!(kind, ItemKind::Service),
        }
    }

    /// Returns whether `cause` is a true account of a move away from a server with this fault.
    pub(super) fn explains(self, cause: Reason, kind: ItemKind, plan: &Plan) -> bool {
        if !matches!(self, Self::Drained | Self::CheckCannotRun) && !self.breaks(kind, plan) {
            return false;
        }

        match self {
            Self::PoweredOff => cause == Reason::Failover,
            Self::Stopped => matches!(cause, Reason::Leave | Reason::Shutdown),
            Self::Drained => cause == Reason::Drain,
            Self::WebServerDown | Self::GatewayLost | Self::DatabaseDown | Self::NotPrimary => {
                cause == Reason::HealthCheck
            }
            Self::NoCarrier | Self::LinkCut => match cause {
                Reason::Unusable => kind != ItemKind::Service,
                // The others cannot tell a server that is cut off from a dead one.
                Reason::Failover => plan.has_one_network,
                Reason::HealthCheck => kind == ItemKind::Web && plan.checks_gateway,
                _ => false,
            },
            Self::ServiceCrashed | Self::ServiceCrashesAfterStart => {
                matches!(cause, Reason::Drift | Reason::HookFailed)
            }
            Self::CheckCannotRun => kind == ItemKind::Web && cause == Reason::HealthCheck,
            Self::ObserveFails | Self::WitnessSilent => false,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FaultPeriod {
    pub(super) server: usize,
    pub(super) fault: Fault,
    pub(super) since: Time,
    /// None while the fault lasts.
    pub(super) until: Option<Time>,
}

/// All faults so far, in the order in which they began.
#[derive(Debug, Default)]
pub(super) struct Truth {
    periods: Vec<FaultPeriod>,
}

impl Truth {
    /// Begins a fault, unless the server has it already. Returns whether it is new.
    pub(super) fn begin(&mut self, server: usize, fault: Fault, now: Time) -> bool {
        let is_new = !self.has(server, fault);
        if is_new {
            self.periods.push(FaultPeriod { server, fault, since: now, until: None });
        }
        is_new
    }

    pub(super) fn end(&mut self, server: usize, fault: Fault, now: Time) {
        for period in &mut self.periods {
            if period.server == server && period.fault == fault {
                period.until.get_or_insert(now);
            }
        }
    }

    /// Returns the faults that last.
    pub(super) fn present(&self) -> impl Iterator<Item = &FaultPeriod> {
        self.periods.iter().filter(|period| period.until.is_none())
    }

    pub(super) fn present_on(&self, server: usize) -> impl Iterator<Item = &FaultPeriod> {
        self.present().filter(move |period| period.server == server)
    }

    pub(super) fn has(&self, server: usize, fault: Fault) -> bool {
        self.present_on(server).any(|period| period.fault == fault)
    }

    /// Returns the faults that a server has had at some moment from `since` on.
    pub(super) fn faults_since(&self, server: usize, since: Time) -> impl Iterator<Item = Fault> {
        let periods = self.periods.iter().filter(move |period| period.server == server);
        periods
            .filter(move |period| period.until.is_none_or(|until| until >= since))
            .map(|period| period.fault)
    }

    /// Returns whether a server's host answers on the clients' network.
    pub(super) fn is_on_lan(&self, server: usize) -> bool {
        !self.present_on(server).any(|period| period.fault.is_of_link() || period.fault == Fault::PoweredOff)
    }
}
