//! Judges the level that each daemon reports, by what really works.

use std::time::Duration;

use rand::seq::IndexedRandom;

use super::Story;
use super::causes::ItemHistory;
use super::plan::ItemKind;
use super::steps::Step;
use super::truth::{Fault, FaultPeriod};
use crate::base::fitness::FaultKind;
use crate::placement::plan::WhatIf;
use crate::report::status::{HealthLevel, Status};
use crate::report::summary::{Headline, HealthSummary};
use crate::sim::fleet::files::name_of;

/// How long it takes until a check or a probe of the link has shown the end of a fault.
const RECOVERY_TIME: Duration = Duration::from_secs(6);
/// How long a daemon needs to learn the state of its cluster, after its start or a partition.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);
/// How much longer news may take to reach all daemons while packets are lost.
const LOSSY_GOSSIP_TIME: Duration = Duration::from_secs(10);
/// How long after a start `observe` has found that a service has crashed.
const FIRST_OBSERVE_TIME: Duration = Duration::from_secs(3);
/// How long a failover may take that the status has promised.
const FORECAST_TIME: Duration = Duration::from_secs(8);

impl Story {
    pub(super) fn judge_levels(&mut self) {
        self.note_outage();
        for at in self.fleet.running() {
            let Some(status) = self.status(at) else { continue };
            self.outcome.levels += 1;
            if let Err(truth) = self.judge_level(at, &status) {
                self.fleet.fail(
                    "level",
                    format!("{} says {:?} ({}), but {truth}", name_of(at), status.level(), status.summary),
                );
            }
        }
    }

    /// Judges that `flip drain` lets each server go while `flip status --wait` says that any may.
    pub(super) fn judge_drain_advice(&mut self) {
        // The primary of a database needs a switchover first, however well the cluster is.
        if self.plan.has(ItemKind::Database) {
            return;
        }

        for at in self.fleet.running() {
            if !self.status(at).is_some_and(|status| status.can_spare_a_server()) {
                continue;
            }

            let machine = &self.fleet.machines[at];
            let Some(node) = &machine.node else { continue };

            // A server whose checks pass again is a standby, but a drain waits for its hold-down.
            let parts = &node.parts;
            let is_old = |server, item| {
                parts.items.fitness.fault_on(&parts.base, &parts.items.table, server, item)
                    == Some(FaultKind::Old)
            };
            if self.config.item_refs().any(|item| (0..self.plan.workers).any(|server| is_old(server, item))) {
                continue;
            }

            let plan = node.plan(&[WhatIf::Stop(name_of(at))], machine.clock.local(self.fleet.now));
            if let Some(refusal) = plan.expect("the server is in the config").against.pop() {
                self.fleet.fail("drain", format!("{} can spare a server, but says: {refusal}", name_of(at)));
            }
        }
    }

    pub(super) fn status(&self, at: usize) -> Option<Status> {
        let machine = &self.fleet.machines[at];
        Some(machine.node.as_ref()?.status(machine.clock.local(self.fleet.now)))
    }

    /// Returns the truth that a status contradicts.
    fn judge_level(&self, at: usize, status: &Status) -> Result<(), String> {
        let now = self.fleet.now;
        let HealthSummary { level, headline, .. } = HealthSummary::of(status);
        let mut items = self.plan.items.iter().enumerate();

        // A daemon that was cut off a moment ago hears no news, and does not know that yet.
        let is_fresh_cut = |period: &FaultPeriod| {
            self.disconnects(period.fault) && now.since(period.since) < Fault::PoweredOff.detection_time()
        };
        if self.truth.present_on(at).any(is_fresh_cut) {
            return Ok(());
        }

        if level == HealthLevel::Ok {
            if let Some(FaultPeriod { server, fault, .. }) =
                self.truth.present().find(|it| self.needs_repair(it))
            {
                return Err(format!("{} has the fault {fault:?}", name_of(*server)));
            }
            let exposed = items.find(|(item, _)| !self.may_seem_protected(*item));
            return exposed
                .map_or(Ok(()), |(_, spec)| Err(format!("{} would not survive a death", spec.name)));
        }
        // Loss may cost a bare majority its contact for a moment.
        let is_isolated_by_loss =
            headline == Headline::Isolated && self.has_lost_datagrams_since(now - CATCH_UP_TIME);
        if is_isolated_by_loss || !self.has_been_connected_since(at, now - CATCH_UP_TIME) {
            return Ok(());
        }

        if let Some((_, spec)) = items.find(|(item, _)| self.is_known_outage(*item)) {
            let says_so = level == HealthLevel::Critical && headline == Headline::NotServed;
            return if says_so { Ok(()) } else { Err(format!("{} is not served", spec.name)) };
        }
        // Under loss, the news of a release may arrive long before that of the takeover.
        let mut releases = self.history.iter().filter_map(ItemHistory::last_release);
        let may_miss_takeover = releases.any(|(_, at)| now.since(at) < self.news_delay());
        let may_report_outage = may_miss_takeover || now.since(self.last_outage) <= self.recovery_time();
        if level == HealthLevel::Critical && !may_report_outage {
            return Err("all items are served".to_owned());
        }
        Ok(())
    }

