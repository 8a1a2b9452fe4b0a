//! Which transport protocols reach each server. A firewall may let only one of them through, and a
//! tunnel may drop full-size packets.
//! [`membership::transports`](crate::node::membership::transports) probes them and reports what is
//! blocked.

use std::time::Duration;

use crate::base::event::Transport;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;

/// Number of equal results in a row after which they are more than a short disturbance.
const CONFIRMATION_COUNT: u32 = 2;

/// Streams that pass within this time count as one. When a cut heals, all that have waited pass
/// together, and may be ahead of the first datagram.
const MIN_PASS_INTERVAL: Duration = Duration::from_secs(1);

/// Length in bytes from which an exchange needed at least one full packet.
pub(crate) const FULL_PACKET_LEN: usize = 1_500;

/// The protocols between this node and one server.
#[derive(Debug, Default)]
pub(crate) struct TransportState {
    pub(crate) tcp: Option<StreamResults>,
    /// When a stream to the server was last tried.
    pub(crate) last_attempt: Option<Time>,
    /// When a stream last counted as evidence that UDP is blocked.
    last_pass: Option<Time>,
    /// The problem that was last reported to the operator.
    pub(crate) reported: Option<Transport>,
}

/// The result of the last streams, and how many in a row had it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamResults {
    outcome: StreamOutcome,
    count: u32,
}

/// The result of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamOutcome {
    /// The server accepted the connection, and answered or closed it.
    Passes,
    /// A connection was made, but the exchange did not finish.
    Stuck,
    /// No connection was possible.
    Fails,
}

impl TransportState {
    /// Records the result of a stream (one TCP exchange), and counts equal results in a row. A
    /// result is not conclusive if an outage or a stall may have caused it. The count then starts
    /// again at 1.
    pub(crate) fn record_result(&mut self, outcome: StreamOutcome, is_conclusive: bool) {
        let count = match self.tcp {
            Some(last) if last.outcome == outcome && is_conclusive => last.count.saturating_add(1),
            _ => 1,
        };
        self.tcp = Some(StreamResults { outcome, count });
    }

    /// Records that a stream passed. If the server's datagrams arrive too (`is_heard`), all is well
    /// and the results are cleared. Otherwise the success is kept as evidence that UDP is blocked.
    pub(crate) fn record_success(&mut self, is_heard: bool, now: Time) {
        if is_heard {
            self.tcp = None;
            return;
        }

        let is_repeat = self.tcp.is_some_and(|results| results.outcome == StreamOutcome::Passes)
            && self.last_pass.is_some_and(|at| now.since(at) < MIN_PASS_INTERVAL);
        if !is_repeat {
            self.last_pass = Some(now);
            let is_conclusive = true;
            self.record_result(StreamOutcome::Passes, is_conclusive);
        }
    }

    /// Returns whether the last stream failed or stalled.
    pub(crate) fn is_tcp_failing(&self) -> bool {
        self.tcp.is_some_and(|results| results.outcome != StreamOutcome::Passes)
    }

    /// Returns whether the last stream connected, but did not finish.
    pub(crate) fn is_tcp_stuck(&self) -> bool {
        self.tcp.is_some_and(|results| results.outcome == StreamOutcome::Stuck)
    }

    /// Returns whether it is time for the next try.
    pub(crate) fn is_due(&self, now: Time) -> bool {
        let is_confirmed = self.tcp.is_some_and(|results| results.count >= CONFIRMATION_COUNT);
        let [first_pause, later_pause] = limits::PATH_RETRY_BACKOFF;
        let pause = if is_confirmed { later_pause } else { first_pause };
        self.last_attempt.is_none_or(|tried| now.since(tried) >= pause)
    }

    /// Returns which protocol is blocked. `heard` is true if datagrams of the server arrive.
    pub(crate) fn blocked(&self, heard: bool) -> Option<Transport> {
        let StreamResults { outcome, count } = self.tcp?;
        if count < CONFIRMATION_COUNT {
            return None;
        }

        match outcome {
            StreamOutcome::Fails if heard => Some(Transport::Tcp),
            StreamOutcome::Stuck if heard => Some(Transport::LongPackets),
            StreamOutcome::Passes if !heard => Some(Transport::UdpOrRefused),
            _ => None,
        }
    }
}

impl Ctx {
    /// Returns whether to try a stream for a long message, and records the attempt. While streams
    /// fail, they are retried with a backoff.
    pub(crate) fn begin_stream_attempt(&mut self, server: usize) -> bool {
        let Some(state) = self.channel.transports.get_mut(&server) else { return true };
        if state.is_tcp_failing() && !state.is_due(self.now) {
            return false;
        }

        state.last_attempt = Some(self.now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transport_counts_as_blocked_after_two_tries() {
        let state = |tcp, count| {
            let mut state = TransportState::default();
            (0..count).for_each(|_| state.record_result(tcp, true));
            state
        };
        // The result of the streams, how many in a row had it, and what is blocked: first if
        // datagrams arrive, then if they do not.
        let table = [
            (StreamOutcome::Fails, 1, None, None),
            (StreamOutcome::Fails, 2, Some(Transport::Tcp), None),
            (StreamOutcome::Stuck, 1, None, None),
            (StreamOutcome::Stuck, 3, Some(Transport::LongPackets), None),
            (StreamOutcome::Passes, 1, None, None),
            (StreamOutcome::Passes, 2, None, Some(Transport::UdpOrRefused)),
        ];
        for (tcp, count, heard, unheard) in table {
            let state = state(tcp, count);
            assert_eq!((state.blocked(true), state.blocked(false)), (heard, unheard), "{tcp:?} {count}");
        }
        let mut well = TransportState::default();
        (0..5).for_each(|_| well.record_success(true, Time::ZERO));
        assert_eq!(well.blocked(false), None, "they passed before the silence");
        let mut changed = state(StreamOutcome::Fails, 5);
        changed.record_result(StreamOutcome::Passes, true);
        assert_eq!(changed.blocked(true), None, "one that passes ends it");
        let mut away = state(StreamOutcome::Fails, 1);
        (0..3).for_each(|_| away.record_result(StreamOutcome::Fails, false));
        assert_eq!(away.blocked(true), None, "they began while the network was away");
        away.record_result(StreamOutcome::Fails, true);
        assert_eq!(away.blocked(true), Some(Transport::Tcp));
    }

    #[test]
    fn streams_that_pass_together_after_a_cut_blame_no_firewall() {
        let mut state = TransportState::default();
        (0..3).for_each(|ms| state.record_success(false, Time::from_millis(ms)));
        assert_eq!(state.blocked(false), None);

        state.record_success(false, Time::ZERO + limits::PATH_RETRY_BACKOFF[0]);
        assert_eq!(state.blocked(false), Some(Transport::UdpOrRefused));
    }
}
