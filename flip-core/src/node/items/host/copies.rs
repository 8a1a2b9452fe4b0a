//! Looks at the hosts before flip starts a resource of a service for the first time. Most services
//! are running already when they are added, and a second copy may destroy a shared disk.
//!
//! A *copy* is a resource that runs on a host, although flip has not started it there. Each server
//! probes for copies while it does not hold the service. A copy is *new* if it was there when its
//! resource entered the config.
//!
//! | new copies | the service |
//! | --- | --- |
//! | none | starts once each server that is up has answered so |
//! | on one server that may hold it | is placed there, and its script takes over what runs |
//! | any others | does not start, and a running one keeps its former definition |
//!
//! That ends when a server has started the service, so it never holds back a failover. Other copies
//! are only reported.

mod known;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use self::known::KnownResources;
use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::Config;
use crate::interface::{Effect, ResourceCopy};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::wire::items::{FoundCopy, ItemMessage, ProbeAnswer};

/// As often as the preflight of a service.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// How often a copy is probed and reported, so that its end is noticed soon.
const COPY_INTERVAL: Duration = Duration::from_secs(3);
/// How long a first start waits for a server that is up, but does not answer. An agent's probe may
/// take that long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The same if no resource is new here, as after a restart. The answer then needs no probe.
const KNOWN_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_NAME_CHARS: usize = 100;

#[derive(Default)]
pub(crate) struct ServiceCopies {
    /// False if the driver cannot probe.
    is_enabled: bool,
    /// The services of the systems in which this server takes part.
    own: SortedMap<ItemId, OwnProbe>,
    /// The copies that other servers have reported.
    of_peers: SortedMap<(ItemId, ServerHash), FoundCopy>,
}

#[derive(Default)]
struct OwnProbe {
    /// The hash of the definition that is probed.
    definition: Option<u64>,
    /// The positions of the resources that are new to the config.
    new_resources: Vec<usize>,
    run: ProbeRun,
    /// False until the new resources have been probed once.
    has_result: bool,
    copy: Option<FoundCopy>,
    /// Some until a server has started this definition.
    first_start: Option<FirstStart>,
    /// True if the service was in the config at the very first start of this daemon.
    is_of_first_run: bool,
    /// True if that start has found a trace of it on this host.
    is_leftover: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ProbeRun {
    #[default]
    Due,
    Running,
    /// It has begun before the definition changed.
    Outdated,
    Next(Time),
}

#[derive(Default)]
struct FirstStart {
    asked_at: Option<Time>,
    answered: BTreeSet<ServerHash>,
}

/// Why the first start of a resource waits. Each has a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyBlocker {
    RunsOn(usize),
    NoAnswer(usize),
}

impl ServiceCopies {
    /// Ends the wait of a service, because a server has begun to start it.
    pub(crate) fn on_started(&mut self, id: ItemId) {
        if let Some(probe) = self.own.get_mut(&id) {
            probe.first_start = None;
        }
    }

    /// Returns whether a trace of a service stays on this host until a probe has decided on it.
    pub(crate) fn defers_leftover(&mut self, id: ItemId) -> bool {
        let Some(probe) = self.own.get_mut(&id).filter(|probe| probe.is_of_first_run) else { return false };
        let may_be_copy = !probe.has_result || probe.copy.is_some();
        probe.is_leftover = probe.first_start.is_some() && may_be_copy;
        probe.is_leftover
    }

    /// Returns each copy on a server that is up, with its item and that server.
    pub(crate) fn all<'a>(
        &'a self,
        base: &'a LowerLayers,
    ) -> impl Iterator<Item = (ItemRef, usize, &'a FoundCopy)> {
        let LowerLayers { cx, members, .. } = base;
        let own = self.own.iter().filter_map(|(id, probe)| Some((*id, cx.config.me, probe.copy.as_ref()?)));
        let of_peers = self.of_peers.iter().filter_map(|((id, server), copy)| {
            Some((*id, cx.server_with(*server).filter(|it| members.view.is_live(*it))?, copy))
        });
        own.chain(of_peers).filter_map(|(id, server, copy)| Some((cx.find_item(id)?, server, copy)))
    }

    fn servers_with_new_copy<'a>(
        &'a self,
        base: &'a LowerLayers,
        at: ItemRef,
    ) -> impl Iterator<Item = usize> {
        self.all(base).filter(move |(item, _, copy)| *item == at && copy.is_new).map(|(_, server, _)| server)
    }

    /// Returns what this server tells the others of a service; none while it does not know yet.
    fn answer(&self, cx: &Ctx, id: ItemId) -> Option<ItemMessage> {
        cx.find_item(id)?;
        let probe = self.own.get(&id);
        let (definition, copy) = (cx.definitions.current_hash(id), probe.and_then(|it| it.copy.clone()));
        let answer = ProbeAnswer { item: id.0, definition, copy };
        probe.is_none_or(OwnProbe::knows_new_resources).then_some(ItemMessage::ProbeAnswer(answer))
    }

    fn report_to_all(&self, base: &mut LowerLayers, id: ItemId) {
        let Some(answer) = self.answer(&base.cx, id) else { return };
        for server in base.members.up_others(&base.cx) {
            base.cx.send_item_message(server, &answer);
        }
    }

    pub(crate) fn on_question(&self, base: &mut LowerLayers, server: usize, id: ItemId) {
        if let Some(answer) = self.answer(&base.cx, id) {
            base.cx.send_item_message(server, &answer);
        }
    }
}

