//! Tries a change before it counts: the servers that may hold its items are asked whether they
//! could bring them up. That finds the typos that only a host can notice, such as a wrong interface.
//!
//! 1. [`admit`](super::admit) finds the affected items, and rolls the change back.
//! 2. The requests wait here until all servers have answered, or the time is up.
//! 3. They are admitted again, now with the answers, from which a refusal or warnings follow.
//!
//! A change is refused if an item that a server holds now would have none: some server says that it
//! cannot hold the item, and none says that it can. So a silent server blocks nothing, and proves
//! nothing. Neither does a drained server, which may stop at any time. Any other problem is a
//! warning.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::inquiry::{Answers, Inquiry, ProposedConfig};
use super::{EditRequest, Replica, ReplicaManager};
use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::CatalogKey;
use crate::config::{Config, DEFAULT_PROBE_MS, Item, ItemProperty};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::report::hint::join_first_names;
use crate::wire::inquiry::{ProposedChange, Question, Topic};

/// How long the servers have to answer, and how much longer for each item of the config.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const PER_ITEM_ANSWER_TIMEOUT: Duration = Duration::from_micros(100);
/// How much longer they have at most for a health check. An edit must end within its own timeout.
const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long they have once their answers can only add warnings.
const WARNING_TIMEOUT: Duration = Duration::from_millis(250 + DEFAULT_PROBE_MS);

pub(super) const DRAINED_REASON: &str = "it is drained: undrain it";

/// The most reasons that a refusal lists.
const MAX_LISTED_REASONS: usize = 8;

/// Requests that wait for the answers of the servers.
pub(super) struct Precheck {
    pub(super) inquiry: Inquiry,
    requests: Vec<EditRequest>,
    /// The config that this server would get; none once it has been asked.
    own_config: Option<Arc<Config>>,
    /// The items for which the change may be refused.
    at_stake: BTreeSet<u64>,
    began: Time,
    timeout: Duration,
}

/// A change that needs a precheck.
pub(super) struct Proposal {
    pub(super) config: Arc<Config>,
    pub(super) change: ProposedChange,
    pub(super) items: Vec<AffectedItem>,
}

/// An item whose definition or servers a change may alter.
#[derive(Clone, Copy)]
pub(super) struct AffectedItem {
    /// Its position in the new config.
    pub(super) at: ItemRef,
    pub(super) standing: Standing,
}

/// How an item is doing before a change, from worst to best. Servers that the change removes do not
/// count, so a removal is never refused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// It is new, or no server can take it.
    Unserved,
    /// It has no holder at the moment, but nothing is known against some server.
    Expected,
    /// It is active on a server on which its check or its link fails.
    Held,
    Served,
}

/// The parts of the config that a change touches.
pub(super) struct ChangedParts<'a> {
    /// The entries that it sets.
    pub(super) keys: BTreeSet<&'a CatalogKey>,
    /// True if it may alter any item, as a new file or script does.
    pub(super) is_everything: bool,
}

impl Precheck {
    pub(super) fn due(&self) -> Time {
        self.deadline().min(self.inquiry.repeat_at())
    }

    /// A server that has just died must not hold up a change that others have vouched for. A dry run
    /// is in no hurry, and exists for the warnings too.
    fn deadline(&self) -> Time {
        let is_decided = self.at_stake.is_empty() && !self.requests.iter().any(EditRequest::is_dry_run);
        self.began + if is_decided { WARNING_TIMEOUT } else { self.timeout }
    }

    fn drop_confirmed_items(&mut self, base: &LowerLayers) {
        for (server, answer) in &self.inquiry.answers {
            for item in answer.confirmed.iter().filter(|item| can_vouch_for(base, server, **item)) {
                self.at_stake.remove(item);
            }
        }
    }

    /// Returns the answers and the requests. An item that only drained servers have confirmed
    /// counts as unconfirmed.
    fn finish(self) -> (Answers, Vec<EditRequest>) {
        let mut answers = self.inquiry.answers;
        for answer in answers.values_mut() {
            let (void, valid): (Vec<_>, _) =
                answer.confirmed.iter().partition(|item| self.at_stake.contains(item));
            answer.confirmed = valid;
            for item in void {
                answer.add_problem(ItemId(item), DRAINED_REASON, true);
            }
        }
        (answers, self.requests)
    }
}

