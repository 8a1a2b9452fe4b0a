//! Servers that the config names by a host name, and the addresses to which these names resolve.
//!
//! This file does no lookups. It stores their results:
//!
//! 1. After loading, such a server has the placeholder address `UNRESOLVED_IP`.
//! 2. `ResolvedHosts::set` stores each DNS answer. A failed lookup changes nothing, so the previous
//!    answer stays in use.
//! 3. `ResolvedHosts::apply` chooses one address for each server, and writes it into a `Config`.
//!
//! All servers have the same names, but each server resolves them itself. So nothing that servers
//! compare may depend on a DNS answer.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use jsonc_parser::ast::Value;

use super::raw::JsonNode;
use super::{Config, DEFAULT_PORT, Server};
use crate::base::sorted_map::SortedMap;

/// The address of a server whose host name is not resolved yet.
pub(super) const UNRESOLVED_IP: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Longest DNS name as text, in bytes.
const MAX_HOST_NAME_BYTES: usize = 253;

/// Largest number of addresses of one name.
const MAX_ADDRESSES_PER_NAME: usize = 16;

/// The host name that a config has for a server instead of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostName {
    /// The name as written.
    pub name: Arc<str>,
    /// The routable addresses to which it resolves on this server, all of one family.
    pub leads_to: Arc<[IpAddr]>,
}

impl HostName {
    /// Reads the value of a server's `ip`; none if it is not a host name.
    pub(super) fn read(node: &JsonNode) -> Option<Self> {
        let Value::StringLit(text) = node.value else { return None };
        is_host_name(&text.value).then(|| Self { name: (&*text.value).into(), leads_to: Arc::from([]) })
    }
}

/// Returns whether a text has the form of a host name. A text whose last label is a number, such as
/// `10.0.0.300`, is a mistyped address instead.
#[must_use]
pub fn is_host_name(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    let last_label = text.rsplit('.').next().unwrap_or_default();
    let ends_with_number = last_label.chars().all(|c| c.is_ascii_digit());
    text.len() <= MAX_HOST_NAME_BYTES && text.split('.').all(is_label) && !ends_with_number
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Returns whether a text has the length and the characters of a host name. Unlike
/// [`is_host_name`], it does not check the labels.
pub(super) fn has_host_name_characters(text: &str) -> bool {
    (1..=MAX_HOST_NAME_BYTES).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

impl Server {
    /// Returns the server's host name or address, as written in the config.
    #[must_use]
    pub fn written(&self) -> String {
        self.host.as_ref().map_or_else(|| self.addr.ip().to_string(), |host| host.name.to_string())
    }

    /// Returns the server's host name or address with its port. After a host name, the default port
    /// is left out.
    #[must_use]
    pub fn place(&self) -> String {
        match &self.host {
            Some(host) if self.addr.port() == DEFAULT_PORT => host.name.to_string(),
            Some(host) => format!("{}:{}", host.name, self.addr.port()),
            None => self.addr.to_string(),
        }
    }

    /// Returns whether its address is known. If not, its host name has never been resolved.
    #[must_use]
    pub const fn is_resolved(&self) -> bool {
        !self.addr.ip().is_unspecified()
    }

    /// Returns its IP address in each network between the servers, the first network first.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> + '_ {
        std::iter::once(&self.addr).chain(&self.more).map(SocketAddr::ip)
    }

    /// Returns whether `addr` is the server's address, or another address of its host name.
    pub(crate) fn has_address(&self, addr: SocketAddr) -> bool {
        self.addr == addr || self.other_addresses().any(|other| other == addr)
    }

    /// Returns the other addresses of its host name.
    pub(crate) fn other_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.host.iter().flat_map(|host| host.leads_to.iter());
        all.map(|ip| SocketAddr::new(*ip, self.addr.port())).filter(|addr| *addr != self.addr)
    }
}

/// The addresses to which this server last resolved the host names of a config. As text, it has a
/// line for each name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedHosts {
    by_name: SortedMap<String, Vec<IpAddr>>,
    /// The address at which this server listens. It replaces the DNS answer for this server's own
    /// host name, because a host's own name may resolve to a loopback address.
    local_ip: Option<IpAddr>,
}

