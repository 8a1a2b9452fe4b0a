//! Keys of the config file of a server that joins.

use serde_json::json;

use super::DefaultValue::Required;
use super::systems::{port, priority};
use super::{ConfigSection, Key, Values, alias, default_is, default_text, key, section, text};

pub(super) fn sections() -> Vec<ConfigSection> {
    vec![section(
        "joining",
        "The file of a server that joins",
        "It has no `servers` and no `cluster`: the server gets them from the members. Beside these keys it \
         may have those for one server alone.",
        joining(),
    )]
}

fn joining() -> Vec<Key> {
    vec![
        key(
            "bind",
            text("an IP address"),
            Required,
            "The address at which the other servers reach this one.",
            r#""bind": "10.0.0.4""#,
        ),
        key(
            "join",
            text("`\"HOST\"` or `\"HOST:PORT\"`, or an array of them"),
            default_text("`--join`"),
            "Members of the cluster, of which one has to answer. A host name may lead to several, and each is \
             asked. `--join` overrides it.",
            r#""join": ["flip.example.net", "10.0.0.2:2201"]"#,
        ),
        port(),
        key(
            "systems",
            text("an array of system names"),
            default_is(json!([])),
            "The systems whose items it may hold.",
            r#""systems": ["ip"]"#,
        ),
        alias("system", "systems", r#""system": "ip""#),
        priority(),
        key(
            "interface",
            text("the name of an interface"),
            default_text("that of the systems"),
            "Where this server puts addresses that name no interface.",
            r#""interface": "eth1""#,
        ),
        key(
            "votes",
            Values::Truth,
            default_text("`true` while fewer than three servers vote"),
            "Whether it [votes](failover.md#voters).",
            r#""votes": true"#,
        ),
    ]
}
