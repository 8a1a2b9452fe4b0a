//! The timeouts and intervals of failure detection ([`Timing`]), and their presets ([`Profile`]).
//!
//! ```text
//! first unanswered ping      suspected                                  ballot
//! |---- ping_timeout / 4 ----|---- suspicion window: `case_pings` pings ----|
//! |------------------------------ ping_timeout -----------------------------|
//! ```
//!
//! A server that leaves pings unanswered for a quarter of `ping_timeout` is suspected, and a case
//! is opened. During the rest of that time, the suspicion window, the server is pinged repeatedly.
//! If it stays silent, each voter casts a ballot.
//!
//! In `settings!`, the quoted value of a row is an example for the reference, and not the default,
//! which comes from the profile. `rows.rs` explains the rest of the syntax.

use std::time::Duration;

use super::duration::DurationForm;
use super::forms::WholeNumber;
use super::rows::settings;
use super::{DEFAULT_LEASE_TTL, bounds};

settings! {
    /// All timings of a node. A `profile` sets all of them, and single keys override it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Timing {
        /// A server that is silent for less than this keeps its items.
        // `ping_timeout` is the time from the first unanswered ping until a voter casts a ballot,
        // if no datagram is lost.
        ping_timeout: Duration = "ping_timeout",
            DurationForm::millis(bounds::PING_TIMEOUT).warn_below(20), r#""1s""#;
        /// How often a server pings others.
        probe_interval: Duration = "gossip_interval",
            DurationForm::millis(bounds::GOSSIP_INTERVAL).warn_below(11), r#""500ms""#;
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
        settle: Duration = "settle", DurationForm::millis(bounds::SETTLE).warn_below(10), r#""300ms""#;
        /// How long a server that was declared down must be back before it gets items. Each repeat
        /// within {FLAP_MEMORY} minutes doubles the wait, up to {MATURE_MAX} ms.
        mature: Duration = "mature", DurationForm::millis(bounds::MATURE).warn_below(100), r#""30s""#;
        /// How long a server must be up after each start of its daemon before it gets items, unless
        /// no other server may have them. `flip status` counts it down.
        start_delay: Duration = "start_delay",
            DurationForm::millis(bounds::MATURE).warn_below(1000), r#""30s""#;
        /// How long one hook may take. `timeout` of a system overrides it.
        hook_timeout: Duration = "hook_timeout",
            DurationForm::millis(bounds::HOOK_TIMEOUT).warn_below(1000), r#""20s""#;
        /// How often a server compares its view of the cluster with that of another one, chosen at
        /// random.
        digest_interval: Duration = "digest_interval",
            DurationForm::millis(bounds::DIGEST_INTERVAL).warn_below(100), r#""5s""#;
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
        // lease = 1.6 * ping_timeout, but at least 300 ms and at most 4 s.
        (self.ping_timeout * 8 / 5).clamp(Duration::from_millis(*bounds::LEASE.start()), DEFAULT_LEASE_TTL)
    }

    /// Returns the default lease for the items of programs. It leaves time for a round of renewals
    /// after a silence of `ping_timeout`.
    pub(crate) fn lease_of_programs(&self) -> Duration {
        (self.ping_timeout * 4).clamp(Duration::from_secs(1), DEFAULT_LEASE_TTL)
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
        let is_small = servers <= 9;
        let preset = self.preset();
        let probe_interval_ms =
            if is_small { preset.small_probe_interval_ms } else { preset.large_probe_interval_ms };

        Timing {
            probe_interval: Duration::from_millis(probe_interval_ms),
            pings_per_interval: if is_small { servers.saturating_sub(1).max(1) } else { 1 },
            ping_timeout: Duration::from_millis(preset.ping_timeout_ms),
            case_pings: preset.case_pings,
            settle: Duration::from_millis(preset.settle_ms),
            digest_interval: Duration::from_millis(preset.digest_interval_ms),
            hook_timeout: Duration::from_secs(10),
            mature: Duration::from_millis(preset.mature_ms),
            start_delay: Duration::ZERO,
        }
    }

    const fn preset(self) -> Preset {
        match self {
            Self::Wan => Preset {
                small_probe_interval_ms: 1500,
                large_probe_interval_ms: 3000,
                ping_timeout_ms: 6000,
                case_pings: 10,
                settle_ms: 1000,
                digest_interval_ms: 10_000,
                mature_ms: 10_000,
            },
            Self::Lan => Preset {
                small_probe_interval_ms: 600,
                large_probe_interval_ms: 1300,
                ping_timeout_ms: 1000,
                case_pings: 10,
                settle_ms: 500,
                digest_interval_ms: 5000,
                mature_ms: 5000,
            },
            Self::Balanced => Preset {
                small_probe_interval_ms: 270,
                large_probe_interval_ms: 500,
                ping_timeout_ms: 500,
                case_pings: 10,
                settle_ms: 300,
                digest_interval_ms: 3000,
                mature_ms: 3000,
            },
            Self::Fast => Preset {
                small_probe_interval_ms: 200,
                large_probe_interval_ms: 200,
                ping_timeout_ms: 200,
                case_pings: 10,
                settle_ms: 100,
                digest_interval_ms: 2000,
                mature_ms: 1000,
            },
            Self::Turbo => Preset {
                small_probe_interval_ms: 15,
                large_probe_interval_ms: 15,
                ping_timeout_ms: 32,
                case_pings: 8,
                settle_ms: 10,
                digest_interval_ms: 500,
                mature_ms: 500,
            },
        }
    }
}

/// The numbers in which profiles differ. Each sets the field of [`Timing`] with that name.
struct Preset {
    /// The probe interval for up to nine servers. It can be shorter, because two servers that take
    /// turns need half of the pings.
    // In such a cluster, the two servers of each pair take turns to ping each other.
    small_probe_interval_ms: u64,
    /// The probe interval for more servers.
    large_probe_interval_ms: u64,
    ping_timeout_ms: u64,
    case_pings: u32,
    settle_ms: u64,
    digest_interval_ms: u64,
    mature_ms: u64,
}