    /// Returns whether all daemons have to know of a fault of a check or of the witness, even if no
    /// item depends on it at present.
    fn needs_repair(&self, period: &FaultPeriod) -> bool {
        let since = self.fleet.now - CATCH_UP_TIME;
        let is_connected = self.has_been_connected_since(period.server, since);
        let kind = match period.fault {
            Fault::WitnessSilent => return is_connected && self.is_known(period, 0),
            Fault::WebServerDown | Fault::GatewayLost | Fault::CheckCannotRun => ItemKind::Web,
            Fault::DatabaseDown => ItemKind::Database,
            _ => return false,
        };

        let is_ready = period.server < self.plan.workers
            && is_connected
            && !self.truth.faults_since(period.server, since).any(|fault| fault == Fault::Drained);
        let item = self.plan.items.iter().position(|item| item.kind == kind);
        is_ready && item.is_some_and(|item| self.is_known(period, item))
    }

    /// Cuts the power of a holder if a daemon says `ok`, and demands that its items fail over.
    pub(super) fn test_forecast(&mut self) {
        self.settle();
        let says_ok = |at| self.status(at).is_some_and(|status| status.level() == HealthLevel::Ok);
        let may_surprise = |period: &FaultPeriod| {
            let is_harmless = matches!(period.fault, Fault::NotPrimary | Fault::CheckCannotRun);
            !is_harmless && !(0..self.plan.items.len()).all(|item| self.is_known(period, item))
        };
        if !(0..self.plan.servers).any(says_ok) || self.truth.present().any(may_surprise) {
            return;
        }

        let holders: Vec<_> =
            self.plan.items.iter().flat_map(|item| self.fleet.holders(&item.name)).collect();
        let Some(&victim) = holders.choose(&mut self.fleet.rng) else { return };
        self.take(Step::Begin(victim, Fault::PoweredOff));
        self.run(FORECAST_TIME);

        // A database needs a switchover too.
        let mut items =
            self.plan.items.iter().enumerate().filter(|(_, spec)| spec.kind != ItemKind::Database);
        if let Some((_, spec)) = items.find(|(item, _)| !self.is_served(*item)) {
            self.fleet
                .fail("forecast", format!("all was ok, but {} has died with {}", spec.name, name_of(victim)));
        }
    }

    /// Returns how long after the end of an outage a daemon may still report it.
    fn recovery_time(&self) -> Duration {
        // Only `observe` can show that a service runs again.
        let has_errors =
            |at| self.truth.faults_since(at, self.last_outage).any(|it| it == Fault::ObserveFails);
        if (0..self.plan.workers).any(has_errors) {
            Fault::ObserveFails.detection_time()
        } else {
            RECOVERY_TIME
        }
    }

    /// Returns whether some server holds an item, and it works there.
    pub(super) fn is_served(&self, item: usize) -> bool {
        let holders = self.fleet.holders(&self.plan.items[item].name);
        holders.into_iter().any(|holder| self.breaking_faults(holder, item).next().is_none())
    }

    /// Returns whether an item is not served, and flip has had the time and the means to know that.
    fn is_known_outage(&self, item: usize) -> bool {
        let is_known = |server| self.breaking_faults(server, item).any(|period| self.is_known(period, item));
        let holders = self.fleet.holders(&self.plan.items[item].name);

        // The last holder may have died or let go of it only just now.
        let history = &self.history[item];
        let news_time = Fault::PoweredOff.detection_time() + self.news_delay();
        let is_news = history.last_release().is_some_and(|(_, at)| self.fleet.now.since(at) < news_time);
        // A server that is stopping still serves.
        let is_stopping = holders.iter().any(|holder| self.truth.has(*holder, Fault::Stopped));

        !history.arrivals.is_empty() && !is_news && !is_stopping && holders.into_iter().all(is_known)
    }

