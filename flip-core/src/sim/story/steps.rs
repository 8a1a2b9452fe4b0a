//! Draws faults and repairs, and makes the machines show them.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};

use super::plan::ItemKind;
use super::truth::Fault;
use super::{SETTLE_TIME, Story};
use crate::base::id::CheckRef;
use crate::config::CheckKind;
use crate::interface::Input;
use crate::io::Command;
use crate::sim::fleet::CheckFailure;
use crate::sim::fleet::files::name_of;

/// The loss of packets that must move nothing.
const LOSS_PERCENT: u32 = 40;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Begin(usize, Fault),
    Repair(usize, Fault),
    /// `systemctl restart flip`.
    Restart(usize),
    /// A server loses the program of a check, and restarts, so that it has no earlier result.
    LoseProgram(usize),
    /// A holder dies if the status says that the cluster would survive that.
    TestForecast,
    /// The database gets this primary.
    Switchover(usize),
    /// All servers have a fault for so long.
    Shared(Fault, Duration),
    /// The clients' network loses packets for so long.
    Loss(Duration),
}

impl Story {
    pub(super) fn draw_step(&mut self) -> Step {
        let rng = &mut self.fleet.rng;
        let repairs = self.truth.present().filter(|period| period.fault != Fault::NotPrimary);
        if let Some(period) = repairs.choose(rng)
            && rng.random_bool(0.5)
        {
            return Step::Repair(period.server, period.fault);
        }

        let plan = &self.plan;
        let worker = rng.random_range(0..plan.workers);
        let server = rng.random_range(0..plan.servers);
        // Short faults are as likely as long ones.
        let duration = Duration::from_secs_f64(0.3 * 100f64.powf(rng.random()));

        let mut steps = vec![
            Step::Begin(server, Fault::PoweredOff),
            Step::Begin(server, Fault::Stopped),
            Step::Begin(worker, Fault::Drained),
            Step::Begin(server, Fault::NoCarrier),
            Step::Begin(server, Fault::LinkCut),
            Step::Restart(server),
            Step::TestForecast,
            Step::Shared(Fault::NoCarrier, duration),
            Step::Shared(Fault::LinkCut, duration),
        ];
        if plan.checks_web_server {
            steps.extend([
                Step::Begin(worker, Fault::WebServerDown),
                Step::Shared(Fault::WebServerDown, duration),
            ]);
        }
        if plan.checks_gateway {
            steps.extend([
                Step::Begin(worker, Fault::GatewayLost),
                Step::Shared(Fault::GatewayLost, duration),
            ]);
        } else {
            // Such loss would fail a `ping` check, which is a reason to move.
            steps.push(Step::Loss(duration + Duration::from_secs(10)));
        }
        if plan.checks_by_program {
            steps.extend([
                Step::Begin(worker, Fault::CheckCannotRun),
                Step::LoseProgram(worker),
                Step::LoseProgram(0),
            ]);
        }
        if plan.has_witness {
            steps.extend([
                Step::Begin(server, Fault::WitnessSilent),
                Step::Shared(Fault::WitnessSilent, 2 * duration),
            ]);
        }
        if plan.has(ItemKind::Database) {
            steps.extend([Step::Begin(worker, Fault::DatabaseDown), Step::Switchover(worker)]);
        }
        if plan.has(ItemKind::Service) {
            let faults = [Fault::ServiceCrashed, Fault::ServiceCrashesAfterStart, Fault::ObserveFails];
            steps.extend(faults.map(|fault| Step::Begin(worker, fault)));
        }
        *steps.choose(rng).expect("not empty")
    }

    pub(super) fn take(&mut self, step: Step) {
        self.fleet.note(None, || format!("{step:?}"));
        match step {
            Step::Begin(at, fault) => self.begin(at, fault),
            Step::Repair(at, fault) => self.repair(at, fault),
            Step::Restart(at) => {
                self.begin(at, Fault::Stopped);
                self.repair(at, Fault::Stopped);
            }
            Step::LoseProgram(at) => {
                self.begin(at, Fault::CheckCannotRun);
                self.take(Step::Restart(at));
            }
            Step::TestForecast => self.test_forecast(),
            Step::Switchover(primary) => self.switch_over(primary),
            Step::Shared(fault, duration) => self.share(fault, duration),
            Step::Loss(duration) => self.lose_packets(duration),
        }
    }

    pub(super) fn switch_over(&mut self, primary: usize) {
        for at in 0..self.plan.workers {
            if at == primary {
                self.repair(at, Fault::NotPrimary);
            } else {
                self.begin(at, Fault::NotPrimary);
            }
        }
    }

    fn begin(&mut self, at: usize, fault: Fault) {
        let is_possible = match fault {
            Fault::Stopped => self.fleet.machines[at].node.is_some(),
            Fault::Drained => self.is_connected(at),
            Fault::ServiceCrashed => self.held_service(at).is_some(),
            _ => true,
        };
        if !is_possible || !self.truth.begin(at, fault, self.fleet.now) {
            return;
        }

        match fault {
            Fault::PoweredOff => self.fleet.power_off(at),
            Fault::Stopped => self.fleet.feed(at, Input::Leave),
            Fault::Drained => self.type_command(at, Command::Drain { server: name_of(at) }),
            Fault::ServiceCrashed => {
                let service = self.held_service(at);
                self.fleet.machines[at].services.crashed.extend(service);
            }
            _ => {}
        }
        self.show_faults(at);
    }