impl OwnProbe {
    fn redefine(&mut self, definition: Option<u64>, new_resources: Vec<usize>, must_ask: bool) {
        let is_running = matches!(self.run, ProbeRun::Running | ProbeRun::Outdated);
        self.run = if is_running { ProbeRun::Outdated } else { ProbeRun::Due };
        self.definition = definition;
        self.new_resources = new_resources;
        self.has_result = false;
        self.first_start = must_ask.then(FirstStart::default);
    }

    /// Returns whether a new resource waits for its first start, or runs here already.
    fn has_new_resources(&self) -> bool {
        let is_waiting = self.first_start.is_some() && !self.new_resources.is_empty();
        is_waiting || self.copy.as_ref().is_some_and(|copy| copy.is_new)
    }

    fn knows_new_resources(&self) -> bool {
        self.has_result || self.new_resources.is_empty()
    }

    fn answer_timeout(&self) -> Duration {
        if self.new_resources.is_empty() { KNOWN_ANSWER_TIMEOUT } else { ANSWER_TIMEOUT }
    }

    /// Returns the copy that matters most.
    fn choose(&self, copies: Vec<ResourceCopy>) -> Option<FoundCopy> {
        let found = copies.into_iter().map(|copy| FoundCopy {
            resource: copy.name.chars().take(MAX_NAME_CHARS).collect(),
            is_new: self.new_resources.contains(&copy.position),
            is_exclusive: copy.is_exclusive,
        });
        found.min_by_key(|copy| (!copy.is_new, !copy.is_exclusive))
    }
}

/// The config and this server's probes.
impl Items {
    /// Begins the probes of a node that has just started. In its very first run all resources are
    /// new. Otherwise another server may still know of a new copy, so each first start asks.
    pub(crate) fn start_probes(&mut self, base: &mut LowerLayers, is_first_run: bool) {
        self.copies.is_enabled = true;
        let config = Arc::clone(&base.cx.config);
        self.update_probes(base, (!is_first_run).then_some(&*config));

        for probe in self.copies.own.values_mut() {
            probe.first_start.get_or_insert_default();
            probe.is_of_first_run = is_first_run;
        }
    }

    /// Follows a new config. The resources of `old` are not new.
    pub(crate) fn update_probes(&mut self, base: &mut LowerLayers, old: Option<&Config>) {
        let cx = &base.cx;
        let mut former = std::mem::take(&mut self.copies.own);
        self.copies
            .of_peers
            .retain(|(id, server), _| cx.find_item(*id).and(cx.server_with(*server)).is_some());
        let known = LazyCell::new(|| KnownResources::between(old, &cx.config));

        for at in probed_services(&cx.config).filter(|_| self.copies.is_enabled) {
            let id = cx.item_id(at);
            let definition = cx.definitions.current_hash(id);
            let probe = match former.remove(&id) {
                Some(probe) if probe.definition == definition => probe,
                former => {
                    let mut probe = former.unwrap_or_default();
                    let is_elsewhere = self.is_on_other_server(base, at);
                    // A service may be in the config for long before any server gets its system.
                    let has_joined = old.is_some_and(|old| has_joined_system(old, &cx.config, at));
                    let is_waiting = probe.has_new_resources() || (has_joined && !is_elsewhere);

                    let new_resources = known.new_positions(&cx.config, at, is_waiting);
                    let must_ask = !new_resources.is_empty() && !is_elsewhere;
                    probe.redefine(definition, new_resources, must_ask);
                    probe
                }
            };
            self.copies.own.insert(id, probe);
        }

        if self.copies.own.values().any(|probe| probe.run == ProbeRun::Due) {
            base.cx.timers.set_earlier(NodeTimer::ResourceProbes, base.cx.now);
        }
    }

