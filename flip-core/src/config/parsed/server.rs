//! Reads the key `servers` of a config file. The entry is `read_servers`.
//!
//! ```text
//! "servers": {"web1": {"ip": "10.0.0.1", "systems": ["ip"]}, …}
//! ```
//!
//! Each row of `settings!` declares one key; `config/rows.rs` explains the syntax. An invalid value
//! is added to `Problems`, and its field keeps the default.

use std::net::IpAddr;

use jsonc_parser::ast::Value;

use super::{ParsedSetting, owned_key, read_config};
use crate::config::forms::{Custom, PORT, WholeNumber};
use crate::config::names::check_name;
use crate::config::problem::Problems;
use crate::config::raw::{JsonEntry, JsonNode, read_texts, read_valid};
use crate::config::rows::{Settings, settings};
use crate::config::source::LocatedValue;
use crate::config::{DEFAULT_PORT, HostName, bounds, ip};

/// Largest number of networks between the servers.
const MAX_NETWORKS: usize = 4;

settings! {
    /// An entry of `servers`.
    pub(in crate::config) struct ParsedServer {
        id: LocatedValue<String>;
        /// The address at which the other servers reach it, or a [host name](network.md#host-names)
        /// that resolves to it. With several addresses, one for each [network between the
        /// servers](network.md#a-second-network), one network may fail.
        address: ServerAddress = "ip",
            Custom("an IP address, a host name, or an array of up to 4 IP addresses",
                read_host_or_addresses),
            r#"["10.0.0.1", "192.168.9.1"]"#, required "the server's IP address or host name",
            help r#"add the key, for example "ip": "10.0.0.1""#;
        member: MemberKeys => flatten(MemberKeys::defaults());
        /// [Settings](#settings) for this server. They override those of `cluster` and of its
        /// systems.
        config: Vec<ParsedSetting> = "config", Custom("an object", read_config), r#"{"interface": "eth1"}"#,
            default_json {};
    }
}

/// The value of a server's `ip`.
#[derive(Default)]
pub(in crate::config) struct ServerAddress {
    /// None if it is invalid, or if there is a host name instead.
    pub ip: Option<LocatedValue<IpAddr>>,
    /// The addresses in further networks.
    pub extra_ips: Vec<LocatedValue<IpAddr>>,
    pub host: Option<HostName>,
}

impl ServerAddress {
    /// Returns the valid addresses in all networks.
    pub(in crate::config) fn ips(&self) -> impl Iterator<Item = &LocatedValue<IpAddr>> {
        self.ip.iter().chain(&self.extra_ips)
    }
}

settings! {
    /// The keys that an entry of `servers` shares with the file of a server that joins.
    pub(in crate::config) struct MemberKeys {
        /// The port of its daemon, UDP and TCP.
        port: u16 = "port", PORT, "2201", default DEFAULT_PORT;
        /// The systems whose items it may hold. A server without any only votes.
        systems: Vec<LocatedValue<String>> = "systems", Custom("an array of system names", read_system_names),
            r#"["ip"]"#, alias "system", default_json [];
        /// Servers with a lower number come first when homes are assigned, and when an item could
        /// go to several that hold equally many.
        priority: u64 = "priority",
            WholeNumber("a whole number (lower values take precedence)", bounds::PRIORITY), "1",
            default_text "after all others", default u64::MAX;
    }
}

pub(in crate::config) fn read_servers(node: &JsonNode, problems: &mut Problems) -> Option<Vec<ParsedServer>> {
    let entries = node.entries("an object with one entry for each server", problems)?;
    if entries.is_empty() {
        let help = r#"for example: "servers": {"web1": {"ip": "10.0.0.1"}}"#;
        problems.error(&node.at, "no servers are defined; at least one is required", help);
    }
    node.require_at_most(entries.len(), bounds::SERVERS, "servers", problems)?;

    let mut servers = Vec::with_capacity(entries.len());
    for entry in &entries {
        servers.push(read_server(entry, problems));
    }
    Some(servers)
}

fn read_server(entry: &JsonEntry, problems: &mut Problems) -> ParsedServer {
    let mut server = ParsedServer { id: owned_key(entry), ..ParsedServer::defaults() };
    check_name(&server.id, "the id of a server", problems);
    if let Some(fields) = entry.node.fields("an object with the key `ip`", &["servers"], problems) {
        server.update(&fields, problems);
    }
    server
}

fn read_host_or_addresses(node: &JsonNode, problems: &mut Problems) -> Option<ServerAddress> {
    match HostName::read(node) {
        Some(host) => Some(ServerAddress { host: Some(host), ..ServerAddress::default() }),
        None => read_addresses(node, problems),
    }
}

/// Reads the address of a server, or its addresses in several networks.
pub(in crate::config) fn read_addresses(node: &JsonNode, problems: &mut Problems) -> Option<ServerAddress> {
    let elements = node.one_or_many(problems);
    if elements.is_empty() || elements.len() > MAX_NETWORKS {
        let message = format!("found {} addresses, expected 1 to {MAX_NETWORKS}", elements.len());
        problems.error(&node.at, message, "specify one address per cluster network");
        return None;
    }

    let ip = ip::read_server_address(&elements[0], problems);
    let extra_ips = read_valid(&elements[1..], problems, ip::read_server_address);
    Some(ServerAddress { ip, extra_ips, host: None })
}

fn read_system_names(node: &JsonNode, problems: &mut Problems) -> Option<Vec<LocatedValue<String>>> {
    let names = match node.value {
        Value::StringLit(_) => vec![node.clone()],
        _ => node.elements("an array of system names", problems)?,
    };
    Some(read_texts(&names, "the name of a system", problems))
}
