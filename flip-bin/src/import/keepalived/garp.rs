//! Converts keepalived's settings for gratuitous ARP into flip's `announce`. They may stand in a
//! `vrrp_instance`, or with the prefix `vrrp_` in `global_defs`.

use serde_json::{Map, Value, json};

use crate::import::address::seconds_to_millis;

/// Reads a setting for gratuitous ARP, whose name is given without `vrrp_`, into `announce` in
/// `keys`. Returns false for any other setting, and for an invalid value.
pub fn read_garp_setting(word: &str, value: &str, keys: &mut Map<String, Value>) -> bool {
    // The limits are those that flip's config accepts (`ANNOUNCE_*` in `config::bounds`).
    let (key, value) = match word {
        "garp_master_repeat" => ("count", value.parse::<u64>().ok().map(|count| json!(count.clamp(1, 50)))),
        // A delay of 0 means that the announcements are not repeated.
        "garp_master_delay" => {
            let delay = seconds_to_millis(value, 0, 3_600_000);
            ("again_after", delay.map(|ms| if ms == 0 { json!([]) } else { json!([ms]) }))
        }
        "garp_master_refresh" => {
            let refresh = seconds_to_millis(value, 0, 86_400_000);
            ("refresh", refresh.map(|ms| json!(if ms == 0 { 0 } else { ms.max(1000) })))
        }
        // Do not import an interval of 0: without a pause, one burst of loss would drop all
        // announcements. flip's default is short enough.
        "garp_interval" if seconds_to_millis(value, 0, 60_000) == Some(0) => return true,
        "garp_interval" => ("interval", seconds_to_millis(value, 10, 60_000).map(Value::from)),
        _ => return false,
    };

    let Some(value) = value else { return false };
    let announce = keys.entry("announce").or_insert_with(|| json!({}));
    announce[key] = value;
    true
}
