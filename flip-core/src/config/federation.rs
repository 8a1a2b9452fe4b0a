//! The place of this cluster among other sites: the key `federation`. Each server has it in its own
//! file, because each may have to speak for the site.

use std::net::{IpAddr, SocketAddr};

use super::parsed::ParsedConfig;
use super::problem::Problems;
use super::raw::{Fields, JsonNode};
use super::source::LocatedValue;
use super::{bounds, parsed};

/// The default of `port`.
pub(super) const DEFAULT_FEDERATION_PORT: u16 = 9610;

/// A site that can belong to a federation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FederationConfig {
    /// Its name, which no other site of the federation has.
    pub site: String,
    /// The address at which the other sites reach it. The server that has this address as an item
    /// speaks for the site.
    pub address: SocketAddr,
    /// The file with the key that all sites share, relative to the config's folder.
    pub key_file: String,
}

/// Reads the key. If a part is refused, that is reported and the result is none.
pub(super) fn read(fields: &Fields, problems: &mut Problems) -> Option<LocatedValue<FederationConfig>> {
    const EXPECTED: &str = "an object with the keys `site`, `ip` and `key_file`";
    let node = fields.get("federation")?;
    let fields = node.fields(EXPECTED, &["federation"], problems)?;
    let mut text = |key: &str, expected: &str, example: &str| match fields.get(key) {
        Some(node) => node.text(expected, problems),
        None => {
            let help = format!("add for instance {example}");
            problems.error_with_help(&node.at, format!("found no `{key}`, expected {expected}"), &help);
            None
        }
    };
    let site = text("site", "the name of this site", "\"site\": \"dc-1\"");
    let ip = text("ip", "the address of this site", "\"ip\": \"192.0.2.99\"");
    let key_file = text("key_file", "the path of a file", "\"key_file\": \"/etc/flip/federation.key\"");
    let port = fields.get("port").and_then(|node: &JsonNode| node.integer("a port", bounds::PORT, problems));
    let site = site.filter(|site| parsed::check_name(site, "the name of a site", problems));
    let address = ip.as_ref().and_then(|ip| {
        let address = ip.value.parse::<IpAddr>().ok();
        if address.is_none() {
            let help = "write the address of an item without its prefix, such as \"192.0.2.99\"";
            problems.error_with_help(&ip.at, "found no IP address, expected that of this site", help);
        }
        address
    });
    let port = port.and_then(|port| u16::try_from(port.value).ok()).unwrap_or(DEFAULT_FEDERATION_PORT);
    let (site, key_file) = (site?.value, key_file?.value);
    let value = FederationConfig { site, address: SocketAddr::new(address?, port), key_file };
    Some(LocatedValue { value, at: ip?.at })
}

/// Warns if no item has the address of the site: then nobody speaks for it. The file of a server
/// that joins names no items.
pub(super) fn warn(written: &ParsedConfig, problems: &mut Problems) {
    let Some(LocatedValue { value, at }) = &written.federation else { return };
    let address = value.address.ip();
    let items = written.systems.iter().flat_map(|system| &system.items);
    let is_there = items.flat_map(|item| &item.addresses).any(|part| part.net.addr() == address);
    if !is_there && !written.systems.is_empty() {
        let message = format!("no item has the address {address}, so nobody speaks for site {}", value.site);
        problems.warning(at, message, "add it to `data` of a system for addresses");
    }
}