/// Returns whether a server's word counts that it could hold an item.
fn can_vouch_for(base: &LowerLayers, id: &str, item: u64) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    let Some(server) = cx.config.servers.with_id(id) else { return true };
    !gossip.is_drained(cx, server) || gossip.is_active_on(members, server, ItemId(item))
}

impl Replica {
    pub(super) fn begin_precheck(&mut self, now: Time, proposal: Proposal, requests: Vec<EditRequest>) {
        let Proposal { config, change, items } = proposal;
        let servers = possible_holders(&config, &items);
        let id = |item: &AffectedItem| config.item_at(item.at).id.0;
        let at_stake = items.iter().filter(|item| item.standing > Standing::Unserved).map(id).collect();
        let checks = items.iter().flat_map(|item| config.item_checks(item.at));
        let check_time = checks.map(|check| check.timeout).max().unwrap_or_default().min(MAX_CHECK_TIMEOUT);
        let has_preflight =
            items.iter().any(|item| config.systems[item.at.system].has_preflight_of_resources());
        let check_time = if has_preflight { MAX_CHECK_TIMEOUT } else { check_time };
        let items = items.iter().map(id).collect();
        let inquiry = self.inquiries.open(Question { items, topic: Topic::Precheck(change) }, servers);

        let item_count = u32::try_from(config.item_count()).unwrap_or(u32::MAX);
        let timeout = ANSWER_TIMEOUT + PER_ITEM_ANSWER_TIMEOUT * item_count + check_time;
        let precheck =
            Precheck { inquiry, requests, own_config: Some(config), at_stake, began: now, timeout };
        let running = self.inquiries.precheck.replace(precheck);
        debug_assert!(running.is_none(), "only one precheck may run at a time");
    }
}

impl ReplicaManager {
    /// Asks the servers that have not answered. Once all have, queues the requests again.
    pub(super) fn advance_precheck(&mut self, base: &mut LowerLayers, items: &Items) {
        self.ask_this_server(base, items);

        let Some(precheck) = &mut self.replica.inquiries.precheck else { return };
        precheck.drop_confirmed_items(base);
        let mut awaited = precheck.inquiry.reachable(base);
        awaited.retain(|server| !precheck.inquiry.has_answer_of(&base.cx, *server));
        if !awaited.is_empty() && base.cx.now < precheck.deadline() {
            if precheck.inquiry.repeat_at() <= base.cx.now {
                precheck.inquiry.send(&mut base.cx, &awaited);
            }
            return;
        }

        let Some(precheck) = self.replica.inquiries.precheck.take() else { return };
        let (answers, requests) = precheck.finish();
        let answers = Arc::new(answers);
        for request in requests.into_iter().rev() {
            let request = EditRequest { answers: Some(Arc::clone(&answers)), ..request };
            self.replica.queued.requests.push_front(request);
        }
        self.write_next(base);
        self.schedule_catalog_timer(base);
    }

    /// Asks this server, once. It needs no message, and its config may have local settings that the
    /// question lacks.
    fn ask_this_server(&mut self, base: &mut LowerLayers, items: &Items) {
        let Some(precheck) = &mut self.replica.inquiries.precheck else { return };
        let Some(config) = precheck.own_config.take() else { return };

        let (id, asked) = (precheck.inquiry.id(), precheck.inquiry.question.items.clone());
        // `admit` has asked this server's scripts already.
        let proposed = ProposedConfig { config, items: &asked, scripts: None };
        self.precheck_here(base, items, base.cx.config.me, id, proposed);
    }
}

