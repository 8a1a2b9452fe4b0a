//! Configs that change while daemons run. Each daemon continues under the new one at its own
//! moment, as it does when a change spreads. A daemon that is down finds the change in its file.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::fault::{DiskAfterCrash, Fault, ScheduledFault};
use super::plan::{SimCase, SimIsolationPolicy, SimPlan};
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::base::id::{ItemId, ItemRef};
use crate::base::quorum;
use crate::base::time::Time;
use crate::config::Config;
use crate::interface::Input;
use crate::node::Node;
use crate::rules::lease::quarantine_duration;

/// A change of the config.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConfigChange {
    /// An item comes, at the end of the first system's list.
    AddItem,
    /// The item at this position goes, counted modulo the length of the list.
    RemoveItem(usize),
    /// The item at this position gets another definition for its hooks.
    RedefineItem(usize),
    /// The list rotates by one, and with it the homes of items.
    Turn,
    /// The last server goes.
    RemoveServer,
    /// The last server is back.
    AddServer,
    /// Leases have this length from then on, in milliseconds.
    Lease(u64),
}

/// The changes so far, and which daemons know of them.
#[derive(Debug, Default)]
pub(super) struct ConfigChanges {
    /// The number of changes.
    count: u64,
    /// When the last one was.
    last: Option<Time>,
    /// The last change that the daemon of each host knows.
    known: Vec<u64>,
    /// The last change of the servers: its number, the voters before it, and their quorum.
    servers: Option<(u64, Vec<usize>, usize)>,
    /// The voters and the quorum before each change of the servers.
    electorates: Vec<(Vec<usize>, usize)>,
    /// How often items were redefined.
    redefined: u64,
    /// The items that may have another definition than at first, by a change, an edit or a file.
    pub(super) redefined_items: BTreeSet<ItemId>,
}

/// How long after a change nothing is promised about holders: the change spreads, and voters wait.
const CONFIG_CHANGE_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// A change that takes this long to spread never reaches a server that it removes.
const REMOVAL_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Adds changes to a case, drawn from a random source of their own.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x00AD_0917);
    let plan = &case.plan;
    let others = |fault: &Fault| {
        matches!(fault, Fault::Edit { .. } | Fault::SecondDaemon { .. } | Fault::Checks { .. })
    };
    if !rng.random_bool(0.25) || plan.checks.is_some() || case.faults.iter().any(|timed| others(&timed.fault))
    {
        return;
    }
    let may_servers = plan.core.is_empty() && (3..=9).contains(&plan.servers);
    let mut gone = false;
    let mut at_ms = 0;
    for _ in 0..rng.random_range(1..=5) {
        at_ms += rng.random_range(0..plan.length_ms / 3);
        let change = pick(may_servers, &mut gone, &mut rng);
        if at_ms < plan.length_ms * 9 / 10 {
            let ms = if rng.random_bool(0.5) { 300 } else { 3_000 };
            case.faults.push(ScheduledFault { at_ms, fault: Fault::Adopt { change, ms } });
        }
    }
    // Some daemons learn of it long after the others, for instance because a script is missing.
    for timed in &mut case.faults {
        if let Fault::Adopt { ms, .. } = &mut timed.fault
            && rng.random_bool(0.15)
        {
            *ms = 60_000;
        }
    }
    // A voter has the length of its promises on disk. If that is lost, it waits only for the lease
    // of its present config, so leases change only in cases in which no disk is lost.
    let lost = |timed: &ScheduledFault| {
        matches!(timed.fault.disk(), Some(DiskAfterCrash::Torn | DiskAfterCrash::Gone))
            || matches!(timed.fault, Fault::DiskFull { .. })
    };
    let leased = case
        .plan
        .addresses
        .iter()
        .chain(&case.plan.programs)
        .any(|policy| *policy == SimIsolationPolicy::Drop);
    if leased && rng.random_bool(0.5) && !case.faults.iter().any(lost) {
        for _ in 0..rng.random_range(1..=3) {
            let at_ms = rng.random_range(0..case.plan.length_ms * 9 / 10);
            let change = ConfigChange::Lease(rng.random_range(3_000..=15_000));
            case.faults.push(ScheduledFault { at_ms, fault: Fault::Adopt { change, ms: 300 } });
        }
    }
    case.faults.sort_by_key(|timed| timed.at_ms);
}

