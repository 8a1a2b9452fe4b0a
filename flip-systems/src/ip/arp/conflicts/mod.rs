//! Finds conflicts, which are other hosts that use our addresses: by asking before an address is
//! taken, and by listening while it is held. The module `decision` decides on the reaction.

mod decision;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{Isolated, PROBE, PROBE_MOST, read_conflict, read_probe};
use flip_core::event::Reason;

pub(crate) use self::decision::Who;
use self::decision::{Act, AddressGuard, Members, Policy, ProbeAnswer};
use super::announce;
use super::neighbour::{self, AddressUse, sighting};
use super::neighbours::is_host_of;
use crate::ip::{AddressState, Part, World};
use crate::linux::clock;
use crate::linux::interfaces::{Link, Mac};
use crate::linux::sys;
use crate::system::bus::topic;
use crate::system::{Found, OpenError, Word};

/// How many probes are sent within the wait.
const PROBES: u32 = 3;

/// How often the probes are repeated at most while an unknown host that answered may be a member.
const ROUNDS: u32 = 5;

/// How often members that have not sent their hardware addresses are asked for them, if they are
/// up.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// After how many of these rounds all members get ours again: one may have lost them since.
const TELL_AGAIN: u32 = 60;

/// The settings of a system for conflicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    pub(crate) policy: Policy,
    /// How long to wait for answers before an address is taken in a planned move; zero disables
    /// probes.
    pub(crate) probe: Duration,
    /// True if an item must never be on two servers. In a planned move nobody has it until it is
    /// here, so there is no time to wait.
    pub(crate) breaks: bool,
}

impl Rules {
    /// Reads `conflict` and `probe`. They do not count for global items: the federation decides on
    /// their site, and two sites may have one for a moment.
    pub(crate) fn read(
        system: &flip_core::config::System,
        item: &flip_core::config::Item,
    ) -> Result<Self, OpenError> {
        let breaks = item.policy.isolated == Isolated::Drop;
        if system.trial {
            return Ok(Self { policy: Policy::Ignore, probe: Duration::ZERO, breaks: false });
        }
        // The other tool decides which host has it.
        if item.global || system.both {
            return Ok(Self { policy: Policy::Ignore, probe: Duration::ZERO, breaks });
        }
        let wrong = |key, what| OpenError::Setting { system: system.name.clone(), key, what };
        let gives_up = system.config.get("conflict").map_or(Ok(false), |value| {
            read_conflict(value).ok_or_else(|| {
                wrong("conflict", format!("expected \"defend\" or \"release\", found {value}"))
            })
        })?;
        let probe = system.config.get("probe").map_or(Ok(Duration::from_millis(PROBE)), |value| {
            read_probe(value).ok_or_else(|| {
                wrong("probe", format!("expected milliseconds from 0 to {PROBE_MOST}, found {value}"))
            })
        })?;
        let policy = if gives_up { Policy::Release } else { Policy::Defend };
        Ok(Self { policy, probe, breaks })
    }
}

/// The knowledge about other hosts that may use the addresses of this server.
pub(crate) struct Others {
    pub(crate) members: Members,
    /// The members' own addresses, by their numbers.
    peers: BTreeMap<usize, Vec<IpAddr>>,
    /// By part.
    guards: Vec<AddressGuard>,
    /// By item.
    rules: Vec<Rules>,
    /// Items and parts by address.
    places: BTreeMap<IpAddr, Vec<(usize, usize)>>,
    /// Items that were taken although an unknown host answered, which may have been a member.
    unsure: BTreeSet<usize>,
    /// Items whose holder is being looked for, with the member that was found to have each.
    sought: BTreeMap<usize, Option<Found>>,
    /// The last report of our hardware addresses to all members.
    said: Vec<u8>,
    /// The members that were up at the last look.
    up: Vec<usize>,
}

impl Others {
    pub(crate) fn new(
        peers: BTreeMap<usize, Vec<IpAddr>>,
        rules: Vec<Rules>,
        parts: impl Iterator<Item = (usize, IpAddr)>,
    ) -> Self {
        let mut places: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut guards = Vec::new();
        for (part, (item, address)) in parts.enumerate() {
            places.entry(address).or_default().push((item, part));
            guards.push(AddressGuard::Idle);
        }
        let (unsure, sought) = (BTreeSet::new(), BTreeMap::new());
        let members = Members::new(peers.keys().copied(), clock::now());
        Self { members, peers, guards, rules, places, unsure, sought, said: Vec::new(), up: Vec::new() }
    }

