//! Judges moves: their causes, the length of an outage, and that a shared fault causes none.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Story;
use super::plan::ItemKind;
use super::truth::Fault;
use crate::base::event::Reason;
use crate::base::limits::FLAP_WINDOW;
use crate::base::time::Time;
use crate::io::HookAction;
use crate::node::items::base::LowerLayers;
use crate::report::why::MoveKind;
use crate::sim::fleet::ObservedHook;
use crate::sim::fleet::files::name_of;

/// How long after its end a fault may still be the cause of a move. The move was decided while it
/// lasted, or the server has yet to notice the end.
const AFTERMATH: Duration = Duration::from_secs(6);
/// The hold-down after the most verdicts that a seed can cause in a row.
const HOLD_DOWN: Duration = Duration::from_secs(60);
/// The others may never hear of a stay that is shorter. If its news overtakes earlier news, a
/// daemon learns of it only from the first repetition, 30 ms later.
const BRIEF_STAY: Duration = Duration::from_millis(40);
/// How long a daemon may take to revise the cause of a move between two others.
const REPORT_TIME: Duration = Duration::from_secs(2);
/// How long it takes until all daemons have heard of a move.
const GOSSIP_TIME: Duration = Duration::from_millis(300);

/// Where an item has been.
#[derive(Debug, Default)]
pub(super) struct ItemHistory {
    /// The first server that had it in a cluster without faults.
    pub(super) home: Option<usize>,
    /// When each server has last taken it.
    pub(super) arrivals: BTreeMap<usize, Time>,
    /// When each server has last let go of it.
    releases: BTreeMap<usize, Time>,
    /// A move that the other daemons have yet to report.
    unchecked_move: Option<Move>,
    /// The server on which it has to stay, during a shared fault.
    pinned_to: Option<usize>,
}

impl ItemHistory {
    /// Returns the server that has let go of the item last, and when.
    pub(super) fn last_release(&self) -> Option<(usize, Time)> {
        self.releases.iter().map(|(server, at)| (*server, *at)).max_by_key(|(_, at)| *at)
    }
}

#[derive(Clone, Debug)]
struct Move {
    to: usize,
    at: Time,
    /// When the former holder still had the item.
    held_until: Time,
    true_causes: Vec<Reason>,
}

const CAUSES: [Reason; 11] = [
    Reason::Home,
    Reason::Failback,
    Reason::Failover,
    Reason::Leave,
    Reason::Shutdown,
    Reason::Drain,
    Reason::HealthCheck,
    Reason::Unusable,
    Reason::HookFailed,
    Reason::Drift,
    Reason::LeaseLost,
];

impl Story {
    pub(super) fn on_released(&mut self, at: usize, item: usize) {
        self.history[item].releases.insert(at, self.fleet.now);
    }

    /// Judges the reason of a hook, which scripts, `notify` programs, the log and the metrics get.
    pub(super) fn judge_hook(&mut self, at: usize, item: usize, hook: &ObservedHook) {
        let true_causes = match hook.action {
            HookAction::Alive => self.note_arrival(at, item, hook),
            HookAction::Down => self.causes_of_departure(at, item),
            HookAction::Announce => return,
        };

        // A fault that begins during a handover is as true a cause for those who only watch.
        if let Some(moved) = &mut self.history[item].unchecked_move
            && hook.action == HookAction::Down
        {
            moved.true_causes.extend(&true_causes);
        }

        self.outcome.moves += 1;
        if !true_causes.contains(&hook.reason) {
            let ObservedHook { action, item, reason, .. } = hook;
            self.fleet.fail(
                "cause",
                format!("{} runs {action:?} of {item} for {reason:?}, not {true_causes:?}", name_of(at)),
            );
        }

        let history = &self.history[item];
        let is_leaving = |pinned: &usize| (*pinned == at) == (hook.action == HookAction::Down);
        if let Some(pinned) = history.pinned_to.filter(is_leaving) {
            self.fleet.fail(
                "shared fault",
                format!("{} leaves {} for {:?}", hook.item, name_of(pinned), hook.reason),
            );
        }
    }