impl ResolvedHosts {
    /// Reads the text of [`ResolvedHosts`]. Lines that are damaged are left out.
    #[must_use]
    pub fn read(text: &str) -> Self {
        let mut all = Self::default();
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            let Some(name) = words.next().filter(|name| is_host_name(name)) else { continue };
            all.set(name, words.filter_map(|word| word.parse().ok()).collect());
        }
        all
    }

    /// Returns the DNS answers that have been applied to a config.
    #[must_use]
    pub fn in_config(config: &Config) -> Self {
        let mut all = Self::default().at(config.my().addr.ip());
        for (_, host) in config.hosts() {
            all.set(&host.name, host.leads_to.to_vec());
        }
        all
    }

    /// Sets the address at which this server listens if the config has a host name for it.
    #[must_use]
    pub const fn at(mut self, local_ip: IpAddr) -> Self {
        self.local_ip = Some(local_ip);
        self
    }

    /// Returns the addresses of a name, ascending; empty if it has never been resolved.
    #[must_use]
    pub fn of(&self, name: &str) -> &[IpAddr] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    /// Stores the addresses of a name. Returns false if they are unchanged, or if there are none.
    /// The order in which a resolver returns them does not count, because it may change each time.
    pub fn set(&mut self, name: &str, mut found: Vec<IpAddr>) -> bool {
        for ip in &mut found {
            *ip = ip.to_canonical();
        }
        found.sort_unstable();
        found.dedup();
        found.truncate(MAX_ADDRESSES_PER_NAME);

        if found.is_empty() || self.of(name) == found {
            return false;
        }
        self.by_name.insert(name.to_owned(), found);
        true
    }

    /// Forgets the names that a config does not have.
    pub(crate) fn retain_configured(&mut self, config: &Config) {
        let names: BTreeSet<_> = config.hosts().map(|(_, host)| &*host.name).collect();
        self.by_name.retain(|name, _| names.contains(name.as_str()));
    }

    /// Sets the address of each server that has a host name. A server without a usable address gets
    /// `UNRESOLVED_IP`.
    ///
    /// If a name has IPv4 and IPv6 addresses, all servers must choose the same family, whatever the
    /// order of the answers. They take the family of the first server that has a literal address,
    /// else IPv4. Two servers never get the same address, because messages for one of them would
    /// then reach the other.
    pub fn apply(&self, config: &mut Config) {
        // Most configs have no host names. Returning early keeps their list of servers shared
        // between clones.
        if config.hosts().next().is_none() {
            return;
        }

        let with_literal_ip = || config.servers.iter().filter(|server| server.host.is_none());
        let prefer_v6 = with_literal_ip().next().is_some_and(|server| server.addr.is_ipv6());
        let mut taken: BTreeSet<_> = with_literal_ip().map(|server| server.addr).collect();
        let floating_ips = item_addresses(config);
        let own_name = config.servers.get(config.me).and_then(|me| Some(Arc::clone(&me.host.as_ref()?.name)));

        for server in config.servers.iter_mut() {
            let Some(host) = &mut server.host else { continue };
            let answer = match &self.local_ip {
                Some(local_ip) if own_name.as_ref() == Some(&host.name) => std::slice::from_ref(local_ip),
                _ => self.of(&host.name),
            };

            let usable = usable_addresses(answer, &floating_ips, prefer_v6);

            let port = server.addr.port();
            let free = usable.iter().map(|ip| SocketAddr::new(*ip, port)).find(|addr| !taken.contains(addr));
            if let Some(addr) = free {
                taken.insert(addr);
            }
            server.addr = free.unwrap_or(SocketAddr::new(UNRESOLVED_IP, port));
            host.leads_to = usable.into();
        }
    }

    /// Returns what is wrong with the answer for a server's host name, and the remedy. None if the
    /// server has an address, or if there is no answer.
    #[must_use]
    pub fn problem(&self, config: &Config, server: usize) -> Option<(String, String)> {
        let spec = &config.servers[server];
        let name = &spec.host.as_ref()?.name;
        if spec.is_resolved() {
            return None;
        }
        let answer = self.of(name);
        let first = answer.first()?;
        let subject = format!("{name} of server {}", spec.id);

        // `apply` rejects an address for three reasons: it is a floating IP, another server has it,
        // or it is not routable. They are tested in this order.
        let floating_ips = item_addresses(config);
        for ip in answer {
            if let Some(item) = floating_ips.get(ip) {
                let message = format!("{subject} resolves to {ip}, which is the address of item {item}");
                let help =
                    "use a host name that resolves to the server's fixed address, not to a floating IP";
                return Some((message, help.to_owned()));
            }
        }

        for ip in answer {
            if let Some(other) = config.servers.with_addr(SocketAddr::new(*ip, spec.addr.port())) {
                let other_id = &config.servers[other].id;
                let message =
                    format!("{subject} resolves to {ip}, which is the address of server {other_id}");
                let help = "correct the host name's address in DNS or /etc/hosts";
                return Some((message, help.to_owned()));
            }
        }

        let message = format!("{subject} resolves to the non-routable address {first} on this host");
        let help = format!("map {name} to a routable address in DNS or /etc/hosts");
        Some((message, help))
    }
}

