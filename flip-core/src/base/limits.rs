//! All limits and fixed times of the core, by subject. A limit that is reached causes an event or a
//! counted refusal, never silence.

use std::time::Duration;

// Datagrams, sessions and keys. A receiver accepts a session after a challenge and its response.
// The *ring* has the keys that the cluster accepts.

/// Largest datagram that is sent or accepted, in bytes. It fits every path with an MTU of 1280 or
/// more.
pub const MAX_DATAGRAM_LEN: usize = 1200;
/// Largest frame over TCP, in bytes. The facts of 100,000 items fit into it.
pub const MAX_FRAME_LEN: usize = 4 << 20;
/// Smallest datagram that is accepted, in bytes. A challenge has this length, so responses to
/// unknown sessions cannot amplify traffic.
pub const MIN_DATAGRAM_LEN: usize = 68;
/// Number of sessions of one sender whose replay windows are kept: that of the running daemon and
/// the previous one.
pub const MAX_SESSIONS_PER_PEER: usize = 2;
/// Time for which a challenge can be answered. It is also the longest possible delay of an answer
/// on the network.
pub const CHALLENGE_TTL: Duration = Duration::from_secs(10);
/// Minimum interval between two challenges to an unverified session, per sender.
pub const MIN_CHALLENGE_INTERVAL: Duration = Duration::from_millis(10);
/// Largest age of a datagram that is sent again after its receiver has accepted this session.
pub const HANDSHAKE_RESEND_WINDOW: Duration = Duration::from_millis(500);
/// Rate limit for decryption, in datagrams per second and source.
pub const DECRYPT_RATE: u32 = 2_000;
/// Burst size of that rate limit.
pub const DECRYPT_BURST: u32 = 4_000;
/// Minimum interval between two events about refusals for the same reason.
pub const MIN_REFUSAL_EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of keys in the ring.
pub const MAX_RING_KEYS: usize = 3;
/// Longest time that members have to confirm a change of the keys.
pub const KEY_CHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval between two messages about that change to the same member.
pub const KEY_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which a removed key still decrypts messages from servers that do not know of its
/// removal yet.
pub const KEY_GRACE_PERIOD: Duration = Duration::from_secs(10);

// Long messages, which go over TCP (a *stream*) or in fragments, and the network paths between
// servers.

/// Largest fragment of a message that exceeds one datagram, in bytes.
pub const MAX_FRAGMENT_LEN: usize = 1_000;
/// Fragment size if larger datagrams seem to get lost.
pub const SMALL_FRAGMENT_LEN: usize = 400;
/// Number of fragments of one message that are sent at once.
pub const FRAGMENTS_PER_BURST: usize = 16;
/// Minimum interval between two requests for that many fragments. It limits one message to a
/// thousand datagrams per second.
pub const MIN_FRAGMENT_REQUEST_INTERVAL: Duration = Duration::from_millis(16);
/// Initial timeout after which a fragment counts as lost.
pub const INITIAL_FRAGMENT_TIMEOUT: Duration = Duration::from_millis(50);
/// Number of times that a fragment is requested, or a first fragment is sent, without an answer.
pub const MAX_FRAGMENT_ATTEMPTS: u32 = 6;
/// Number of fragmented messages from one server that are reassembled at once.
pub const MAX_REASSEMBLIES_PER_PEER: usize = 4;
/// Time that one TCP exchange may take, on either side.
pub const STREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a TCP exchange without an answer is also tried in datagrams. Each item makes it
/// longer.
pub const STREAM_FALLBACK_DELAY: Duration = Duration::from_millis(250);
/// Additional time for each item.
pub const PER_ITEM_STREAM_FALLBACK_DELAY: Duration = Duration::from_micros(20);
/// Delay before a failed network path is retried: the first time, and later.
pub const PATH_RETRY_BACKOFF: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(10)];
/// Number of silent servers to which TCP is tried in one turn.
pub const MAX_PATH_PROBES_PER_TURN: usize = 8;
/// Number of host names that are resolved at the same time.
pub const MAX_CONCURRENT_LOOKUPS: usize = 8;
/// Maximum interval between two lookups of the host name of a server that does not answer.
pub const MAX_LOOKUP_BACKOFF: Duration = Duration::from_secs(60);

// Failure detection.