    /// Records that a server takes an item. Returns the causes that would be true.
    fn note_arrival(&mut self, at: usize, item: usize, hook: &ObservedHook) -> Vec<Reason> {
        let now = self.fleet.now;
        if hook.was_held {
            let mut causes = self.causes_on(at, item, now);
            causes.retain(|cause| *cause == Reason::Drift);
            self.history[item].unchecked_move = None;
            return causes;
        }

        let last_arrival = self.history[item].arrivals.values().max().copied();
        self.history[item].arrivals.insert(at, now);

        let mut causes = Vec::new();
        for holder in &hook.other_holders {
            causes.extend(self.causes_of_move(*holder, at, item, now));
        }

        // A holder that is cut off may have been replaced before.
        let mut held_until = now;
        if self.was_cut_off_lately(at)
            || hook.other_holders.iter().all(|holder| self.was_cut_off_lately(*holder))
        {
            let (last, released_at) = self.history[item].last_release().unwrap_or((at, now));
            causes.extend(self.causes_of_move(last, at, item, released_at));

            // A successor may have died before the former holder let go.
            let releases = self.history[item].releases.iter();
            for (other, _) in releases.filter(|(_, at)| released_at.since(**at) < GOSSIP_TIME) {
                causes.extend(self.causes_on(*other, item, released_at));
            }

            let faults = hook.other_holders.iter().flat_map(|holder| self.truth.present_on(*holder));
            held_until = faults.map(|period| period.since).min().unwrap_or(released_at);
        }

        // A daemon cannot know where an item was before it started, while it was cut off, or for a
        // moment only.
        let was_brief =
            last_arrival.is_some_and(|arrival| (arrival..arrival + BRIEF_STAY).contains(&held_until));
        if was_brief || !self.has_been_connected_since(at, held_until - GOSSIP_TIME) {
            causes.extend(CAUSES);
        }
        self.history[item].unchecked_move =
            Some(Move { to: at, at: now, held_until, true_causes: causes.clone() });
        causes
    }

    fn was_cut_off_lately(&self, at: usize) -> bool {
        let mut faults = self.truth.faults_since(at, self.fleet.now - AFTERMATH);
        faults.any(|fault| fault != Fault::Stopped && self.disconnects(fault))
    }

    fn causes_of_move(&self, from: usize, to: usize, item: usize, held_until: Time) -> Vec<Reason> {
        let mut causes = self.causes_on(from, item, held_until);
        if from == to {
            causes.push(Reason::Home);
        } else if self.may_fail_back(from, Some(to), item) {
            causes.push(Reason::Failback);
        }
        causes
    }

    fn causes_of_departure(&self, at: usize, item: usize) -> Vec<Reason> {
        let now = self.fleet.now;
        let mut causes = self.causes_on(at, item, now);
        if self.may_fail_back(at, self.history[item].home, item) {
            causes.push(Reason::Failback);
        }

        let since = now - AFTERMATH;
        if !self.has_been_connected_since(at, since) {
            causes.push(Reason::Isolated);
        }
        let may_miss_renewals =
            self.has_lost_datagrams_since(since) || !self.has_been_connected_since(at, since);
        if self.plan.items[item].has_lease && may_miss_renewals {
            causes.push(Reason::LeaseLost);
        }
        causes
    }

    /// Returns the causes that the faults of a server give, which has held an item until then.
    fn causes_on(&self, server: usize, item: usize, held_until: Time) -> Vec<Reason> {
        let kind = self.plan.items[item].kind;
        let faults: Vec<_> = self.truth.faults_since(server, held_until - AFTERMATH).collect();
        let is_true = |cause: &Reason| faults.iter().any(|fault| fault.explains(*cause, kind, &self.plan));
        let mut causes: Vec<_> = CAUSES.into_iter().filter(is_true).collect();

        // A server that was declared down lately waits out a hold-down after each return or start.
        // An item that it has got meanwhile is taken from it again.
        let was_down_since = |since| {
            self.truth.faults_since(server, since).any(|it| it != Fault::Stopped && self.disconnects(it))
        };
        let is_new = self.fleet.now.since(self.fleet.machines[server].node_since) < HOLD_DOWN;
        let is_planned = self.truth.has(server, Fault::Stopped) || self.truth.has(server, Fault::Drained);
        if !is_planned && was_down_since(held_until - if is_new { FLAP_WINDOW } else { HOLD_DOWN }) {
            causes.push(Reason::Failover);
        }

        // Each server of a pair has gone on alone, and then waits out a hold-down.
        let was_cut_off = |at| self.truth.faults_since(at, held_until - HOLD_DOWN).any(Fault::is_of_link);
        if self.plan.is_pair() && self.plan.has_one_network && (0..self.plan.servers).any(was_cut_off) {
            causes.extend([Reason::Failover, Reason::Failback, Reason::Home]);
        }
        causes
    }

