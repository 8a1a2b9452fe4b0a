//! Builds the answer to `flip status` ([`Status`]) from this node's view of its members and items.
//!
//! `Observer::abridged_status` only copies state into the report's types, whose fields are
//! documented in `report::status`. Servers are positions in the config here, and names in the
//! report.

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::{ItemId, ItemRef, ServerHash, ShortId};
use crate::base::time::{Time, millis};
use crate::config::{IsolationPolicy, ItemProperty};
use crate::node::explain::Observer;
use crate::node::explain::census::Census;
use crate::node::items::base::LowerLayers;
use crate::report::link_compat::LinkCompatState;
use crate::report::status::{
    CaseStatus, CatalogStatus, DrainingStatus, HolderStatus, ItemStatus, MemberState, MemberStatus,
    PROBLEMS_FACT, Status,
};

impl Observer<'_> {
    /// Returns the status with only the items that a census examines, which is enough to judge the
    /// cluster's health. It lacks the summary and the hints. It also leaves `federation`,
    /// `privileges` and `fence` empty, because the node does not know them.
    pub(super) fn abridged_status(&self, census: &Census, now: Time) -> Status {
        let LowerLayers { cx, members, .. } = self.base;
        // The id of the view leaves out retired servers, which are still up but no longer in the
        // config file.
        let named = &cx.config.servers[..cx.config.named_servers()];
        let ids: Vec<ShortId> = named.iter().map(|server| server.short).collect();
        let servers = 0..cx.config.servers.len();

        let (sent_datagrams, sent_bytes) = cx.channel.sent;

        Status {
            summary: String::new(),
            node: cx.config.my().id.clone(),
            generation: cx.generation,
            view: format!("{:016x}", members.view.id(&ids)),
            quorum: cx.config.quorum,
            live: servers.clone().filter(|server| self.member_state(*server) == MemberState::Up).count(),
            has_quorum: members.has_quorum,
            members: servers.map(|server| self.member_status(server, now)).collect(),
            items: census.examined().iter().map(|at| self.item_status(*at, now)).collect(),
            refused: cx.channel.refused.counts(),
            grants_in_ms: self.time_until_grants_ms(now),
            exposed: self.exposed_items(census, now),
            frozen: cx.config.frozen.clone(),
            federation: None,
            hints: Vec::new(),
            hint_details: Vec::new(),
            keys: cx.key_status(),
            catalog: self.catalog_status(),
            privileges: None,
            fence: None,
            sent_datagrams,
            sent_bytes,
        }
    }

    /// Returns the time until this voter grants each item to a new holder, which it does not do for
    /// a while after its start. Returns none if that wait is over, or if no other server needs its grants.
    fn time_until_grants_ms(&self, now: Time) -> Option<u64> {
        let LowerLayers { cx, leases, .. } = self.base;
        let has_claimants = cx.is_voter() && cx.config.voters.len() > 1;
        if !has_claimants || !leases.may_have_forgotten_promises(now) {
            return None;
        }

        let needed = cx.config.items_with(ItemProperty::Leased).filter(|at| cx.config.needs_holder(*at));
        let left = millis(needed.map(|at| leases.wait_for_new_holder(cx, at, now)).max()?);
        (left > 0).then_some(left)
    }

    /// Returns the ids of the voters whose ballots to declare a server down count now.
    pub(crate) fn down_voters(&self, server: usize, now: Time) -> Vec<String> {
        let LowerLayers { cx, members, .. } = self.base;
        members.down_ballots(cx, server, now).into_iter().map(|(voter, _)| cx.server_name(voter)).collect()
    }

    pub(crate) fn member_status(&self, server: usize, now: Time) -> MemberStatus {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let spec = &cx.config.servers[server];
        let record = members.view.get(server);

        let case = members.cases.get(&server).map(|case| CaseStatus {
            cause: format!("{:?}", case.cause),
            since_ms: millis(now.since(case.opened)),
            down_ballots: self.down_voters(server, now),
            quorum: cx.config.quorum,
        });
        let state = self.member_state(server);
        let round_trip = members.pings.round_trip(server);
        let mut facts = gossip.script_facts(members, server);
        // That fact is shown as `troubles` instead.
        facts.remove(PROBLEMS_FACT);
        let addr = cx.addr_of(server);
        let address = if addr.ip().is_unspecified() {
            format!("{}:{}", spec.written(), addr.port())
        } else {
            addr.to_string()
        };

        MemberStatus {
            id: spec.id.clone(),
            address,
            state,
            is_self: server == cx.config.me,
            arbiter: spec.systems.is_empty(),
            votes: cx.config.voters.binary_search(&server).is_ok(),
            priority: (spec.priority < u64::MAX).then_some(spec.priority),
            generation: record.generation,
            since_ms: millis(now.since(record.since)),
            loss: members.pings.loss(server),
            rtt_us: round_trip.map(|took| u32::try_from(took.as_micros()).unwrap_or(u32::MAX)),
            case,
            retired: spec.retired,
            config_differs: members.servers_with_reported_skew().any(|other| other == server),
            older_release: members.runs_older_release(cx, server),
            unsupported_release: members.is_unsupported(cx, server),
            drained: gossip.is_drained(cx, server),
            inactive: gossip.inactive_reasons(members, server),
            facts,
            troubles: self.current_problems(server).into_iter().chain(self.copy_problems(server)).collect(),
            immature_ms: (state == MemberState::Up)
                .then(|| millis(members.hold_down_end(cx, server, now).since(now)))
                .filter(|left| *left > 0),
        }
    }

    pub(crate) fn item_status(&self, at: ItemRef, now: Time) -> ItemStatus {
        let LowerLayers { cx, gossip, .. } = self.base;
        let system = &cx.config.systems[at.system];
        let item = &system.items[at.item];
        let id = item.id;
        let name = |server: usize| cx.config.servers[server].id.clone();

        let silent = self.silent_holders(at);
        let holders = self.holder_status(at, &silent, now);
        let policy = cx.isolation_policy(at);
        let keyword = IsolationPolicy::NAMES.iter().find(|(_, known)| *known == policy);

        ItemStatus {
            system: system.name.clone(),
            item: item.name.clone(),
            addresses: item.addresses(),
            prefer: item.prefer.map(name),
            isolated: keyword.map_or("", |(keyword, _)| keyword).to_owned(),
            lease_ms: self.lease_ms(at, now),
            unclean_on: gossip.failed_stop_on(cx, &self.base.members, id).map(name),
            retired: item.retired,
            link: self.link_status(at),
            checks: self.items.fitness.check_status(at, now),
            unhealthy_on: self.unhealthy_on(at).map(name).collect(),
            failure: self.items.table.failure(self.base, at, now),
            unusable: self.items.fitness.unusable_status(self.base, at, now),
            announced: self.items.announcement_status(self.base, at, now),
            commands: self.base.leases.commands.get(&id).copied().unwrap_or_default(),
            older: self.draining_status(id, now),
            parked: cx.has_no_eligible_server(at),
            wanted: self
                .items
                .assignment
                .assigned_holders(self.base, at)
                .iter()
                .map(|server| name(*server))
                .collect(),
            holders,
            silent_on: silent.into_iter().map(name).collect(),
            outside: self.items.external_owner(self.base, at),
            outside_on: self.items.host.servers_with_external_copy(self.base, at).map(name).collect(),
            trial: system.trial,
            both: system.both,
        }
    }

    /// Returns for how much longer this server has an item's lease.
    pub(super) fn lease_ms(&self, at: ItemRef, now: Time) -> Option<u64> {
        self.base.leases.lease_deadline(&self.base.cx, at).map(|deadline| millis(deadline.since(now)))
    }

    pub(super) fn link_status(&self, at: ItemRef) -> Option<LinkCompatState> {
        self.base.cx.config.my().systems.contains(&at.system).then(|| self.items.link_state(at))
    }

    /// Returns the servers on which an item is not in standby, except for the `silent` ones, which
    /// no longer answer.
    fn holder_status(&self, at: ItemRef, silent: &[usize], now: Time) -> Vec<HolderStatus> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut holders = Vec::new();
        for server in 0..cx.config.servers.len() {
            let published = if server == cx.config.me {
                Some(self.items.table.item_state(at))
            } else if members.view.is_up(server) && !silent.contains(&server) {
                gossip.published_state(members, server, cx.item_id(at))
            } else {
                None
            };

            if let Some((state, since)) = published
                && state != ItemState::Standby
            {
                let server = cx.config.servers[server].id.clone();
                holders.push(HolderStatus { server, state, since_ms: millis(now.since(since)) });
            }
        }
        holders
    }

    /// Returns the draining connections of an item, by server.
    fn draining_status(&self, item: ItemId, now: Time) -> Vec<DrainingStatus> {
        let LowerLayers { cx, gossip, .. } = self.base;
        let mut draining = Vec::new();
        for &(peer, connections, until) in gossip.draining_connections.get(&item).into_iter().flatten() {
            let Some(server) = cx.server_with(peer) else { continue };
            let server = cx.config.servers[server].id.clone();
            draining.push(DrainingStatus { server, connections, left_ms: millis(until.since(now)) });
        }
        draining
    }

    /// Returns the servers on which an item is unhealthy.
    pub(crate) fn unhealthy_on(&self, at: ItemRef) -> impl Iterator<Item = usize> {
        (0..self.base.cx.config.servers.len()).filter(move |server| {
            let is_up = *server == self.base.cx.config.me || self.base.members.view.is_up(*server);
            is_up && self.is_unhealthy(at, *server)
        })
    }

    pub(super) fn is_unhealthy(&self, at: ItemRef, server: usize) -> bool {
        match self.fault_on(server, at) {
            None => false,
            Some(FaultKind::Missing) => true,
            // No check fails at present, so its holder serves it.
            Some(FaultKind::Old | FaultKind::NoResult)
                if self.items.table.state_on(self.base, server, at) == ItemState::Active =>
            {
                false
            }
            Some(_) => self.items.fitness.fitness_on(self.base, server, at) == Fitness::Unhealthy,
        }
    }

    /// Returns the state of the catalog; none in a node without one.
    pub(crate) fn catalog_status(&self) -> Option<CatalogStatus> {
        let replica = self.cluster;
        let catalog = replica.catalog()?;
        let file = catalog.file();

        Some(CatalogStatus {
            version: file.version,
            hash: (!file.is_empty()).then(|| format!("{:016x}", file.hash)),
            edits: catalog.len(),
            pushes: replica.push_count(),
            complete: catalog.is_complete() || replica.adoption.wanted.servers.len() == 1,
            conflicts: catalog.file_conflicts().keys().map(|peer| self.peer_name(*peer)).collect(),
            refuses: replica.write_error().map(str::to_owned),
            invalid: replica.config_error().map(str::to_owned).or_else(|| catalog.file_rejection.clone()),
        })
    }

    /// Returns the id of a server, or its short id if the config does not have it.
    fn peer_name(&self, peer: ServerHash) -> String {
        match self.base.cx.server_with(peer) {
            Some(server) => self.base.cx.config.servers[server].id.clone(),
            None => format!("{:?}", peer.first_short_id()),
        }
    }
}
