//! Decides when a member of the library has proved itself, and when it is ready.
//!
//! ```text
//!  on probation ──serves one item──▶ proven ──serves its share──▶ ready
//!       ▲                              │                            │
//!       └────────── is suspect ────────┘                            │
//!       └────────── serves nothing, and fails what another serves ──┘
//! ```
//!
//! An item counts as *served* after `PROBATION_PERIOD` without a failure. A member is *suspect*
//! while it fails an item that another member may be able to serve. An item that fails on another
//! member too is *broken*, and counts against nobody.
//!
//! A ready member stays ready although some items fail. After an outage of a database, every member
//! has failed some items that others now serve, and none would get requests.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::member_stage::MemberStage;
use crate::base::time::Time;
use crate::catalog::balance::is_balanced_in_rounds;
use crate::interface::{ProgramSystems, ProgramWait, SystemRole};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::table::ItemTable;

/// How long an item has to run without a failure. A program also has this long for its next
/// declaration.
pub(super) const PROBATION_PERIOD: Duration = Duration::from_secs(2);
/// How often a member looks at its items until it is ready, and afterwards if there is a reason.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The first cool-down of a member that has never been ready. It is short, because the failure may
/// come from something that starts with the program, such as a sidecar.
const FIRST_COOL_DOWN: Duration = Duration::from_secs(5);
const MAX_COOL_DOWN: Duration = Duration::from_secs(8 * 60);

#[derive(Debug, Default)]
pub(crate) struct Probation {
    /// When the program has joined, or last declared a system; none in a daemon.
    last_declaration: Option<Time>,
    /// True once no further declaration is expected.
    has_declared_all: bool,
    proven_at: Option<Time>,
    /// The systems of which this member has once served its share.
    ready_systems: BTreeSet<String>,
    has_been_ready: bool,
    /// The reason why the program was last found not to be ready.
    wait: ProgramWait,
    /// How often it has become suspect since it was last ready.
    failed_attempts: u32,
    /// When the last of these attempts ends its cool-down.
    next_attempt_at: Time,
}

/// The counts by which this member proves itself in one system.
#[derive(Default)]
struct SystemProgress {
    /// The number of items that it has to serve, unless they are broken.
    share: usize,
    served: usize,
    broken: usize,
}

impl SystemProgress {
    const fn has_share(&self) -> bool {
        self.served + self.broken >= self.share
    }
}

impl Items {
    /// Returns whether the program has stopped the system of an item.
    pub(crate) fn is_stopped(base: &LowerLayers, at: ItemRef) -> bool {
        base.cx.program_systems.role(&base.cx.config.systems[at.system].name) == Some(SystemRole::Stopped)
    }
}

impl FitnessTracker {
    /// Handles the program's systems, when it has joined and after each change.
    pub(crate) fn on_program_systems(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        systems: ProgramSystems,
    ) {
        if self.probation.last_declaration.is_none() {
            self.rollout.has_inherited_id = !base.cx.config.my().systems.is_empty();
        }

        let before = std::mem::replace(&mut base.cx.program_systems, systems);
        let probation = &mut self.probation;
        probation.last_declaration = Some(base.cx.now);
        probation.ready_systems.retain(|system| base.cx.program_systems.serves(system));
        // The handler of a new system has yet to prove itself.
        if !probation.has_been_ready && base.cx.program_systems.served().any(|name| !before.serves(name)) {
            probation.proven_at = None;
        }

        // The items of a system that was stopped have to go.
        self.update_system_faults(base, table);
        table.schedule_all();
        self.advance_probation(base, table, assignment);
    }

    /// Returns whether this member is ready, apart from its quorum.
    pub(crate) fn is_program_ready(&self, base: &LowerLayers) -> bool {
        let Probation { has_been_ready, ready_systems, .. } = &self.probation;
        *has_been_ready && base.cx.program_systems.served().all(|system| ready_systems.contains(system))
    }

    /// Returns why this member is not ready, apart from its quorum.
    pub(crate) fn program_wait(&self, base: &LowerLayers) -> Option<&ProgramWait> {
        (!self.is_program_ready(base)).then_some(&self.probation.wait)
    }

    /// Has a ready member look at its items again, because one has failed.
    pub(super) fn schedule_probation_check(&self, base: &mut LowerLayers) {
        if self.probation.last_declaration.is_some() {
            base.cx.timers.set_earlier(NodeTimer::Probation, base.cx.now);
        }
    }