    /// Returns whether an item may leave a server only because another one has the better claim.
    fn may_fail_back(&self, from: usize, to: Option<usize>, item: usize) -> bool {
        let kind = self.plan.items[item].kind;
        let history = &self.history[item];
        if history.home == Some(from) {
            // A move that was decided for a fault may be complete only after its repair.
            let mut lately = self.truth.faults_since(from, self.fleet.now - GOSSIP_TIME);
            return lately.any(|fault| !self.truth.has(from, fault));
        }

        // A fault does not call off the way home if flip cannot know of it yet, or is repairing it.
        let is_way_home = to == history.home;
        self.truth.present_on(from).all(|period| {
            let matters = period.fault == Fault::Drained || period.fault.breaks(kind, &self.plan);
            let is_repaired = period.fault.explains(Reason::Drift, kind, &self.plan);
            !matters || (is_way_home && (is_repaired || !self.is_known(period, item)))
        })
    }

    /// Judges the causes that `flip why` and the page show on the other servers.
    pub(super) fn judge_reported_moves(&mut self) {
        let now = self.fleet.now;
        for item in 0..self.history.len() {
            let is_spread = |moved: &mut Move| now.since(moved.at) >= REPORT_TIME;
            let Some(moved) = self.history[item].unchecked_move.take_if(is_spread) else { continue };

            let since = moved.held_until - GOSSIP_TIME;
            if !self.has_been_connected_since(moved.to, since) {
                continue;
            }

            let mut witnesses = self.fleet.running();
            witnesses.retain(|at| self.has_been_connected_since(*at, since));
            for at in witnesses {
                let Some(reported) = self.reported_cause(at, item, &moved) else { continue };
                let is_true = moved.true_causes.iter().any(|cause| cause.name() == reported);
                if !is_true && reported != "last_resort" {
                    let (name, causes) = (&self.plan.items[item].name, &moved.true_causes);
                    self.fleet.fail(
                        "cause",
                        format!("{} says that {name} moved for {reported}, not {causes:?}", name_of(at)),
                    );
                }
            }
        }
    }

    fn reported_cause(&self, at: usize, item: usize, moved: &Move) -> Option<String> {
        let machine = &self.fleet.machines[at];
        let now = machine.clock.local(self.fleet.now);
        let age = self.fleet.now.since(moved.at);

        let mut moves = machine.node.as_ref()?.moves(now).into_iter().rev();
        let reported = moves.find(|it| it.item == self.plan.items[item].name && it.what == MoveKind::Came)?;
        let is_this_move =
            reported.server == name_of(moved.to) && Duration::from_millis(reported.ago_ms) <= age;
        reported.trigger.filter(|_| is_this_move)
    }

    /// Judges the time from which a daemon counts the outage of a server that it has declared down.
    pub(super) fn judge_failure_time(&mut self, at: usize, dead: usize) {
        let machine = &self.fleet.machines[at];
        let Some(reported) = machine.node.as_ref().and_then(|node| node.failed_at(dead)) else { return };
        let reported = machine.clock.world(reported);

        let power_cut = self.truth.present_on(dead).find(|period| period.fault == Fault::PoweredOff);
        let Some(death) = power_cut.map(|period| period.since) else { return };
        let before = death - AFTERMATH;
        let was_in_reach = self.truth.faults_since(dead, before).all(|fault| fault == Fault::PoweredOff);
        let error = reported.since(death).max(death.since(reported));
        if was_in_reach
            && self.has_been_connected_since(at, before)
            && error > self.config.timing.probe_interval
        {
            self.fleet.fail(
                "outage",
                format!("{} has the death of {} wrong by {error:?}", name_of(at), name_of(dead)),
            );
        }
    }

    /// Demands that the items stay where they are, as far as a shared fault must not move them.
    pub(super) fn forbid_moves(&mut self) {
        for (item, spec) in self.plan.items.iter().enumerate() {
            let history = &mut self.history[item];
            let Some(home) = history.home.filter(|home| self.fleet.holders(&spec.name) == [*home]) else {
                continue;
            };

            let is_well = self.truth.present_on(home).all(|period| period.fault == Fault::NotPrimary);
            // An item leaves a server in its hold-down when that of another server ends.
            let mut nodes = self.fleet.machines.iter().filter_map(|machine| machine.node.as_ref());
            let is_held_down = nodes.any(|node| {
                let LowerLayers { cx, members, .. } = &node.parts.base;
                members.hold_down_end(cx, home, cx.now) > cx.now
            });
            if is_well && !is_held_down && spec.kind != ItemKind::Database && !spec.has_lease {
                history.pinned_to = Some(home);
                self.outcome.shared_faults += 1;
            }
        }
    }

    pub(super) fn allow_moves(&mut self) {
        for history in &mut self.history {
            history.pinned_to = None;
        }
    }
}
