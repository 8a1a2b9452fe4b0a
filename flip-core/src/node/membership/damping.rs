//! Flap damping: keeps items away from a server that fails again and again.
//!
//! A *flap* is a verdict of the last ten minutes. A server that is up again gets items only after
//! its hold-down. In the formula, `mature` and `start_delay` are timings of the config:
//!
//! ```text
//!  no flap:  start_delay
//!  n flaps:  max(start_delay, min(mature * 2^(n - 1), MAX_HOLD_DOWN_PERIOD))
//! ```
//!
//! Every node computes the placement of items by itself, so all must arrive at the same hold-down.
//! They therefore exchange the flaps and since when each server is up. A server that returns gets
//! its own flaps from the members that notice its return.

use std::time::Duration;

use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::records::ServerRecord;

impl ServerRecord {
    /// Records a verdict, and forgets the oldest ones if there are too many. Each generation counts
    /// once, however many servers report its verdict.
    fn note_flap(&mut self, generation: u64, at: Time) {
        self.flaps.entry(generation).or_insert(at);
        while self.flaps.len() > limits::FLAP_HISTORY_LEN {
            self.flaps.pop_first();
        }
    }

    /// Returns how many verdicts still count.
    fn flap_count(&self, now: Time) -> u32 {
        let recent = self.flaps.values().filter(|at| now.since(**at) < limits::FLAP_WINDOW);
        u32::try_from(recent.count()).unwrap_or(u32::MAX)
    }
}

impl Membership {
    /// Records that a quorum declared a generation of a server down.
    pub(crate) fn note_flap(&mut self, server: usize, generation: u64, now: Time) {
        // Generation 0 means that the server was never seen, so it did not flap.
        if generation > 0 {
            self.records.get_mut(server).note_flap(generation, now);
        }
    }

    pub(crate) fn has_flaps(&self, server: usize, now: Time) -> bool {
        self.records.get(server).flap_count(now) > 0
    }

    /// Returns the recent verdicts on a server: generations, and ages in seconds.
    pub(crate) fn flaps_of(&self, server: usize, now: Time) -> Vec<(u64, u32)> {
        let mut flaps = Vec::new();
        for (generation, at) in &self.records.get(server).flaps {
            let age = u32::try_from(now.since(*at).as_secs()).unwrap_or(u32::MAX);
            flaps.push((*generation, age));
        }
        flaps
    }

    /// Merges the verdicts on a server that another server remembers.
    pub(crate) fn merge_flaps(&mut self, cx: &mut Ctx, server: usize, flaps: &[(u64, u32)]) {
        let record = self.records.get_mut(server);
        let before = record.flap_count(cx.now);
        for (generation, age) in flaps.iter().take(limits::FLAP_HISTORY_LEN) {
            let age = Duration::from_secs(u64::from(*age));
            if age < limits::FLAP_WINDOW && *generation > 0 {
                record.note_flap(*generation, cx.now - age);
            }
        }
        cx.changes.needs_placement |= record.flap_count(cx.now) != before;
    }

    /// Merges the time since which another server has seen this generation of `server` alive.
    /// Without that, a node that has just started would begin the hold-down of `server` anew, while
    /// all other nodes already give it items.
    pub(crate) fn merge_up_since(&mut self, cx: &mut Ctx, server: usize, generation: u64, since: Time) {
        let has_hold_down =
            self.records.get(server).flap_count(cx.now) > 0 || !cx.config.timing.start_delay.is_zero();
        let was_up_earlier = if server == cx.config.me {
            self.note_seen_up(cx, generation, since)
        } else {
            // `seen_before` moves the start of the uptime back to `since`, if that is earlier.
            self.view.seen_before(server, generation, since)
        };
        if was_up_earlier && has_hold_down {
            // The hold-down now ends earlier, so the server may already be a place for items.
            cx.changes.server_came_up = true;
        }
    }

    /// Records since when another server has seen this node. Returns whether that is earlier than
    /// this node has assumed.
    fn note_seen_up(&mut self, cx: &Ctx, generation: u64, since: Time) -> bool {
        let is_earlier = generation == cx.generation && since < self.own_up_since(cx, cx.now);
        if is_earlier {
            self.seen_up_since = Some(since);
        }
        is_earlier
    }

    /// Returns since when the other servers count this node as up. Unless one of them has named an
    /// earlier time, that is taken to be the first quorum of its generation. If this node counted
    /// from its own start, it would take items back while the others still hold them. If it counted
    /// from a later time, they would leave items to it that it does not take yet.
    pub(crate) fn own_up_since(&self, cx: &Ctx, now: Time) -> Time {
        let estimate = self.returned_at.unwrap_or(now);
        let since = self.seen_up_since.map_or(estimate, |seen| seen.min(estimate));
        self.view.get(cx.config.me).since.max(since)
    }