    /// Sets the other members, each with its number and its own addresses.
    pub(crate) fn set_peers(&mut self, peers: &[(usize, Vec<IpAddr>)]) {
        self.peers = peers.iter().cloned().collect();
        self.members.set(self.peers.keys().copied());
    }

    /// Sets the rules and addresses of an item that is new at this position, which is vacant.
    pub(crate) fn put(&mut self, item: usize, rules: Rules, parts: impl Iterator<Item = (usize, IpAddr)>) {
        if self.rules.len() <= item {
            self.rules.resize(item + 1, rules);
        }
        self.rules[item] = rules;
        for (part, address) in parts {
            if self.guards.len() <= part {
                self.guards.resize(part + 1, AddressGuard::Idle);
            }
            self.guards[part] = AddressGuard::Idle;
            self.places.entry(address).or_default().push((item, part));
        }
    }

    /// Returns whether an item must never be on two servers, not even for a moment.
    pub(crate) fn breaks(&self, item: usize) -> bool {
        self.rules.get(item).is_some_and(|rules| rules.breaks)
    }

    /// Changes the rules of an item that stays.
    pub(crate) fn set_rules(&mut self, item: usize, rules: Rules) {
        if let Some(known) = self.rules.get_mut(item) {
            *known = rules;
        }
    }

    /// Removes an item, which has these addresses.
    pub(crate) fn forget(&mut self, item: usize, addresses: &[IpAddr]) {
        self.unsure.remove(&item);
        self.sought.remove(&item);
        for address in addresses {
            let Some(places) = self.places.get_mut(address) else { continue };
            places.retain(|(known, _)| *known != item);
            if places.is_empty() {
                self.places.remove(address);
            }
        }
    }

    /// Returns the positions of the parts with this address.
    pub(crate) fn parts_of(&self, address: IpAddr) -> impl Iterator<Item = usize> {
        self.places.get(&address).into_iter().flatten().map(|(_, part)| *part)
    }

    /// Returns all addresses, each once.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.places.keys().copied()
    }
}

/// Returns whether there is time for probes before an address is taken for this reason. There is if
/// nobody had the address, or if its present holder keeps it until it is here. There is none after
/// a verdict, or when an address must be put back.
const fn has_time(reason: Reason, breaks: bool) -> bool {
    match reason {
        Reason::Home | Reason::Confirmed | Reason::Conflict | Reason::HookFailed => true,
        Reason::Leave | Reason::Failback | Reason::Drain | Reason::Inactive => !breaks,
        Reason::Failover
        | Reason::Adopted
        | Reason::Shutdown
        | Reason::Drift
        | Reason::Isolated
        | Reason::LeaseLost
        | Reason::HealthCheck
        | Reason::Unusable
        | Reason::OtherConfig
        | Reason::Removed
        | Reason::Redefined
        | Reason::HookDone => false,
    }
}

impl World {
    /// Asks whether a foreign host has one of an item's addresses, before the item is taken.
    ///
    /// # Errors
    /// When one has: a line that names the host.
    pub(crate) async fn ask_first(self: &Arc<Self>, item: usize, reason: Reason) -> Result<(), String> {
        let breaks = self.lock().others.rules[item].breaks;
        if !has_time(reason, breaks) {
            return Ok(());
        }
        let Some(wait) = self.begin_to_ask(item) else { return Ok(()) };
        // In a planned move, the present holder has the same trouble.
        let is_nowhere =
            !matches!(reason, Reason::Leave | Reason::Failback | Reason::Drain | Reason::Inactive);
        if is_nowhere {
            let mut state = self.lock();
            for part in state.items[item].parts.clone() {
                self.ask_same_mac(&mut state, part);
            }
        }
        // Another host may send probes at the same time.
        let _groups = self.join_groups(item);
        // Repeated while a member has yet to say whether it was the one that answered. An item
        // under a lease has less time.
        let rounds = if breaks { 2 } else { ROUNDS };
        let deadline = clock::now() + 2 * decision::DOUBT;
        for round in 1.. {
            for nth in 0..PROBES {
                // The repetitions are left out where many items come at once.
                if nth == 0 || self.is_quiet() {
                    self.send_probes(item);
                }
                tokio::time::sleep(wait / PROBES).await;
                let same_mac = || self.same_mac(item).filter(|_| is_nowhere);
                if let Some(error) = self.foreign(item).or_else(same_mac) {
                    return Err(error);
                }
            }
            // Where nobody has the item, a member on a busy host is waited for.
            let is_patient = is_nowhere && !breaks && clock::now() < deadline && self.awaits_member();
            if !self.is_unsure(item) || round >= rounds && !is_patient {
                break;
            }
            self.ask_silent();
            self.begin_to_ask(item);
        }
        let unsure = self.is_unsure(item);
        let mut state = self.lock();
        if unsure {
            state.others.unsure.insert(item);
        }
        for part in state.items[item].parts.clone() {
            state.others.guards[part].done();
        }
        Ok(())
    }