/// Minimum interval between two pings to the witness while no other server is in contact.
pub const MIN_WITNESS_PING_INTERVAL: Duration = Duration::from_millis(100);
/// Time after its last message for which a server counts as running if another daemon claims its
/// id.
pub const DUPLICATE_ID_WINDOW: Duration = Duration::from_secs(10);
/// Largest number of pings in the window of one case, however many are lost.
pub const MAX_CASE_PINGS: u32 = 96;
/// Interval between retransmissions of a broadcast.
pub const BROADCAST_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(50);
/// Number of verdicts on one server that are remembered to damp its flapping.
pub const FLAP_HISTORY_LEN: usize = 8;
/// Time for which a verdict counts for flap damping.
pub const FLAP_WINDOW: Duration = Duration::from_secs(600);
/// Longest hold-down, during which a flapping server gets no items.
pub const MAX_HOLD_DOWN_PERIOD: Duration = Duration::from_secs(300);
/// Time after a stall for which silence and failures of the network may be this node's own fault.
/// By then, TCP exchanges from before the stall have timed out, and failed paths were retried.
pub const STALL_RECOVERY_PERIOD: Duration = Duration::from_secs(15);
/// Number of times that a verdict or a leave message is sent to a member that does not acknowledge
/// it.
pub const MAX_RETRANSMITS: u32 = 12;
/// Number of members to which each member passes on a rumour that is new to it.
pub const RUMOUR_FANOUT: usize = 8;
/// Maximum interval between two greetings to a server that does not answer.
pub const MAX_GREETING_BACKOFF: Duration = Duration::from_secs(2);
/// Maximum backoff before a node that stalls repeatedly probes the voters again.
pub const MAX_STALL_PROBE_BACKOFF: Duration = Duration::from_secs(2);
/// Ping loss rate from which operators are warned.
pub const HIGH_LOSS_THRESHOLD: f64 = 0.1;
/// Time for which a gracefully stopped server counts as planned maintenance.
pub const PLANNED_STOP_PERIOD: Duration = Duration::from_secs(15 * 60);

// Voters, leases and joining.

/// Number of voters in a cluster of more than [`MAX_ALL_VOTING_SERVERS`] servers: those with the
/// lowest rendezvous hashes.
pub const LARGE_CLUSTER_VOTERS: usize = 31;
/// Largest cluster in which all servers vote.
pub const MAX_ALL_VOTING_SERVERS: usize = 63;
/// Items in one claim, grant or release.
pub const CLAIMS_PER_DATAGRAM: usize = 64;
/// Number of addresses that get a new lifetime in one call of the driver. It takes some
/// milliseconds.
pub const REFRESH_BATCH_SIZE: usize = 64;
/// Longest lease that a voter grants.
pub const MAX_LEASE_TTL: Duration = Duration::from_secs(60);
/// Validity of a voter's response on whether this server is in the cluster.
pub const MEMBERSHIP_RESPONSE_TTL: Duration = Duration::from_secs(10);
/// Number of previous voter sets that are remembered, because their verdicts still count.
pub const VOTER_SET_HISTORY_LEN: usize = 16;
/// Servers that join are promoted to voters until there are this many: three tolerate one failure.
pub const AUTO_VOTER_TARGET: usize = 3;
/// A cluster of the library has this many voters if it has enough members: five tolerate two
/// failures.
pub(crate) const MAX_AUTO_VOTERS: usize = 5;
/// How long an edit may wait that a node makes by itself, or for a server that joins.
pub const INTERNAL_EDIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of a join request, in bytes: the server's catalog entry and some headroom.
pub const MAX_JOIN_REQUEST_LEN: usize = 2 * MAX_CATALOG_ENTRY_LEN;
/// Number of servers that one member admits at once.
pub const MAX_CONCURRENT_JOINS: usize = 64;
/// Λ: the maximum delay with which the kernel removes an expired address (assumption A2, measured).
pub const MAX_KERNEL_EXPIRY_DELAY: Duration = Duration::from_millis(1250);
/// Interval between two beacons of a member to a seed that is not up.
pub(crate) const SEED_BEACON_INTERVAL: Duration = Duration::from_millis(250);

// Gossip.