/// Returns whether a node sees a server up. A server that its config does not name is not up.
pub(super) fn sees(node: &Node, server: usize) -> bool {
    server < node.config().servers.len() && node.view().is_up(server)
}

/// Draws one change for a schedule of a single family.
pub(super) fn fault(plan: &SimPlan, rng: &mut StdRng) -> Fault {
    let may_servers = plan.core.is_empty() && (3..=9).contains(&plan.servers);
    Fault::Adopt { change: pick(may_servers, &mut rng.random_bool(0.5), rng), ms: 300 }
}

/// Draws a change. Servers are removed and added in turns: `gone` is true while one is removed.
fn pick(may_servers: bool, gone: &mut bool, rng: &mut StdRng) -> ConfigChange {
    match rng.random_range(0..if may_servers { 6 } else { 4 }) {
        0 => ConfigChange::AddItem,
        1 => ConfigChange::RemoveItem(rng.random_range(0..8)),
        2 => ConfigChange::RedefineItem(rng.random_range(0..8)),
        3 => ConfigChange::Turn,
        _ => {
            *gone = !*gone;
            if *gone { ConfigChange::RemoveServer } else { ConfigChange::AddServer }
        }
    }
}

impl SimWorld {
    /// Returns the world's number of the item at a position in the config of a host.
    pub(super) fn item_at(&self, index: usize, at: ItemRef) -> Option<usize> {
        let system = self.hosts[index].config.systems.get(at.system)?;
        let id = system.items.get(at.item)?.id;
        self.things.iter().position(|thing| thing.id == id)
    }

    /// Returns the position of an item in the config of a host, retired or not.
    pub(super) fn place_at(&self, index: usize, item: usize) -> Option<ItemRef> {
        let thing = &self.things[item];
        let system = self.hosts[index].config.systems.get(thing.at.system)?;
        let at = system.items.iter().position(|known| known.id == thing.id)?;
        Some(ItemRef { system: thing.at.system, item: at })
    }

    /// Returns whether the config of a host names an item.
    pub(super) fn names(&self, index: usize, item: usize) -> bool {
        let config = &self.hosts[index].config;
        self.place_at(index, item).is_some_and(|at| !config.systems[at.system].items[at.item].retired)
    }

    /// Returns whether a server is in the newest config.
    pub(super) fn is_named(&self, server: usize) -> bool {
        self.edited.as_ref().is_none_or(|configs| configs[server].me < configs[server].servers.len())
    }

    /// Returns the voters and their quorum, as a host sees them.
    pub(super) fn voter_set(&self, index: usize) -> (Vec<usize>, usize) {
        let config = &self.hosts[index].config;
        (config.voters.clone(), config.quorum)
    }

    /// Returns how many of these voters are a quorum by the present config or an earlier one: a
    /// verdict from before a change still counts.
    pub(super) fn quorum_of(&self, index: usize, voters: &[usize]) -> usize {
        let former = self.changes.electorates.iter();
        let former = former.filter(|(all, _)| voters.iter().all(|voter| all.contains(voter)));
        // Ballots of voters that this host does not name counted as well, but it cannot say whose
        // they were.
        let named = self.hosts[index].config.servers.len();
        let former = former.map(|(all, quorum)| {
            let unnamed = all.iter().filter(|voter| **voter >= named).count();
            quorum.saturating_sub(unnamed)
        });
        former.chain([self.voter_set(index).1]).min().unwrap_or_default()
    }

    /// Returns whether a change is so recent that nothing is promised about holders.
    pub(super) fn is_changing(&self) -> bool {
        let unrest = CONFIG_CHANGE_GRACE_PERIOD + quarantine_duration(self.lease);
        self.changes.last.is_some_and(|last| self.now.since(last) < unrest)
    }