    /// Returns the time from which a server may get items.
    pub(crate) fn hold_down_end(&self, cx: &Ctx, server: usize, now: Time) -> Time {
        let since = if server == cx.config.me && self.returned_at.is_some() {
            self.own_up_since(cx, now)
        } else {
            self.view.get(server).since
        };

        let record = self.records.get(server);
        let end_as_of = |at: Time| match record.flap_count(at) {
            0 => since + cx.config.timing.start_delay,
            flaps => {
                let wait = cx.config.timing.mature * 2u32.pow((flaps - 1).min(16));
                since + wait.min(limits::MAX_HOLD_DOWN_PERIOD).max(cx.config.timing.start_delay)
            }
        };

        // A flap that expires shortens the hold-down, and no other timer wakes the node for that.
        let expiries = record.flaps.values().map(|at| *at + limits::FLAP_WINDOW).filter(|at| *at > now);
        expiries.map(|at| at.max(end_as_of(at))).fold(end_as_of(now), Time::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Node;
    use crate::node::items::base::LowerLayers;
    use crate::testing::cluster::{MS, TestCluster};

    /// That happens to a server that has restarted without its disk, and did not know the member
    /// yet.
    #[test]
    fn a_server_in_hold_down_tells_a_member_that_has_missed_its_flaps() {
        let mut cluster = TestCluster::new("abc", |config| config.timing.mature = MS(120_000));
        cluster.run(MS(10_000));
        let now = cluster.now;
        cluster[2].parts.base.members.note_flap(2, 1, now);

        // It tells those that send it a digest, and they choose their receivers at random.
        cluster.run_until(|cluster| {
            cluster.nodes().all(|node| {
                let LowerLayers { cx, members, .. } = &node.parts.base;
                members.hold_down_end(cx, 2, cluster.now) > cluster.now
            })
        });
    }

    /// Without that, c would tell a move away from a as a failback.
    #[test]
    fn servers_that_start_together_learn_each_others_flaps_at_once() {
        let mut cluster = TestCluster::new("abc", |config| {
            config.timing.mature = MS(120_000);
            config.timing.digest_interval = MS(60_000);
        });
        cluster.run(MS(10_000));
        cluster.power_off(0);
        cluster.run(MS(5_000));
        cluster.start(0);
        cluster.run(MS(5_000));
        cluster.stop(0);
        cluster.stop(2);

        // So the first contact of each is the other one, which knows nothing.
        cluster.cut_off(&[1]);
        cluster.start(0);
        cluster.start(2);
        cluster.settle();
        cluster.heal();
        cluster.run_until(TestCluster::all_up);
        cluster.run(MS(50));

        assert!(cluster.nodes().all(|node| node.parts.base.members.has_flaps(0, cluster.now)));
    }

    /// a sees b return long before the two have a quorum again.
    #[test]
    fn a_server_that_returns_without_a_quorum_ends_its_hold_down_when_the_others_do() {
        let mut cluster = TestCluster::new("abcde", |config| config.timing.mature = MS(60_000));
        cluster.run(MS(10_000));
        for server in 1..5 {
            cluster.kill(server);
            cluster.run(MS(3_000));
        }
        for server in 1..5 {
            cluster.start(server);
            cluster.run(MS(10_000));
        }

        let end_on = |node: usize| {
            let LowerLayers { cx, members, .. } = &cluster[node].parts.base;
            members.hold_down_end(cx, 1, cluster.now)
        };
        assert!(end_on(0) > cluster.now);
        assert!(end_on(1).since(end_on(0)) < MS(100), "{:?} and {:?}", end_on(0), end_on(1));
    }

    #[test]
    fn a_hold_down_ends_when_its_flaps_expire() {
        let mut cluster = TestCluster::new("abc", |config| config.timing.mature = MS(120_000));
        cluster.run(MS(3_000));
        let now = cluster.now;
        let LowerLayers { cx, members, .. } = &mut cluster[0].parts.base;
        members.note_flap(0, 1, now);

        let expiry = now + limits::FLAP_WINDOW;
        let returned = expiry - MS(20_000);
        members.returned_at = Some(returned);
        assert_eq!(members.hold_down_end(cx, 0, returned), expiry);
    }

    /// The wait doubles with each verdict up to a limit, and ends after ten minutes. A node that
    /// has the verdicts only from another one computes the same wait.
    #[test]
    fn each_flap_doubles_the_hold_down() {
        let mut cluster = TestCluster::new("abc", |config| config.timing.mature = MS(3_000));
        cluster.run(MS(3_000));
        let now = cluster.now;
        let mut nodes = cluster.nodes_mut();
        let (informed, witness) = (nodes.next().expect("a"), nodes.next().expect("b"));
        let wait = |node: &Node, now| {
            node.parts
                .base
                .members
                .hold_down_end(&node.parts.base.cx, 2, now)
                .since(node.parts.base.members.view.get(2).since)
        };
        assert_eq!(wait(witness, now), Duration::ZERO);
        let first = witness.parts.base.cx.config.timing.mature;
        for flap in 1..=12 {
            // Each generation can be declared down once, however often that is reported.
            witness.parts.base.members.note_flap(2, flap, now);
            witness.parts.base.members.note_flap(2, flap, now);
            let factor = 2u32.pow(u32::try_from(flap).expect("few").min(8) - 1);
            assert_eq!(
                wait(witness, now),
                (first * factor).min(limits::MAX_HOLD_DOWN_PERIOD),
                "after {flap}"
            );
            informed.parts.base.cx.now = now;
            informed.parts.base.members.merge_flaps(
                &mut informed.parts.base.cx,
                2,
                &witness.parts.base.members.flaps_of(2, now),
            );
            assert_eq!(wait(informed, now), wait(witness, now));
        }
        assert_eq!(wait(witness, now), limits::MAX_HOLD_DOWN_PERIOD);
        assert_eq!(wait(witness, now + limits::FLAP_WINDOW), Duration::ZERO);
    }
}