/// Items in one datagram with facts. A longer list is sent by TCP.
pub const FACTS_PER_DATAGRAM: usize = 64;
/// Flags in one datagram.
pub const FLAGS_PER_DATAGRAM: usize = 32;
/// Facts that the scripts of one node may publish.
pub const MAX_SCRIPT_FACTS: usize = 32;
/// Reasons for which one node may be inactive.
pub const MAX_INACTIVE_REASONS: usize = 16;
/// Length of the name of a fact or a reason, in bytes.
pub const MAX_SCRIPT_FACT_NAME_LEN: usize = 48;
/// Total length of a node's script facts and reasons, in bytes. They fit into one datagram.
pub const MAX_SCRIPT_FACTS_LEN: usize = 900;
/// Length of a user message between systems of two nodes ([`crate::Input::SendMessage`]),
/// in bytes. It fits into one datagram.
pub const MAX_USER_MESSAGE_LEN: usize = 1_000;
/// Rate limit for user messages, per second and sender.
pub const USER_MESSAGE_RATE: u32 = 200;
/// Burst size of that rate limit.
pub const USER_MESSAGE_BURST: u32 = 1_000;
/// Number of servers in one list of script fact versions.
pub const MAX_SCRIPT_FACT_VERSIONS: usize = 64;
/// Time for which the list of items from a live server may be outdated, unless
/// `digest_interval` is longer. After that, nothing is taken that it may hold.
pub const STALE_FACTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Items that one member may report.
pub const MAX_FACTS_PER_MEMBER: usize = 100_000;
/// Minimum interval between two messages with facts that do not fit into a datagram.
pub const MIN_LONG_FACTS_INTERVAL: Duration = Duration::from_millis(50);
/// The interval between two such messages is at least this times the number of items.
pub const PER_ITEM_FACTS_INTERVAL: Duration = Duration::from_micros(5);
/// In a large cluster, the interval between two publications of facts is at least this times the
/// number of servers.
pub(crate) const PER_SERVER_FACTS_INTERVAL: Duration = Duration::from_micros(250);
/// Replaces `PER_SERVER_FACTS_INTERVAL` after this node's event loop has stalled.
pub(crate) const PER_SERVER_OVERLOAD_FACTS_INTERVAL: Duration = Duration::from_millis(20);
/// Upper bound for the interval that follows from the number of servers.
pub(crate) const MAX_FACTS_INTERVAL: Duration = Duration::from_secs(3);

// Health checks.

/// Number of health checks that run at once.
pub const MAX_CONCURRENT_CHECKS: usize = 64;
/// Time between the first runs of two checks, so that they do not all begin at once.
pub const CHECK_STAGGER_INTERVAL: Duration = Duration::from_millis(5);
/// Extra time after its timeout before a check without a result is abandoned.
pub const CHECK_TIMEOUT_MARGIN: Duration = Duration::from_millis(200);
/// Time for which a recovered check must keep succeeding before it counts as healthy, if another
/// server has just taken its item and is to keep it. The wait keeps the item from moving back
/// before the config records that it stays.
pub const CHECK_HOLD_DOWN_PERIOD: Duration = Duration::from_secs(5);
/// Maximum interval between two runs of a role check that gets no response, while another server
/// has that role.
pub const MAX_ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time after the start of a daemon for which other servers wait for its checks before they take
/// items that belong there.
pub const CHECK_WARM_UP_PERIOD: Duration = Duration::from_secs(1);

// Items and their hooks.

