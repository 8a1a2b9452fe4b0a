//! Finds keywords without their value, as a template with an unset variable leaves them. keepalived
//! ignores most invalid lines, but does not start with one of these.

use super::blocks::ConfigBlock;
use crate::import::ImportMessages;

/// Reports the lines that lack their value, and removes them.
pub fn remove(blocks: &mut [ConfigBlock], report: &mut ImportMessages) {
    for block in blocks {
        let outer = block.keyword().to_owned();
        let lacks_value =
            |line: &mut ConfigBlock| line.words.len() == 1 && needs_value(&outer, line.keyword());
        for line in block.children.extract_if(.., lacks_value) {
            report.note(format!(
                "{}: `{}` has no value, so keepalived refuses this file; the line is not imported: add the \
                 value, and import again",
                line.location,
                line.keyword()
            ));
        }
    }
}

/// Returns whether keepalived 2.2.7 insists on a value. Only keywords that the import reads are
/// listed.
fn needs_value(block: &str, keyword: &str) -> bool {
    let is_garp = |word| matches!(word, "garp_master_delay" | "garp_master_repeat" | "garp_master_refresh");
    let is_notify =
        matches!(keyword, "notify" | "notify_master" | "notify_backup" | "notify_fault" | "notify_stop");
    match (block, keyword) {
        ("vrrp_instance", "state" | "interface" | "virtual_router_id" | "priority" | "preempt_delay")
        | ("vrrp_instance", "unicast_src_ip" | "mcast_src_ip")
        | ("vrrp_script", "interval" | "timeout" | "weight" | "rise" | "fall")
        | ("vrrp_track_process", "process")
        | ("global_defs", "vrrp_startup_delay" | "vrrp_garp_interval") => true,
        ("vrrp_instance", _) => is_notify || is_garp(keyword),
        ("vrrp_sync_group", _) => is_notify,
        ("global_defs", _) => keyword.strip_prefix("vrrp_").is_some_and(is_garp),
        _ => false,
    }
}
