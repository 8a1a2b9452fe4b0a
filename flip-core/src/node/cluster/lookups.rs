//! Lookups of the host names in the config. The driver does them
//! ([`Node::poll_lookup`](crate::node::Node::poll_lookup)), and this decides when.
//!
//! ```text
//!  start, or a server does not answer ──► lookup ──► other addresses: a config with them
//!                   ▲                                │
//!                   └───── after a growing pause ────┘ while the server does not answer
//! ```
//!
//! Nothing waits for a lookup. A failed one changes nothing: the last answer stays in use. But a
//! server that was never found was never asked either, so its silence says nothing, and this node
//! takes no items alone ([`Ctx::knows_all_places`](crate::node::channel::ctx::Ctx::knows_all_places)).

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::Edit;
use crate::config::{self, Config, HostAnswers, HostName, is_host_name};
use crate::node::cluster::{Cluster, Request};
use crate::node::items::base::Base;
use crate::report::hint::{OperatorHint, by_number, listed};

/// The pause after the first lookup of a name.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The answers for the host names in the config, and the lookups of them.
pub(crate) struct HostLookups {
    pub(crate) answers: HostAnswers,
    by_name: BTreeMap<Arc<str>, NameLookup>,
    /// Names that the driver has not taken yet.
    pub(crate) new: VecDeque<String>,
}

impl HostLookups {
    pub(crate) fn new(config: &Config) -> Self {
        Self { answers: HostAnswers::in_config(config), by_name: BTreeMap::new(), new: VecDeque::new() }
    }
}

/// The lookups of one name.
struct NameLookup {
    runs: bool,
    /// True if this generation of the node got an answer.
    answered: bool,
    /// Why the last lookup failed.
    fault: Option<String>,
    /// When the next one may begin, and the pause after it.
    next: Time,
    pause: Duration,
}

impl Default for NameLookup {
    fn default() -> Self {
        Self { runs: false, answered: false, fault: None, next: Time::ZERO, pause: FIRST_PAUSE }
    }
}

impl Cluster {
    /// Begins the lookups that are due. This server's own name is left out: it was looked up before
    /// the node started to listen.
    pub(crate) fn look_up(&mut self, base: &Base) {
        let (cx, members) = (&base.cx, &base.members);
        let own = cx.config.servers.get(cx.config.me).and_then(|me| me.host.as_ref());
        let mut names: BTreeMap<Arc<str>, bool> = BTreeMap::new();
        for (server, host) in
            cx.config.hosts().filter(|(_, host)| Some(&host.name) != own.map(|own| &own.name))
        {
            let answers = members.view.is_up(server) && members.is_heard(server);
            let is_there = cx.config.servers[server].has_address(cx.addr_of(server));
            *names.entry(Arc::clone(&host.name)).or_default() |= !answers || !is_there;
        }
        let HostLookups { by_name, new, .. } = &mut self.lookups;
        by_name.retain(|name, _| names.contains_key(name));
        let mut running = by_name.values().filter(|lookup| lookup.runs).count();
        for (name, is_missed) in names {
            let lookup = by_name.entry(Arc::clone(&name)).or_default();
            if lookup.answered && !is_missed {
                (lookup.next, lookup.pause) = (cx.now, FIRST_PAUSE);
            } else if !lookup.runs && lookup.next <= cx.now && running < limits::LOOKUPS {
                lookup.runs = true;
                running += 1;
                new.push_back(name.to_string());
            }
        }
    }

    /// Returns a config from outside with the addresses to which its host names lead here.
    pub(crate) fn with_answers(&self, config: Arc<Config>) -> Arc<Config> {
        if config.hosts().next().is_none() {
            return config;
        }
        let mut config = Config::clone(&config);
        self.lookups.answers.apply(&mut config);
        Arc::new(config)
    }

