//! Checks a takeover: the server that announced an address asks another one which hardware address
//! answers for it.
//!
//! This module handles the sockets for both sides. The module `protocol` decides which server is
//! asked and when, and `look` finds the answer.

mod protocol;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use flip_core::{Answered, Time};

use self::protocol::Outcome;
pub(crate) use self::protocol::{Answer, Proofs, SEEN, question, read_question, read_reply, tick};
use super::announce;
use super::announcer::is_link_local;
use super::conflicts::Who;
use super::listen::ConflictListener;
use super::look::{self, Asker};
use crate::ip::{AddressState, World};
use crate::linux::clock;
use crate::linux::interfaces::Mac;
use crate::system::bus::{Bus, Confirmed, topic};

impl World {
    /// Sends the questions that are due, about addresses that are announced here.
    pub(crate) fn ask(&self, state: &mut AddressState, bus: &Bus, now: Time) {
        let members = self.witnesses(state);
        let questions = state.voice.proofs.due(&members, now);
        for ((member, number), parts) in questions {
            let addresses: Vec<_> = parts.iter().map(|part| state.parts[*part].net.addr()).collect();
            for message in protocol::question(number, &addresses) {
                bus.say(Some(member), topic::RESOLVE, message);
            }
        }
    }

    /// Returns the other servers that are up and may be asked, in order of preference.
    pub(crate) fn witnesses(&self, state: &AddressState) -> Vec<usize> {
        let up = |peer: &usize| state.voice.members.contains(peer);
        self.outside.peers().into_iter().filter(up).collect()
    }

    pub(crate) fn reply(&self, bus: &Bus, found: Vec<(Asker, IpAddr, Answer)>) {
        let mut answers: BTreeMap<Asker, Vec<(IpAddr, Answer)>> = BTreeMap::new();
        for (asker, ip, answer) in found {
            answers.entry(asker).or_default().push((ip, answer));
        }
        for ((member, number), answers) in answers {
            for message in protocol::reply(number, &answers) {
                bus.say(Some(member), topic::RESOLVED, message);
            }
        }
    }

    /// Starts to look for addresses, because another server wants to know who answers for them.
    pub(crate) fn start_looking(
        self: &Arc<Self>,
        state: &mut AddressState,
        asker: Asker,
        addresses: &[IpAddr],
        now: Time,
    ) {
        let mut found = Vec::new();
        state.voice.looks.expect(addresses.len());
        for &ip in addresses {
            // A link-local address may be on each of several links, and the question names none.
            if is_link_local(ip) && state.others.parts_of(ip).nth(1).is_some() {
                found.push((asker, ip, Answer::Elsewhere));
                continue;
            }
            let here = state.others.parts_of(ip).map(|part| &state.parts[part]).find(|part| part.present);
            if let Some(mac) = here.and_then(|part| state.link_of(part)?.mac) {
                found.push((asker, ip, Answer::Seen(vec![mac])));
                continue;
            }
            let from = state.reach(ip).filter(|_| self.listen(state, ip.is_ipv6()));
            let Some((index, mac, own)) = from else {
                found.push((asker, ip, Answer::Elsewhere));
                continue;
            };
            // A server that asks for too many at once gets no answer, and asks another one.
            state.voice.looks.start(ip, look::From { index, mac, ip: own }, asker, now);
        }
        if let Some(bus) = &self.outside.bus {
            self.reply(bus, found);
        }
        self.outside.bell.notify_one();
    }

    /// Handles the answer of another server.
    pub(crate) fn take_answer(
        self: &Arc<Self>,
        state: &mut AddressState,
        from: usize,
        number: u32,
        ip: IpAddr,
        answer: &Answer,
        now: Time,
    ) {
        let announced = |part: &usize| state.voice.is_announcing(*part);
        let all: Vec<_> = state.others.parts_of(ip).filter(announced).collect();
        for part in all {
            let Some(ours) = state.link_of(&state.parts[part]).and_then(|link| link.mac) else { continue };
            let Some(answer) = self.explain(state, part, answer, ours, now) else {
                state.voice.proofs.repeat(part, from, number, now);
                continue;
            };
            let Some(outcome) = state.voice.proofs.answered(part, from, number, &answer, ours, now) else {
                continue;
            };
            let item = state.item_of(part);
            let at = state.items[item].at;
            let tell = |answered| {
                if let Some(bus) = &self.outside.bus {
                    bus.confirm(Confirmed { item: at, by: from, answered });
                }
            };
            match outcome {
                Outcome::Confirmed => {
                    state.voice.confirmed.insert(part, from);
                    state.voice.lans.seen(ip);
                    let mut rest = state.items[item].parts.clone();
                    // Addresses on links without neighbours cannot be confirmed, and need not be.
                    if rest.all(|part| {
                        !state.voice.is_announcing(part) || state.voice.confirmed.contains_key(&part)
                    }) {
                        tell(Answered::Here);
                    }
                }
                Outcome::Other { mac: Mac(mac), again } => {
                    state.voice.confirmed.remove(&part);
                    tell(Answered::Other(mac));
                    if again {
                        state.voice.pacer.start(part, state.items[item].announce.clone(), now);
                        self.speak(state, now);
                        self.wake(state, now);
                    }
                }
            }
        }
    }

