//! Keys at the top of a file that concern the whole cluster.

use super::DefaultValue::Required;
use super::{ConfigSection, Key, default_is, default_text, key, ms, section, text, words};
use crate::base::limits;
use crate::config::warnings::MAX_TURBO_SERVERS;
use crate::config::{ClusterRules, DEFAULT_LEASE_TTL, Profile, bounds};

pub(super) fn sections() -> Vec<ConfigSection> {
    vec![
        section("cluster-wide", "Top level: the cluster", "", cluster_wide()),
        section(
            "timings",
            "Top level: timings",
            "`profile` sets all of these, and each other key overrides one of them. The defaults are those \
             of `balanced` with up to nine servers.",
            timings(),
        ),
    ]
}

fn cluster_wide() -> Vec<Key> {
    vec![
        key(
            "servers",
            text("an object"),
            Required,
            format!(
                "The servers by id, at most {}. Items are dealt to them [in the order of the \
                 file](#servers).",
                bounds::SERVERS
            ),
            r#""servers": {"web1": {"ip": "10.0.0.1"}, "web2": {"ip": "10.0.0.2"}}"#,
        ),
        key(
            "cluster",
            text("an object"),
            default_text("no systems"),
            "The systems with their items, and settings for all systems.",
            r#""cluster": {"system": {"ip": {"config": {"interface": "eth0"}, "data": ["10.0.0.100"]}}}"#,
        ),
        key(
            "version",
            text("a whole number"),
            default_is(0),
            "The version of this file. All servers run the file with the highest version, so raise it when \
             you [change the file](operating.md#change-the-config).",
            r#""version": 7"#,
        ),
        key(
            "voters",
            text("an array of server ids"),
            default_text(format!(
                "all servers; {} of them if there are more than {}",
                limits::LARGE_CLUSTER_VOTERS,
                limits::MAX_ALL_VOTING_SERVERS
            )),
            "The servers that [vote](failover.md#voters) on whether a silent server is down.",
            r#""voters": ["web1", "web2", "vote"]"#,
        ),
        key(
            "quorum",
            text("1 to the number of voters"),
            default_text("more than half of the voters"),
            "How many voters must find a server silent before it counts as down. With a lower number than \
             the default, both sides of a split network may hold the same items.",
            r#""quorum": 2"#,
        ),
    ]
}

fn timings() -> Vec<Key> {
    let timing = Profile::Balanced.timing(3);
    let profile = key(
        "profile",
        words(&Profile::NAMES),
        default_is("balanced"),
        format!("Sets all timings at once. `turbo` is for up to {MAX_TURBO_SERVERS} servers on one LAN."),
        r#""profile": "fast""#,
    );
    let lease = key(
        "lease",
        ms(bounds::LEASE),
        default_is(timing.lease().as_millis() as u64),
        format!(
            "How long a server may hold an item with `\"isolated\": \"drop\"` before a majority must allow it \
             again. When the server dies, the item [waits for this long](failover.md#leases). The default is \
             1.6 times `ping_timeout`. Where scripts release such items, it is {}, and the least is {}.",
            DEFAULT_LEASE_TTL.as_millis(),
            bounds::MIN_HOOK_LEASE_MS
        ),
        r#""lease": 2000"#,
    );
    [vec![profile], timing.rows(), ClusterRules::default().rows(), vec![lease]].concat()
}
