//! Makes a node from everything that it starts with.
//!
//! The driver reads the stored state, looks at the host, and passes both to `Node::restore` as a
//! `NodeSetup`. Rules such as R9 are in `docs/internals/guarantees.md`.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::base::event::Event;
use crate::base::id::{ItemRef, Peer};
use crate::base::scale::Scale;
use crate::base::time::Time;
use crate::catalog::{Catalog, LocalSettings};
use crate::config::Config;
use crate::config::privileges::PrivilegePlan;
use crate::config::scripts::ScriptRules;
#[cfg(doc)]
use crate::interface::StateWrite;
use crate::node::channel::ctx::Ctx;
use crate::node::discovery::Discovery;
use crate::node::gossip::Gossip;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::partial_cut::PartialCut;
use crate::node::leases::NodeLeases;
use crate::node::membership::Membership;
use crate::node::membership::seeds::SeedDiscovery;
use crate::node::parts::NodeParts;
use crate::node::replica::ReplicaManager;
use crate::node::voters::VoterAgreement;
use crate::node::{Node, Start};
use crate::rules::lease::definitions::DefinitionHistory;
use crate::rules::swim::Swim;
use crate::wire::seal::PacketSealer;
use crate::wire::stored::{StoredFlags, StoredKeys, StoredVoterState};

/// Everything that a node starts with. It has no defaults, so that no driver can forget a part.
pub struct NodeSetup {
    /// The config to run. With a catalog, it is the result of
    /// [`load_at_start`](crate::catalog::load_at_start).
    pub config: Arc<Config>,
    /// Entropy for the session, nonces and random choices. The same setup, inputs and times give
    /// the same outputs.
    pub seed: [u8; 32],
    /// Larger than every earlier generation of this server, and at least 1.
    pub generation: u64,
    /// The milliseconds since 1970 at the start.
    pub wall_clock_ms: u64,
    /// If this process has just bootstrapped the cluster with the other seeds: since when it has
    /// had its port.
    pub founder_since: Option<Time>,
    /// How the cluster changes while it runs.
    pub protocol: Protocol,
    /// The last [`StateWrite::Keys`].
    pub keys: Option<StoredKeys>,
    /// The last [`StateWrite::Flags`].
    pub flags: Option<StoredFlags>,
    /// The last [`StateWrite::LongestLease`]. Without it, the config's lease counts, or 4 s if that
    /// is longer.
    pub longest_lease: Option<Duration>,
    /// What the node finds on its host.
    pub host: HostSetup,
    /// True if the servers are the sites of a federation. Hints then name the commands for it.
    pub is_federation: bool,
}

/// How a cluster changes while it runs.
#[expect(clippy::large_enum_variant, reason = "there is one for each node, and it is consumed at the start")]
pub enum Protocol {
    /// What ships: a replicated catalog, agreement on the voters, and fencing tokens.
    Agreement { catalog: Catalog, local: LocalSettings, voter_state: StoredVoterState },
    /// No catalog: the voters are those of the config, and edits are refused.
    FixedConfig,
}

/// The state of a node's host at its start.
pub struct HostSetup {
    /// True if no item outlives its lease on this host, even if the daemon does not run. See
    /// [`HostState::Fenced`](crate::interface::HostState::Fenced).
    pub is_fenced: bool,
    /// The items that an earlier generation has left here. They stay until it is clear which server
    /// holds them, unless they need a lease.
    pub leftovers: Vec<ItemRef>,
    /// True if commands of an earlier generation may still run. No lease is released before they
    /// have ended (rule R12).
    pub has_leftover_commands: bool,
    /// The last [`StateWrite::Bans`]; empty if there was none.
    pub bans: Vec<u8>,
    /// The last [`StateWrite::Definitions`]; empty if there was none.
    pub definitions: Vec<u8>,
    /// The last [`StateWrite::LongestStop`]; zero if there was none.
    pub longest_stop: Duration,
    /// The privileges that the process has kept, if it has dropped any. Edits that need more are
    /// refused.
    pub retained_privileges: Option<PrivilegePlan>,
    /// Asks the scripts of a system whether they accept an edit of it.
    pub scripts: Option<Arc<dyn ScriptRules>>,
    /// True if the driver carries out `Effect::InspectHost`. Changes then get a precheck.
    pub inspects_host: bool,
}

