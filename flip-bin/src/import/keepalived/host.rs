//! Reads the top-level blocks of one host's keepalived.conf: global settings, track scripts, VRRP
//! instances and sync groups. Other blocks, such as `virtual_server`, are reported as not imported.

use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::{Map, Value};

use super::blocks::ConfigBlock;
use super::garp::read_garp_setting;
use super::scripts::{self, TrackScript};
use super::unit::VrrpUnit;
use super::{instance, sync_group, unsupported};
use crate::import::address::{parse_address, seconds_to_millis};
use crate::import::model::IgnoredSetting;
use crate::import::write::comment_ignored_settings;
use crate::import::{ImportMessages, PushUnique};

/// A host with its instances and groups.
#[derive(Debug, Default)]
pub struct KeepalivedHost {
    /// The file that describes it.
    pub file: String,
    /// The id of its server in flip's config.
    pub id: String,
    /// None without a `router_id`.
    pub router_id: Option<String>,
    /// The interface of addresses that name none.
    pub interface: String,
    /// `vrrp_strict`, the default of its instances.
    pub is_strict: bool,
    pub scripts: Vec<TrackScript>,
    /// Its sync groups, and the instances that are in no group.
    pub units: Vec<VrrpUnit>,
    /// How long it waits after a start, in milliseconds.
    pub start_delay: Option<u64>,
    /// The keys of `announce` for all its addresses.
    pub announce_keys: Map<String, Value>,
    pub comments: Vec<String>,
    /// The addresses that it may hold.
    pub virtual_ips: HashSet<IpAddr>,
    /// Addresses of the host itself, as its instances name them.
    pub own_ips: Vec<IpAddr>,
    /// The addresses of other hosts, from `unicast_peer`.
    pub peers: Vec<IpAddr>,
}

/// Reads the blocks of a host.
pub fn read(blocks: &[ConfigBlock], file: String, report: &mut ImportMessages) -> KeepalivedHost {
    let mut host = KeepalivedHost { file, interface: "eth0".to_owned(), ..KeepalivedHost::default() };
    let mut ignored = Vec::new();
    for block in blocks.iter().filter(|block| block.keyword() == "global_defs") {
        host.read_global_defs(block, &mut ignored);
    }

    read_scripts_and_units(blocks, &mut host, report);
    host.collect_addresses();

    let known = ["global_defs", "vrrp_script", "vrrp_track_process", "vrrp_instance", "vrrp_sync_group"];
    for block in blocks.iter().filter(|block| !known.contains(&block.keyword())) {
        report_unsupported_block(block, &mut host, &mut ignored, report);
    }
    comment_ignored_settings(&mut host.comments, &ignored);
    host
}

/// Fills `host.scripts` and `host.units`.
fn read_scripts_and_units(blocks: &[ConfigBlock], host: &mut KeepalivedHost, report: &mut ImportMessages) {
    // A block can track only the scripts that are defined above it. A sync group may come before
    // its instances, so groups are read later, each with the number of scripts above it.
    let mut groups = Vec::new();
    let mut defined = HashSet::new();
    for block in blocks {
        match block.keyword() {
            "vrrp_script" => {
                if let Some(script) = scripts::read_vrrp_script(block, report) {
                    host.scripts.push(script);
                }
            }
            "vrrp_track_process" => {
                if let Some(script) = scripts::read_track_process(block, report) {
                    host.scripts.push(script);
                }
            }
            "vrrp_instance" | "vrrp_sync_group" if !defined.insert(&block.words) => {
                block.report_ignored("it is already defined", report);
            }
            "vrrp_instance" => host.units.push(instance::read(block, host, report)),
            "vrrp_sync_group" => groups.push((block, host.scripts.len())),
            _ => {}
        }
    }

    // Each group takes its instances out of `units`. The groups are added only afterwards, so that
    // a group cannot take an earlier group for an instance.
    let mut merged = Vec::new();
    for (block, script_count) in groups {
        let scripts = &host.scripts[..script_count];
        if let Some(group) = sync_group::read(block, scripts, &mut host.units, report) {
            merged.push(group);
        }
    }
    host.units.extend(merged);
}

