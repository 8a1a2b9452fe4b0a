//! The sockets of the module `probe`: sends ARP and NDP requests, and passes each reply to all
//! checks that may be waiting for it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use flip_core::Time;

use super::frame_parser::parse_reply;
use super::listener::FrameListener;
use super::probe::NeighbourRequest;
use crate::ip::{AddressState, IpManager};
use crate::linux::{clock, sys};

impl IpManager {
    /// Sends requests at once, and counts them against the ARP budget, which delays less urgent ARP
    /// packets (the module `pace`).
    pub(super) fn send_requests(&self, state: &mut AddressState, requests: &[NeighbourRequest], now: Time) {
        let mut charged = 0;
        for request in requests {
            charged += u32::from(request.uses_arp_budget());
            let Some(frame) = request.frame() else { continue };
            if let Err(error) = sys::send_frame(&self.packet_socket, request.ifindex, &frame) {
                let interface = state.link_name(request.ifindex);
                tracing::debug!(address = %request.target, interface, %error, "cannot send ARP/NDP request");
            }
        }
        state.announcer.pacer.record_arp_sent(charged, now);
    }

    /// Sends one request for each of `targets` on the network of the address at index
    /// `address_index`.
    pub(super) fn resolve_on_lan(
        self: &Arc<Self>,
        state: &mut AddressState,
        address_index: usize,
        targets: &BTreeSet<IpAddr>,
    ) {
        let v6 = state.addresses[address_index].net.addr().is_ipv6();
        let networks = state.lan_networks();
        let Some(lan) = state.lan_of(&state.addresses[address_index], &networks) else { return };
        let Some(own) = state.source_address(lan) else { return };
        let Some(mac) = state.links.get(&lan.ifindex).and_then(|link| link.mac) else { return };
        if targets.is_empty() || !self.ensure_reply_listener(state, v6) {
            return;
        }

        let requests = targets.iter().map(|&target| {
            // A request with the same source and target would be a gratuitous ARP, so this host's
            // own address is asked for from 0.0.0.0.
            let source = if target == own { Ipv4Addr::UNSPECIFIED.into() } else { own };
            NeighbourRequest::new(lan.ifindex, mac, source, target)
        });
        self.send_requests(state, &requests.collect::<Vec<_>>(), clock::now());
    }

    /// Starts the listener for replies of this address family, unless it is running. Returns false
    /// if its socket cannot be opened.
    pub(crate) fn ensure_reply_listener(self: &Arc<Self>, state: &mut AddressState, v6: bool) -> bool {
        let is_running = &mut state.announcer.has_reply_listener[usize::from(v6)];
        if *is_running {
            return true;
        }

        let listener = match FrameListener::for_replies(v6) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(%error, "cannot listen for ARP and NDP replies");
                return false;
            }
        };
        tokio::spawn(listener.run_while(
            "ARP and NDP replies",
            Arc::downgrade(self),
            |manager, ifindex, frame| manager.handle_reply_frame(ifindex, frame),
            move |manager| manager.keep_reply_listener(v6),
        ));
        *is_running = true;
        true
    }

    fn handle_reply_frame(&self, ifindex: u32, frame: &[u8]) {
        let Some(reply) = parse_reply(frame) else { return };
        let mac = reply.mac;
        // The reply may show that a server which is draining connections is still alive.
        self.on_former_holder_reply(mac);

        let mut state = self.lock();
        let now = clock::now();
        state.announcer.prober.handle_reply(ifindex, &reply, now);
        state.announcer.lan_watches.handle_reply(&reply, now);
        self.handle_duplicate_mac_reply(&mut state, &reply);

        // A host that seems to use an item's address is asked for test addresses. If it answers for
        // all of them, it is an ARP proxy.
        if state.conflicts.member_macs.record_proxy_test_reply(mac, reply.ip, now) {
            let interface = state.link_name(ifindex);
            tracing::info!("{mac} on {interface} answers for every address (proxy ARP): not a conflict");
        }
        self.announcer_wakeup.notify_one();
    }

    /// Returns whether replies of this family are still expected. If not, marks the listener as
    /// stopped.
    fn keep_reply_listener(&self, v6: bool) -> bool {
        let mut state = self.lock();
        let is_needed = state.conflicts.member_macs.has_pending_query(clock::now())
            || state.announcer.prober.awaits_replies(v6)
            || state.announcer.lan_watches.awaits_replies(v6);
        state.announcer.has_reply_listener[usize::from(v6)] = is_needed;
        is_needed
    }
}
