//! Reports stray addresses: those outside the `virtual_ipaddress` block of an instance, usually
//! because a brace is missing. They are not imported, so the operator must be told.

use super::blocks::ConfigBlock;
use super::host::KeepalivedHost;
use crate::import::ImportMessages;
use crate::import::address::parse_address;

/// Blocks whose lines begin with addresses that are not virtual IPs.
const NON_VIP_BLOCKS: [&str; 10] = [
    "virtual_server",
    "virtual_server_group",
    "real_server",
    "unicast_peer",
    "static_ipaddress",
    "static_routes",
    "static_rules",
    "virtual_routes",
    "virtual_rules",
    "bfd_instance",
];

/// Reports each address that belongs to no item.
pub fn report_stray_addresses(
    blocks: &[ConfigBlock],
    host: &mut KeepalivedHost,
    report: &mut ImportMessages,
) {
    for block in blocks.iter().filter(|block| !NON_VIP_BLOCKS.contains(&block.keyword())) {
        for word in &block.words {
            let stray = parse_address(word).is_some_and(|(ip, _)| {
                !host.virtual_ips.contains(&ip) && !host.own_ips.contains(&ip) && !host.peers.contains(&ip)
            });
            // Other words of a line, such as `smtp_server 10.0.0.9`, are no virtual addresses.
            if stray && (word == block.keyword() || block.keyword().starts_with("virtual_ipaddress")) {
                let why = "not inside the `virtual_ipaddress` block of a valid vrrp_instance";
                report.lost_address(format!("{}: {word} is not imported: {why}", block.location));
                host.comments.push(format!("{word} ({}) is omitted: {why}.", block.location));
            }
        }
        report_stray_addresses(&block.children, host, report);
    }
}
