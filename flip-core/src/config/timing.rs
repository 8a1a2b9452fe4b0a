//! The timeouts and intervals of failure detection ([`Timing`]), and their presets ([`Profile`]).
//!
//! A server that leaves pings unanswered for a quarter of `ping_timeout` is suspected. The rest of that
//! time is the *suspicion window*, in which it is pinged repeatedly. After that, voters vote it down.

use std::time::Duration;

use super::forms::{Millis, WholeNumber};
use super::rows::settings;
use super::{DEFAULT_LEASE_TTL, bounds};

settings! {
    /// All timings of a node. A `profile` sets all of them, and single keys override it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Timing {
        /// A server that is silent for less than this keeps its items.
        // It is the time from the first unanswered ping until a voter casts a ballot, if nothing is
        // lost. After a quarter of it the server is suspected, and the rest is the suspicion
        // window.
        ping_timeout: Duration = "ping_timeout", Millis(bounds::PING_TIMEOUT), "1000";
        /// How often a server pings others.
        probe_interval: Duration = "gossip_interval", Millis(bounds::GOSSIP_INTERVAL), "500";
        /// How many other servers it pings each time.
        // With `servers - 1` or more, every peer is pinged in every round. With less, one random
        // peer is pinged every `probe_interval / pings_per_interval` (SWIM).
        pings_per_interval: usize = "ping_per_interval",
            WholeNumber("a number of pings", bounds::PING_PER_INTERVAL), "3",
            default_text "the number of other servers; 1 if there are more than nine servers";
        /// Number of pings in the suspicion window, if nothing is lost. With loss the window grows,
        /// and the time between two pings stays.
        case_pings: u32;
        /// When several servers fail together, their items wait up to this long and are then placed
        /// together. 0 does not wait.
        settle: Duration = "settle", Millis(bounds::SETTLE), "300";
        /// How long a server that was declared down must be back before it gets items. Each repeat
        /// within {FLAP_MEMORY} minutes doubles the wait, up to {MATURE_MAX} ms.
        mature: Duration = "mature", Millis(bounds::MATURE), "30000";
        /// How long a server must be up after each start of its daemon before it gets items, unless
        /// no other server may have them. `flip status` counts it down.
        start_delay: Duration = "start_delay", Millis(bounds::MATURE), "30000";
        /// How long one hook may take. `timeout` of a system overrides it.
        hook_timeout: Duration = "hook_timeout", Millis(bounds::HOOK_TIMEOUT), "20000";
        /// How often a server compares its view of the cluster with that of another one, chosen at
        /// random.
        digest_interval: Duration = "digest_interval", Millis(bounds::DIGEST_INTERVAL), "5000";
    }
}

impl Timing {
    /// Returns the time from the first unanswered ping until a server is suspected.
    #[must_use]
    pub fn open_after(&self) -> Duration {
        self.ping_timeout / 4
    }

    /// Returns the length of the suspicion window if no datagram is lost.
    #[must_use]
    pub fn window(&self) -> Duration {
        self.ping_timeout - self.open_after()
    }

    /// Returns the default of `lease` for systems in which only addresses are released. A server
    /// that is away for less than `ping_timeout` keeps them, and the addresses of a dead server
    /// answer again soon after it is declared down.
    #[must_use]
    pub fn lease(&self) -> Duration {
        (self.ping_timeout * 8 / 5).clamp(Duration::from_millis(*bounds::LEASE.start()), DEFAULT_LEASE_TTL)
    }

    /// Returns the time between two pings to a suspected server.
    #[must_use]
    pub fn case_ping_interval(&self) -> Duration {
        self.window() / self.case_pings
    }
}

/// A named set of timings. Each one tolerates a silence of a certain length: a server that is back
/// sooner keeps its items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Tolerates six seconds. For the sites of a federation, and servers far apart.
    Wan,
    /// Tolerates one second.
    Lan,
    /// Tolerates half a second. The default.
    Balanced,
    /// Tolerates 200 ms.
    Fast,
    /// Tolerates 32 ms. For up to nine servers on one LAN.
    Turbo,
}

impl Profile {
    /// The names for a config, the slowest first.
    pub const NAMES: [(&'static str, Self); 5] = [
        ("wan", Self::Wan),
        ("lan", Self::Lan),
        ("balanced", Self::Balanced),
        ("fast", Self::Fast),
        ("turbo", Self::Turbo),
    ];

    /// Returns the timings of this profile for a cluster of `servers` servers.
    #[must_use]
    pub fn timing(self, servers: usize) -> Timing {
        // Up to nine servers all ping each other: detection takes one round, and every voter knows
        // the loss of every path before it has to decide that a server is down.
        let pings_per_interval = if servers <= 9 { servers.saturating_sub(1).max(1) } else { 1 };
        let ms = Duration::from_millis;
        let timing = |(few, many), timeout, pings, settle, digest, mature| Timing {
            // Two servers that take turns need half of the pings.
            probe_interval: ms(if servers <= 9 { few } else { many }),
            pings_per_interval,
            ping_timeout: ms(timeout),
            case_pings: pings,
            settle: ms(settle),
            digest_interval: ms(digest),
            hook_timeout: ms(10_000),
            mature: ms(mature),
            start_delay: Duration::ZERO,
        };
        match self {
            Self::Wan => timing((1500, 3000), 6000, 10, 1000, 10_000, 10_000),
            Self::Lan => timing((600, 1300), 1000, 10, 500, 5000, 5000),
            Self::Balanced => timing((270, 500), 500, 10, 300, 3000, 3000),
            Self::Fast => timing((200, 200), 200, 10, 100, 2000, 1000),
            Self::Turbo => timing((15, 15), 32, 8, 10, 500, 500),
        }
    }
}
