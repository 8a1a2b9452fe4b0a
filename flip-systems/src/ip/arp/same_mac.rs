//! Finds other hosts with the hardware address that an item brings with it (`"mac"`), such as
//! routers of somebody else with the same number. A switch sends frames for both to the one that
//! spoke last.
//!
//! The neighbours that servers know show such a host. They may be out of date, so it counts only if
//! it answers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::mac_in_use;

use super::announcer::is_link_local;
use crate::ip::{AddressState, World};
use crate::linux::clock;
use crate::linux::interfaces::Mac;
use crate::system::Word;

/// The shortest time between two questions about an address. A host has answered by then.
const PAUSE: Duration = Duration::from_millis(500);

/// The hosts that were asked, by the part whose hardware address they seem to have.
#[derive(Debug, Default)]
pub(crate) struct SameMacs(BTreeMap<usize, SameMac>);

#[derive(Clone, Copy, Debug)]
struct SameMac {
    mac: Mac,
    host: IpAddr,
    asked: Time,
    answered: bool,
}

impl SameMacs {
    /// Takes a host's answer, and returns the parts whose hardware address it has.
    fn answered(&mut self, host: IpAddr, mac: Mac) -> Vec<usize> {
        let asked =
            self.0.iter_mut().filter(|(_, same)| (same.host, same.mac, same.answered) == (host, mac, false));
        asked.map(|(part, same)| (*part, same.answered = true).0).collect()
    }
}

impl World {
    /// Asks the host that seems to have the hardware address of this part, if there is one.
    pub(crate) fn ask_same_mac(self: &Arc<Self>, state: &mut AddressState, part: usize) {
        let now = clock::now();
        let Some(mac) = state.parts[part].own.as_ref().map(|own| own.mac) else { return };
        let before = state.voice.same_macs.0.get(&part).copied().filter(|before| before.mac == mac);
        if before.is_some_and(|before| now.since(before.asked) < PAUSE) {
            return;
        }
        if before.is_some_and(|before| !before.answered) {
            state.voice.same_macs.0.remove(&part);
            self.drift.say(state.items[state.item_of(part)].at, Word::SameMac(None));
        }
        let known = before.filter(|before| before.answered).map(|before| before.host);
        let Some(host) = known.or_else(|| state.neighbour_with(mac, part, now)) else { return };
        state.voice.same_macs.0.insert(part, SameMac { mac, host, asked: now, answered: false });
        self.ask_who_answers(state, part, &[host].into());
    }

    /// Takes a host's answer to a question for its hardware address.
    pub(crate) fn heard_same_mac(&self, state: &mut AddressState, host: IpAddr, mac: Mac) {
        // Before an item comes, its hook asks for this.
        let answered = state.voice.same_macs.answered(host, mac);
        for part in answered.into_iter().filter(|part| state.parts[*part].present) {
            let item = &state.items[state.item_of(part)];
            self.drift.say(item.at, Word::SameMac(Some(mac_in_use(mac.0, host))));
        }
    }

    /// Returns the message about another host that has the hardware address of an item.
    pub(crate) fn same_mac(&self, item: usize) -> Option<String> {
        let state = self.lock();
        let mut same = state.items[item].parts.clone().filter_map(|part| state.voice.same_macs.0.get(&part));
        same.find(|same| same.answered).map(|same| mac_in_use(same.mac.0, same.host))
    }
}

impl AddressState {
    /// Returns a neighbour with this hardware address that is neither an item nor a server.
    fn neighbour_with(&mut self, mac: Mac, part: usize, now: Time) -> Option<IpAddr> {
        let near = self.near(now);
        let all = near.iter().map(|one| (one.ip, one.mac)).chain(self.voice.told.current(now));
        let is_other = |ip: &IpAddr| {
            ip.is_ipv4() == self.parts[part].net.addr().is_ipv4()
                && !is_link_local(*ip)
                && !self.servers.contains(ip)
                && self.others.parts_of(*ip).next().is_none()
        };
        all.filter(|(_, at)| *at == mac).map(|(ip, _)| ip).find(is_other)
    }
}
