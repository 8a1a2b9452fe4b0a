//! The key `witness`: an address outside of the cluster, usually the gateway. A server votes that
//! another server is down only while the witness answers its pings. So in a pair of servers, the
//! one that has lost its network does not take the other's floating IPs.
//!
//! `rows.rs` explains the syntax of `settings!`.

use std::net::IpAddr;

use super::forms::{Custom, Optional};
use super::ip;
use super::parsed::ParsedConfig;
use super::problem::Problems;
use super::raw::JsonNode;
use super::rows::{Settings, settings};
use super::source::LocatedValue;

settings! {
    /// The value of `witness`. It is an object, so that other kinds of witnesses can be added.
    pub(super) struct WitnessKeys {
        /// The address to ping: that of the gateway, or of another host that is always up. It must not
        /// be a server's or an item's.
        ping: Option<LocatedValue<IpAddr>> = "ping",
            Optional(Custom("an IP address", ip::read_witness_address)), r#""10.0.0.254""#,
            required "the address of the witness",
            help r#"use the gateway's address, for example {"ping": "10.0.0.1"}"#;
    }
}

pub(super) fn read_witness(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<IpAddr>> {
    let Some(fields) = node.fields("an object with the key `ping`", &["witness"], problems) else {
        problems.add_help(&node.at, r#"use the gateway's address, for example {"ping": "10.0.0.1"}"#);
        return None;
    };
    WitnessKeys::parse_valid(&fields, problems)?.ping
}

/// Reports a witness that fails together with the servers that need it, because then no server
/// could take over.
pub(super) fn check_witness(parsed: &ParsedConfig, problems: &mut Problems) {
    let Some(witness) = &parsed.local.witness else { return };
    let address = witness.value.to_canonical();

    let owner = parsed
        .servers
        .iter()
        .find(|server| server.address.ip.as_ref().is_some_and(|ip| ip.value.to_canonical() == address));
    if let Some(server) = owner {
        let id = &server.id;
        let message =
            format!("the witness must be outside the cluster, but {address} belongs to server `{id}`");
        problems.error(&witness.at, message, ip::WITNESS_HELP);
    }

    for system in parsed.cluster.systems.iter().filter(|system| ip::has_addresses(system)) {
        let mut parts = system.items.iter().flat_map(|item| &item.addresses);
        if let Some(part) = parts.find(|part| part.net.addr().to_canonical() == address) {
            let item = problems.describe_location(&part.text.at);
            let message =
                format!("the witness must not be a floating IP, but {address} is configured as one ({item})");
            problems.error(&witness.at, message, ip::WITNESS_HELP);
        }
    }

    if address.is_loopback() {
        let message = format!("{address} is a loopback address and responds even when the network is down");
        problems.warning(&witness.at, message, ip::WITNESS_HELP);
    }
}
