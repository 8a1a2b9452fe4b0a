//! The key `label` of an IPv4 address, such as `eth0:vip` (ip-address(8)). `ifconfig` shows only
//! those further addresses of an interface that have a label.

use ipnet::IpNet;

use crate::config::bounds;
use crate::config::problem::Problems;
use crate::config::raw::JsonNode;
use crate::config::source::LocatedValue;

pub(super) fn read(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let expected = format!("a label of 1 to {} bytes without spaces", bounds::INTERFACE);
    let label = node.text(&expected, problems)?.value;
    if !is_valid(&label) {
        return node.invalid_with_help(&expected, "for example: \"eth0:vip\"", problems);
    }
    Some(label)
}

/// Returns whether the kernel can store a label, and tools can print it as one word.
fn is_valid(label: &str) -> bool {
    (1..=bounds::INTERFACE).contains(&label.len())
        && !label.contains(|c: char| c.is_whitespace() || c.is_control())
}

/// Returns whether a value has the usual form of a label, `INTERFACE:NAME`.
pub(super) fn is_alias(node: &JsonNode) -> bool {
    node.value.as_string_lit().is_some_and(|text| is_valid(&text.value) && text.value.contains(':'))
}

/// Reports a label on an IPv6 address, for which the kernel has none.
pub(super) fn check(label: &LocatedValue<String>, net: IpNet, problems: &mut Problems) {
    if net.addr().is_ipv6() {
        let message = format!("`label` is not supported for IPv6 address {net}");
        problems.error(&label.at, message, "remove `label`: only IPv4 addresses have one");
    }
}
