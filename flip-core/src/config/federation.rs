//! The key `federation`, which makes this cluster a site in a federation.
//!
//! The key names one floating IP of this cluster. The server that holds this address is the site
//! leader. Each server has the key in its own file, because any server may become the site leader.
//! `rows.rs` explains the syntax of `settings!`.

use std::net::{IpAddr, SocketAddr};

use super::forms::{Custom, FILE_PATH, PORT, WithLocation};
use super::names::{check_name, name_syntax};
use super::parsed::ParsedConfig;
use super::problem::Problems;
use super::raw::JsonNode;
use super::rows::{Settings, settings};
use super::source::LocatedValue;

/// A site that can belong to a federation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FederationConfig {
    /// Its name, which no other site of the federation has.
    pub site: String,
    /// The address at which the other sites reach it. The server that has this address as an item
    /// is the site leader.
    pub address: SocketAddr,
    /// The file with the key that all sites share, relative to the config's folder.
    pub key_file: String,
}

settings! {
    /// The value of `federation`.
    pub(super) struct FederationKeys {
        /// The name of this site. No other site of the federation has it.
        site: String = "site", Custom(name_syntax(), read_site), r#""dc-1""#,
            required "the name of this site";
        /// The address at which the other sites reach this one. It must be an item of this cluster:
        /// the server that holds it represents the site.
        ip: Option<LocatedValue<IpAddr>> = "ip", WithLocation(Custom("an IP address", read_ip)),
            r#""10.0.0.100""#,
            required "the address of this site";
        /// The port at that address, UDP and TCP.
        port: u16 = "port", PORT, "9611", default 9610;
        /// The file with the key that all sites share; `flip keygen --out FILE` makes it. It is not
        /// the key of this cluster.
        key_file: String = "key_file", FILE_PATH, r#""/etc/flip/federation.key""#,
            required "the path of a file";
    }
}

/// Reads the value of `federation`. The location is that of its `ip`.
pub(super) fn read(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<FederationConfig>> {
    let fields =
        node.fields("an object with the keys `site`, `ip` and `key_file`", &["federation"], problems)?;
    let FederationKeys { site, ip, port, key_file } = FederationKeys::parse_valid(&fields, problems)?;
    let ip = ip?;

    let config = FederationConfig { site, address: SocketAddr::new(ip.value, port), key_file };
    Some(LocatedValue { value: config, at: ip.at })
}

fn read_site(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let site = node.text("the name of this site", problems)?;
    check_name(&site, "the name of a site", problems).then_some(site.value)
}

fn read_ip(node: &JsonNode, problems: &mut Problems) -> Option<IpAddr> {
    let ip = node.text("the address of this site", problems)?.value.parse().ok();
    if ip.is_none() {
        let help = "specify an item's address without the prefix length, such as \"192.0.2.99\"";
        problems.error(&node.at, "invalid IP address for this site", help);
    }
    ip
}

/// Warns if no item has the address of the site: then the site has no leader. The file of a server
/// that joins names no items.
pub(super) fn warn_if_no_item_has_site_address(parsed: &ParsedConfig, problems: &mut Problems) {
    let Some(LocatedValue { value, at }) = &parsed.local.federation else { return };
    let address = value.address.ip();
    let is_item = parsed.items().flat_map(|item| &item.addresses).any(|part| part.net.addr() == address);
    // A file without systems is exempt, because a server that joins gets the items from its
    // cluster.
    if !is_item && !parsed.cluster.systems.is_empty() {
        let message = format!("no item has the address {address}, so site {} has no leader", value.site);
        problems.warning(at, message, "add the address to `data` in an ip system");
    }
}