/// Returns the items of `wanted` that a change affects. `present` is the config before it.
pub(super) fn affected_items(
    base: &LowerLayers,
    present: &Config,
    wanted: &Config,
    changed: &ChangedParts<'_>,
) -> Vec<AffectedItem> {
    let mut systems = BTreeSet::new();
    let mut items = BTreeSet::new();
    for key in &changed.keys {
        match key {
            CatalogKey::Server(id) => systems.extend(systems_of(present, id).chain(systems_of(wanted, id))),
            CatalogKey::System(name) => _ = systems.insert(name.as_str()),
            CatalogKey::Item(system, item) => _ = items.insert(ItemId::of(system, item)),
            CatalogKey::Cluster | CatalogKey::Home(..) => {}
        }
    }
    let is_everything = changed.is_everything || changed.keys.contains(&CatalogKey::Cluster);
    if !is_everything && systems.is_empty() && items.is_empty() {
        return Vec::new();
    }

    let running = RunningItems::new(base, wanted);
    let mut affected = Vec::new();
    for (system, spec) in wanted.systems.iter().enumerate() {
        let is_whole_system = is_everything || systems.contains(spec.name.as_str());
        let mut positions: Vec<_> = if is_whole_system {
            (0..spec.items.len()).collect()
        } else {
            items.iter().filter_map(|id| spec.items.position_of(*id)).collect()
        };
        positions.sort_unstable();

        for at in positions.into_iter().map(|item| ItemRef { system, item }) {
            affected.push(AffectedItem { at, standing: running.standing(at) });
        }
    }
    affected
}

fn systems_of<'c>(config: &'c Config, id: &str) -> impl Iterator<Item = &'c str> + use<'c> {
    let systems = config.servers.with_id(id).into_iter().flat_map(|server| &config.servers[server].systems);
    systems.map(|system| config.systems[*system].name.as_str())
}

pub(super) fn addresses(item: &Item) -> impl Iterator<Item = IpAddr> {
    item.ip.iter().flat_map(|ip| &ip.parts).map(|part| part.net.addr())
}

/// Finds the items of a proposed config in the running one. Each `at` is a proposed position.
pub(super) struct RunningItems<'a> {
    base: &'a LowerLayers,
    pub(super) proposed: &'a Config,
    by_address: SortedMap<IpAddr, ItemRef>,
}

impl<'a> RunningItems<'a> {
    pub(super) fn new(base: &'a LowerLayers, proposed: &'a Config) -> Self {
        let config = &base.cx.config;
        let mut by_address = SortedMap::new();
        for at in config.items_with(ItemProperty::Addressed) {
            by_address.extend(addresses(config.item_at(at)).map(|address| (address, at)));
        }
        Self { base, proposed, by_address }
    }

    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.by_address.contains_key(&address)
    }

    pub(super) fn position_of(&self, at: ItemRef) -> Option<ItemRef> {
        let item = self.proposed.item_at(at);
        // An address is the same service to its clients, even under a new name.
        let renamed = || addresses(item).find_map(|address| self.by_address.get(&address).copied());
        self.base.cx.find_item(item.id).or_else(renamed)
    }

    pub(super) fn standing(&self, at: ItemRef) -> Standing {
        self.position_of(at).map_or(Standing::Unserved, |before| standing(self.base, self.proposed, before))
    }

    /// Returns whether an item stays up as it is.
    pub(super) fn is_unchanged(&self, at: ItemRef) -> bool {
        let (old, new) = (&self.base.cx.config, self.proposed);
        let system = &new.systems[at.system];
        self.position_of(at).is_some_and(|before| {
            old.systems[before.system].is_same_for_hooks(system)
                && system.are_items_same_for_hooks(old.item_at(before), new.item_at(at))
        })
    }
}

/// Returns the standing of an item of the running config, among the servers that `wanted` keeps.
fn standing(base: &LowerLayers, wanted: &Config, at: ItemRef) -> Standing {
    let LowerLayers { cx, members, gossip, .. } = base;
    if cx.config.item_at(at).retired {
        return Standing::Unserved;
    }

    let standing_on = |server: usize| {
        let fitness = gossip.fitness_report(members, server).map(|report| report.fitness(at));
        match (base.published_state(server, at), fitness == Some(Fitness::Unhealthy)) {
            (Some(ItemState::Active), false) => Standing::Served,
            (Some(ItemState::Active), true) => Standing::Held,
            (Some(ItemState::Failing | ItemState::Unclean), _) | (_, true) => Standing::Unserved,
            _ if cx.config.may_hold(server, at) => Standing::Expected,
            _ => Standing::Unserved,
        }
    };

    let staying =
        cx.config.servers.iter().enumerate().filter(|(_, it)| wanted.servers.with_id(&it.id).is_some());
    // Without a quorum, a dead holder stays up. Its items must not block the forced change that
    // brings the quorum back.
    let is_running = |server: &usize| {
        *server == cx.config.me || (members.view.is_up(*server) && !members.is_unreachable(*server))
    };
    let running = staying.map(|(server, _)| server).filter(is_running);
    running.map(standing_on).max().unwrap_or(Standing::Unserved)
}