    /// Returns an answer about an address as far as it says which host has it: another card of this
    /// host counts as `ours`, and a proxy does not count. `None` if a host is still being identified.
    fn explain(
        self: &Arc<Self>,
        state: &mut AddressState,
        part: usize,
        answer: &Answer,
        ours: Mac,
        now: Time,
    ) -> Option<Answer> {
        let Answer::Seen(seen) = answer else { return Some(answer.clone()) };
        let up = self.up();
        let mut hosts = Vec::new();
        for &mac in seen {
            let (who, controls) = state.whose(mac, part, &up, now);
            if let Some(controls) = controls {
                self.identify(state, part, &controls);
            }
            match who {
                Who::Own => hosts.push(ours),
                Who::Proxy => {}
                Who::Unknown if state.others.members.any_doubt(now) => return None,
                Who::Member | Who::Foreign | Who::Unknown => hosts.push(mac),
            }
        }
        Some(Answer::Seen(hosts))
    }

    /// Makes sure that a listener for answers runs. Returns false if the kernel does not allow it.
    pub(crate) fn listen(self: &Arc<Self>, state: &mut AddressState, v6: bool) -> bool {
        let listens = &mut state.voice.listens[usize::from(v6)];
        if *listens {
            return true;
        }
        match ConflictListener::for_answers(v6) {
            Ok(ear) => {
                let heard = |world: &Arc<Self>, index, frame: &[u8]| world.saw(frame, index);
                let goes_on = move |world: &Self| world.goes_on_listening(v6);
                tokio::spawn(ear.run_while("answers", Arc::downgrade(self), heard, goes_on));
                *listens = true;
                true
            }
            Err(error) => {
                tracing::warn!(%error, "cannot listen for answers to ARP and NDP questions");
                false
            }
        }
    }

    /// Handles a received frame.
    fn saw(&self, frame: &[u8], index: u32) {
        let (Some((ip, mac)), Some(to)) = (announce::told(frame), frame.first_chunk()) else { return };
        self.hear_host(mac);
        let mut state = self.lock();
        let now = clock::now();
        state.voice.looks.told((index, Mac(*to)), ip, mac, now);
        state.voice.lans.heard(frame, now);
        self.heard_same_mac(&mut state, ip, mac);
        if state.others.members.answers_for(mac, ip, now) {
            let interface = state.links.get(&index).map_or("?", |link| link.name.as_str());
            tracing::info!("{mac} on {interface} answers for every address (proxy ARP): not a conflict");
        }
        self.outside.bell.notify_one();
    }

    /// Returns whether answers of this family are still awaited. If not, the listener ends.
    fn goes_on_listening(&self, v6: bool) -> bool {
        let mut state = self.lock();
        let identifies = state.others.members.any_doubt(clock::now());
        let goes_on = identifies || state.voice.looks.any(v6) || state.voice.lans.any(v6);
        state.voice.listens[usize::from(v6)] = goes_on;
        goes_on
    }
}

impl AddressState {
    /// Returns the interface on whose network an address is, with its hardware address and this
    /// host's own address there.
    fn reach(&mut self, ip: IpAddr) -> Option<(u32, Mac, IpAddr)> {
        let mut all: Vec<_> = self.networks().to_vec();
        all.retain(|(_, net)| net.contains(&ip) && !is_link_local(net.addr()));
        all.sort_by_key(|(_, net)| Reverse(net.prefix_len()));
        all.into_iter().find_map(|(index, net)| {
            let link = self.links.get(&index).filter(|link| link.up && link.carrier && link.announces())?;
            Some((index, link.mac?, net.addr()))
        })
    }
}
