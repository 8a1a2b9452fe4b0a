//! Settings of ip systems: the keys of `config`.

use std::time::Duration;

use serde_json::json;

use super::{
    ConfigSection, Key, Values, default_is, default_text, key, ms, number, seconds, section, text, words,
};
use crate::config::{
    AnnounceSchedule, CONFLICT_NAMES, DEFAULT_PROBE_MS, IP_FINISH, Ipv4Scope, NotifySettings, bounds,
};

pub(super) fn sections() -> Vec<ConfigSection> {
    vec![
        section(
            "settings",
            "config, of systems with addresses",
            "Settings of ip systems. Those of other systems are for their [scripts](scripts.md).",
            settings(),
        ),
        section(
            "announce",
            "config.announce",
            "When an address is [announced](network.md#announcing).",
            announce(),
        ),
    ]
}

fn settings() -> Vec<Key> {
    let notify = NotifySettings::default();
    vec![
        key(
            "interface",
            text("the name of an interface, or `\"auto\"`"),
            default_text("none"),
            "Where addresses are put; required, unless each address names its own. `auto` chooses the \
             interface that is [in the same network](addresses.md#interfaces).",
            r#""interface": "eth0""#,
        ),
        key(
            "announce",
            text("an object"),
            default_is(json!({})),
            "When addresses are [announced](#announce).",
            r#""announce": {"count": 5, "interval": 200}"#,
        ),
        key(
            "announce_rate",
            number(bounds::ANNOUNCE_RATE),
            default_is(notify.rate),
            "How many announcements the daemon sends a second at most. Of several systems, the lowest \
             number counts.",
            r#""announce_rate": 200"#,
        ),
        key(
            "arp_cache",
            seconds(bounds::ARP_CACHE),
            default_is(notify.arp_cache.as_secs()),
            "How often servers tell each other which neighbours they know. 0 is never. Of several systems, \
             the lowest number above 0 counts.",
            r#""arp_cache": 300"#,
        ),
        key(
            "notify",
            text(format!(
                "an array of up to {} entries: `\"arp-cache\"` and networks of up to {} hosts",
                bounds::NOTIFY,
                1 << bounds::NOTIFY_BITS
            )),
            default_is(json!(["arp-cache"])),
            "Which hosts hear of an address one by one, beside the announcement to all. `arp-cache` stands \
             for the neighbours that the servers know. Of several systems, the first one's list counts.",
            r#""notify": ["arp-cache", "10.0.0.0/26"]"#,
        ),
        key(
            "conflict",
            Values::Words(CONFLICT_NAMES.to_vec()),
            default_is(CONFLICT_NAMES[0]),
            "What a server does when a host outside the cluster uses [one of its \
             addresses](network.md#conflicts). `defend`: it announces the address again. `release`: it \
             gives the item up.",
            r#""conflict": "release""#,
        ),
        key(
            "probe",
            ms(bounds::PROBE),
            default_is(DEFAULT_PROBE_MS),
            "How long a server asks whether another host has an address, before it takes that in a planned \
             move. 0 does not ask.",
            r#""probe": 300"#,
        ),
        key(
            "kill_connections",
            Values::Truth,
            default_is(false),
            "Resets the [TCP connections](network.md#connections) to an address before it leaves in a \
             planned move.",
            r#""kill_connections": true"#,
        ),
        key(
            "tickle",
            Values::Truth,
            default_is(false),
            "Lets clients notice that an address has a new holder, so that they [connect \
             again](network.md#connections) at once.",
            r#""tickle": true"#,
        ),
        key(
            IP_FINISH,
            ms(bounds::FINISH),
            default_is(0),
            "How long the old server may go on serving the open connections of an address after a [planned \
             move](network.md#moves-that-break-no-connection). 0 ends them with the move.",
            r#""finish": 600000"#,
        ),
        key(
            "scope",
            words(&Ipv4Scope::NAMES),
            default_is("global"),
            "The scope of IPv4 addresses without a prefix. With `host`, the server never uses them for its \
             own connections.",
            r#""scope": "host""#,
        ),
        key(
            "noprefixroute",
            Values::Truth,
            default_is(false),
            "Adds no route to the network of an address with a prefix.",
            r#""noprefixroute": true"#,
        ),
    ]
}

fn announce() -> Vec<Key> {
    let default = AnnounceSchedule::default();
    let millis = |time: &Duration| time.as_millis() as u64;
    vec![
        key(
            "count",
            number(bounds::ANNOUNCE_COUNT),
            default_is(default.count),
            "Announcements when the address comes.",
            r#""count": 5"#,
        ),
        key(
            "interval",
            ms(bounds::ANNOUNCE_INTERVAL),
            default_is(millis(&default.interval)),
            "The time between these.",
            r#""interval": 200"#,
        ),
        key(
            "again_after",
            text(format!(
                "up to {} times of {}, in order",
                bounds::ANNOUNCE_AGAIN_ENTRIES,
                ms(bounds::ANNOUNCE_AFTER)
            )),
            default_is(default.again_after.iter().map(millis).collect::<Vec<_>>()),
            "When it is announced again, counted from the first time: for switch ports that were not ready.",
            r#""again_after": [1000, 5000, 20000]"#,
        ),
        key(
            "refresh",
            text(format!("0, or {}", ms(bounds::ANNOUNCE_REFRESH))),
            default_is(millis(&default.refresh)),
            "How often it is announced after that, as long as it is here. 0 is never.",
            r#""refresh": 30000"#,
        ),
    ]
}