/// Quiet time after which an item's drift count (changes by other programs) is reset.
pub const DRIFT_WINDOW: Duration = Duration::from_secs(60);
/// Number of items that are processed in one turn, which takes about a millisecond. Meanwhile the
/// loop does not read from the network.
pub const MAX_ITEMS_PER_TURN: usize = 512;
/// Number of items of one system that are announced again at once. Ten thousand would block the
/// event loop for so long that other servers declare this one down.
pub const REANNOUNCE_BATCH_SIZE: usize = 256;
/// Longest time that a leaving node waits for other servers to take its items.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Failures of a hook in a row after which an item is `Failing` on this node.
pub const HOOK_FALL: u32 = 3;
/// Number of hooks of one system that run at once, unless the config says otherwise (`parallel`).
pub const DEFAULT_PARALLEL_HOOKS: usize = 16;
/// Time for which a holder keeps an item after its successor confirmed that it has it, for packets
/// that are still in flight.
pub const HANDOVER_LINGER_PERIOD: Duration = Duration::from_millis(100);
/// The pause per item between two passes over all of them. It is many times what a pass takes, so
/// that passes cannot saturate a node.
pub(crate) const PER_ITEM_SWEEP_INTERVAL: Duration = Duration::from_micros(5);
/// Initial backoff before a failed hook is retried. It doubles up to [`MAX_HOOK_BACKOFF`].
pub const INITIAL_HOOK_BACKOFF: Duration = Duration::from_millis(250);
/// Initial backoff before a server retries a failed item that no other server may hold. It doubles
/// up to `cool_down`.
pub const SOLE_CANDIDATE_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum backoff before a failed hook is retried.
pub const MAX_HOOK_BACKOFF: Duration = Duration::from_secs(60);
/// Time for which an item stays `Failing` before this node may get it again.
pub const FAILING_COOL_DOWN_PERIOD: Duration = Duration::from_secs(30);

// Changes of the config. An *adoption* is the switch of a node to a new config.

/// Time, or a multiple of it, for which servers with different configs wait before they settle
/// which of them keeps an item.
pub const CONFIG_SKEW_DELAY: Duration = Duration::from_secs(1);
/// A system with more items gets another hash, and its first homes in one round. All servers must
/// agree on both.
pub const MAX_SMALL_CONFIG_ITEMS: usize = 64;
/// Delay per item before leftovers of an earlier config are dropped. The search visits all items.
pub const PER_ITEM_CLEANUP_DELAY: Duration = Duration::from_micros(20);
/// Delay per item between two config changes, which limits the load with many items.
pub const PER_ITEM_ADOPTION_DELAY: Duration = Duration::from_micros(20);
/// Delay per server between two config changes in a large cluster. Without it, the work for servers
/// that join at once grows with the cube of their number.
pub(crate) const PER_SERVER_ADOPTION_DELAY: Duration = Duration::from_millis(2);
/// Length of one entry of the catalog, in bytes.
pub const MAX_CATALOG_ENTRY_LEN: usize = 64 << 10;
/// Length of the names in the key of an entry, in bytes.
pub const MAX_CATALOG_NAME_LEN: usize = 512;
/// Length of the catalog's file layer, in bytes: the text of a config file, with some headroom.
pub const MAX_CATALOG_FILE_LEN: usize = 2 << 20;
/// Number of other servers whose config files are kept, to tell how they differ from this one.
pub const MAX_PEER_CONFIG_FILES: usize = 16;
/// Length of the entries in one frame while catalogs are compared, in bytes.
pub const MAX_CATALOG_PAGE_LEN: usize = 1 << 20;
/// Length of the entries and the file in one answer about a catalog, in bytes. The answer fits into
/// a [`MAX_FRAME_LEN`].
pub const MAX_CATALOG_RESPONSE_LEN: usize = 3 << 20;
/// Length of the entries in one datagram, in bytes.
pub const MAX_CATALOG_DATAGRAM_LEN: usize = 900;
/// Number of edits in one command.
pub const MAX_EDITS_PER_COMMAND: usize = 20_000;
/// Number of edits that wait for a disk or for other servers.
pub const MAX_PENDING_EDITS: usize = 10_000;

// Explanations for the operator. A *plan* predicts the moves after hypothetical events.

/// Time for which a hint is shown after its cause is gone.
pub const HINT_TTL: Duration = Duration::from_secs(60);
/// Number of moves that a node remembers, to explain them later.
pub const MOVE_HISTORY_LEN: usize = 8192;
/// Number of these that it shows for one item.
pub const MAX_MOVES_SHOWN: usize = 16;
/// Number of refused leases that a node remembers, to explain them later.
pub const LEASE_REFUSAL_HISTORY_LEN: usize = 4096;
/// Largest number of events in one plan.
pub(crate) const MAX_PLAN_EVENTS: usize = 256;
/// Largest cost of a plan with several events, in visits of an item. The node does nothing else
/// meanwhile.
pub(crate) const MAX_PLAN_COST: usize = 1_000_000;

/// How long a program that embeds flip may take to declare a further system.
pub(crate) const DECLARATION_PERIOD: Duration = Duration::from_secs(10);