    pub(super) fn repair(&mut self, at: usize, fault: Fault) {
        match fault {
            // Only flip starts a service.
            Fault::ServiceCrashed => return,
            Fault::Drained if !self.is_connected(at) => return,
            Fault::Drained => self.type_command(at, Command::Undrain { server: name_of(at) }),
            Fault::Stopped if self.truth.has(at, fault) => {
                while self.fleet.machines[at].has_process() && !self.fleet.has_failed() {
                    self.run(Duration::from_millis(100));
                }
            }
            _ => {}
        }

        self.note_outage();
        self.truth.end(at, fault, self.fleet.now);
        if !self.truth.has(at, Fault::PoweredOff) {
            self.fleet.power_on(at);
            if !self.truth.has(at, Fault::Stopped) {
                self.fleet.start(at);
            }
        }
        self.show_faults(at);
    }

    /// Gives all servers a fault, and takes it away again.
    fn share(&mut self, fault: Fault, duration: Duration) {
        self.settle();

        // A pair cannot tell a dead network from the death of the peer, unless it has lost all that
        // it could serve with the carrier.
        let is_evident = fault == Fault::NoCarrier && !self.plan.has(ItemKind::Service);
        if !(self.plan.is_pair() && self.disconnects(fault)) || is_evident {
            self.forbid_moves();
        }

        let mut servers: Vec<_> = (0..self.plan.servers).filter(|at| !self.truth.has(*at, fault)).collect();
        for at in &servers {
            self.begin(*at, fault);
        }
        self.run(duration);

        // The ports of a switch do not start at the same instant.
        servers.shuffle(&mut self.fleet.rng);
        for at in servers {
            self.repair(at, fault);
            let pause = self.fleet.rng.random_range(0..if fault.is_of_link() { 60 } else { 1 });
            self.run(Duration::from_millis(pause));
        }
        self.run(SETTLE_TIME);
        self.allow_moves();
    }

    fn lose_packets(&mut self, duration: Duration) {
        self.settle();
        self.forbid_moves();

        self.lan_loss_percent = LOSS_PERCENT;
        if self.plan.has_one_network {
            self.fleet.network.loss_percent = LOSS_PERCENT;
        }
        self.run(duration);

        self.lan_loss_percent = 0;
        self.fleet.network.loss_percent = 0;
        self.loss_ended_at = Some(self.fleet.now);
        self.run(SETTLE_TIME);
        self.allow_moves();
    }

    fn type_command(&mut self, at: usize, command: Command) {
        self.fleet.feed(at, Input::Command { request: 1, command });
    }

    fn held_service(&self, at: usize) -> Option<String> {
        let service = self.plan.items.iter().find(|item| item.kind == ItemKind::Service)?;
        self.fleet.machines[at].held.get(&service.name).cloned()
    }

    /// Makes the services and the link of a machine behave as its faults say.
    pub(super) fn show_faults(&mut self, at: usize) {
        let has = |fault| self.truth.has(at, fault);
        let machine = &mut self.fleet.machines[at];
        let services = &mut machine.services;
        services.crashes_after_start = has(Fault::ServiceCrashesAfterStart);
        services.observe_fails = has(Fault::ObserveFails);
        services.is_off_lan = !self.truth.is_on_lan(at);

        services.failing_checks.clear();
        for (system, spec) in self.config.systems.iter().enumerate() {
            for (check, spec) in spec.checks.iter().enumerate() {
                let failure = match spec.kind {
                    CheckKind::Ping { .. } if has(Fault::NoCarrier) => Some(CheckFailure::Refused),
                    CheckKind::Ping { .. } => {
                        (has(Fault::GatewayLost) || has(Fault::LinkCut)).then_some(CheckFailure::TimesOut)
                    }
                    CheckKind::Exec { .. } => has(Fault::CheckCannotRun).then_some(CheckFailure::CannotRun),
                    CheckKind::Http(_) if has(Fault::DatabaseDown) => Some(CheckFailure::Refused),
                    CheckKind::Http(_) => has(Fault::NotPrimary).then_some(CheckFailure::OtherRole),
                    _ => has(Fault::WebServerDown).then_some(CheckFailure::Refused),
                };
                services
                    .failing_checks
                    .extend(failure.map(|it| (CheckRef { system, item: None, check }, it)));
            }
        }

        if self.plan.has_one_network {
            let servers = self.plan.servers;
            let pairs = (0..servers).flat_map(|from| (0..servers).map(move |to| (from, to)));
            let is_cut =
                |(from, to): &(usize, usize)| !self.truth.is_on_lan(*from) || !self.truth.is_on_lan(*to);
            self.fleet.network.cuts = pairs.filter(is_cut).collect();
        }
        self.note_outage();
        self.react();
    }
}