    /// Returns how much longer than usual news may take to reach all daemons.
    fn news_delay(&self) -> Duration {
        let is_lossy = self.has_lost_datagrams_since(self.fleet.now - LOSSY_GOSSIP_TIME);
        if is_lossy { LOSSY_GOSSIP_TIME } else { Duration::ZERO }
    }

    /// Returns whether an item has a holder, a standby and a quorum to spare, but for the faults
    /// that flip cannot know of.
    fn may_seem_protected(&self, item: usize) -> bool {
        let now = self.fleet.now;
        let spec = &self.plan.items[item];
        let known = |server| self.truth.present_on(server).filter(move |period| self.is_known(period, item));

        let is_absent = |period: &FaultPeriod| {
            self.disconnects(period.fault) && now.since(period.since) >= Fault::PoweredOff.detection_time()
        };
        let voters = (0..self.plan.servers).filter(|server| !self.truth.present_on(*server).any(is_absent));

        // A standby need not be the primary. A drained one is the last resort, so it counts too.
        let rules_out = |fault: Fault| fault != Fault::NotPrimary && fault.breaks(spec.kind, &self.plan);
        let candidates =
            (0..self.plan.workers).filter(|server| !known(*server).any(|it| rules_out(it.fault)));

        let is_unobserved = |holder| known(holder).any(|period| period.fault == Fault::ObserveFails);
        voters.count() > self.plan.quorum()
            && candidates.count() > 1
            && !self.is_known_outage(item)
            && !self.fleet.holders(&spec.name).into_iter().any(is_unobserved)
    }

    pub(super) fn breaking_faults(&self, server: usize, item: usize) -> impl Iterator<Item = &FaultPeriod> {
        let kind = self.plan.items[item].kind;
        self.truth.present_on(server).filter(move |period| period.fault.breaks(kind, &self.plan))
    }

    /// Returns whether flip has had the time and the means to find that a fault affects an item.
    pub(super) fn is_known(&self, period: &FaultPeriod, item: usize) -> bool {
        let FaultPeriod { server, fault, since, .. } = *period;
        let now = self.fleet.now;
        let news_delay = self.news_delay();
        // A daemon that stops while it is cut off cannot tell anybody.
        let mut others = self.truth.faults_since(server, since).filter(|it| *it != fault);
        let is_unheard = fault == Fault::Stopped && others.any(|it| self.disconnects(it));
        let detection_time = if is_unheard { Fault::PoweredOff } else { fault }.detection_time() + news_delay;
        if now.since(since) < detection_time {
            return false;
        }

        let node_since = self.fleet.machines[server].node_since;
        let is_held = self.fleet.machines[server].held.contains(&self.plan.items[item].name);
        let arrival = self.history[item].arrivals.get(&server).filter(|_| is_held);
        let held_for = arrival.map_or(Duration::ZERO, |arrival| now.since(*arrival));
        let is_observed = self.plan.items[item].kind == ItemKind::Service
            && self.has_been_connected_since(server, now - detection_time);

        match fault {
            Fault::PoweredOff | Fault::Stopped | Fault::Drained | Fault::NoCarrier => true,
            Fault::WebServerDown
            | Fault::GatewayLost
            | Fault::DatabaseDown
            | Fault::NotPrimary
            | Fault::WitnessSilent => now.since(node_since) >= detection_time,
            // An earlier result still counts.
            Fault::CheckCannotRun => node_since >= since && now.since(node_since) >= detection_time,
            // Only the holder runs the service.
            Fault::ServiceCrashed | Fault::ServiceCrashesAfterStart => {
                let mut faults = self.truth.faults_since(server, now - detection_time);
                is_observed
                    && held_for >= FIRST_OBSERVE_TIME + news_delay
                    && !faults.any(|it| it == Fault::ObserveFails)
            }
            Fault::ObserveFails => is_observed && held_for >= detection_time,
            // Silence proves nothing unless a peer reaches some host.
            Fault::LinkCut => {
                let is_witness = |other: usize| {
                    self.truth.faults_since(other, now - detection_time).all(|it| it == Fault::NotPrimary)
                };
                let mut faults = self.truth.faults_since(server, now - detection_time);
                let has_probed = !faults.any(|it| it == Fault::NoCarrier || self.disconnects(it));
                self.plan.has_one_network || (has_probed && (0..self.plan.servers).any(is_witness))
            }
        }
    }
}
