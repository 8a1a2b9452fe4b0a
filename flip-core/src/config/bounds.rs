//! The limits of values in a config. The loader rejects values outside of them, and the generated
//! config reference prints them. A `usize` is a maximum, and a range has all valid values of the
//! key that its comment names.

use std::ops::RangeInclusive;

/// Largest config file, in bytes. It has room for [`ITEMS`] items with names of 16 bytes, and stays
/// below the 2 MiB of a file that servers accept from each other.
pub const FILE_BYTES: usize = 2_000_000;
/// Largest text of a whole catalog, in bytes.
pub const CATALOG_BYTES: usize = 64 << 20;
/// `version`. The limit is above 2^53, the largest number that every JSON reader reads exactly, so
/// that such a version can still be incremented.
pub const VERSION: RangeInclusive<u64> = 0..=1 << 62;
/// Servers of a cluster.
pub const SERVERS: usize = 4096;
/// Systems of a cluster.
pub const SYSTEMS: usize = 1000;
/// Items of one system.
pub const ITEMS: usize = 100_000;
/// Addresses of one item. They are added in one exchange with the kernel.
pub const ADDRESSES_PER_ITEM: usize = 64;
/// Addresses of all items.
pub const ADDRESSES: usize = 20_000;
/// Routes of one address, and also its rules.
pub const ROUTES: usize = 16;
/// `table`, `metric` and `priority` of routes and rules.
pub const ROUTE_NUMBER: RangeInclusive<u64> = 1..=u32::MAX as u64;
/// Arguments of a program.
pub const ARGS: usize = 64;
/// Entries of `first`.
pub const FIRST_ENTRIES: usize = 16;
/// Bytes of a command in `first`.
pub const COMMAND: usize = 4096;
/// Servers or items that one key of an item names.
pub const NAMES_PER_KEY: usize = 64;
/// Bytes of one item's text.
pub const ITEM_NAME_BYTES: usize = 255;
/// Characters of a server's id, a system's or a handler's name, and the cluster id.
pub const NAME_LENGTH: usize = 64;
/// Bytes of an interface's name (the kernel's IFNAMSIZ without the final zero).
pub const INTERFACE: usize = 15;
/// Bytes of a passphrase, in `key` or in the key file.
pub const PASSPHRASE: usize = 4096;
/// `port`.
pub const PORT: RangeInclusive<u64> = 1..=65_535;
/// `bootstrap_expect`, the number of servers that start a new cluster. All of them become voters.
pub(super) const BOOTSTRAP_EXPECT: RangeInclusive<u64> = 1..=31;
/// `priority`.
pub const PRIORITY: RangeInclusive<u64> = 0..=u32::MAX as u64;
/// `gossip_interval`, in milliseconds.
pub const GOSSIP_INTERVAL: RangeInclusive<u64> = 5..=60_000;
/// `ping_per_interval`.
pub const PING_PER_INTERVAL: RangeInclusive<u64> = 1..=SERVERS as u64;
/// `ping_timeout`, in milliseconds. With less, the pings to a suspected server would follow each
/// other faster than the resolution of timers.
pub const PING_TIMEOUT: RangeInclusive<u64> = 8..=600_000;
/// `settle`, in milliseconds; 0 for no wait.
pub const SETTLE: RangeInclusive<u64> = 0..=60_000;
/// `digest_interval`, in milliseconds.
pub const DIGEST_INTERVAL: RangeInclusive<u64> = 50..=600_000;
/// `hook_timeout`, in milliseconds.
pub const HOOK_TIMEOUT: RangeInclusive<u64> = 10..=3_600_000;
/// `stop_timeout`, in milliseconds.
pub const STOP_TIMEOUT: RangeInclusive<u64> = 1000..=600_000;
/// `observe_interval`, in milliseconds.
pub const OBSERVE_INTERVAL: RangeInclusive<u64> = 100..=86_400_000;
/// `fall` of hooks.
pub const FALL: RangeInclusive<u64> = 1..=1000;
/// `cool_down`, in milliseconds.
pub const COOL_DOWN: RangeInclusive<u64> = 0..=86_400_000;
/// `parallel`.
pub const PARALLEL: RangeInclusive<u64> = 1..=1000;
/// `probe` of an `ip` system, in milliseconds; 0 for no probe.
pub const PROBE: RangeInclusive<u64> = 0..=500;
/// `finish` of an `ip` system, in milliseconds; 0 for never.
pub const FINISH: RangeInclusive<u64> = 0..=86_400_000;
/// `mature` (a server's hold-down) and `start_delay`, in milliseconds; 0 for no wait.
pub const MATURE: RangeInclusive<u64> = 0..=600_000;
/// `announce.count`.
pub const ANNOUNCE_COUNT: RangeInclusive<u64> = 1..=50;
/// `announce.interval`, in milliseconds.
pub const ANNOUNCE_INTERVAL: RangeInclusive<u64> = 10..=60_000;
/// Number of times in `announce.again_after`.
pub const ANNOUNCE_AGAIN_ENTRIES: usize = 8;
/// `announce.again_after`, in milliseconds.
pub const ANNOUNCE_AFTER: RangeInclusive<u64> = 0..=3_600_000;
/// `announce.refresh`, in milliseconds; 0 is also valid and means never.
pub const ANNOUNCE_REFRESH: RangeInclusive<u64> = 1_000..=86_400_000;
/// `announce_rate`, in frames a second.
pub const ANNOUNCE_RATE: RangeInclusive<u64> = 10..=100_000;
/// `arp_cache`, in seconds; 0 means never.
pub const ARP_CACHE: RangeInclusive<u64> = 0..=86_400;
/// Entries of `notify` of an `ip` system, the list of hosts that get unicast announcements.
pub const NOTIFY: usize = 16;
/// Bits of the host part of a network in `notify`: at most 4,096 hosts.
pub const NOTIFY_BITS: u8 = 12;
/// `lease`, in milliseconds. The shortest one leaves room for a few renewals and a stall of some
/// tens of milliseconds. The longest is a minute, because nobody holds a dead server's items for
/// that time.
pub const LEASE: RangeInclusive<u64> = 300..=60_000;
/// The shortest lease, in milliseconds, for systems whose hooks release items. A `down` hook gets
/// only a quarter of the lease to finish.
pub const MIN_HOOK_LEASE_MS: u64 = 3_000;
/// `forget_after`, in milliseconds: at most 30 days.
pub(super) const FORGET_AFTER: RangeInclusive<u64> = 1_000..=2_592_000_000;
/// `failback`, in milliseconds: at most a day.
pub const FAILBACK: RangeInclusive<u64> = 1..=86_400_000;
/// `arp_witness`, in seconds: at most a day.
pub const ARP_WITNESS: RangeInclusive<u64> = 1..=86_400;
/// `on_daemon_death`, in seconds: longer than a restart of the daemon takes, at most a day.
pub const ON_DAEMON_DEATH: RangeInclusive<u64> = 10..=86_400;
/// Checks of one system or one item.
pub const CHECKS: usize = 16;
/// Checks of all systems and items.
pub const TOTAL_CHECKS: usize = 20_000;
/// `interval` of a check, in milliseconds.
pub const CHECK_INTERVAL: RangeInclusive<u64> = 50..=3_600_000;
/// `timeout` of a check, in milliseconds.
pub const CHECK_TIMEOUT: RangeInclusive<u64> = 10..=600_000;
/// A check's `start_period`, in milliseconds.
pub(crate) const CHECK_START_PERIOD: RangeInclusive<u64> = 1000..=3_600_000;
/// `rise` and `fall` of a check.
pub const CHECK_COUNT: RangeInclusive<u64> = 1..=1000;
/// Bytes of a text in a check, such as a query or a path.
pub const CHECK_TEXT: usize = 4096;
/// `lua_memory`, in MiB. An empty state takes half a MiB.
pub const LUA_MEMORY: RangeInclusive<u64> = 2..=4096;
/// `lua_steps`.
pub const LUA_STEPS: RangeInclusive<u64> = 10_000..=1_000_000_000_000;
/// Plugins of a node.
pub const PLUGINS: usize = 32;
/// `prefix` of a pool.
pub const POOL_PREFIX: RangeInclusive<u64> = 1..=128;