    /// Asks whether a member that is not heard still answers for its item, which is to be taken
    /// over, and reports the result (rule K6).
    pub(crate) async fn look_for_holder(self: &Arc<Self>, item: usize) {
        let wait = {
            let mut state = self.lock();
            if state.others.sought.contains_key(&item) {
                // The search in progress will report the result.
                return;
            }
            state.others.sought.insert(item, None);
            let wait = state.others.rules[item].probe;
            if wait.is_zero() { Duration::from_millis(flip_core::config::PROBE) } else { wait }
        };
        let _groups = self.join_groups(item);
        let mut found = None;
        for nth in 1..=2 * PROBES {
            self.send_probes(item);
            tokio::time::sleep(wait / PROBES).await;
            let state = self.lock();
            found = state.others.sought.get(&item).copied().flatten();
            // A host that may answer for every address is asked again when that is clear.
            let is_clear = !state.others.members.any_doubt(clock::now());
            if is_clear && (found.is_some() || nth >= PROBES) {
                break;
            }
        }
        let mut state = self.lock();
        // An item that was removed is missing in the list.
        if state.others.sought.remove(&item).is_some() {
            self.drift.say(state.items[item].at, Word::Looked(found));
        }
    }

    /// Sends one probe for an item that is taken without waiting, as soon as the announcements
    /// leave room. The answers are handled like any other sighting.
    pub(crate) fn ask_beside(&self, item: usize, reason: Reason) {
        let mut state = self.lock();
        if state.others.rules[item].probe > Duration::ZERO && matches!(reason, Reason::Failover) {
            self.ask_later(&mut state, [item]);
        }
    }

    /// Schedules one probe for each of these items.
    fn ask_later(&self, state: &mut AddressState, items: impl IntoIterator<Item = usize>) {
        state.voice.probes.extend(items);
        self.wake(state, clock::now());
    }

    /// Sends the scheduled probes, as long as the port is quiet. Returns when to go on, if some are
    /// left.
    pub(crate) fn ask_scheduled(&self, state: &mut AddressState, now: Time) -> Option<Time> {
        while !state.voice.probes.is_empty() {
            if let Some(until) = state.voice.pacer.quiet_until(now) {
                return Some(until);
            }
            if let Some(item) = state.voice.probes.pop_first() {
                self.probe(state, item, now);
            }
        }
        None
    }

    fn is_quiet(&self) -> bool {
        self.lock().voice.pacer.quiet_until(clock::now()).is_none()
    }

    /// Starts the probes of an item, and returns how long to wait for answers; `None` if nothing
    /// has to be asked.
    fn begin_to_ask(&self, item: usize) -> Option<Duration> {
        let mut state = self.lock();
        let wait = state.others.rules[item].probe;
        let parts = state.items[item].parts.clone();
        let has_neighbours = |part: &Part| state.talks_by(part).is_some_and(Link::announces);
        let somebody = state.parts[parts.clone()].iter().any(has_neighbours);
        if wait.is_zero() || state.items[item].present || !somebody {
            return None;
        }
        for part in parts {
            if !state.parts[part].present {
                state.others.guards[part].ask();
            }
        }
        Some(wait)
    }

    fn send_probes(&self, item: usize) {
        self.probe(&mut self.lock(), item, clock::now());
    }