impl fmt::Display for ResolvedHosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, found) in &self.by_name {
            f.write_str(name)?;
            for ip in found {
                write!(f, " {ip}")?;
            }
            f.write_str("\n")?;
        }
        Ok(())
    }
}

/// Returns the addresses in a DNS answer that a server may have, all of one family.
fn usable_addresses(
    answer: &[IpAddr],
    floating_ips: &SortedMap<IpAddr, String>,
    prefer_v6: bool,
) -> Vec<IpAddr> {
    // A floating IP moves between servers, so it cannot be the address of one server.
    let mut usable: Vec<_> =
        answer.iter().copied().filter(|ip| is_routable(ip) && !floating_ips.contains_key(ip)).collect();
    // The other family is used only if the name has no address in the preferred family.
    if usable.iter().any(|ip| ip.is_ipv6() == prefer_v6) {
        usable.retain(|ip| ip.is_ipv6() == prefer_v6);
    }
    usable
}

/// Returns the floating IPs of all items, each with the name of its item.
fn item_addresses(config: &Config) -> SortedMap<IpAddr, String> {
    let mut addresses = SortedMap::new();
    for item in config.systems.iter().flat_map(|system| system.items.iter()) {
        let Some(ip) = &item.ip else { continue };
        for part in &ip.parts {
            addresses.insert(part.net.addr().to_canonical(), item.name.to_owned());
        }
    }
    addresses
}

/// Returns whether other hosts can reach a host at this address. DNS answers need this test:
/// Debian, for example, resolves a host's own name to 127.0.1.1.
#[must_use]
pub fn is_routable(ip: &IpAddr) -> bool {
    let link_local = matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
    !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || link_local)
}

/// Chooses the address at which its peers reach this host. `sources` has the source address of the
/// route to each peer, or none if that peer's name does not resolve or there is no route.
///
/// A loopback address counts only if all peers are on this host, because a list of peers may have
/// this host's own name.
pub fn own_address(sources: impl IntoIterator<Item = Option<IpAddr>>) -> Option<IpAddr> {
    let mut loopback = None;
    let mut are_all_local = true;
    for source in sources {
        match source {
            Some(ip) if is_routable(&ip) => return Some(ip),
            Some(ip) if ip.is_loopback() => loopback = loopback.or(source),
            _ => are_all_local = false,
        }
    }
    loopback.filter(|_| are_all_local)
}

