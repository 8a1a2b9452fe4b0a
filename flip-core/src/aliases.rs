//! The paths of earlier releases, for items that have moved or were renamed. Each module here is
//! re-exported by the module that it is named after.

/// Each row is `name = path { New as Old }`: a module `name` with the old names of items in `path`.
macro_rules! renamed_items {
    ($($(#[$cfg:meta])* $name:ident = $($path:ident)::+ { $($names:tt)* })*) => {$(
        $(#[$cfg])*
        pub(crate) mod $name {
            #[doc(hidden)]
            pub use crate::$($path)::+::{$($names)*};
        }
    )*};
}

/// The same rows, for a public module `name` that also has all present items of `path`.
macro_rules! moved_modules {
    ($($(#[$cfg:meta])* $name:ident = $($path:ident)::+ { $($names:tt)* })*) => {$(
        $(#[$cfg])*
        #[doc(hidden)]
        pub mod $name {
            pub use crate::$($path)::+::{*, $($names)*};
        }
    )*};
}

renamed_items! {
    catalog = catalog {
        CatalogDigest as Brief, CatalogEntry as Entry, CatalogKey as Key, CatalogRecord as Record,
        CatalogTransaction as Changes, ComposedConfig as Composed, ConflictingEntry as OtherEntry,
        EntryOrigin as Origin, FEATURE_VERSION as LEVEL, FileLayer as File, InvalidCatalog as Invalid,
        LamportStamp as Stamp, ListedFileConflict as ListedOther, ListedValue as Listed,
        LocalSettings as Local, ResolvedScript as Known, StartupState as Begun,
        is_removed_from_cluster as is_outside, load_at_start as begin,
    }
    catalog_disk = catalog::disk { encode_file as whole, file_with_raw_frame as holding }
    catalog_homes = catalog::homes { SystemChange as Change, preserve_homes as keep }
    config = config {
        AdminConfig as Admin, AnnounceSchedule as Announce, ClusterFreeze as Frozen,
        ConfigOverrides as Overrides, ConfigProblem as Problem, ConfigSource as Source,
        DEFAULT_LEASE_TTL as LEASE, DEFAULT_LUA_MEMORY_MIB as LUA_MEMORY, DEFAULT_LUA_STEPS as LUA_STEPS,
        DEFAULT_ORPHAN_TTL as ORPHAN, DEFAULT_PORT as PORT, DEFAULT_PROBE_MS as PROBE, EtcdPool as Pool,
        FederationConfig as Federation, HookPrograms as Programs, HookSettings as Hooks,
        IpItemAddress as IpPart, Ipv4Scope as Scope, IsolationPolicy as Isolated, JoinConfig as Joining,
        LoadedConfig as Loaded, MAX_PROBE_MS as PROBE_MOST, NamedScript as Script, NotifySettings as Notify,
        PlacementConstraints as Placing, PrivilegeMode as Keep, PrivilegeSettings as Privileges,
        ReleaseMechanism as Release, ResolvedHosts as HostAnswers, ScriptFileStatus as ScriptFound,
        SeedAddress as Peer, StartStopCommands as StartStop, TimingTradeoff as Trade,
        describe_mac_conflict as mac_in_use, fallback_server_id as first_of_others,
        find_local_server as server_here, is_join_config as is_joining, is_routable as is_reached,
        load_join_config as load_joining,
    }
    config_bounds = config::bounds {
        ADDRESSES_PER_ITEM as PARTS, ANNOUNCE_AGAIN_ENTRIES as ANNOUNCE_AGAIN, CATALOG_BYTES as DOCUMENT,
        FILE_BYTES as FILE, FIRST_ENTRIES as FIRST, ITEM_NAME_BYTES as ITEM,
        MIN_HOOK_LEASE_MS as LEASE_OF_HOOKS, NAME_LENGTH as NAME, NAMES_PER_KEY as NAMES,
        ON_DAEMON_DEATH as ORPHAN, TOTAL_CHECKS as CHECKS_IN_ALL,
    }
    config_checks = config::checks {
        CheckEndpoint as Endpoint, CheckTls as Tls, DEFAULT_CHECK_INTERVAL as INTERVAL,
        DEFAULT_CHECK_TIMEOUT as TIMEOUT, DEFAULT_FALL as FALL, DEFAULT_RISE as RISE, DatabaseLogin as Login,
        DatabaseTlsMode as Encryption, HttpCheck as Http, PostgresRole as Role,
    }
    config_pool = config::pool { DEFAULT_POOL_SERVICE as SERVICE, EtcdPool as Pool }
    config_privileges = config::privileges {
        PrivilegeMode as Keep, PrivilegePlan as Plan, PrivilegeSettings as Privileges,
    }
    config_reference = config::reference { ConfigSection as Place, sections as places }
    io = io { AddressResponder as Answered, DrainingConnections as OlderConnections }
    node = node { Gauges as Census }
    placement = placement { overloaded_server as crowded, place_sticky as place_steadily }
    placement_plan = placement::plan {
        ClusterSnapshot as Present, ItemCondition as Known, PlannedMove as Move, ServerCondition as Standing,
        ServerLoad as Load, TakeoverBlocker as NoTakeover, UnprotectedItem as ExposedItem,
        unprotected_items as exposed,
    }
    report_hint = report::hint { StepPrecondition as StepPremise, join_names as listed }
    report_record = report::record { EventLevel as Level, MoveCauses as Causes }
    report_status = report::status {
        AnnouncementStatus as AnnouncedStatus, DrainingStatus as OlderStatus, ExposureCause as ExposedBy,
        ExposureStatus as ExposedStatus, FederationStatus as Sites, PROBLEMS_FACT as TROUBLES,
    }
    report_why = report::why {
        CandidateServer as Candidate, CaseExplanation as CaseWhy, HomeExplanation as Home,
        ItemExplanation as Why, ItemMoveSummary as ItemMoved, LeaseExplanation as LeaseWhy, MoveKind as What,
        MoveSummary as Moved, PlacementObstacle as Obstacle, PlacementReason as Because,
        StayExplanation as Stay, WaitReason as Wait,
    }
    #[cfg(any(test, feature = "sim"))]
    sim = sim {
        CatalogDiskPlan as Disks, DetectionBench as Detection, DiskAfterCrash as Disk, FaultLinks as Links,
        HealthCheckPlan as Checks, MAX_LINK_FAULT_SERVERS as LARGEST, ScheduledFault as Timed,
        ServerFailure as End, SimEdit as Ask, SimIsolationPolicy as Policy, SimOutcome as Outcome,
        StallPoint as Point, SteadyCluster as AtRest, ConfigChange as Change, ItemTally as Tally,
        SimCase as Case, SimPlan as Plan, SimWorld as World,
    }
    wire_filter = wire::filter { HeaderFilter as Filter }
    wire_join = wire::join {
        JOIN_MAGIC as JOIN, JoinDirection as Way, JoinRequest as Wish, JoinRequestFrame as Question,
        JoinResponse as Said, JoinResponseFrame as Answer,
    }
    wire_message = wire::message {
        CatalogExchange as Exchange, DuplicateNotice as Duplicate, EntriesAck as Kept, EntriesPush as Entries,
        FactsMessage as Facts, FeatureVersion as Level, Flag as Mark, FullState as State, HELLO_LEN as HELLO,
        ItemFact as Held, KeyIds as Keys, LeaseRelease as Release, MemberId as About, MemberSnapshot as Known,
        ProposalRequest as Propose, ProposalResponse as Accepted, RenewRequest as Renew,
        RenewResponse as Renewed, ScriptFactVersion as Heard, ScriptFacts as Told, StateDigest as Digest,
        UserMessage as Aside, is_path_report as is_ways,
    }
    wire_replay = wire::replay { ReplayWindow as Window }
    wire_ring = wire::ring { KeyRing as Ring, RingStamp as Stamp }
}

pub(crate) mod root {
    #[doc(hidden)]
    pub use crate::{AddressResponder as Answered, DrainingConnections as OlderConnections};

    moved_modules! {
        ballot = rules::ballot { BallotBox as Ballots }
        codec = base::codec { CorruptFile as Damaged, SwimCodec as Codec, VerdictGate as Gate }
        eligible = placement::eligible { ItemEligibility as Look, waive_hold_down as forgive }
        facts = rules::facts { FactStore as Facts, ItemStateChanges as Changes, MemberFacts as Stated }
        federation = rules::federation {
            ADDITION_TIMEOUT_MS as ADDITION_MS, AdditionAction as Action, SiteAddition as Addition,
            SiteMembership as Site, SiteTransition as Step,
        }
        host = rules::host {
            DadState as Duplicate, HostFinding as Finding, HostNetwork as Host,
            MACVLAN_NAME_PREFIX as OWN_LINKS, NicAddress as Address, ReadOnlySysctls as FixedSettings,
            check_firewall as shut_out, nat_hint as translated,
        }
        join = rules::join {
            InvalidResponse as NoAnswer, JoinStep as Next, ProgramQuery as Asking, ProgramQueryStep as Heard,
        }
        lan = rules::lan { LanActions as LanWork, LanProbe as LanQuestion, LanProblems as LanTroubles }
        lease = rules::lease {
            ClaimDecision as Decision, ClaimEpoch as Epoch, ClaimResponse as Answer,
            ClockDriftMonitor as Clocks, Deadline as Term, ItemIndex as Row, KillSchedule as Fuse,
            LeaseHolder as Holder, LeaseStatus as Tenure, LeaseVoter as Voter, LongestPromise as Longest,
            MAX_KERNEL_EXPIRY_DELAY as KERNEL_LATENESS, MIN_UNFENCED_LEASE_TTL as SHORTEST_UNFENCED,
            UNFENCED_LEASE_TTL as UNFENCED, adjust_for_delay as later, max_requested_lease as longest_wish,
            promise_duration as promise, quarantine_duration as quarantine,
        }
        limits = base::limits {
            AUTO_VOTER_TARGET as ENOUGH_VOTERS, BROADCAST_RETRANSMIT_INTERVAL as REPEAT_PAUSE,
            CHALLENGE_TTL as CHALLENGE_LIFE, CHECK_HOLD_DOWN_PERIOD as CHECK_MATURE,
            CHECK_STAGGER_INTERVAL as CHECK_SPREAD, CHECK_TIMEOUT_MARGIN as CHECK_GRACE,
            CHECK_WARM_UP_PERIOD as CHECK_YOUTH, CONFIG_SKEW_DELAY as APART_PAUSE, DECRYPT_BURST as BURST,
            DECRYPT_RATE as RATE, DEFAULT_PARALLEL_HOOKS as HOOKS_AT_ONCE, DRIFT_WINDOW as DRIFT_MEMORY,
            DUPLICATE_ID_WINDOW as DUPLICATE_MEMORY, FAILING_COOL_DOWN_PERIOD as FAILING_FOR,
            FLAGS_PER_DATAGRAM as MARKS_PER_DATAGRAM, FLAP_HISTORY_LEN as FLAPS, FLAP_WINDOW as FLAP_MEMORY,
            FRAGMENTS_PER_BURST as PIECES, HANDOVER_LINGER_PERIOD as LINGER, HANDOVER_TIMEOUT as HANDOVER,
            HANDSHAKE_RESEND_WINDOW as REPEAT_WITHIN, HIGH_LOSS_THRESHOLD as MUCH_LOSS, HINT_TTL as HINT_LIFE,
            INITIAL_FRAGMENT_TIMEOUT as PIECE_PATIENCE, INITIAL_HOOK_BACKOFF as HOOK_RETRY,
            KEY_CHANGE_TIMEOUT as KEY_WAIT, KEY_GRACE_PERIOD as KEY_GRACE,
            KEY_RETRANSMIT_INTERVAL as KEY_REPEAT, LARGE_CLUSTER_VOTERS as VOTERS,
            LEASE_REFUSAL_HISTORY_LEN as REFUSALS_KEPT, MAX_ALL_VOTING_SERVERS as ALL_VOTE,
            MAX_CASE_PINGS as CASE_PINGS, MAX_CATALOG_DATAGRAM_LEN as CATALOG_DATAGRAM,
            MAX_CATALOG_ENTRY_LEN as CATALOG_ENTRY, MAX_CATALOG_FILE_LEN as CATALOG_FILE,
            MAX_CATALOG_NAME_LEN as CATALOG_NAME, MAX_CATALOG_PAGE_LEN as CATALOG_PAGE,
            MAX_CATALOG_RESPONSE_LEN as CATALOG_ANSWER, MAX_CONCURRENT_CHECKS as CHECKS_AT_ONCE,
            MAX_CONCURRENT_JOINS as JOINS, MAX_CONCURRENT_LOOKUPS as LOOKUPS, MAX_DATAGRAM_LEN as DATAGRAM,
            MAX_EDITS_PER_COMMAND as EDITS, MAX_FACTS_PER_MEMBER as FACTS,
            MAX_FRAGMENT_ATTEMPTS as PIECE_TRIES, MAX_FRAGMENT_LEN as PIECE, MAX_FRAME_LEN as FRAME,
            MAX_GREETING_BACKOFF as GREETING_PAUSE, MAX_HOLD_DOWN_PERIOD as MATURE_MAX,
            MAX_HOOK_BACKOFF as HOOK_RETRY_MAX, MAX_INACTIVE_REASONS as TOLD_REASONS,
            MAX_ITEMS_PER_TURN as LOOKED_AT_ONCE, MAX_JOIN_REQUEST_LEN as JOIN_QUESTION,
            MAX_KERNEL_EXPIRY_DELAY as KERNEL_LATENESS, MAX_LEASE_TTL as LEASE_MAX,
            MAX_LOOKUP_BACKOFF as LOOKUP_PAUSE, MAX_MOVES_SHOWN as MOVES_SHOWN,
            MAX_PATH_PROBES_PER_TURN as PATHS_AT_ONCE, MAX_PEER_CONFIG_FILES as OTHER_FILES,
            MAX_PENDING_EDITS as EDITS_WAITING, MAX_REASSEMBLIES_PER_PEER as PIECED_AT_ONCE,
            MAX_RETRANSMITS as REPEATS, MAX_RING_KEYS as KEYS, MAX_ROLE_CHECK_INTERVAL as ROLE_AGAIN,
            MAX_SCRIPT_FACT_NAME_LEN as TOLD_NAME, MAX_SCRIPT_FACT_VERSIONS as HEARD,
            MAX_SCRIPT_FACTS as TOLD_FACTS, MAX_SCRIPT_FACTS_LEN as TOLD_BYTES,
            MAX_SESSIONS_PER_PEER as SESSIONS, MAX_SMALL_CONFIG_ITEMS as ITEMS_AT_ONCE,
            MAX_STALL_PROBE_BACKOFF as ASKING_PAUSE, MAX_USER_MESSAGE_LEN as ASIDE,
            MEMBERSHIP_RESPONSE_TTL as PLACE_MEMORY, MIN_CHALLENGE_INTERVAL as CHALLENGE_PAUSE,
            MIN_DATAGRAM_LEN as SHORTEST, MIN_FRAGMENT_REQUEST_INTERVAL as PIECES_PAUSE,
            MIN_LONG_FACTS_INTERVAL as LONG_FACTS_PAUSE, MIN_REFUSAL_EVENT_INTERVAL as REFUSAL_PAUSE,
            MIN_WITNESS_PING_INTERVAL as WITNESS_PAUSE, MOVE_HISTORY_LEN as MOVES,
            PATH_RETRY_BACKOFF as PATH_PAUSES, PER_ITEM_ADOPTION_DELAY as ADOPT_PAUSE,
            PER_ITEM_CLEANUP_DELAY as NEEDLESS_PAUSE, PER_ITEM_FACTS_INTERVAL as FACTS_PAUSE,
            PER_ITEM_STREAM_FALLBACK_DELAY as STREAM_PATIENCE_PER_ITEM, PLANNED_STOP_PERIOD as PLANNED_STOP,
            PROPOSAL_TTL as PROPOSAL_LIFE, REANNOUNCE_BATCH_SIZE as ANNOUNCED_AT_ONCE,
            REFRESH_BATCH_SIZE as REFRESHED_AT_ONCE, SMALL_FRAGMENT_LEN as SMALL_PIECE,
            SOLE_CANDIDATE_BACKOFF as NOBODY_ELSE, STALE_FACTS_TIMEOUT as WORD_PATIENCE,
            STALL_RECOVERY_PERIOD as STALL_MEMORY, STREAM_FALLBACK_DELAY as STREAM_PATIENCE,
            STREAM_TIMEOUT as STREAM, USER_MESSAGE_BURST as ASIDES_AT_ONCE, USER_MESSAGE_RATE as ASIDES,
            VOTER_SET_HISTORY_LEN as ELECTORATES,
        }
        link = report::link_compat { LinkCompatState as LinkState }
        loss = rules::loss {
            MAX_CONSECUTIVE_LOSSES as OUTAGE, PendingPing as InFlight, PingPurpose as Purpose,
            PingTracker as Pings,
        }
        outages = report::outages {
            HOST_ONLY_SUBJECT as HOST, ORPHAN_TTL_MS as KEPT, ObservedSpan as Span, OutageDurations as Times,
            OutageReport as Report, ReachabilityChange as Heard, ReachabilityTracker as Questions,
            ServerSpans as Recorded, SpanKind as Seen,
        }
        quorum = base::quorum { RETRY_LATER_SUFFIX as LATER }
        stored = wire::stored {
            CorruptFile as Damaged, MAX_FILE_LEN as LONGEST, MAX_FLAGS_FILE_LEN as LONGEST_MARKS,
            StoredFlags as StoredMarks, with_checksum as with_sum,
        }
        supervise = rules::supervise { NodeSummary as Seen, SupervisorNotice as Notice }
        swim = rules::swim {}
        tally = report::counters {
            Counters as Tally, LeaseCounters as Leases, QueueDepths as Depths, RTT_BUCKETS_US as ROUND_TRIPS,
            RttHistogram as RoundTrips, TrafficByKind as ByKind, TrafficCounter as Traffic,
        }
        timer = rules::timer {}
        translation = config::index_map {
            IndexMap as Translation, reindex_item_vec as row_of_items, vec_from_positions as arrange,
        }
        trial = report::trial { TrialSwitchover as Changing }
        view = rules::view {
            AliveOutcome as Sign, Liveness as Life, MembershipView as View, ViewEntry as Record,
        }
    }
}

pub(crate) mod wire {
    #[doc(hidden)]
    pub use super::root::codec;

    moved_modules! {
        pieces = wire::fragments { Fragment as Piece, FragmentRequest as MorePieces }
    }
}

pub(crate) mod wire_seal {
    #[cfg(any(test, feature = "sim"))]
    #[doc(hidden)]
    pub use crate::wire::seal::NEXT_WIRE_VERSION as NEXT_WIRE;
    #[doc(hidden)]
    pub use crate::wire::seal::{
        HEADER_LEN as HEADER, PacketHeader as Header, PacketSealer as Seals, WIRE_VERSION as WIRE,
    };
}

/// Released methods, which call their successors.
mod methods {
    use crate::base::id::{ItemId, Peer};
    use crate::base::time::Time;
    use crate::catalog::{Catalog, CatalogDigest, CatalogTransaction, Edit, LocalSettings, ResolvedScript};
    use crate::config::index_map::IndexMap;
    use crate::config::privileges::PrivilegePlan;
    use crate::config::{
        Capability, Check, CheckKind, Config, Item, ResolvedHosts, Server, Servers, System, Timing,
        TimingTradeoff,
    };
    use crate::io::{Command, DrainingConnections};
    use crate::node::Node;
    use crate::node::explain::gauges::Gauges;
    use crate::report::counters::Counters;
    use crate::report::status::{ItemStatus, Status};
    use crate::rules::ballot::BallotBox;
    use crate::rules::facts::FactStore;
    use crate::rules::lan::{LanProblems, LanWatch};
    use crate::rules::lease::{ClockDriftMonitor, LeaseHolder, LeaseStatus, LeaseVoter};
    use crate::rules::loss::PingTracker;
    use crate::rules::supervise::NodeSummary;
    use crate::rules::swim::Swim;
    use crate::rules::view::MembershipView;
    use crate::wire::seal::PacketSealer;
    use crate::wire::stored::StoredFlags;
    use rand::rngs::StdRng;
    use std::net::{IpAddr, SocketAddr};
    use std::sync::Arc;
    use std::time::Duration;

    #[doc(hidden)]
    impl BallotBox {
        pub fn translate(&mut self, to: &IndexMap) {
            self.reindex(to)
        }
    }

    #[doc(hidden)]
    impl Catalog {
        pub fn to_forget(&self) -> Option<u64> {
            self.purgeable_up_to()
        }
        pub fn brief(&self) -> CatalogDigest {
            self.digest()
        }
    }

    #[doc(hidden)]
    impl CatalogTransaction {
        pub fn back_to(&mut self, catalog: &mut Catalog, len: usize) {
            self.rollback_to(catalog, len)
        }
    }

    #[doc(hidden)]
    impl Check {
        pub const fn asks_for_one(&self) -> bool {
            self.requires_primary()
        }
        pub fn looks_for_role(&self) -> bool {
            self.tests_a_role()
        }
    }

    #[doc(hidden)]
    impl CheckKind {
        pub fn asks(&self) -> Option<IpAddr> {
            self.target_ip()
        }
    }

    #[doc(hidden)]
    impl ClockDriftMonitor {
        pub fn hear(&mut self, server: usize, session: u64, sent: u64, now: Time) -> Option<i64> {
            self.record_sample(server, session, sent, now)
        }
        pub fn translate(&mut self, to: &IndexMap) {
            self.reindex(to)
        }
    }

    #[doc(hidden)]
    impl Command {
        pub const fn of_edits(edits: Vec<Edit>, force: bool) -> Self {
            Self::from_edits(edits, force)
        }
    }

    #[doc(hidden)]
    impl Config {
        pub fn siblings(&self) -> usize {
            self.position_on_host()
        }
        pub fn trade(&self) -> TimingTradeoff {
            self.timing_tradeoff()
        }
    }

    #[doc(hidden)]
    impl FactStore {
        pub fn translate(&mut self, to: &IndexMap) {
            self.reindex(to)
        }
    }

    #[doc(hidden)]
    impl ItemStatus {
        pub fn trouble_here(&self) -> Option<String> {
            self.local_problem()
        }
    }

    #[doc(hidden)]
    impl LanWatch {
        pub fn troubles(&self) -> LanProblems {
            self.problems()
        }
    }

    #[doc(hidden)]
    impl LeaseHolder {
        pub fn translate(
            &mut self,
            to: &IndexMap,
            items: (usize, &impl Fn(usize) -> Option<usize>),
            voters: ((&[usize], &[usize]), usize),
            lease: Duration,
            now: Time,
        ) {
            self.reindex(to, items, voters, lease, now)
        }
    }

    #[doc(hidden)]
    impl LeaseVoter {
        pub fn forgot(&mut self, lease: Duration, now: Time) {
            self.restart_quarantine(lease, now)
        }
        pub fn silent_for(&self, now: Time) -> Duration {
            self.quarantine_left(now)
        }
        pub fn electorate_changed(&mut self, lease: Duration, now: Time) {
            self.voter_set_changed(lease, now)
        }
        pub fn translate(
            &mut self,
            to: &IndexMap,
            items: (usize, &impl Fn(usize) -> Option<usize>),
            id: impl Fn(usize) -> ItemId,
        ) {
            self.reindex(to, items, id)
        }
    }

    #[doc(hidden)]
    impl LocalSettings {
        pub fn known(&self) -> &[ResolvedScript] {
            self.resolved_scripts()
        }
    }

    #[doc(hidden)]
    impl MembershipView {
        pub fn translate(&mut self, to: &IndexMap, now: Time) {
            self.reindex(to, now)
        }
    }

    #[doc(hidden)]
    impl Node {
        pub fn census(&self, now: Time) -> Gauges {
            self.gauges(now)
        }
        pub const fn tally(&self) -> &Counters {
            self.counters()
        }
        pub fn tenure(&self, item: ItemId) -> LeaseStatus {
            self.lease_status(item)
        }
        pub fn set_marks(&mut self, marks: &StoredFlags) {
            self.set_flags(marks)
        }
        pub fn set_older(&mut self, older: &[DrainingConnections]) {
            self.set_draining_connections(older)
        }
        pub fn set_kept(&mut self, kept: crate::config::privileges::PrivilegePlan) {
            self.set_retained_privileges(kept)
        }
        pub fn seen(&self, now: Time) -> NodeSummary {
            self.summary(now)
        }
    }

    #[doc(hidden)]
    impl PacketSealer {
        pub fn translate(&mut self, to: &IndexMap, config: Arc<Config>) {
            self.reindex(to, config)
        }
    }

    #[doc(hidden)]
    impl PingTracker {
        pub fn translate(&mut self, to: &IndexMap) {
            self.reindex(to)
        }
    }

    #[doc(hidden)]
    impl PrivilegePlan {
        pub fn lacks(&self, new_plan: &Self) -> Vec<Capability> {
            self.missing_capabilities(new_plan)
        }
        pub fn misses(&self, new_plan: &Self) -> Option<String> {
            self.describe_missing(new_plan)
        }
    }

    #[doc(hidden)]
    impl ResolvedHosts {
        pub fn trouble(&self, config: &Config, server: usize) -> Option<(String, String)> {
            self.problem(config, server)
        }
    }

    #[doc(hidden)]
    impl Server {
        pub const fn is_found(&self) -> bool {
            self.is_resolved()
        }
    }

    #[doc(hidden)]
    impl Servers {
        pub fn speaking_from(&self, addr: SocketAddr) -> Option<usize> {
            self.position_of_sender(addr)
        }
    }

    #[doc(hidden)]
    impl Status {
        pub fn troubles(&self) -> impl Iterator<Item = String> + '_ {
            self.problems()
        }
        pub fn named_troubles(&self) -> Option<String> {
            self.problem_summary()
        }
    }

    #[doc(hidden)]
    impl Swim {
        pub fn rebirth(&mut self, me: Peer, now: Time) {
            self.change_identity(me, now)
        }
        pub fn begin_anew(
            &mut self,
            settings: (&Timing, bool),
            up: impl Iterator<Item = Peer>,
            over: impl Iterator<Item = Peer>,
            rng: StdRng,
            now: Time,
        ) {
            self.restart(settings, up, over, rng, now)
        }
    }

    #[doc(hidden)]
    impl System {
        pub fn looks_like(&self, other: &Self) -> bool {
            self.is_same_for_hooks(other)
        }
        pub fn sees_as_one(&self, a: &Item, b: &Item) -> bool {
            self.are_items_same_for_hooks(a, b)
        }
    }
}