    fn probe(&self, state: &mut AddressState, item: usize, now: Time) {
        let mut frames = 0;
        for part in &state.parts[state.items[item].parts.clone()] {
            let Some(link) = state.talks_by(part).filter(|link| link.announces()) else { continue };
            let Some(mac) = link.mac else { continue };
            let frame = neighbour::probe(part.net.addr(), mac);
            if let Err(error) = sys::send_frame(&self.raw, link.index, &frame) {
                tracing::debug!(address = %part.net.addr(), interface = link.name, %error, "probe not sent");
            }
            frames += u32::from(part.net.addr().is_ipv4());
        }
        state.voice.pacer.heard(frames, now);
    }

    /// Returns the message about a foreign host that has one of an item's addresses, and ends its
    /// probes in that case.
    fn foreign(&self, item: usize) -> Option<String> {
        let mut state = self.lock();
        let parts = state.items[item].parts.clone();
        let found = parts.clone().find_map(|part| match state.others.guards[part].answer() {
            ProbeAnswer::Foreign(mac) => Some((part, mac)),
            ProbeAnswer::Nobody | ProbeAnswer::Unknown(_) => None,
        });
        let (part, mac) = found?;
        for part in parts {
            state.others.guards[part].done();
        }
        let (address, interface) = (state.parts[part].net.addr(), state.interface_of(part));
        Some(format!(
            "{address} is in use on {interface} by {mac}, which is not in the cluster: take it off that host, or out of \
             the config"
        ))
    }

    /// Returns whether a member that is up has yet to report its hardware addresses.
    fn awaits_member(&self) -> bool {
        let up = self.up();
        let members = &self.lock().others.members;
        members.any_doubt(clock::now()) || members.silent().any(|server| up.contains(&server))
    }

    fn is_unsure(&self, item: usize) -> bool {
        let state = self.lock();
        let unsure = |part: usize| matches!(state.others.guards[part].answer(), ProbeAnswer::Unknown(_));
        state.items[item].parts.clone().any(unsure)
    }

    /// Handles a frame of another host about one of our addresses, which arrived on this link.
    pub(crate) fn heard_frame(self: &Arc<Self>, index: u32, frame: &[u8]) {
        let Some(seen) = sighting(frame) else { return };
        let up = self.up();
        let mut state = self.lock();
        for (item, part) in state.others.places.get(&seen.address).cloned().unwrap_or_default() {
            if state.talks_by(&state.parts[part]).is_none_or(|link| link.index != index) {
                continue;
            }
            match state.saw(item, part, seen, &up, clock::now()) {
                FrameOutcome::Nothing => {}
                FrameOutcome::Conflict => self.conflict(&mut state, item, part, seen.mac),
                FrameOutcome::Doubt(controls) => self.identify(&mut state, part, &controls),
            }
        }
    }

    /// Asks whose an unknown hardware address is: the members, because one of them may have a new
    /// card, or had no chance to report it; and the host itself, whether it also answers for these
    /// addresses of others.
    pub(crate) fn identify(
        self: &Arc<Self>,
        state: &mut AddressState,
        part: usize,
        controls: &BTreeSet<IpAddr>,
    ) {
        let text = decision::tell(state.told_macs(), true);
        self.say_macs(None, text);
        self.ask_who_answers(state, part, controls);
    }

