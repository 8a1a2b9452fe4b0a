//! Reads a `vrrp_instance` of one host into a [`VrrpUnit`]: the addresses and scripts that fail
//! over together. Later, the matching units of all hosts become one item of flip.
//!
//! Odd rules here, such as which of two repeated lines counts, copy how keepalived reads its file.
//! `comments` go into the generated config, and `report` goes to standard error.

use std::net::IpAddr;

use super::blocks::ConfigBlock;
use super::garp::read_garp_setting;
use super::host::KeepalivedHost;
use super::notify::NotifyOwner;
use super::routing::RoutingBlock;
use super::unit::{InstanceId, VrrpUnit};
use super::{address, tracking, unsupported};
use crate::import::address::{parse_address, seconds_to_millis};
use crate::import::model::IgnoredSetting;
use crate::import::write::comment_ignored_settings;
use crate::import::{ImportMessages, PushUnique};

const DEFAULT_PRIORITY: u32 = 100;
/// The priority of the owner of an address, which is always the master.
const OWNER_PRIORITY: u32 = 255;

/// The value of an instance's `state` line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InitialState {
    Master,
    Backup,
}

/// Reads a `vrrp_instance`.
pub fn read(block: &ConfigBlock, host: &KeepalivedHost, report: &mut ImportMessages) -> VrrpUnit {
    let mut unit = new_unit(block);
    let router_id = last_value(block, "virtual_router_id").unwrap_or_default();
    let interface = last_value(block, "interface").unwrap_or(&host.interface);
    let interface = valid_interface_name(interface, block, &mut unit.comments, report);

    read_lines(block, host, &interface, router_id, &mut unit, report);
    read_preemption(block, host.is_strict, &mut unit);
    if unit.priority == OWNER_PRIORITY {
        tracking::remove_weighted(&mut unit, "with priority 255, which is the default of state MASTER");
    }
    if mixes_address_families(block, &unit) {
        let name = &unit.name;
        unit.comments
            .push(format!("{name} mixes IPv4 and IPv6: keepalived ignores the second, flip does not"));
    }
    assign_interfaces(block, &interface, &mut unit, report);

    unit.instances.push(InstanceId { name: unit.name.clone(), router_id: router_id.to_owned() });
    unit
}

/// Returns a unit with the name, the priority and the state of an instance.
fn new_unit(block: &ConfigBlock) -> VrrpUnit {
    let state = initial_state(block);
    let priority = match last_value(block, "priority") {
        Some(word) => parse_priority(word).unwrap_or(DEFAULT_PRIORITY),
        None if state == Some(InitialState::Master) => OWNER_PRIORITY,
        None => DEFAULT_PRIORITY,
    };
    let is_master = match state {
        Some(state) => state == InitialState::Master,
        None => priority == OWNER_PRIORITY,
    };

    let name = block.word(1).unwrap_or("instance").to_owned();
    VrrpUnit { name, priority, is_master, ..VrrpUnit::default() }
}

/// Returns the `state` of an instance; `None` if it has no such line.
fn initial_state(block: &ConfigBlock) -> Option<InitialState> {
    let mut state = None;
    for line in block.children.iter().filter(|line| line.keyword() == "state") {
        // BACKUP does not override an earlier MASTER, but an unknown word does, such as `master`.
        state = match line.word(1) {
            Some("MASTER") => Some(InitialState::Master),
            Some("BACKUP") => state.or(Some(InitialState::Backup)),
            _ => Some(InitialState::Backup),
        };
    }
    state
}

fn parse_priority(word: &str) -> Option<u32> {
    word.parse().ok().filter(|priority| (1..=OWNER_PRIORITY).contains(priority))
}

/// Returns the word after a keyword. Of a repeated line, the last one counts.
fn last_value<'a>(block: &'a ConfigBlock, keyword: &str) -> Option<&'a str> {
    last_line(block, keyword)?.word(1)
}

fn last_line<'a>(block: &'a ConfigBlock, keyword: &str) -> Option<&'a ConfigBlock> {
    block.children.iter().rfind(|line| line.keyword() == keyword)
}

/// Reads the addresses, peers, scripts and other lines of an instance into `unit`.
fn read_lines(
    block: &ConfigBlock,
    host: &KeepalivedHost,
    interface: &str,
    router_id: &str,
    unit: &mut VrrpUnit,
    report: &mut ImportMessages,
) {
    let name = unit.name.clone();
    let owner = NotifyOwner { kind: "INSTANCE", name: &name, priority: unit.priority };
    let mut ignored = Vec::new();

    for line in &block.children {
        let value = line.word(1).unwrap_or_default();
        match line.keyword() {
            // Other functions of this file read these lines.
            "state" | "interface" | "preempt" | "nopreempt" | "preempt_delay" => {}
            "priority" if parse_priority(value).is_some() => {}
            "priority" => line.report_ignored("not a number from 1 to 255, so it counts as 100", report),
            "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                unit.addresses.extend(address::read(line, &mut unit.comments, report));
            }
            "virtual_routes" | "virtual_rules" => {
                unit.routing
                    .push(RoutingBlock { block: line.clone(), instance_interface: interface.to_owned() });
            }
            "unicast_src_ip" | "mcast_src_ip" => match parse_address(value) {
                Some((ip, _)) => unit.own_ips = vec![ip],
                None => line.report_ignored("not an address", report),
            },
            "unicast_peer" => read_peers(line, &mut unit.peers, report),
            "use_vmac" => {
                unit.keys.insert("mac".into(), virtual_mac(router_id).into());
            }
            "track_script" | "track_process" | "track_interface" => {
                tracking::read_track_block(line, interface, &host.scripts, unit, report)
            }
            // The guards of these two arms store the setting if they recognize it.
            word if read_garp_setting(word, value, &mut unit.keys) => {}
            _ if unit.notify.read_line(line, &owner, report) => {}
            word => match unsupported::reason(word) {
                reason if unsupported::is_common(reason) => {
                    unit.ignored_settings.push(IgnoredSetting { text: word.to_owned(), reason })
                }
                reason => ignored.push(IgnoredSetting { text: line.text(), reason }),
            },
        }
    }
    comment_ignored_settings(&mut unit.comments, &ignored);
}