    /// Takes the steps of the diagram that are due, and publishes this member's stage.
    pub(crate) fn advance_probation(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
    ) {
        if self.probation.has_been_ready && self.probation.has_relapsed(base, table) {
            let Probation { last_declaration, has_declared_all, .. } = self.probation;
            self.probation = Probation { last_declaration, has_declared_all, ..Probation::default() };
        }
        self.probation.has_declared_all =
            self.probation.has_declared_all || self.probation.has_declared_all(base);

        self.track_predecessors(base);
        if !self.is_program_ready(base) {
            self.judge_progress(base, table, assignment);
        }
        self.update_stage(base, table, assignment, self.probation.proven_at);

        let has_failed_item = failed_items(base, base.cx.config.me).next().is_some() || table.facts_dirty;
        if !self.is_program_ready(base) {
            base.cx.timers.set(NodeTimer::Probation, base.cx.now + STARTUP_POLL_INTERVAL);
        } else if has_failed_item || self.rollout.has_predecessors() {
            base.cx.timers.set(NodeTimer::Probation, base.cx.now + POLL_INTERVAL);
        }
    }

    /// Records the proof, and the systems in which this member is ready.
    fn judge_progress(&mut self, base: &LowerLayers, table: &ItemTable, assignment: &Assignment) {
        let cx = &base.cx;
        self.probation.wait = ProgramWait::Declarations;
        if let Some(at) = suspect_item(base, cx.config.me) {
            self.probation.wait = wait_for_failed_item(base, at);
            self.probation.proven_at.take_if(|_| !self.probation.has_been_ready);
            return;
        }

        let systems = cx
            .program_systems
            .served()
            .map(|name| Some((name, self.progress_in(base, table, assignment, name)?)));
        let Some(systems) = systems.collect::<Option<Vec<_>>>() else { return };
        // A member whose items are all broken has shown nothing.
        let has_evidence = systems.iter().any(|(_, progress)| progress.served > 0)
            || systems.iter().all(|(_, progress)| progress.share == 0);
        let has_served_each = systems.iter().all(|(_, it)| it.served > 0 || it.has_share());
        if has_evidence && has_served_each && self.probation.quiet_period(cx.now) >= PROBATION_PERIOD {
            self.probation.proven_at.get_or_insert(cx.now);
        }

        if let Some((name, progress)) = systems.iter().find(|(_, progress)| !progress.has_share()) {
            let SystemProgress { served, share, .. } = *progress;
            self.probation.wait = ProgramWait::Share { system: (*name).to_owned(), served, share };
        } else if !has_evidence && let Some(at) = failed_items(base, cx.config.me).next() {
            self.probation.wait = wait_for_failed_item(base, at);
        }

        let Some(proven_at) = self.probation.proven_at else { return };
        // The orchestrator stops a predecessor only when this member is ready.
        let awaits_handover = self.awaits_handover(base, table, assignment, proven_at);
        let ready = systems.iter().filter(|(_, progress)| progress.has_share() || awaits_handover);

        let probation = &mut self.probation;
        probation.ready_systems.extend(ready.map(|(name, _)| (*name).to_owned()));
        probation.has_been_ready |=
            probation.has_declared_all && probation.ready_systems.len() == systems.len();
    }

    /// Returns none while the declaration of the system is incomplete.
    fn progress_in(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        assignment: &Assignment,
        name: &str,
    ) -> Option<SystemProgress> {
        let LowerLayers { cx, .. } = base;
        let system = cx.config.systems.iter().position(|known| known.name == name)?;
        if !cx.config.takes_part(cx.config.me, system) {
            // The operator's file need not give this server a part in a native system.
            return cx.config.systems[system].hooks.is_native.then(SystemProgress::default);
        }

        let mut progress = SystemProgress {
            share: self.probation.fair_share(base, assignment, system),
            ..SystemProgress::default()
        };
        for at in table.not_in_standby.iter().copied().filter(|at| at.system == system) {
            // A member that has got a singleton has to serve it, although its share is less.
            progress.share = progress.share.max(1);
            progress.served += usize::from(self.is_served(table, at, cx.now));
            progress.broken += usize::from(table.local_state(at) == ItemState::Failing);
        }
        Some(progress)
    }

    fn is_served(&self, table: &ItemTable, at: ItemRef, now: Time) -> bool {
        let item = table.item(at);
        // A handler that has failed starts again only after a pause.
        let failed_at = item.hooks.command_failures.as_ref().map(|failures| failures.last_at);
        item.state == ItemState::Active
            && now.since(item.since) >= PROBATION_PERIOD
            && failed_at.is_none_or(|at| now.since(at) >= 2 * PROBATION_PERIOD)
    }

    /// Returns after how many failures in a row an item is given up. Until it is ready, a member
    /// gets one attempt, because a proven member could serve the item meanwhile.
    pub(crate) fn max_failures(&self, base: &LowerLayers, at: ItemRef) -> u32 {
        if self.is_on_trial(base, at) { 1 } else { base.cx.config.systems[at.system].hooks.fall }
    }

    fn is_on_trial(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let could_serve = |server: usize| {
            members.view.is_up(server)
                && cx.config.takes_part(server, at.system)
                && self.stage_of(base, server) != MemberStage::Probation
        };
        let is_new = self.probation.last_declaration.is_some() && !self.probation.has_been_ready;
        is_new && is_balanced_in_rounds(&cx.config.systems[at.system]) && cx.others().any(could_serve)
    }

