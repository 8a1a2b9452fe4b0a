//! Exchanges MAC addresses with the other members, so that conflict detection can tell their frames
//! from those of foreign hosts.
//!
//! A *report* lists the sender's MAC addresses, and may ask for the receiver's report in return.
//! Reports can be lost, so the background task `run_mac_exchange` asks every second until each
//! member has answered, and sends this host's report to all members once a minute.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use super::member_macs::{MAX_REPORTED_MACS, ReplyWanted, encode_mac_report};
use crate::ip::{AddressState, IpManager};
use crate::linux::interfaces::Mac;
use crate::system::bus::topic;

/// How often members that have not sent their MAC addresses are asked for them, if they are up.
const MAC_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// After how many of these rounds all members get ours again: one may have lost them since.
const MAC_REPORT_REFRESH_ROUNDS: u32 = 60;

/// Keeps members informed of this host's MAC addresses until the manager is dropped. A member that
/// comes up gets them at once.
pub(crate) async fn run_mac_exchange(manager: Weak<IpManager>) {
    let bus = manager.upgrade().and_then(|manager| manager.bus.clone());
    let Some(bus) = bus else { return };

    let mut rounds = tokio::time::interval(MAC_REQUEST_INTERVAL);
    let mut round = 0_u32;
    loop {
        let is_new_round = tokio::select! {
            _ = rounds.tick() => true,
            () = bus.members_changed() => false,
        };

        let Some(manager) = manager.upgrade() else { return };
        manager.request_missing_macs();
        if is_new_round {
            // Probes that waited for a member's report are repeated here too, because that member
            // may have gone down, so that no report will come.
            manager.reprobe_inconclusive();
            round = round.wrapping_add(1);
            if round.is_multiple_of(MAC_REPORT_REFRESH_ROUNDS) {
                manager.report_macs(None, ReplyWanted::No);
            }
        }
    }
}

impl IpManager {
    /// Handles a member's report of its MAC addresses.
    pub(crate) fn handle_mac_report(&self, from: usize, report: &[u8]) {
        // An ARP or NDP probe is inconclusive if the MAC address that answered may belong to a
        // member. With this report, a repeated probe may be able to tell.
        let wants_reply = self.lock().conflicts.member_macs.receive_report(from, report);
        self.reprobe_inconclusive();
        if wants_reply {
            self.report_macs(Some(from), ReplyWanted::No);
        }
    }

    /// Sends our MAC addresses, and asks for theirs, to two groups of members: the *unreported*
    /// ones, whose addresses we lack, and the *outdated* ones, which may lack ours.
    pub(super) fn request_missing_macs(&self) {
        let to: BTreeSet<_> = {
            let mut state = self.lock();
            let up = self.peers_up(&state);
            let before = std::mem::replace(&mut state.conflicts.members_up, up.clone());

            let members = &mut state.conflicts.member_macs;
            // A member that has just come up has missed the reports that were sent while it was
            // unreachable.
            members.mark_outdated(up.iter().copied().filter(|server| !before.contains(server)));
            members.unreported_members().chain(members.outdated_members(&up)).collect()
        };

        for server in to {
            self.report_macs(Some(server), ReplyWanted::Yes);
        }
    }

    /// Reports our MAC addresses if a card was added or changed: until members know them, they take
    /// its frames for those of a foreign host.
    pub(crate) fn report_macs_if_changed(&self, state: &mut AddressState) {
        let report = encode_mac_report(state.macs_to_report(), ReplyWanted::No);
        if report == state.conflicts.last_mac_report {
            return;
        }
        state.conflicts.last_mac_report.clone_from(&report);

        // This host may be unreachable just now, because its network card has changed. So the
        // members are marked as outdated, and get the report again until they answer.
        let up = self.peers_up(state);
        state.conflicts.member_macs.mark_outdated(up);
        self.send_mac_report(None, report);
    }

    /// Reports this host's MAC addresses to one member, or to all.
    fn report_macs(&self, to: Option<usize>, reply_wanted: ReplyWanted) {
        let report = encode_mac_report(self.lock().macs_to_report(), reply_wanted);
        self.send_mac_report(to, report);
    }

    pub(super) fn send_mac_report(&self, to: Option<usize>, report: Vec<u8>) {
        if let Some(bus) = &self.bus {
            // A lost report is repeated after a while.
            let _ = bus.send(to, topic::MACS, report);
        }
    }
}

impl AddressState {
    /// Returns the MAC addresses to report. A host with many containers has more than fit into a
    /// report, so those that answer for the addresses of items come first.
    pub(super) fn macs_to_report(&self) -> impl Iterator<Item = Mac> {
        let has_too_many_links = self.links.len() > MAX_REPORTED_MACS;
        let preferred = if has_too_many_links { &self.addresses[..] } else { &[] };
        preferred.iter().filter_map(|address| self.arp_link_of(address)?.mac).chain(self.local_macs())
    }
}