impl HostSetup {
    /// Returns a host on which no item outlives its lease or the process, as with the library's
    /// handlers.
    #[must_use]
    pub const fn in_process() -> Self {
        Self {
            is_fenced: true,
            leftovers: Vec::new(),
            has_leftover_commands: false,
            bans: Vec::new(),
            definitions: Vec::new(),
            longest_stop: Duration::ZERO,
            retained_privileges: None,
            scripts: None,
            inspects_host: false,
        }
    }
}

impl Node {
    /// Returns a node at the beginning of a generation. It sends nothing before the first input.
    ///
    /// # Panics
    /// If the generation is zero, which is reserved for "never seen".
    #[doc(hidden)]
    #[must_use]
    pub fn restore(setup: NodeSetup, now: Time) -> Self {
        Self::restore_at_scale(setup, Scale::default(), now)
    }

    /// Like [`Self::restore`], for the simulator.
    pub(crate) fn restore_at_scale(setup: NodeSetup, scale: Scale, now: Time) -> Self {
        let NodeSetup {
            config,
            seed,
            generation,
            wall_clock_ms,
            founder_since,
            protocol,
            keys,
            flags,
            longest_lease,
            host,
            is_federation,
        } = setup;
        let HostSetup {
            is_fenced,
            leftovers,
            has_leftover_commands,
            bans,
            definitions,
            longest_stop,
            retained_privileges,
            scripts,
            inspects_host,
        } = host;

        let is_first_run = definitions.is_empty() && longest_lease.is_none();
        let mut parts = NodeParts::new(config, generation, seed, keys, scale, now);
        parts.base.cx.is_federation = is_federation;
        parts.base.cx.wall_clock_at_start_ms = wall_clock_ms;
        if !definitions.is_empty() {
            // This comes first, because the flags of removed items are kept by it.
            let cx = &mut parts.base.cx;
            cx.definitions = DefinitionHistory::restore(&definitions);
            cx.definitions.update(None, &cx.config);
        }
        if let Some(flags) = flags {
            parts.base.gossip.load_flags(&parts.base.cx, &flags);
        }

        // This comes first, because `set_commands_left` computes from the longest lease how long
        // the commands of an earlier generation may still run.
        if let Some(lease) = longest_lease {
            parts.base.leases.set_longest_lease(&parts.base.cx, lease);
        }
        parts.base.leases.set_longest_stop(&parts.base.cx, longest_stop);
        if has_leftover_commands {
            parts.base.leases.set_commands_left(&parts.base.cx);
        }

        match protocol {
            Protocol::Agreement { catalog, local, voter_state } => {
                // After its start, a voter is normally in quarantine, for the leases of its earlier
                // run. A standalone member of the library has no socket, so no other member can
                // hold such a lease.
                let LowerLayers { cx, leases, .. } = &mut parts.base;
                if local.library.is_some_and(|library| library.is_standalone) {
                    cx.is_standalone = true;
                    leases.end_quarantine_at(Time::ZERO);
                } else if let Some(bound_at) = founder_since {
                    leases.shorten_quarantine_of_founder(&cx.config, is_fenced, bound_at);
                }
                parts.restore_catalog(catalog, local);
                parts.restore_voter_state(&voter_state);
            }
            Protocol::FixedConfig => {}
        }
        parts.replica.note_file();
        if let Some(privileges) = retained_privileges {
            parts.replica.set_retained_privileges(privileges);
        }
        if let Some(scripts) = scripts {
            parts.replica.set_script_rules(scripts);
        }
        if inspects_host {
            parts.items.start_probes(&mut parts.base, is_first_run);
            parts.replica.enable_host_inspection();
        }

        parts.base.leases.set_fenced(&mut parts.base.cx, is_fenced);
        parts.items.restore_bans(&mut parts.base, &bans);
        parts.items.adopt_leftovers(&mut parts.base, &leftovers);
        Self { parts }
    }

    /// Returns a node without a catalog, on a host where nothing is left of an earlier generation.
    ///
    /// # Panics
    /// If `start.generation` is zero, which is reserved for "never seen".
    #[must_use]
    pub fn new(config: Arc<Config>, start: Start, now: Time) -> Self {
        let Start { generation, seed, keys } = start;
        Self { parts: NodeParts::new(config, generation, seed, keys, Scale::default(), now) }
    }

