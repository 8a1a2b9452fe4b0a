//! The status in the format of `vippyctl status`, for scripts that read that.
//!
//! ```text
//! State:  inactive
//! Reason: administrative
//! (*) a: 192.0.2.7/32 192.0.2.8/24 P(a)
//!     (unowned): 192.0.2.9/32
//! ```
//!
//! A group of vippy corresponds to an item of flip. Its owner is the server that holds it.
//! `(unowned)` means that no server may have it, `???` that one should have it and none has it yet.
//! A node is inactive while it gets no items, unless it serves some without a quorum.

use std::fmt::Write;

use flip_core::status::{ItemStatus, Status};

use crate::shared::status_queries::active_servers;

/// Formats the whole text. Each line ends with a line feed.
pub fn render(status: &Status) -> String {
    let mut out = String::new();
    match inactive_reason(status) {
        None => out += "State:  active\n",
        Some(reason) => out += &format!("State:  inactive\nReason: {reason}\n"),
    }
    for item in &status.items {
        let owner = owner(item, &status.node);
        let marker = if owner == status.node { "(*) " } else { "    " };
        let names = if item.addresses.is_empty() { item.item.clone() } else { item.addresses.join(" ") };
        let prefer = item.prefer.as_ref().map_or_else(String::new, |home| format!(" P({home})"));
        let _ = writeln!(out, "{marker}{owner}: {names}{prefer}");
    }
    out
}

/// Returns why this node gets no items, in vippy's words if it has any for that.
fn inactive_reason(status: &Status) -> Option<String> {
    let me = status.members.iter().find(|member| member.is_self)?;
    if me.drained {
        Some("administrative".to_owned())
    } else if let Some(reason) = me.inactive.first() {
        Some(reason.clone())
    } else if me.immature_ms.is_some() {
        Some("booting".to_owned())
    } else if !status.has_quorum && !status.items.iter().any(|item| owner(item, &status.node) == status.node)
    {
        Some("no quorum".to_owned())
    } else {
        None
    }
}

fn owner<'a>(item: &'a ItemStatus, me: &str) -> &'a str {
    let holders = active_servers(&item.holders);
    // If several servers hold the item, this one counts first.
    match holders.iter().find(|holder| **holder == me).or(holders.first()).copied() {
        Some(owner) => owner,
        None if item.wanted.is_empty() => "(unowned)",
        None => "???",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(change: impl Fn(&mut serde_json::Value)) -> Status {
        let item = |name: &str, addresses: &[&str], wanted: &[&str], holder: Option<&str>| {
            let holders: Vec<_> = holder
                .iter()
                .map(|server| serde_json::json!({"server": server, "state": "active", "since_ms": 1}))
                .collect();
            serde_json::json!({
                "system": "ip", "item": name, "isolated": "keep", "lease_ms": null, "unclean_on": null,
                "addresses": addresses, "prefer": if name == "g1" { Some("a") } else { None },
                "wanted": wanted, "holders": holders,
            })
        };
        let mut json = serde_json::json!({
            "node": "a", "generation": 1, "view": "0", "quorum": 2, "live": 2, "has_quorum": true,
            "members": [{
                "id": "a", "address": "192.0.2.1:2200", "state": "up", "is_self": true, "arbiter": false,
                "priority": null, "generation": 1, "since_ms": 1, "loss": 0.0, "case": null,
                "config_differs": false, "drained": false, "immature_ms": null,
            }],
            "items": [
                item("g1", &["192.0.2.7/32", "192.0.2.8/24"], &["a"], Some("a")),
                item("192.0.2.9", &["192.0.2.9/32"], &["b"], Some("b")),
                item("192.0.2.10", &["192.0.2.10/32"], &[], None),
                item("job", &[], &["a"], None),
            ],
            "refused": {}, "sent_datagrams": 0, "sent_bytes": 0,
        });
        change(&mut json);
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn byte_for_byte_as_vippyctl_prints_it() {
        let expected = "\
State:  active
(*) a: 192.0.2.7/32 192.0.2.8/24 P(a)
    b: 192.0.2.9/32
    (unowned): 192.0.2.10/32
    ???: job
";
        assert_eq!(render(&status(|_| {})), expected);
        type Change = dyn Fn(&mut serde_json::Value);
        let head = |change: &Change| {
            let text = render(&status(change));
            text.lines().take(2).collect::<Vec<_>>().join("|")
        };
        let table: [(&Change, &str); 4] = [
            (&|json| json["members"][0]["drained"] = true.into(), "administrative"),
            (&|json| json["members"][0]["inactive"] = serde_json::json!(["disk"]), "disk"),
            (&|json| json["members"][0]["immature_ms"] = 5.into(), "booting"),
            (
                &|json| {
                    json["has_quorum"] = false.into();
                    json["items"] = serde_json::json!([]);
                },
                "no quorum",
            ),
        ];
        for (change, reason) in table {
            assert_eq!(head(change), format!("State:  inactive|Reason: {reason}"));
        }
        let alone = head(&|json| json["has_quorum"] = false.into());
        assert!(alone.starts_with("State:  active|(*) a: "), "it serves: {alone}");
    }
}