    /// Handles the timer `ResourceProbes`.
    pub(crate) fn run_probes(&mut self, base: &mut LowerLayers) {
        for id in Vec::from_iter(self.copies.own.keys().copied()) {
            let Some(at) = base.cx.find_item(id) else { continue };
            match self.copies.own[&id].run {
                ProbeRun::Next(due) if base.cx.now < due => {
                    base.cx.timers.set_earlier(NodeTimer::ResourceProbes, due)
                }
                ProbeRun::Next(_) | ProbeRun::Due => self.begin_probe(base, at),
                ProbeRun::Running | ProbeRun::Outdated => {}
            }
        }

        // The report that a copy has ended may be lost.
        let reported = self.copies.all(base).filter(|(_, server, _)| *server != base.cx.config.me);
        for (at, server) in Vec::from_iter(reported.map(|(at, server, _)| (at, server))) {
            base.cx.send_item_message(server, &ItemMessage::ProbeQuestion(base.cx.item_id(at).0));
            base.cx.timers.set_earlier(NodeTimer::ResourceProbes, base.cx.now + COPY_INTERVAL);
        }
    }

    fn begin_probe(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let (id, is_here) = (base.cx.item_id(at), self.runs_on(base, base.cx.config.me, at));
        // The service that has taken over a copy would leave for its home until it has a stay.
        let keeps_copy = self.assignment.has_unrecorded_stay(base, at);
        let Some(probe) = self.copies.own.get_mut(&id) else { return };

        if is_here {
            let copy = probe.copy.clone().filter(|_| keeps_copy);
            self.record_copy(base, at, copy);
        } else {
            probe.run = ProbeRun::Running;
            base.cx.emit(Effect::ProbeResources { id, item: at });
        }
    }

    pub(crate) fn on_resources_probed(
        &mut self,
        base: &mut LowerLayers,
        id: ItemId,
        copies: Vec<ResourceCopy>,
    ) {
        let Some((at, probe)) = base.cx.find_item(id).zip(self.copies.own.get(&id)) else { return };
        let is_here = self.runs_on(base, base.cx.config.me, at);
        match probe.run {
            ProbeRun::Running if !is_here => {
                let copy = probe.choose(copies);
                self.record_copy(base, at, copy);
            }
            ProbeRun::Running | ProbeRun::Outdated => self.begin_probe(base, at),
            ProbeRun::Due | ProbeRun::Next(_) => {}
        }
    }

    fn record_copy(&mut self, base: &mut LowerLayers, at: ItemRef, copy: Option<FoundCopy>) {
        let id = base.cx.item_id(at);
        let Some(probe) = self.copies.own.get_mut(&id) else { return };
        let is_news = probe.copy != copy || !probe.knows_new_resources();
        let next = base.cx.now + if copy.is_some() { COPY_INTERVAL } else { PROBE_INTERVAL };
        base.cx.timers.set_earlier(NodeTimer::ResourceProbes, next);

        // A copy that begins from now on is beside a service that flip runs.
        if probe.first_start.is_none() && copy.as_ref().is_none_or(|copy| !copy.is_new) {
            probe.new_resources.clear();
        }
        let has_copy = copy.is_some();
        probe.copy = copy;
        probe.has_result = true;
        probe.run = ProbeRun::Next(next);

        if is_news || has_copy {
            self.copies.report_to_all(base, id);
            self.on_copies_changed(base, at);
        }
    }

    fn on_copies_changed(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.settle_leftover(base, at);
        self.table.schedule(at);
        base.cx.changes.needs_placement = true;
        // Readers of the status compare this to notice a change that has no event.
        base.gossip.revision += 1;
    }

    /// A starting daemon takes down what it finds of a service. It spares only the one copy with
    /// which the service can begin.
    fn settle_leftover(&mut self, base: &LowerLayers, at: ItemRef) {
        let is_spared = self.may_begin_with_copy(base, base.cx.config.me, at);
        let Some(probe) = self.copies.own.get_mut(&base.cx.item_id(at)) else { return };

        if probe.has_result && !is_spared && std::mem::take(&mut probe.is_leftover) {
            let item = self.table.item_mut(at);
            item.drift.stray |= item.state == ItemState::Standby;
        }
    }

    fn is_on_other_server(&self, base: &LowerLayers, at: ItemRef) -> bool {
        base.other_reporters(at)
            .any(|server| base.members.view.is_live(server) && self.runs_on(base, server, at))
    }

    fn runs_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> bool {
        matches!(self.table.state_on(base, server, at), ItemState::Acquiring | ItemState::Active)
    }
}