/// Reports a block that flip cannot import, with the addresses in it.
fn report_unsupported_block(
    block: &ConfigBlock,
    host: &mut KeepalivedHost,
    ignored: &mut Vec<IgnoredSetting>,
    report: &mut ImportMessages,
) {
    let location = &block.location;
    let text = block.text();
    let load_balancer_comment = format!("{text} ({location}) is omitted: flip is not a load balancer.");
    match block.keyword() {
        "virtual_server" => {
            let service_ip = block.word(1).and_then(parse_address).map(|(ip, _)| ip);
            let is_held = service_ip.is_none_or(|ip| host.virtual_ips.contains(&ip));
            let remark = if is_held { "" } else { ", whose address is not in any vrrp_instance," };
            report.note(format!(
                "{location}: `{text}`{remark} is not imported: flip is not a load balancer. Keep running \
                 keepalived for load balancing, without its vrrp_instance blocks"
            ));
            host.comments.push(load_balancer_comment);
        }
        "virtual_server_group" => host.comments.push(load_balancer_comment),
        "static_ipaddress" => {
            let why = "static addresses belong in the host's network configuration";
            for line in &block.children {
                report.lost_address(format!("{}: {} is not imported: {why}", line.location, line.keyword()));
                host.comments.push(format!("{} ({}) is omitted: {why}.", line.text(), line.location));
            }
        }
        // `strays.rs` reports the addresses in these misplaced blocks.
        "virtual_ipaddress" | "virtual_ipaddress_excluded" => {}
        "static_routes" | "static_rules" => {
            for line in &block.children {
                let help = "move it to the host's network configuration";
                report.note(format!("{}: `{}` is not imported: {help}", line.location, line.text()));
            }
            let lines: Vec<_> = block.children.iter().map(ConfigBlock::text).collect();
            let setting = format!("{text} {{ {} }}", lines.join("; "));
            ignored.push(IgnoredSetting { text: setting, reason: unsupported::reason(block.keyword()) });
        }
        word => ignored.push(IgnoredSetting { text: text.clone(), reason: unsupported::reason(word) }),
    }
}

impl KeepalivedHost {
    /// Returns its name in messages: its file, and its id if the file describes several hosts.
    pub fn display_name(&self, hosts: &[Self]) -> String {
        let alone = hosts.iter().filter(|host| host.file == self.file).count() < 2;
        if alone { self.file.clone() } else { format!("{} in {}", self.id, self.file) }
    }

    /// Reads a `global_defs` block, and adds the settings that flip does not have to `ignored`.
    fn read_global_defs(&mut self, block: &ConfigBlock, ignored: &mut Vec<IgnoredSetting>) {
        for line in &block.children {
            let value = line.word(1).unwrap_or_default();
            let unprefixed = line.keyword().strip_prefix("vrrp_").unwrap_or_default();
            self.is_strict |= unprefixed == "strict";

            match line.keyword() {
                "router_id" => self.router_id = line.word(1).map(str::to_owned),
                "default_interface" => value.clone_into(&mut self.interface),
                "vrrp_startup_delay" | "vrrp_delay_after_boot" => {
                    self.start_delay = self.start_delay.max(seconds_to_millis(value, 0, 600_000));
                }
                // The guard stores the setting if it is one for gratuitous ARP.
                _ if read_garp_setting(unprefixed, value, &mut self.announce_keys) => {}
                word => match unsupported::reason(word) {
                    // A setting that most files have is reported without its value.
                    reason if unsupported::is_common(reason) => {
                        ignored.push(IgnoredSetting { text: word.to_owned(), reason })
                    }
                    reason => ignored.push(IgnoredSetting { text: line.text(), reason }),
                },
            }
        }
    }

    /// Collects the virtual, own and peer addresses of its instances.
    fn collect_addresses(&mut self) {
        for unit in &self.units {
            self.virtual_ips.extend(unit.addresses.iter().filter_map(|address| address.ip));
            self.own_ips.extend_unique(unit.own_ips.iter().copied());
            self.peers.extend_unique(unit.peers.iter().copied());
        }
    }
}