    /// Changes the config. Daemons learn of it within the given time.
    pub(super) fn change(&mut self, change: ConfigChange, within: Duration) {
        let configs = match &self.edited {
            Some(configs) => configs.clone(),
            None => self.hosts.iter().map(|host| (*host.config).clone()).collect(),
        };
        if matches!(change, ConfigChange::RemoveServer | ConfigChange::AddServer)
            && !self.may_change_servers(&configs[0])
        {
            self.note(None, || "it is too early to change the servers again".into());
            return;
        }
        let named = configs[0].clone();
        let redefined = self.changes.redefined + 1;
        let mut new: Vec<Config> = configs;
        let all = self.hosts.len();
        for (me, config) in new.iter_mut().enumerate() {
            let items = &mut config.systems[0].items;
            let len = items.len();
            match change {
                ConfigChange::AddItem => {
                    if let Some(extra) = self.extra.clone()
                        && items.iter().all(|item| item.id != extra.id)
                    {
                        items.push(extra);
                    }
                }
                ConfigChange::RemoveItem(at) if len > 1 => {
                    drop(items.rewrite(|items| items.remove(at % len)))
                }
                ConfigChange::RedefineItem(at) if len > 0 => {
                    // Another `ip` redefines any item: an address, and also one whose hooks are
                    // programs.
                    let part = crate::config::IpItem::parse(
                        &format!("10.7.{}.{}", redefined / 250, redefined % 250 + 1),
                        &crate::config::Interface::Auto,
                    );
                    items.edit(at % len).ip = part.ok();
                    self.changes.redefined_items.insert(items[at % len].id);
                }
                ConfigChange::Turn if len > 1 => items.rewrite(|items| items.rotate_left(1)),
                ConfigChange::RemoveServer => {
                    let mut servers = config.servers.to_vec();
                    if servers.len() == all {
                        servers.pop();
                    }
                    set_servers(config, servers, me);
                }
                ConfigChange::AddServer => {
                    let mut servers = config.servers.to_vec();
                    if servers.len() < all {
                        servers.extend(self.hosts[all - 1].own.clone());
                    }
                    set_servers(config, servers, me);
                }
                ConfigChange::Lease(ms) => config.lease = Duration::from_millis(ms),
                ConfigChange::RemoveItem(_) | ConfigChange::RedefineItem(_) | ConfigChange::Turn => {}
            }
        }
        // Bounds follow from the longest lease that there was.
        self.lease = self.lease.max(new[0].lease);
        self.changes.redefined = redefined;
        self.changes.count += 1;
        self.changes.last = Some(self.now);
        let count = self.changes.count;
        self.changes.known.resize(all, 0);
        let changed = new[0].servers.len() != named.servers.len();
        if changed {
            self.changes.servers = Some((count, named.voters.clone(), named.quorum));
            self.changes.electorates.push((named.voters.clone(), named.quorum));
        }
        self.edited = Some(new);
        for host in 0..all {
            let after = self.rng.random_range(Duration::ZERO..within + Duration::from_millis(1));
            let run_id = self.hosts[host].run_id;
            // If the others learn of it late, nobody tells the server that is removed: it has to
            // ask.
            let untold = within >= REMOVAL_PROPAGATION_TIMEOUT && !self.is_named(host);
            if self.hosts[host].node.is_some() && !untold {
                let mail = QueuedInput::Adopt { count };
                self.queue.push(self.now + after, WorldEvent::Mail { host, run_id, mail });
            }
        }
        if changed && change == ConfigChange::AddServer {
            let token = self.token();
            self.hosts[all - 1].kept_down = Some(token);
            self.queue.push(self.now + within, WorldEvent::Start { host: all - 1, token });
        }
    }