/// The other servers' answers, and what follows from them.
impl Items {
    pub(crate) fn on_probe_answer(&mut self, base: &mut LowerLayers, server: usize, answer: ProbeAnswer) {
        let (id, peer) = (ItemId(answer.item), base.cx.hash_of(server));
        let Some(at) = base.cx.find_item(id) else { return };
        if let Some(OwnProbe { first_start: Some(first), definition, .. }) = self.copies.own.get_mut(&id)
            && *definition == answer.definition
            && first.answered.insert(peer)
        {
            self.table.schedule(at);
        }

        if self.copies.of_peers.get(&(id, peer)) != answer.copy.as_ref() {
            match answer.copy {
                Some(copy) => self.copies.of_peers.insert((id, peer), copy),
                None => self.copies.of_peers.remove(&(id, peer)),
            };
            self.on_copies_changed(base, at);
        }
        if self.copies.of_peers.contains_key(&(id, peer)) {
            base.cx.timers.set_earlier(NodeTimer::ResourceProbes, base.cx.now + COPY_INTERVAL);
        }
    }

    /// Returns the one server on which a service runs already, unless flip runs it on another one.
    pub(crate) fn server_with_sole_copy(&self, base: &LowerLayers, at: ItemRef) -> Option<usize> {
        let mut servers = self.copies.servers_with_new_copy(base, at);
        let sole = servers.next().filter(|_| servers.next().is_none())?;

        let mut others = base.other_reporters(at).chain([base.cx.config.me]).filter(|server| *server != sole);
        let is_elsewhere = others.any(|it| base.members.view.is_live(it) && self.runs_on(base, it, at));
        (!is_elsewhere).then_some(sole)
    }

    fn may_begin_with_copy(&self, base: &LowerLayers, server: usize, at: ItemRef) -> bool {
        self.server_with_sole_copy(base, at) == Some(server) && base.cx.config.may_hold(server, at)
    }

    /// Returns the copies that an operator has to know of: all but those that flip takes over.
    pub(crate) fn unwanted_copies<'a>(
        &'a self,
        base: &'a LowerLayers,
    ) -> impl Iterator<Item = (ItemRef, usize, &'a FoundCopy)> {
        self.copies.all(base).filter(|(at, server, _)| match self.assignment.holders(*at) {
            // Something else keeps it from all servers, such as its address being set up by hand.
            [] => !self.may_begin_with_copy(base, *server, *at),
            holders => !holders.contains(server),
        })
    }

    /// Returns why this server must not start the new resources of a service yet.
    pub(crate) fn copy_blocker(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<CopyBlocker> {
        if !base.cx.config.systems[at.system].probes_before_start() {
            return None;
        }

        let probe = self.copies.own.get(&base.cx.item_id(at))?;
        let first = probe.first_start.as_ref()?;
        let me = base.cx.config.me;
        if let Some(server) = self.copies.servers_with_new_copy(base, at).find(|server| *server != me) {
            return Some(CopyBlocker::RunsOn(server));
        }

        if first.asked_at.is_some_and(|asked_at| now.since(asked_at) >= probe.answer_timeout()) {
            return None;
        }
        let own = (!probe.knows_new_resources()).then_some(me);
        own.or_else(|| silent_servers(base, at, first).next()).map(CopyBlocker::NoAnswer)
    }

    /// Asks the servers that have not answered, and schedules the next step of the service.
    pub(crate) fn wait_for_probes(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let id = base.cx.item_id(at);
        let Some(OwnProbe { first_start: Some(first), .. }) = self.copies.own.get_mut(&id) else { return };
        first.asked_at.get_or_insert(base.cx.now);

        for server in Vec::from_iter(silent_servers(base, at, first)) {
            base.cx.send_item_message(server, &ItemMessage::ProbeQuestion(id.0));
        }
        base.retry_step_later(at);
    }
}

/// Returns the services for which this server probes.
fn probed_services(config: &Config) -> impl Iterator<Item = ItemRef> {
    let systems = config.my().systems.iter().copied().filter(|at| config.systems[*at].probes_before_start());
    let all = systems
        .flat_map(|system| (0..config.systems[system].items.len()).map(move |item| ItemRef { system, item }));
    all.filter(|at| !config.item_at(*at).retired)
}

/// Returns whether an item's system was in the config before, but without this server.
fn has_joined_system(old: &Config, new: &Config, at: ItemRef) -> bool {
    let before = old.systems.iter().position(|system| system.name == new.systems[at.system].name);
    before.is_some_and(|system| !old.takes_part(old.me, system))
}

/// Returns the servers whose answer a first start lacks.
fn silent_servers<'a>(
    base: &'a LowerLayers,
    at: ItemRef,
    first: &'a FirstStart,
) -> impl Iterator<Item = usize> {
    let LowerLayers { cx, members, .. } = base;
    cx.others().filter(move |server| {
        cx.config.takes_part(*server, at.system)
            && members.view.is_live(*server)
            && !first.answered.contains(&cx.hash_of(*server))
    })
}
