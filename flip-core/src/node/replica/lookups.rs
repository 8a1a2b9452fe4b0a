//! Decides when the host names in the config are looked up. The driver does the lookups
//! ([`Node::poll_lookup`](crate::node::Node::poll_lookup)).
//!
//! 1. Each name is looked up after the start.
//! 2. A name is looked up again, with growing pauses, while its server does not answer, or answers
//!    from another address than the name resolves to.
//! 3. If a lookup brings other addresses, the node adopts a config with those.
//!
//! Nothing waits for a lookup. A failed lookup changes nothing: the last answer stays in use. But a
//! server whose name never resolved was never contacted either, so its silence proves nothing, and
//! this node takes no items without a quorum
//! ([`Ctx::knows_all_addresses`](crate::node::channel::ctx::Ctx::knows_all_addresses)).

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::{Config, HostName, ResolvedHosts};
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::report::hint::OperatorHint;

/// The pause after the first lookup of a name.
const INITIAL_LOOKUP_BACKOFF: Duration = Duration::from_secs(1);

/// The answers for the host names in the config, and the lookups of them.
pub(crate) struct HostLookups {
    pub(crate) answers: ResolvedHosts,
    by_name: SortedMap<Arc<str>, NameLookup>,
    /// Names that the driver has not taken yet.
    pub(crate) queued: VecDeque<String>,
}

impl HostLookups {
    pub(crate) fn new(config: &Config) -> Self {
        Self { answers: ResolvedHosts::in_config(config), by_name: SortedMap::new(), queued: VecDeque::new() }
    }
}

/// The lookups of one name.
#[derive(Default)]
struct NameLookup {
    in_flight: bool,
    /// True if a lookup has succeeded since this node started.
    resolved: bool,
    /// Why the last lookup failed.
    last_error: Option<String>,
    /// When the next one may begin.
    next_at: Time,
    /// The pause after the last one; zero while the name needs no lookup.
    backoff: Duration,
}

impl ReplicaManager {
    /// Begins the lookups that are due. This server's own name is left out: it was looked up before
    /// the node started to listen.
    pub(crate) fn start_due_lookups(&mut self, base: &LowerLayers) {
        let (cx, members) = (&base.cx, &base.members);
        let own_name =
            cx.config.servers.get(cx.config.me).and_then(|me| me.host.as_ref()).map(|host| &host.name);

        // Several servers may share a name. It needs a lookup if any of them does.
        let mut needs_lookup_by_name: SortedMap<Arc<str>, bool> = SortedMap::new();
        for (server, host) in cx.config.hosts().filter(|(_, host)| Some(&host.name) != own_name) {
            let is_responsive = members.is_up_and_responsive(server);
            let is_at_resolved_address = cx.config.servers[server].has_address(cx.addr_of(server));
            *needs_lookup_by_name.entry(Arc::clone(&host.name)).or_default() |=
                !is_responsive || !is_at_resolved_address;
        }

        let HostLookups { by_name, queued, .. } = &mut self.lookups;
        by_name.retain(|name, _| needs_lookup_by_name.contains_key(name));
        let mut running = by_name.values().filter(|lookup| lookup.in_flight).count();

        for (name, needs_lookup) in needs_lookup_by_name {
            let lookup = by_name.entry(Arc::clone(&name)).or_default();
            // All is well. Reset the backoff, so that the next silence causes a lookup at once.
            if lookup.resolved && !needs_lookup {
                lookup.next_at = cx.now;
                lookup.backoff = Duration::ZERO;
            } else if !lookup.in_flight
                && lookup.next_at <= cx.now
                && running < limits::MAX_CONCURRENT_LOOKUPS
            {
                lookup.in_flight = true;
                running += 1;
                queued.push_back(name.to_string());
            }
        }
    }

    /// Fills a config that was handed to the node with the addresses that its host names resolve to
    /// here.
    pub(crate) fn with_resolved_hosts(&self, config: Arc<Config>) -> Arc<Config> {
        if config.hosts().next().is_none() {
            return config;
        }
        let mut config = Config::clone(&config);
        self.lookups.answers.apply(&mut config);
        Arc::new(config)
    }

    /// Handles the result of a lookup. Returns the config with the new addresses, if there are any.
    pub(crate) fn on_lookup_result(
        &mut self,
        base: &LowerLayers,
        name: &str,
        result: Result<Vec<IpAddr>, String>,
    ) -> Option<Arc<Config>> {
        let HostLookups { answers, by_name, .. } = &mut self.lookups;
        let lookup = by_name.get_mut(name)?;
        lookup.in_flight = false;
        lookup.backoff = (lookup.backoff * 2).clamp(INITIAL_LOOKUP_BACKOFF, limits::MAX_LOOKUP_BACKOFF);
        lookup.next_at = base.cx.now + lookup.backoff;

        let result = match result {
            Ok(found) if found.is_empty() => Err("no addresses found".to_owned()),
            result => result,
        };
        lookup.last_error = result.as_ref().err().cloned();
        let found = result.ok()?;
        lookup.resolved = true;

        let has_changed = answers.set(name, found);
        if !has_changed {
            return None;
        }

        // `adoption.wanted` is the newest config that the node was given. With a catalog, `replica`
        // keeps configs of its own, which need the new addresses too. It returns its updated config
        // if that is the running one.
        let mut wanted = Config::clone(&self.adoption.wanted);
        answers.retain_configured(&wanted);
        answers.apply(&mut wanted);
        let present = self.replica.set_resolved_hosts(answers);
        Some(present.unwrap_or_else(|| Arc::new(wanted)))
    }

    /// Returns hints about host names that do not resolve, or resolve to the wrong address, if that
    /// matters now or at the next start.
    pub(crate) fn lookup_hints(&self, base: &LowerLayers) -> Vec<OperatorHint> {
        base.cx.config.hosts().filter_map(|(server, host)| self.lookup_hint(base, server, host)).collect()
    }

    fn lookup_hint(&self, base: &LowerLayers, server: usize, host: &HostName) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = base;
        let spec = &cx.config.servers[server];
        let (id, name) = (&spec.id, &host.name);
        let addr = cx.addr_of(server);
        let is_up = members.view.is_up(server);
        if server == cx.config.me || (is_up && spec.has_address(addr)) {
            return None;
        }
        if is_up && spec.is_resolved() {
            let what = format!("server {id} is at {}, but {name} resolves to {}", addr.ip(), spec.addr.ip());
            return Some(OperatorHint::new(what).act(format!("correct {name} in DNS or in /etc/hosts")));
        }

        let (what, help) = self.lookups.answers.problem(&cx.config, server).or_else(|| {
            let why = self.lookups.by_name.get(name)?.last_error.as_ref()?;
            let help = format!(
                "correct {name} in DNS or in /etc/hosts, or set `ip` of server {id} to an IP address"
            );
            Some((format!("cannot resolve {name} (server {id}): {why}"), help))
        })?;
        let consequence = if is_up {
            format!("; it contacted this server from {}", addr.ip())
        } else if spec.is_resolved() {
            format!("; still using its last known address {}", spec.addr.ip())
        } else if !members.has_quorum {
            "; until the name resolves, this server cannot take over items without a quorum".to_owned()
        } else {
            String::new()
        };

        let hint = OperatorHint::new(what + &consequence).act(help);
        if is_up {
            return Some(hint);
        }
        // The server may be gone for good, so the hint also says how to remove it.
        let ids = std::slice::from_ref(id);
        if !members.has_quorum {
            return Some(hint.with_forced_removal_and_cost(ids));
        }
        let force = false;
        Some(hint.with_removal_step(ids, force))
    }
}