    /// Asks which hosts on the network of this part answer for these addresses of others.
    pub(crate) fn ask_who_answers(
        self: &Arc<Self>,
        state: &mut AddressState,
        part: usize,
        controls: &BTreeSet<IpAddr>,
    ) {
        let v6 = state.parts[part].net.addr().is_ipv6();
        let networks = state.lan_networks();
        let Some(lan) = state.lan_of(&state.parts[part], &networks) else { return };
        let (Some(own), Some(mac)) = (state.own_address(lan), state.links.get(&lan.0).and_then(|l| l.mac))
        else {
            return;
        };
        if controls.is_empty() || !self.listen(state, v6) {
            return;
        }
        for control in controls {
            // In the name of the same address, the question would be an announcement.
            let asker = if *control == own { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { own };
            let Some(frame) = announce::question(*control, asker, mac) else { continue };
            if let Err(error) = sys::send_frame(&self.raw, lan.0, &frame) {
                tracing::debug!(address = %control, %error, "cannot ask who answers");
            }
        }
        state.voice.pacer.heard(u32::try_from(controls.len()).unwrap_or(u32::MAX), clock::now());
    }

    /// Returns the members that are up and report hardware addresses.
    pub(crate) fn up(&self) -> Vec<usize> {
        let peers = self.outside.peers();
        let mut up = self.outside.bus.as_ref().map_or_else(Vec::new, |bus| bus.members());
        up.retain(|server| peers.contains(server));
        up
    }

    /// Reacts to a foreign host that uses an address which is here.
    fn conflict(&self, state: &mut AddressState, item: usize, part: usize, mac: Mac) {
        let give_up = state.others.rules[item].policy == Policy::Release;
        if !give_up {
            self.defend(state, part);
        }
        let with = format!("{} at {mac}", state.parts[part].net.addr());
        self.drift.say(state.items[item].at, Word::Conflict { with, give_up });
    }

    /// Handles a member's report of its hardware addresses.
    pub(crate) fn member_says(&self, from: usize, text: &[u8]) {
        let wants = self.lock().others.members.hear(from, text);
        self.ask_for_unsure();
        if wants {
            self.tell_members(Some(from), false);
        }
    }

    /// Probes the items for which it was unclear whether a member answered, once all members have
    /// reported and every host can be identified.
    fn ask_for_unsure(&self) {
        let mut state = self.lock();
        let members = &state.others.members;
        if members.silent().next().is_none() && !members.any_doubt(clock::now()) {
            let unsure = std::mem::take(&mut state.others.unsure);
            if !unsure.is_empty() {
                self.ask_later(&mut state, unsure);
            }
        }
    }

    /// Sends our hardware addresses to members that may not know them or have not reported theirs,
    /// and asks for theirs.
    fn ask_silent(&self) {
        let up = self.up();
        let to: BTreeSet<_> = {
            let mut state = self.lock();
            let before = std::mem::replace(&mut state.others.up, up.clone());
            let members = &mut state.others.members;
            // Reports that were sent while it was unreachable are lost.
            members.tell(up.iter().copied().filter(|server| !before.contains(server)));
            members.silent().chain(members.unaware(&up)).collect()
        };
        for server in to {
            self.tell_members(Some(server), true);
        }
    }

    /// Reports our hardware addresses if a card was added or changed: until members know them, they
    /// take its frames for those of a foreign host.
    pub(crate) fn tell_new_macs(&self, state: &mut AddressState) {
        let text = decision::tell(state.told_macs(), false);
        if text != state.others.said {
            state.others.said.clone_from(&text);
            // The network may have gone with the previous card, so this is repeated until the
            // members confirm it.
            state.others.members.tell(self.up());
            self.say_macs(None, text);
        }
    }

    /// Reports this host's hardware addresses to one member, or to all.
    fn tell_members(&self, to: Option<usize>, wants: bool) {
        let text = decision::tell(self.lock().told_macs(), wants);
        self.say_macs(to, text);
    }

    fn say_macs(&self, to: Option<usize>, text: Vec<u8>) {
        if let Some(bus) = &self.outside.bus {
            // A lost report is repeated after a while.
            let _ = bus.say(to, topic::MACS, text);
        }
    }
}

impl AddressState {
    fn macs(&self) -> impl Iterator<Item = Mac> {
        self.links.values().filter_map(|link| link.mac)
    }

    /// Returns the hardware addresses to report. A host with many containers has more than fit into
    /// a report, so those that answer for the addresses of items come first.
    fn told_macs(&self) -> impl Iterator<Item = Mac> {
        let parts = if self.links.len() > decision::MACS { &self.parts[..] } else { &[] };
        parts.iter().filter_map(|part| self.talks_by(part)?.mac).chain(self.macs())
    }

    /// Returns whose hardware address answers for one of our addresses, while the members `up` are
    /// up. If nobody was asked yet, the second value has the addresses for [`World::identify`].
    pub(crate) fn whose(
        &mut self,
        mac: Mac,
        part: usize,
        up: &[usize],
        now: Time,
    ) -> (Who, Option<BTreeSet<IpAddr>>) {
        let who = self.others.members.who(mac, self.macs(), now);
        if !matches!(who, Who::Unknown | Who::Foreign) {
            return (who, None);
        }
        let controls = self.addresses_of_others(part, now);
        let (open, first) = self.others.members.doubt(mac, up, &controls, now);
        let Others { members, peers, .. } = &self.others;
        let is_ruled_out = |server: usize| {
            !up.contains(&server) && peers.get(&server).is_some_and(|own| members.denies(mac, own, now))
        };
        let is_foreign = !open && (who == Who::Foreign || members.silent().all(is_ruled_out));
        (if is_foreign { Who::Foreign } else { Who::Unknown }, first.then_some(controls))
    }

