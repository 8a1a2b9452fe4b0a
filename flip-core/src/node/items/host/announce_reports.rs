//! The reports of other members about which host answers for an address that is active here.
//!
//! After this node has announced an address, another member probes the address, and reports which
//! host has answered. If this host has answered, the report is a *confirmation*. The driver passes
//! each report to `Items::on_confirmed_by`. The reports only feed events and `flip status`; no
//! decision depends on them.
//!
//! Members are given by their positions in the config.

use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::base::time::{Time, millis};
use crate::config::format_mac;
use crate::io::AddressResponder;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::{AnnouncementReport, AnnouncementState};
use crate::report::status::AnnouncementStatus;

impl AnnouncementState {
    /// Discards an earlier confirmation, because a host outside of the cluster uses the address
    /// too.
    pub(crate) fn invalidate_confirmation(&mut self) {
        self.last_report.take_if(|before| before.answered == AddressResponder::Here);
    }
}

impl Items {
    /// Handles a member's report about which host answers for an item that is here.
    pub(crate) fn on_confirmed_by(
        &mut self,
        base: &mut LowerLayers,
        at: ItemRef,
        by: usize,
        answered: AddressResponder,
    ) {
        // The probe takes time, so the config may have changed, or the item may have left.
        let is_in_config = base.cx.config.has_item(at) && by < base.cx.config.servers.len();
        if !is_in_config || self.table.item(at).state != ItemState::Active {
            return;
        }

        let report = AnnouncementReport { by, answered, received_at: base.cx.now };
        let before = self.table.item_mut(at).announcement.last_report.replace(report);
        let is_repeated = before.is_some_and(|before| before.answered == answered && before.by == by);
        match answered {
            AddressResponder::Here if is_repeated => {}
            AddressResponder::Here => base.cx.event(Event::Confirmed { item: at, by }),
            // Reported each time, because the driver may announce the item again each time.
            AddressResponder::Other(mac) => base.cx.event(Event::AnsweredByOther { item: at, by, mac }),
        }
    }

    /// Records whether another host uses the item's own MAC address. `with` describes that host for
    /// the operator, and is none when the conflict has ended.
    pub(crate) fn on_same_mac(&mut self, base: &mut LowerLayers, at: ItemRef, with: Option<String>) {
        if base.cx.config.has_item(at) && self.table.item(at).announcement.mac_conflict != with {
            self.table.item_mut(at).announcement.mac_conflict.clone_from(&with);
            base.cx.event(Event::SameMac { item: at, with });
        }
    }

    /// Returns what members have reported about an item that is active here; none if the item is
    /// not of a kind that is announced.
    pub(crate) fn announcement_status(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<AnnouncementStatus> {
        let item = self.table.item(at);
        // Only addresses on a network with other hosts are announced. The kernel releases two kinds
        // of items by itself, addresses and the jobs of `flip run`, so such an item is an address
        // unless it is a job. An address on `lo` has no neighbours.
        let is_run = base.cx.config.systems[at.system].is_run();
        let is_announced = !is_run && base.cx.has_kernel_lifetime(at) && base.cx.has_neighbours(at);
        if item.state != ItemState::Active || !is_announced {
            return None;
        }

        let mut status = AnnouncementStatus::default();
        // On an interface without ARP, announcements reach nobody, so only its name is reported.
        if let Some(link) = self.host.no_arp_link(base, at) {
            status.no_arp_on = Some(link.to_owned());
            return Some(status);
        }

        status.same_mac.clone_from(&item.announcement.mac_conflict);
        if let Some(report) = item.announcement.last_report {
            let by = base.cx.server_name(report.by);
            match report.answered {
                AddressResponder::Here => status.confirmed_by = Some(by),
                AddressResponder::Other(mac) => {
                    status.other = Some(format_mac(mac));
                    status.seen_by = Some(by);
                }
            }
            status.since_ms = Some(millis(now.since(report.received_at)));
        }
        Some(status)
    }
}