/// Returns the ids of the servers that may hold one of these items.
pub(super) fn possible_holders(config: &Config, items: &[AffectedItem]) -> BTreeSet<String> {
    let servers = config.servers.iter().enumerate();
    let holders = servers.filter(|(server, _)| items.iter().any(|item| config.may_hold(*server, item.at)));
    holders.map(|(_, server)| server.id.clone()).collect()
}

/// Returns why a change is refused: the items that are at least `protected`, and would have no
/// server. None if there are no such items.
pub(super) fn refusal(
    config: &Config,
    items: &[AffectedItem],
    answers: &Answers,
    protected: Standing,
) -> Option<String> {
    let confirmed: BTreeSet<_> = answers.values().flat_map(|answer| &answer.confirmed).collect();
    let fatal = answers.values().flat_map(|answer| &answer.problems).filter(|problem| problem.is_fatal);
    let impossible: BTreeSet<_> = fatal.flat_map(|problem| &problem.items).collect();

    let mut lost = items.to_vec();
    lost.retain(|AffectedItem { at, standing }| {
        let item = config.item_at(*at);
        let has_no_server = impossible.contains(&item.id.0) || config.is_unplaceable(*at);
        *standing >= protected && has_no_server && !confirmed.contains(&item.id.0)
    });
    if lost.is_empty() {
        return None;
    }

    let ids = lost.iter().map(|item| config.item_at(item.at).id.0).collect();
    let reasons = describe_reasons(&possible_holders(config, &lost), answers, &ids);
    let names: Vec<_> = lost.iter().map(|item| config.item_at(item.at).name.as_str()).collect();
    let names = join_first_names(&names);
    Some(format!("no server could hold {names} ({reasons}); correct the change, or use --allow-unserved"))
}

/// Lists what each of the servers has said against some items.
pub(super) fn describe_reasons(
    servers: &BTreeSet<String>,
    answers: &Answers,
    items: &BTreeSet<u64>,
) -> String {
    let mut reasons = Vec::new();
    for server in servers {
        let Some(answer) = answers.get(server) else {
            reasons.push(format!("{server}: no answer"));
            continue;
        };
        let mut relevant =
            answer.problems.iter().filter(|it| it.items.iter().any(|item| items.contains(item)));
        let problem = relevant.clone().find(|problem| problem.is_fatal).or_else(|| relevant.next());
        reasons.extend(problem.map(|problem| format!("{server}: {}", problem.reason)));
    }
    if servers.is_empty() {
        return "the config allows none".into();
    }

    let more = reasons.len().saturating_sub(MAX_LISTED_REASONS);
    reasons.truncate(MAX_LISTED_REASONS);
    reasons.extend((more > 0).then(|| format!("and {more} more servers")));
    reasons.join("; ")
}

/// Returns a warning for each problem that a server has reported.
pub(super) fn warnings(config: &Config, items: &[AffectedItem], answers: &Answers) -> Vec<String> {
    let specs = items.iter().map(|item| config.item_at(item.at));
    let names: SortedMap<_, _> = specs.map(|item| (item.id.0, item.name.as_str())).collect();

    let mut warnings = Vec::new();
    for (server, answer) in answers {
        for problem in &answer.problems {
            let affected: Vec<_> = problem.items.iter().filter_map(|item| names.get(item).copied()).collect();
            warnings.push(match problem.is_fatal {
                _ if affected.is_empty() => continue,
                true => format!("{server} cannot hold {}: {}", join_first_names(&affected), problem.reason),
                false => format!("on {server}, {}", problem.reason),
            });
        }
    }
    warnings
}