impl Config {
    /// Returns the servers that have a host name instead of an address, by position.
    pub fn hosts(&self) -> impl Iterator<Item = (usize, &HostName)> {
        self.servers.iter().enumerate().filter_map(|(at, server)| Some((at, server.host.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_the_own_address_only_if_all_peers_are_local() {
        let table = [
            ("127.0.0.1 10.0.0.1 10.1.0.1", "10.0.0.1"),
            ("127.0.0.1 127.0.0.1", "127.0.0.1"),
            ("127.0.0.1 unresolved", "none"),
            ("unresolved fe80::1 fd00::1", "fd00::1"),
            ("", "none"),
        ];
        for (sources, expected) in table {
            let chosen = own_address(sources.split_whitespace().map(|source| source.parse().ok()));
            assert_eq!(chosen, expected.parse().ok(), "{sources}");
        }
    }
    use crate::config::{ConfigOverrides, ConfigSource, load};

    fn config(servers: &[(&str, &str)]) -> Config {
        let servers: Vec<_> = servers.iter().map(|(id, ip)| format!(r#""{id}": {{"ip": "{ip}"}}"#)).collect();
        let text = format!(r#"{{"key": "hunter2hunter2hunter2", "servers": {{{}}}}}"#, servers.join(", "));
        let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
        load(&ConfigSource { file: "test", text: &text }, &overrides).expect("a config").config
    }

    fn answers(text: &str) -> ResolvedHosts {
        ResolvedHosts::read(text)
    }

    fn addresses(config: &Config) -> Vec<String> {
        config.servers.iter().map(|server| server.addr.ip().to_string()).collect()
    }

    #[test]
    fn a_name_is_distinguished_from_a_mistyped_address() {
        for name in
            ["web1", "web1.example.net", "web1.example.net.", "3com.example", "a_b.c", "xn--bcher-kva.de"]
        {
            assert!(is_host_name(name), "{name}");
        }
        let long = "a".repeat(64);
        for wrong in
            ["", ".", "10.0.0.256", "10.0.0", "web1,example", "web 1", "a..b", "-a", "a-", "bücher.de", &long]
        {
            assert!(!is_host_name(wrong), "{wrong}");
        }
    }

    #[test]
    fn the_written_name_counts_and_not_the_answer() {
        let plain = config(&[("a", "10.0.0.1"), ("b", "b.example.net")]);
        assert!(plain.servers[0].is_resolved() && !plain.servers[1].is_resolved());
        let mut found = plain.clone();
        answers("b.example.net 10.0.0.2").apply(&mut found);
        assert_eq!(addresses(&found), ["10.0.0.1", "10.0.0.2"]);
        assert_eq!((found.voters_hash(), found.content_hash()), (plain.voters_hash(), plain.content_hash()));
    }

    #[test]
    fn all_servers_choose_the_same_address_whatever_the_order() {
        let both = [("a", "a.net"), ("b", "b.net")];
        for text in [
            "a.net fd00::1 10.0.0.1\nb.net 10.0.0.2 fd00::2 10.0.0.3",
            "a.net 10.0.0.1 fd00::1\nb.net 10.0.0.3 fd00::2 10.0.0.2",
        ] {
            let mut config = config(&both);
            answers(text).apply(&mut config);
            assert_eq!(addresses(&config), ["10.0.0.1", "10.0.0.2"]);
            assert!(config.servers[1].has_address("10.0.0.3:2200".parse().unwrap()), "it may be there too");
            assert!(!config.servers[1].has_address("[fd00::2]:2200".parse().unwrap()));
        }
        let mut config = config(&[("a", "fd00::1"), ("b", "b.net")]);
        answers("b.net 10.0.0.2 fd00::2").apply(&mut config);
        assert_eq!(addresses(&config), ["fd00::1", "fd00::2"]);
    }

    #[test]
    fn an_unusable_answer_is_ignored() {
        let mut config = config(&[("a", "10.0.0.1"), ("b", "b.net"), ("c", "c.net"), ("d", "d.net")]);
        let answers = answers("b.net 127.0.1.1\nc.net 10.0.0.3\nd.net 10.0.0.3\n");
        answers.apply(&mut config);
        assert_eq!(addresses(&config), ["10.0.0.1", "0.0.0.0", "10.0.0.3", "0.0.0.0"]);
        let problem = |server| answers.problem(&config, server).map(|(what, _)| what);
        assert_eq!(problem(0), None);
        assert!(problem(1).is_some_and(|problem| problem.contains("address 127.0.1.1 on this host")));
        assert_eq!(problem(2), None);
        assert!(problem(3).is_some_and(|problem| problem.ends_with("which is the address of server c")));
    }

    #[test]
    fn answers_survive_on_disk_and_a_failed_lookup() {
        let mut known = answers("a.net 10.0.0.2 10.0.0.1\n!!\nb.net x\nc.net fd00::1\n");
        assert_eq!(known.to_string(), "a.net 10.0.0.1 10.0.0.2\nc.net fd00::1\n");
        assert!(
            !known.set("a.net", vec![[10, 0, 0, 2].into(), [10, 0, 0, 1].into()]),
            "only the order differs"
        );
        assert!(!known.set("a.net", Vec::new()), "no answer replaces none");
        assert!(known.set("a.net", vec![[10, 0, 0, 9].into()]));
        assert_eq!(ResolvedHosts::read(&known.to_string()), known);
        known.retain_configured(&config(&[("a", "10.0.0.1"), ("c", "c.net")]));
        assert_eq!(known.to_string(), "c.net fd00::1\n");
    }
}