    /// Returns the cool-down of an item that has failed on trial; none for any other item. It
    /// doubles for the member, because each attempt is made with another item.
    pub(super) fn trial_cool_down(
        &mut self,
        base: &LowerLayers,
        table: &ItemTable,
        at: ItemRef,
    ) -> Option<Duration> {
        if !self.is_on_trial(base, at) || table.item(at).hooks.has_resigned {
            return None;
        }

        // Items that fail together are one attempt.
        let Probation { failed_attempts, next_attempt_at, .. } = &mut self.probation;
        if base.cx.now >= *next_attempt_at {
            let pause = FIRST_COOL_DOWN.saturating_mul(2u32.saturating_pow(*failed_attempts));
            *next_attempt_at = base.cx.now + pause.min(MAX_COOL_DOWN);
            *failed_attempts += 1;
        }
        Some(next_attempt_at.since(base.cx.now).max(FIRST_COOL_DOWN))
    }

    /// Returns whether this is a member of the library that has not proved itself.
    pub(crate) const fn is_on_probation(&self) -> bool {
        self.probation.last_declaration.is_some() && self.probation.proven_at.is_none()
    }
}

impl Probation {
    /// Returns whether the program seems to have made all its declarations. It gets more time if
    /// other members run a system that it lacks.
    fn has_declared_all(&self, base: &LowerLayers) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let is_declared = |system: usize| cx.program_systems.role(&cx.config.systems[system].name).is_some();
        let is_lacking = |system: usize| {
            cx.config.systems[system].is_embedded()
                && !is_declared(system)
                && !cx.config.other_versions(system).into_iter().any(is_declared)
                && cx.others().any(|it| members.view.is_up(it) && cx.config.takes_part(it, system))
        };

        let quiet = self.quiet_period(cx.now);
        quiet >= limits::DECLARATION_PERIOD
            || (quiet >= PROBATION_PERIOD && !(0..cx.config.systems.len()).any(is_lacking))
    }

    /// Returns the time since the last declaration.
    fn quiet_period(&self, now: Time) -> Duration {
        self.last_declaration.map_or(Duration::ZERO, |at| now.since(at))
    }

    /// Returns how many items of one of its systems this member has at least, once they are spread
    /// evenly.
    pub(super) fn fair_share(&self, base: &LowerLayers, assignment: &Assignment, system: usize) -> usize {
        let config = &base.cx.config;
        // A system that replaces another gets no items while members serve the old system. A
        // rolling update that waited for this member's share would never replace those members.
        if assignment.waits_for_other_version(system) {
            return 0;
        }

        if !is_balanced_in_rounds(&config.systems[system]) {
            return assignment.placement(system).items_of(config.me).count();
        }

        // Members that are down count too. That gives a smaller share, which this member still has
        // after they return.
        let members = (0..config.servers.len()).filter(|server| config.takes_part(*server, system));
        config.systems[system].shard_count() / members.count()
    }

    /// Returns whether this member serves nothing, and has failed an item that another one serves.
    fn has_relapsed(&self, base: &LowerLayers, table: &ItemTable) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut items = table.not_in_standby.iter().copied();

        items.clone().all(|at| table.local_state(at) == ItemState::Failing)
            && items.any(|at| {
                !table.item(at).hooks.has_resigned && gossip.other_holder(cx, members, at).is_some()
            })
    }
}

/// Returns whether a server fails an item that is not broken.
pub(crate) fn is_suspect(base: &LowerLayers, server: usize) -> bool {
    suspect_item(base, server).is_some()
}

fn suspect_item(base: &LowerLayers, server: usize) -> Option<ItemRef> {
    let LowerLayers { cx, members, gossip, .. } = base;
    let is_other = |other: &usize| *other != server && members.view.is_up(*other);

    failed_items(base, server).find(|&at| {
        let is_elsewhere = |state| {
            let mut others = gossip.facts.reporters(cx.item_id(at)).filter(is_other);
            others.any(|other| base.published_state(other, at) == Some(state))
        };
        let is_untried =
            !is_elsewhere(ItemState::Failing) && cx.config.allowed_servers(at).any(|it| is_other(&it));
        is_untried || is_elsewhere(ItemState::Active)
    })
}

fn wait_for_failed_item(base: &LowerLayers, at: ItemRef) -> ProgramWait {
    let system = &base.cx.config.systems[at.system];
    ProgramWait::FailedItem { system: system.name.clone(), item: system.items[at.item].name.clone() }
}

/// Returns the items that a server has published as `Failing`.
fn failed_items(base: &LowerLayers, server: usize) -> impl Iterator<Item = ItemRef> {
    let known = base.gossip.facts.failing_items().filter_map(|id| base.cx.find_item(id));
    known.filter(move |at| base.published_state(server, *at) == Some(ItemState::Failing))
}