    /// Returns whether the servers may change again. They change one at a time: a quorum of the
    /// earlier voters must know of the last change, and the promises made before it must be over.
    fn may_change_servers(&self, config: &Config) -> bool {
        let Some((count, voters, quorum)) = &self.changes.servers else { return true };
        let known = voters.iter().filter(|voter| {
            let knows = self.changes.known.get(**voter).is_some_and(|known| known >= count);
            knows && self.hosts[**voter].node.is_some()
        });
        let over =
            self.changes.last.is_none_or(|last| self.now.since(last) > quarantine_duration(config.lease));
        known.count() >= *quorum && over
    }

    /// Makes a daemon continue under the newest config.
    pub(super) fn adopt(&mut self, index: usize, count: u64) {
        let known = self.changes.known.get(index).copied().unwrap_or(0);
        let Some(configs) = self.edited.as_ref().filter(|_| known < count) else { return };
        let config = configs[index].clone();
        self.changes.known[index] = self.changes.count;
        let out = config.me >= config.servers.len();
        self.note(Some(index), || "goes on under another config".into());
        self.judge_attack(index);
        let now = self.now;
        let host = &mut self.hosts[index];
        host.leaving |= out;
        let local = host.clock.local(now);
        let Some(node) = host.node.as_mut() else { return };
        self.checker.budget = None;
        node.handle(Input::Config(std::sync::Arc::new(config)), local);
    }

    /// Notes that a daemon has started with the newest config from its file.
    pub(super) fn read_changes(&mut self, index: usize) {
        if let Some(known) = self.changes.known.get_mut(index) {
            *known = self.changes.count;
        }
    }

    /// Removes everything from a server that is in no config: the machine was taken away.
    pub(super) fn clear_away(&mut self, index: usize) {
        for item in 0..self.things.len() {
            self.remove(index, item);
        }
    }

    /// Tells a daemon of a change that it missed, unless its server was removed and no other node
    /// names it.
    pub(super) fn catch_up(&mut self, index: usize) {
        let count = self.changes.count;
        let nodes = self.hosts.iter().enumerate().filter(|(host, _)| *host != index);
        let mut nodes = nodes.filter_map(|(_, host)| host.node.as_ref());
        let counts = self.is_named(index) || nodes.any(|node| node.config().servers.len() > index);
        if counts && self.changes.known.get(index).is_some_and(|known| *known < count) {
            self.mail(index, QueuedInput::Adopt { count });
        }
    }

    /// Returns whether configs were changed in this case while daemons ran.
    pub(super) fn has_changed(&self) -> bool {
        self.changes.count > 0 || self.has_edited()
    }

    /// Notes that something changed just now.
    pub(super) const fn changes_now(&mut self) {
        self.changes.last = Some(self.now);
    }

    /// Describes something that is left of an earlier config.
    pub(super) fn left_of_before(&self, core: &[usize]) -> Option<String> {
        if !self.has_changed() {
            return None;
        }
        // A server that was not healed does not know whether others have released, so it is not
        // asked.
        for index in core {
            let Some(node) = &self.hosts[*index].node else { continue };
            let config = node.config();
            let items = config.systems.iter().flat_map(|system| &system.items);
            if let Some(item) = items.into_iter().find(|item| item.retired) {
                return Some(format!("n{index} still keeps item {}, which no config names", item.name));
            }
            if let Some(server) = config.servers.iter().find(|server| server.retired) {
                return Some(format!("n{index} still counts with {}, which no config names", server.id));
            }
        }
        let named = |item: usize| core.iter().any(|host| self.names(*host, item));
        let held = |item: usize| self.truth.holders(item).iter().any(|host| core.contains(host));
        let left = (0..self.things.len()).find(|item| !named(*item) && held(*item));
        left.map(|item| format!("item {item} is on {:?}, and no config names it", self.truth.holders(item)))
    }
}

/// Replaces the servers of a config, and the values that follow from their number.
fn set_servers(config: &mut Config, servers: Vec<crate::config::Server>, me: usize) {
    let shorts: Vec<_> = servers.iter().map(|server| server.short).collect();
    config.me = me.min(servers.len());
    config.voters = quorum::voters(&shorts);
    config.quorum = quorum::majority(config.voters.len());
    config.servers = servers.into();
}
