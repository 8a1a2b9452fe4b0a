//! Hands each timer that is due to the part of the node that has set it. `NodeParts::handle` calls
//! `run_timers` for a timeout. [`NodeTimer`] says what each timer is for.
//!
//! The parts are `members` (failure detection), `gossip` (state that all servers share), `items`
//! (what this server holds), and `replica` (this node's copy of the catalog). `cx` has the time,
//! the config and the channel to the other servers.

use crate::base::coverage::reached;
use crate::node::channel::ctx::NodeTimer;
use crate::node::discovery::Discovery;
use crate::node::items::base::LowerLayers;
use crate::node::membership::probing::pong_timeout;
use crate::node::parts::NodeParts;

impl NodeParts {
    /// Runs the timers that are due, until they have visited as many items as fit into a turn.
    pub(super) fn run_timers(&mut self) {
        self.base.pace_swim_probes();
        let LowerLayers { cx, members, .. } = &mut self.base;
        members.renew_session(cx);
        members.run_swim_timers(cx);
        members.pings.give_up(pong_timeout(cx), cx.now);

        // The timers that are left stay due, so the driver reads its sockets and comes back.
        let mut items_left = self.base.cx.scale.items_per_turn;
        while items_left > 0
            && let Some((timer, _)) = self.base.cx.timers.pop_due(self.base.cx.now)
        {
            let LowerLayers { cx, leases, .. } = &mut self.base;
            if matches!(timer, NodeTimer::Catalog | NodeTimer::Balance)
                && leases.postpones_job(cx, self.items.table.queue.is_behind())
            {
                reached!("large library cluster: a job waited for a renewal");
                cx.timers.set(timer, cx.now + leases.tick_interval() / 8);
                continue;
            }

            self.on_timer(timer);
            self.items.apply_pending_changes(&mut self.base);

            let visited = match timer {
                NodeTimer::Item(_) => 1,
                NodeTimer::DeferredPlacement
                | NodeTimer::HoldDownEnd
                | NodeTimer::Balance
                | NodeTimer::Catalog => self.base.cx.item_index.len(),
                _ => 0,
            };
            items_left = items_left.saturating_sub(visited);
        }
    }

    /// Hands a timer to the part that set it.
    fn on_timer(&mut self, timer: NodeTimer) {
        let Self { base, items, replica, .. } = self;
        let LowerLayers { cx, members, gossip, .. } = base;
        match timer {
            NodeTimer::Case(server) => members.advance_case(cx, server),
            NodeTimer::ProbeTimeout(server) => members.on_probe_timeout(cx, server),
            NodeTimer::WitnessWatch => members.watch_witness(cx),
            NodeTimer::Witness => members.poll_witness(cx),
            NodeTimer::ProbeTurn(server) => {
                let has_heartbeat = base.has_heartbeat(base.cx.config.me) && base.has_heartbeat(server);
                base.members.set_heartbeat(server, has_heartbeat);
                base.members.on_probe_timer(&mut base.cx, server);
            }
            NodeTimer::Greet => {
                members.discover_peers(cx);
                gossip.repeat_first_state_request(cx, members);
                replica.start_due_lookups(base);
                self.with_discovery(Discovery::advance);
            }
            NodeTimer::Discovery => {
                self.with_discovery(Discovery::advance);
            }
            NodeTimer::Seeds => members.on_seed_timer(cx),
            NodeTimer::StallProbe => members.probe_voters_after_stall(cx),
            NodeTimer::NeverSeen => members.open_never_seen_cases(cx),
            NodeTimer::Verdict(server) => members.retransmit_verdict(cx, server),
            NodeTimer::Leave => members.retransmit_leave(cx),

            NodeTimer::Facts => gossip.repeat_facts(cx, members),
            NodeTimer::MissingFacts => gossip.fetch_missing_facts(cx, members),
            NodeTimer::PathReport => cx.send_path_reports(|server| members.has_left(server)),
            NodeTimer::TransportProbe => gossip.on_transport_probe_timer(cx, members),
            NodeTimer::Flags => gossip.send_flags(cx, members),
            NodeTimer::ScriptFacts => gossip.send_script_facts_to_all(cx, members),
            NodeTimer::Keys => gossip.retransmit_ring(cx, members),
            NodeTimer::RetireKeys => {
                cx.channel.seals.retire();
                cx.drop_former_secret(members.has_quorum);
            }

            NodeTimer::Versions => items.choose_versions(base),
            NodeTimer::Probation => {
                items.fitness.advance_probation(base, &mut items.table, &items.assignment)
            }
            NodeTimer::Fragments => cx.run_fragment_timer(),
            NodeTimer::Digest => {
                // A digest tells a server which config this node runs. In a large cluster, the
                // others presume that this node has followed each change, so all of them must learn
                // if it could not.
                if cx.is_large_cluster() && replica.cannot_store_or_apply() {
                    reached!("scale: a server told all that it could not follow");
                    gossip.send_digest_to_all(cx, members);
                }
                if let Some(server) = gossip.on_digest_timer(cx, members) {
                    self.send_digest(server);
                }
            }

            NodeTimer::DeferredPlacement | NodeTimer::HoldDownEnd => items.compute_placement(base),
            // These only wake the node: `settle` does the work at the end of each input.
            NodeTimer::PublishFacts | NodeTimer::Inquiry | NodeTimer::PartialCut => {}
            NodeTimer::Handover | NodeTimer::OwnAddress => items.table.schedule_all(),
            NodeTimer::FirstHome => items.table.schedule_unsettled(),
            NodeTimer::Inheritance => items.look_for_stranded_items(base),
            NodeTimer::Lease => items.on_lease_timer(base),
            NodeTimer::Item(item) => items.on_item_timer(item, base.cx.now),
            NodeTimer::ContinueSteps => items.table.queue.allow_next_batch(),
            NodeTimer::WarmUpEnd => items.fitness.end_warm_up(&mut items.table),
            NodeTimer::Check(check) => {
                items.fitness.on_check_timer(base, &mut items.table, &items.assignment, check)
            }
            NodeTimer::NotifyTimeout => items.fitness.expire_notify_waits(base, &mut items.table),
            NodeTimer::LinkRecovery => items.fitness.run_link_timer(base, &mut items.table),
            NodeTimer::Stay => {
                let stays = items.collect_stay_updates(base);
                if !stays.is_empty() {
                    replica.record_stays(base, &stays);
                }
            }

            NodeTimer::OverdueRenewals => {
                base.leases.suspect_overdue_servers(&mut base.cx, &mut base.members)
            }
            NodeTimer::Balance => replica.balance_homes(base, items),
            NodeTimer::Voters => self.schedule_voter_agreement(),
            NodeTimer::ResourceProbes => items.run_probes(base),
            NodeTimer::FormerDefinitions => items.poll_former_definitions(base),
            NodeTimer::StopChecks => base.leases.ask_for_stops(&mut base.cx, &base.members),
            NodeTimer::DropLeftovers => replica.ping_retired_servers(base, items),
            NodeTimer::Catalog => {
                replica.retransmit_pushes(base);
                replica.drive_pull(base);
                self.adopt_due_config();
                self.replica.poll_catalog(&mut self.base);
            }
        }
    }
}