    /// Returns two addresses on the network of one of ours that different hosts have, this one
    /// among them if need be. Only a proxy answers for both.
    fn addresses_of_others(&mut self, part: usize, now: Time) -> BTreeSet<IpAddr> {
        let networks = self.lan_networks();
        let Some(lan) = self.lan_of(&self.parts[part], &networks) else { return BTreeSet::new() };
        let own = self.own_address(lan).filter(|own| own.is_ipv4() && !own.is_unspecified());
        let is_there = |ip: &IpAddr| is_host_of(&lan.1, *ip);
        let mut others: Vec<_> = self.servers.iter().copied().filter(is_there).collect();
        // Those of members without a report come first: the answer also tells whether it is one of them.
        let Others { members, peers, .. } = &self.others;
        let silent: Vec<_> = members.silent().filter_map(|server| peers.get(&server)).flatten().collect();
        others.sort_by_key(|ip| !silent.contains(&ip));
        if others.is_empty() {
            // The servers reach each other by another network, and report their addresses on this
            // one. Each may have several.
            let told = self.voice.told.current(now).filter(|(ip, _)| is_there(ip));
            let told: BTreeMap<_, _> = told.filter_map(|(ip, mac)| Some((members.find(mac)?, ip))).collect();
            others.extend(told.into_values());
        }
        others.into_iter().chain(own).take(2).collect()
    }

    /// Handles a sighting while the members `up` are up.
    fn saw(
        &mut self,
        item: usize,
        part: usize,
        seen: neighbour::Sighting,
        up: &[usize],
        now: Time,
    ) -> FrameOutcome {
        let (who, controls) = self.whose(seen.mac, part, up, now);
        if who == Who::Unknown && self.parts[part].present {
            // This is checked again when it is identified.
            self.others.unsure.insert(item);
        }
        if let Some(found) = self.others.sought.get_mut(&item)
            && who != Who::Own
            && seen.what == AddressUse::Claim
        {
            // This includes unknown hosts: a member that is cut off, or has not been started yet,
            // cannot report its hardware addresses.
            let holder = Found { server: self.others.members.find(seen.mac), mac: seen.mac.0 };
            *found = Some(holder).filter(|_| who != Who::Proxy);
        }
        let guard = &mut self.others.guards[part];
        // If the host has it by other means too, whatever set it up there deals with conflicts.
        if self.parts[part].present && self.items[item].of_host.is_none() {
            guard.hold();
        } else {
            guard.let_go();
        }
        let act = guard.see(seen.what, seen.mac, who, self.others.rules[item].policy, now);
        if let Some(controls) = controls {
            return FrameOutcome::Doubt(controls);
        }
        match act {
            Act::Nothing => FrameOutcome::Nothing,
            Act::Defend | Act::GiveUp => FrameOutcome::Conflict,
        }
    }
}

/// The consequence of a frame about one of our addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FrameOutcome {
    Nothing,
    /// A foreign host uses an address that is here.
    Conflict,
    /// It is to be found out who that is, with these addresses of others.
    Doubt(BTreeSet<IpAddr>),
}

/// Keeps members informed of this host's hardware addresses until the world is gone. A member that
/// comes up gets them at once.
pub(crate) async fn go_on_telling(world: Weak<World>) {
    let Some(bus) = world.upgrade().and_then(|world| world.outside.bus.clone()) else { return };
    let mut rounds = tokio::time::interval(ASK_AGAIN);
    let mut round = 0_u32;
    loop {
        let due = tokio::select! {
            _ = rounds.tick() => true,
            () = bus.members_changed() => false,
        };
        let Some(world) = world.upgrade() else { return };
        world.ask_silent();
        if due {
            // A member that was asked may have gone down.
            world.ask_for_unsure();
            round = round.wrapping_add(1);
            if round.is_multiple_of(TELL_AGAIN) {
                world.tell_members(None, false);
            }
        }
    }
}
