//! The state of the paths to other servers: which protocols pass. A firewall may let only one of
//! them through, and a tunnel may lose full packets.
//! [`membership::paths`](crate::node::membership::paths) tries the paths and reports what is blocked.

use std::collections::BTreeMap;

use crate::base::event::Transport;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::translation::Translation;
use crate::node::channel::ctx::Ctx;

/// Number of equal results in a row after which they are more than a short disturbance.
const SURE: u32 = 2;

/// Length in bytes from which an exchange needed at least one full packet.
pub(crate) const FULL_PACKET: usize = 1_500;

/// The paths that are in doubt, by server.
#[derive(Debug, Default)]
pub(crate) struct Paths(pub(crate) BTreeMap<usize, Ways>);

/// The protocols between this node and one server.
#[derive(Debug, Default)]
pub(crate) struct Ways {
    /// The result of the last streams, and how many in a row had it.
    pub(crate) tcp: Option<(Tcp, u32)>,
    pub(crate) tried: Option<Time>,
    /// The problem that was last reported to the operator.
    pub(crate) told: Option<Transport>,
}

/// The result of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tcp {
    /// The server accepted the connection, and answered or closed it.
    Passes,
    /// A connection was made, but the exchange did not finish.
    Stuck,
    Fails,
}

impl Ways {
    /// Notes the result of a stream. `fresh` is false if the stream may have begun while the
    /// network was away: then earlier results do not count together with it.
    pub(crate) fn note(&mut self, tcp: Tcp, fresh: bool) {
        let before = self.tcp.filter(|(before, _)| *before == tcp && fresh);
        self.tcp = Some((tcp, before.map_or(1, |(_, count)| count.saturating_add(1))));
    }

    /// Notes that a stream passed. That counts against UDP only if no datagram is heard meanwhile.
    pub(crate) fn passed(&mut self, is_heard: bool) {
        if is_heard {
            self.tcp = None;
        } else {
            self.note(Tcp::Passes, true);
        }
    }

    /// Returns whether it is time for the next try.
    pub(crate) fn is_due(&self, now: Time) -> bool {
        let sure = self.tcp.is_some_and(|(_, count)| count >= SURE);
        let pause = limits::PATH_PAUSES[usize::from(sure)];
        self.tried.is_none_or(|tried| now.since(tried) >= pause)
    }

    /// Returns which protocol is blocked. `heard` is true if datagrams of the server arrive.
    pub(crate) fn blocked(&self, heard: bool) -> Option<Transport> {
        match (self.tcp?, heard) {
            ((Tcp::Fails, SURE..), true) => Some(Transport::Tcp),
            ((Tcp::Stuck, SURE..), true) => Some(Transport::LongPackets),
            ((Tcp::Passes, SURE..), false) => Some(Transport::UdpOrRefused),
            _ => None,
        }
    }
}

impl Paths {
    pub(crate) fn translate(&mut self, to: &Translation) {
        let Self(paths) = self;
        to.by_server(paths);
    }
}

impl Ctx {
    /// Returns whether to try a stream for a long message. While streams fail, only one in a while
    /// is tried.
    pub(crate) fn may_stream(&mut self, server: usize) -> bool {
        let Some(ways) = self.channel.paths.0.get_mut(&server) else { return true };
        let fails = ways.tcp.is_some_and(|(tcp, _)| tcp != Tcp::Passes);
        let may = !fails || ways.is_due(self.now);
        if may {
            ways.tried = Some(self.now);
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_blocked_takes_two_tries_and_what_is_heard() {
        let ways = |tcp, count| {
            let mut ways = Ways::default();
            (0..count).for_each(|_| ways.note(tcp, true));
            ways
        };
        // The result of the streams, how many in a row had it, and what is blocked: first if
        // datagrams arrive, then if they do not.
        let table = [
            (Tcp::Fails, 1, None, None),
            (Tcp::Fails, 2, Some(Transport::Tcp), None),
            (Tcp::Stuck, 1, None, None),
            (Tcp::Stuck, 3, Some(Transport::LongPackets), None),
            (Tcp::Passes, 1, None, None),
            (Tcp::Passes, 2, None, Some(Transport::UdpOrRefused)),
        ];
        for (tcp, count, heard, unheard) in table {
            let ways = ways(tcp, count);
            assert_eq!((ways.blocked(true), ways.blocked(false)), (heard, unheard), "{tcp:?} {count}");
        }
        let mut well = Ways::default();
        (0..5).for_each(|_| well.passed(true));
        assert_eq!(well.blocked(false), None, "they passed before the silence");
        let mut changed = ways(Tcp::Fails, 5);
        changed.note(Tcp::Passes, true);
        assert_eq!(changed.blocked(true), None, "one that passes ends it");
        let mut away = ways(Tcp::Fails, 1);
        (0..3).for_each(|_| away.note(Tcp::Fails, false));
        assert_eq!(away.blocked(true), None, "they began while the network was away");
        away.note(Tcp::Fails, true);
        assert_eq!(away.blocked(true), Some(Transport::Tcp));
    }
}