    /// Returns a node that is not going to run. It knows no peer and holds nothing, which is enough
    /// for a status, or to try a command.
    #[doc(hidden)]
    #[must_use]
    pub fn detached(config: Arc<Config>, now: Time) -> Self {
        Self::new(config, Start { generation: 1, seed: [0; 32], keys: None }, now)
    }
}

impl NodeParts {
    /// Returns the parts of a node that knows only its config and its keys.
    pub(super) fn new(
        config: Arc<Config>,
        generation: u64,
        seed: [u8; 32],
        stored_keys: Option<StoredKeys>,
        scale: Scale,
        now: Time,
    ) -> Self {
        assert!(generation > 0, "generation zero means never seen");
        let mut rng = StdRng::from_seed(seed);

        let me = Peer { id: config.my().short, generation };
        let full_mesh = config.timing.probes_everybody(config.servers.len());
        let swim = Swim::new(me, &config.timing, full_mesh, StdRng::from_seed(rng.random()));
        let ring = StoredKeys::ring_for(stored_keys.clone(), &config.key);
        let keys = StoredKeys::new(&config.key, ring.clone());
        let seals = PacketSealer::new(Arc::clone(&config), ring.clone(), rng.next_u64());

        let leases = NodeLeases::new(&config, rng.next_u64(), now);
        let mut items = Items::new(&config, scale, now);
        let mut members = Membership::new(swim, &config, &seed, now);
        let replica = ReplicaManager::new(Arc::clone(&config), generation);
        let gossip = Gossip::new(config.servers.len());
        let mut cx = Ctx::new(config, generation, seals, rng, scale, now);

        cx.has_health_checks = items.fitness.has_checks();
        cx.definitions.update(None, &cx.config);
        members.start(&mut cx, full_mesh);
        // A node of the library may have found an older key in its state dir. That key is dropped
        // once the node has a quorum and no server uses it; a timer repeats the check.
        cx.drop_former_secret(members.has_quorum);
        // A first ring waits for `note_shared_ring`. With `also_accept`, the state dir may have a
        // former secret, which this node was not given.
        cx.channel.keys.is_stored = stored_keys.as_ref() == Some(&keys);
        let has_older_ring = stored_keys.is_some() || cx.config.accepted_key.is_some();
        if has_older_ring && !cx.channel.keys.is_stored {
            cx.store_ring(ring);
        }

        let mut base = LowerLayers { cx, members, gossip, leases };
        base.leases.update_stop_checks(&mut base.cx);
        items.initialize(&mut base);
        // A system waits while other members run another version of it.
        items.choose_versions(&mut base);
        base.cx.event(Event::Started { generation });
        let discovery = Discovery::new(&seed, now);
        Self {
            base,
            items,
            replica,
            voters: None,
            discovery,
            partial_cut: PartialCut::default(),
            was_asked_to_leave: false,
        }
    }

    /// Gives the node its catalog, and the settings of its own file that apply to this server alone
    /// (`local`). Among those are the seeds.
    pub(super) fn restore_catalog(&mut self, catalog: Catalog, mut local: LocalSettings) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        cx.channel.addresses.seed_addresses = local.seed_addresses().to_vec();
        cx.is_stateless = local.is_stateless;
        members.removal.address_changed = local.has_moved();
        members.seeds = SeedDiscovery::start(cx, local.seeds.clone(), local.bootstrap().is_some());

        // This server's own host name, now or in a later config, always resolves to the address on
        // which it listens.
        let answers = local.answers().clone().at(cx.local_addr().ip());
        local.set_resolved_hosts(&answers);
        self.replica.lookups.answers = answers;

        self.replica.restore_catalog(&mut self.base, catalog, local);
    }

    /// Makes a node with a catalog take part in the agreement on the voters.
    pub(super) fn restore_voter_state(&mut self, stored: &StoredVoterState) {
        let voters = self.voters.insert(VoterAgreement::new(&mut self.base, stored));
        if voters.set().is_some() {
            self.discovery.note_restart(self.base.cx.now);
        }
    }
}
