//! Warns about clocks that run at different rates. A lease is safe only if the clocks of its holder
//! and its voters differ by at most 1 %. Each renewal has the holder's time, so a voter can measure
//! the drift, in parts per million (`ppm`).

use crate::base::event::Event;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;
use crate::node::membership::Membership;
use crate::report::hint::OperatorHint;
use crate::wire::message::RenewRequest;

impl NodeLeases {
    /// Compares the time in a holder's renewal with the clock of this node.
    pub(crate) fn compare_clocks(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        server: usize,
        renew: &RenewRequest,
    ) {
        let round_trip = members.expected_round_trip(cx, server);
        let drift =
            self.clock_drift.record_delayed_sample(server, renew.session, renew.sent, round_trip, cx.now);
        if let Some(ppm) = drift {
            cx.event(Event::ClockDiffers { server, ppm });
        }
    }

    /// Returns a hint for each server whose clock differs by more than leases allow.
    pub(crate) fn clock_hints(&self, cx: &Ctx, now: Time) -> impl Iterator<Item = OperatorHint> {
        self.clock_drift.out(now).map(|(server, ppm)| {
            OperatorHint::new(format!(
                "the clock of {} runs {}: leases tolerate only 1 % drift, so a \"drop\" item could be \
                 active on two servers",
                cx.config.servers[server].id,
                crate::report::record::describe_clock_drift(ppm),
            ))
            .act("fix the faulty clock")
        })
    }
}