fn read_peers(block: &ConfigBlock, peers: &mut Vec<IpAddr>, report: &mut ImportMessages) {
    for line in &block.children {
        match parse_address(line.keyword()) {
            Some((ip, _)) => peers.push(ip),
            None => line.report_ignored("not the address of a peer", report),
        }
    }
}

/// Returns flip's `mac` for the virtual MAC address of VRRP, which ends in the virtual router id.
fn virtual_mac(router_id: &str) -> String {
    match router_id.parse::<u8>() {
        Ok(id @ 1..) => format!("virtual:{id}"),
        _ => "virtual".to_owned(),
    }
}

/// Returns whether the virtual, own and peer addresses of an instance have both IPv4 and IPv6.
fn mixes_address_families(block: &ConfigBlock, unit: &VrrpUnit) -> bool {
    let lists = block.children.iter().filter(|line| line.keyword() == "virtual_ipaddress");
    let listed =
        lists.flat_map(|list| &list.children).filter_map(|line| Some(parse_address(line.keyword())?.0));
    let ips: Vec<_> = listed.chain(unit.own_ips.iter().chain(&unit.peers).copied()).collect();
    ips.iter().any(IpAddr::is_ipv4) && ips.iter().any(IpAddr::is_ipv6)
}

/// Converts preemption, which means that a returning server takes its addresses back, into flip's
/// `failback`: `nopreempt` becomes `"never"`, and `preempt_delay` a delay. Where keepalived ignores
/// these lines because of the state, the priority or strict mode, only a comment is added.
fn read_preemption(block: &ConfigBlock, mut is_strict: bool, unit: &mut VrrpUnit) {
    let mut has_nopreempt = false;
    let mut delay = 0;
    for line in &block.children {
        match (line.keyword(), line.word(1)) {
            ("preempt" | "nopreempt", _) => has_nopreempt = line.keyword() == "nopreempt",
            ("preempt_delay", _) => {
                delay = seconds_to_millis(line.numeric_prefix(1), 0, 86_400_000).unwrap_or(0)
            }
            ("strict_mode", value) => is_strict = !matches!(value, Some("off" | "false" | "no")),
            _ => {}
        }
    }

    let is_owner = unit.priority == OWNER_PRIORITY;
    let starts_as_master = if is_strict { is_owner } else { unit.is_master };
    if has_nopreempt && !is_owner && !starts_as_master {
        unit.keys.insert("failback".into(), "never".into());
    } else if delay > 0 && !is_strict && !starts_as_master {
        unit.keys.insert("failback".into(), delay.into());
    } else if has_nopreempt || delay > 0 {
        let word = if has_nopreempt { "nopreempt" } else { "preempt_delay" };
        let why = if starts_as_master { "in state MASTER" } else { "in strict mode or with priority 255" };
        unit.comments.push(format!("{word}: ignored by keepalived {why}; to enable it, set `failback`"));
    }
}

/// Gives each address its interface: the one that its `dev` names, or else that of the instance.
fn assign_interfaces(block: &ConfigBlock, interface: &str, unit: &mut VrrpUnit, report: &mut ImportMessages) {
    // `dev` may name the link with the virtual MAC address, which flip creates itself.
    let vmac_link = last_line(block, "use_vmac").map(|line| line.word(1).unwrap_or_default());
    for address in &mut unit.addresses {
        let name = match address.interface.as_deref() {
            Some(dev) if Some(dev) != vmac_link && !dev.starts_with("vrrp.") => {
                valid_interface_name(dev, block, &mut unit.comments, report)
            }
            _ => interface.to_owned(),
        };
        address.interface = Some(name);
    }

    if !unit.addresses.iter().any(|address| address.interface.as_deref() == Some(interface)) {
        let name = &unit.name;
        unit.comments
            .push(format!("{name} has no address on {interface}, so flip does not watch that link."));
    }
}

/// Returns the name of an interface, or `auto` if no interface can have that name.
fn valid_interface_name(
    name: &str,
    block: &ConfigBlock,
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> String {
    // `eth0:1` was once a way to write a second address of eth0.
    let real = name.split(':').next().unwrap_or(name);
    let has_forbidden_char = real.contains(|c: char| c.is_whitespace() || "/${<".contains(c));
    if (1..16).contains(&real.len()) && !has_forbidden_char {
        return real.to_owned();
    }

    let problem = format!("`{name}` is not an interface name; using `auto`, which selects by subnet");
    report.note(format!("{}: {problem}", block.location));
    comments.push_unique(format!("{problem}."));
    "auto".to_owned()
}
