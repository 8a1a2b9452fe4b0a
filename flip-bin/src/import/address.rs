//! Parses addresses and durations in the notations of the tools that flip imports from.

use std::net::IpAddr;

use flip_core::config::bounds;
use ipnet::IpNet;

/// Parses an address, and its prefix length if it has a prefix or a netmask. Returns `None` if no
/// host can have that address.
pub fn parse_address(word: &str) -> Option<(IpAddr, Option<u8>)> {
    let (ip, mask) = word.split_once('/').map_or((word, None), |(ip, mask)| (ip, Some(mask)));
    let ip: IpAddr = ip.parse().ok()?;
    if ip.is_unspecified() || ip.is_multicast() {
        return None;
    }

    let Some(mask) = mask else { return Some((ip, None)) };
    let prefix = match mask.parse::<IpAddr>() {
        Ok(mask) => ipnet::ip_mask_to_prefix(mask).ok()?,
        Err(_) => mask.parse().ok()?,
    };
    IpNet::new(ip, prefix).ok().map(|net| (ip, Some(net.prefix_len())))
}

/// Returns an address as flip writes it.
pub fn format_address((ip, prefix): (IpAddr, Option<u8>)) -> String {
    prefix.map_or_else(|| ip.to_string(), |prefix| format!("{ip}/{prefix}"))
}

/// Returns a time in seconds, such as `0.5`, as milliseconds within bounds.
pub fn seconds_to_millis(seconds: &str, min: u64, max: u64) -> Option<u64> {
    let seconds: f64 = seconds.trim().parse().ok()?;
    // A conversion from a float saturates.
    seconds.is_finite().then(|| ((seconds * 1000.0).round() as u64).clamp(min, max))
}

/// Returns a time with its unit, such as `5s`, `1m30s` or `250ms`, as milliseconds within bounds.
pub fn duration_to_millis(text: &str, min: u64, max: u64) -> Option<u64> {
    let mut rest = text.trim();
    let mut sum = 0.0;
    while !rest.is_empty() {
        let unit_start = rest.find(|c: char| c.is_ascii_alphabetic())?;
        let (number, after) = rest.split_at(unit_start);
        let unit_end = after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_end);

        let unit_ms = match unit.to_ascii_lowercase().as_str() {
            "ms" => 1.0,
            "s" => 1000.0,
            "m" => 60_000.0,
            "h" => 3_600_000.0,
            _ => return None,
        };
        sum += number.parse::<f64>().ok()? * unit_ms;
        rest = after;
    }
    (sum.is_finite() && !text.trim().is_empty()).then(|| (sum.round() as u64).clamp(min, max))
}

/// Parses a host or a network that gets ARP announcements (`notify` of an address). Returns `None`
/// if it has more than 4096 addresses.
pub fn parse_notify_target(word: &str) -> Option<String> {
    let (ip, prefix) = parse_address(word)?;
    let net = IpNet::new(ip, prefix.unwrap_or(if ip.is_ipv4() { 32 } else { 128 })).ok()?;
    let host_bits = net.max_prefix_len() - net.prefix_len();
    match host_bits {
        0 => Some(ip.to_string()),
        1..=bounds::NOTIFY_BITS => Some(net.trunc().to_string()),
        _ => None,
    }
}

/// Keeps as many targets as flip's `notify` takes. Returns a note that names the others, if any.
pub fn limit_notify_targets(targets: &mut Vec<serde_json::Value>) -> Option<String> {
    let limit = bounds::NOTIFY;
    if targets.len() <= limit {
        return None;
    }

    let omitted = targets.split_off(limit);
    let omitted: Vec<_> = omitted.iter().filter_map(serde_json::Value::as_str).collect();
    Some(format!(
        "`notify` takes at most {limit} targets, so these are omitted: {}; to include them, replace \
         several hosts by their network",
        omitted.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units() {
        let read = |text| duration_to_millis(text, 0, 1_000_000);
        assert_eq!(
            [read("5s"), read("1m30s"), read("250ms"), read("0.5S")],
            [5000, 90_000, 250, 500].map(Some)
        );
        assert_eq!([read("5"), read(""), read("5x"), read("é")], [None; 4]);
        assert_eq!(seconds_to_millis("0.5", 0, 9999), Some(500));
        assert_eq!(seconds_to_millis("NaN", 0, 9999), None);
    }

    #[test]
    fn masks_become_prefixes() {
        let read = |text| parse_address(text).map(format_address);
        assert_eq!(read("10.0.0.9/255.255.255.0").as_deref(), Some("10.0.0.9/24"));
        assert_eq!(read("FD00::9/64").as_deref(), Some("fd00::9/64"));
        for wrong in ["10.0.0.9/33", "10.0.0.09", "0.0.0.0", "10.0.0.9/", "VIP", "10.0.0.1-9"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
        assert_eq!(parse_notify_target("10.0.0.9/29").as_deref(), Some("10.0.0.8/29"));
        assert_eq!(parse_notify_target("10.0.0.9/8"), None);
    }

    #[test]
    fn notify_targets_above_the_limit_are_named() {
        let mut targets: Vec<_> = (1..=18).map(|host| format!("10.0.0.{host}").into()).collect();

        let note = limit_notify_targets(&mut targets).unwrap();

        assert!(note.contains("omitted: 10.0.0.17, 10.0.0.18;"), "{note}");
        assert_eq!(targets.len(), 16);
        assert_eq!(limit_notify_targets(&mut targets), None);
    }
}