    /// Takes in the result of a lookup. Returns the config with the new addresses, if there are
    /// any.
    pub(crate) fn on_looked_up(
        &mut self,
        base: &Base,
        name: &str,
        result: Result<Vec<IpAddr>, String>,
    ) -> Option<Arc<Config>> {
        let HostLookups { answers, by_name, .. } = &mut self.lookups;
        let lookup = by_name.get_mut(name)?;
        lookup.runs = false;
        lookup.next = base.cx.now + lookup.pause;
        lookup.pause = (lookup.pause * 2).min(limits::LOOKUP_PAUSE);
        let found = match result {
            Ok(found) if found.is_empty() => Err("it has no address".to_owned()),
            result => result,
        };
        let found = match found {
            Ok(found) => found,
            Err(why) => {
                lookup.fault = Some(why);
                return None;
            }
        };
        (lookup.answered, lookup.fault) = (true, None);
        if !answers.set(name, found) {
            return None;
        }
        let mut wanted = Config::clone(&self.adoption.wanted);
        answers.keep_those_of(&wanted);
        answers.apply(&mut wanted);
        let present = self.replica.as_mut().and_then(|replica| replica.take_answers(answers));
        Some(present.unwrap_or_else(|| Arc::new(wanted)))
    }

    /// Returns the host names that lead nowhere or to the wrong place, if that matters now or at
    /// the next start.
    pub(crate) fn lookup_hints(&self, base: &Base) -> Vec<OperatorHint> {
        let (cx, members) = (&base.cx, &base.members);
        let hint = |(server, host): (usize, &HostName)| {
            let (spec, place, name) = (&cx.config.servers[server], cx.addr_of(server), &host.name);
            let is_up = members.view.is_up(server);
            if server == cx.config.me || is_up && spec.has_address(place) {
                return None;
            }
            let id = &spec.id;
            let fault = self.lookups.by_name.get(name).and_then(|lookup| lookup.fault.as_ref());
            let failed = || {
                let help =
                    format!("correct {name} in DNS or in /etc/hosts, or give server {id} an address as `ip`");
                fault.map(|why| (format!("cannot find {name} of server {id}: {why}"), help))
            };
            let trouble = self.lookups.answers.trouble(&cx.config, server).or_else(failed);
            if is_up && spec.is_found() {
                let what =
                    format!("server {id} is at {}, and {name} leads to {}", place.ip(), spec.addr.ip());
                return Some(OperatorHint::new(what).act(format!("correct {name} in DNS or in /etc/hosts")));
            }
            let (what, help) = trouble?;
            let then = if is_up {
                format!("; it found this server by itself, and is at {}", place.ip())
            } else if spec.is_found() {
                format!("; its last address {} stays in use", spec.addr.ip())
            } else if !members.has_quorum {
                "; until it is found, this server takes no items alone".to_owned()
            } else {
                String::new()
            };
            let hint = OperatorHint::new(what + &then).act(help);
            Some(if is_up { hint } else { hint.remove_gone(std::slice::from_ref(id), !members.has_quorum) })
        };
        cx.config.hosts().filter_map(hint).collect()
    }
}

/// Returns why a change cannot bring in host names; none if it can. A server with an older release
/// does not read such an entry, and after its next start it would run its config file alone.
pub(super) fn unreadable_names(base: &Base, wanted: &Config, what: &Request) -> Option<String> {
    let is_new = |ip: Option<&Value>| {
        let name = ip.and_then(Value::as_str).filter(|ip| is_host_name(ip))?;
        (!wanted.hosts().any(|(_, host)| *host.name == *name)).then(|| name.to_owned())
    };
    let name = match what {
        Request::Edits(edits) => edits.iter().find_map(|edit| match edit {
            Edit::SetServer { value: entry, .. } | Edit::ChangeServer { change: entry, .. } => {
                is_new(entry.get("ip"))
            }
            _ => None,
        }),
        Request::File(text, _) => config::to_json(text).and_then(|file| {
            let servers = file.get("servers")?.as_object()?;
            servers.values().find_map(|server| is_new(server.get("ip")))
        }),
        Request::Stays(_) => None,
    }?;
    let up = base.members.up_others(&base.cx).into_iter();
    let older: Vec<_> = up.filter(|server| base.members.is_older(*server)).collect();
    (!older.is_empty()).then(|| {
        format!(
            "nothing was changed: {} {} an older release, which cannot look up {name}; upgrade first, or give the \
             address",
            listed(&base.cx.ids(&older)),
            by_number(older.len(), "runs", "run"),
        )
    })
}
