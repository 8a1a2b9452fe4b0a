//! Reads a `vrrp_instance` or `vrrp_sync_group` of one host into a [`VrrpUnit`]: the addresses and
//! scripts that fail over together. A sync group replaces the units of its instances with one
//! merged unit. Later, the matching units of all hosts become one item of flip.
//!
//! Odd rules here, such as which of two repeated lines counts, copy how keepalived reads its file.
//! `comments` go into the generated config, and `report` goes to standard error.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::address::{self, VirtualAddress};
use super::blocks::ConfigBlock;
use super::checks;
use super::host::KeepalivedHost;
use super::notify::NotifyScripts;
use super::scripts::TrackScript;
use super::unsupported;
use crate::import::address::{parse, seconds_to_millis};
use crate::import::write::comment_ignored_settings;
use crate::import::{ImportMessages, PushUnique};

/// The priority of the owner of an address, which is always the master.
const OWNER_PRIORITY: u32 = 255;

/// Addresses and scripts that move as one.
#[derive(Clone, Debug, Default)]
pub struct VrrpUnit {
    pub name: String,
    /// The instances in it, each with its virtual router id.
    pub instances: Vec<(String, String)>,
    pub addresses: Vec<VirtualAddress>,
    pub priority: u32,
    /// Whether its state is MASTER.
    pub is_master: bool,
    /// Keys of the item.
    pub keys: Map<String, Value>,
    /// Its `virtual_routes` and `virtual_rules`, each with the interface of its instance. Their
    /// addresses may be in another instance.
    pub routing: Vec<(ConfigBlock, String)>,
    pub notify: NotifyScripts,
    pub comments: Vec<String>,
    /// Settings that flip ignores, each with the reason. They are reported once for all items.
    pub ignored_settings: Vec<(String, &'static str)>,
    pub checks: Vec<TrackScript>,
    /// Addresses of this host itself.
    pub own_ips: Vec<IpAddr>,
    pub peers: Vec<IpAddr>,
}

/// Reads a `vrrp_instance`.
pub fn read(block: &ConfigBlock, host: &KeepalivedHost, report: &mut ImportMessages) -> VrrpUnit {
    let name = block.word(1).unwrap_or("instance").to_owned();
    // Of a repeated line, the last one counts.
    let find = |word: &str| block.children.iter().rfind(|line| line.keyword() == word)?.word(1);

    let state = initial_state(block);
    let priority = match find("priority") {
        Some(word) => parse_priority(word).unwrap_or(100),
        // `state MASTER` without a priority means 255.
        None if state == Some(true) => OWNER_PRIORITY,
        None => 100,
    };
    let is_master = state.unwrap_or(priority == OWNER_PRIORITY);

    let mut unit = VrrpUnit { name: name.clone(), priority, is_master, ..VrrpUnit::default() };
    let id = find("virtual_router_id").unwrap_or_default().to_owned();
    let interface = find("interface").unwrap_or(&host.interface).to_owned();
    let interface = interface_name(&interface, block, &mut unit.comments, report);

    let mut vmac = None;
    let mut ignored = Vec::new();
    for line in &block.children {
        let value = line.word(1).unwrap_or_default();
        match line.keyword() {
            // These lines are read above, or by `read_preemption`.
            "state" | "interface" | "preempt" | "nopreempt" | "preempt_delay" => {}
            "priority" if parse_priority(value).is_some() => {}
            "priority" => line.report_ignored("not a number from 1 to 255, so it counts as 100", report),
            "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                unit.addresses.extend(address::read(line, &mut unit.comments, report));
            }
            "virtual_routes" | "virtual_rules" => unit.routing.push((line.clone(), interface.clone())),
            "unicast_src_ip" | "mcast_src_ip" => match parse(value) {
                Some((ip, _)) => unit.own_ips = vec![ip],
                None => line.report_ignored("not an address", report),
            },
            "unicast_peer" => {
                for peer in &line.children {
                    match parse(peer.keyword()) {
                        Some((ip, _)) => unit.peers.push(ip),
                        None => peer.report_ignored("not the address of a peer", report),
                    }
                }
            }
            "use_vmac" => {
                vmac = Some(value.to_owned());
                let number = id.parse::<u8>().ok().filter(|&id| id > 0);
                let mac = number.map_or_else(|| "virtual".to_owned(), |id| format!("virtual:{id}"));
                unit.keys.insert("mac".into(), mac.into());
            }
            "track_script" | "track_process" | "track_interface" => {
                checks::read_track_block(line, &interface, &host.scripts, &mut unit, report)
            }
            // The guards of these two arms store the setting if they recognize it.
            word if read_garp_setting(word, value, &mut unit.keys) => {}
            _ if unit.notify.read_line(line, "INSTANCE", &name, unit.priority, report) => {}
            word => match unsupported::reason(word) {
                reason if unsupported::is_common(reason) => {
                    unit.ignored_settings.push((word.to_owned(), reason))
                }
                reason => ignored.push((line.text(), reason)),
            },
        }
    }

    comment_ignored_settings(&mut unit.comments, &ignored);
    read_preemption(block, host.is_strict, &mut unit);
    if unit.priority == OWNER_PRIORITY {
        checks::remove_weighted(&mut unit, "with priority 255, which is the default of state MASTER");
    }
    if mixes_address_families(block, &unit) {
        unit.comments
            .push(format!("{name} mixes IPv4 and IPv6: keepalived ignores the second, flip does not"));
    }

    for address in &mut unit.addresses {
        // `dev` may name the link with the virtual MAC address, which flip creates itself.
        let name = match &address.interface {
            Some(dev) if Some(dev) != vmac.as_ref() && !dev.starts_with("vrrp.") => {
                interface_name(dev, block, &mut unit.comments, report)
            }
            _ => interface.clone(),
        };
        address.interface = Some(name);
    }
    if !unit.addresses.iter().any(|address| address.interface.as_ref() == Some(&interface)) {
        unit.comments
            .push(format!("{name} has no address on {interface}, so flip does not watch that link."));
    }
    unit.instances.push((name, id));
    unit
}

/// Returns whether the virtual, own and peer addresses of an instance have both IPv4 and IPv6.
fn mixes_address_families(block: &ConfigBlock, unit: &VrrpUnit) -> bool {
    let lists = block.children.iter().filter(|line| line.keyword() == "virtual_ipaddress");
    let listed = lists.flat_map(|list| &list.children).filter_map(|line| Some(parse(line.keyword())?.0));
    let ips: Vec<_> = listed.chain(unit.own_ips.iter().chain(&unit.peers).copied()).collect();
    ips.iter().any(IpAddr::is_ipv4) && ips.iter().any(IpAddr::is_ipv6)
}

fn parse_priority(word: &str) -> Option<u32> {
    word.parse().ok().filter(|priority| (1..=OWNER_PRIORITY).contains(priority))
}

/// Returns whether the `state` of an instance is MASTER. None if it has no such line.
fn initial_state(block: &ConfigBlock) -> Option<bool> {
    let mut is_master = None;
    for line in block.children.iter().filter(|line| line.keyword() == "state") {
        // BACKUP does not override MASTER, but an unknown state does, such as `master`.
        is_master = match line.word(1) {
            Some("BACKUP") => is_master.or(Some(false)),
            state => Some(state == Some("MASTER")),
        };
    }
    is_master
}

/// Converts preemption, which means that a returning server takes its addresses back, into flip's
/// `failback`: `nopreempt` becomes `"never"`, and `preempt_delay` a delay. Where keepalived ignores
/// these lines because of the state, the priority or strict mode, only a comment is added.
fn read_preemption(block: &ConfigBlock, mut is_strict: bool, unit: &mut VrrpUnit) {
    let mut never = false;
    let mut delay = 0;
    for line in &block.children {
        match (line.keyword(), line.word(1)) {
            ("preempt" | "nopreempt", _) => never = line.keyword() == "nopreempt",
            ("preempt_delay", _) => delay = seconds_to_millis(line.number(1), 0, 86_400_000).unwrap_or(0),
            ("strict_mode", value) => is_strict = !matches!(value, Some("off" | "false" | "no")),
            _ => {}
        }
    }

    let is_owner = unit.priority == OWNER_PRIORITY;
    let starts_as_master = if is_strict { is_owner } else { unit.is_master };
    if never && !is_owner && !starts_as_master {
        unit.keys.insert("failback".into(), "never".into());
    } else if delay > 0 && !is_strict && !starts_as_master {
        unit.keys.insert("failback".into(), delay.into());
    } else if never || delay > 0 {
        let word = if never { "nopreempt" } else { "preempt_delay" };
        let why = if starts_as_master { "in state MASTER" } else { "in strict mode or with priority 255" };
        unit.comments.push(format!("{word}: ignored by keepalived {why}; to enable it, set `failback`"));
    }
}

/// Returns the name of an interface, or `auto` if no interface can have that name.
fn interface_name(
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

/// Attaches the routes and rules of an item to its addresses, and reports those that fit none.
pub fn attach_routes_and_rules(unit: &mut VrrpUnit, report: &mut ImportMessages) {
    let VrrpUnit { addresses, comments, name, routing, .. } = unit;
    let lines =
        routing.iter().flat_map(|(block, home)| block.children.iter().map(move |line| (block, line, home)));
    for (block, line, home) in lines {
        let (what, (found, interface)) = match block.keyword() {
            "virtual_routes" => ("route", address::parse_route(line)),
            _ => ("rule", (address::parse_rule(line), None)),
        };

        let location = &line.location;
        let text = line.text();
        match found.and_then(|keys| attach(addresses, &format!("{what}s"), line, keys, interface, home)) {
            Ok(()) if what == "route" => report.note(format!(
                "{location}: `{text}`: unlike keepalived, flip fails to take over if the host has a route \
                 with the same destination, table and metric; give that one a higher metric"
            )),
            Ok(()) => {}
            Err(why) => {
                report.note(format!("{location}: the {what} `{text}` of {name} is not imported: {why}"));
                comments.push(format!("The {what} `{text}` is omitted: {why}."));
            }
        }
    }
}

/// Adds a route or rule to the list `key` of one address. The address must have the same family, be
/// on `interface` if that is given, and have fewer than 16 such entries, which is flip's limit.
/// Among those, the first choice is an address in the gateway's network, and the second an address
/// on `home`, the interface of the instance.
fn attach(
    addresses: &mut [VirtualAddress],
    key: &str,
    line: &ConfigBlock,
    keys: Map<String, Value>,
    interface: Option<String>,
    home: &str,
) -> Result<(), String> {
    let is_ipv6 = line.words.iter().any(|word| word == "inet6" || word.contains(':'));
    let via = keys.get("via").and_then(|via| via.as_str()?.parse::<IpAddr>().ok());

    let fitting = addresses.iter_mut().filter(|address| {
        address.ip.is_some_and(|ip| ip.is_ipv6() == is_ipv6)
            && interface.as_ref().is_none_or(|interface| address.interface.as_ref() == Some(interface))
            && address.keys.get(key).and_then(Value::as_array).is_none_or(|list| list.len() < 16)
    });

    let target = fitting.min_by_key(|address| {
        let has_gateway =
            address.text.parse::<IpNet>().is_ok_and(|net| via.is_some_and(|via| net.contains(&via)));
        let is_at_home = address.interface.as_deref() == Some(home);
        (!has_gateway, !is_at_home)
    });

    let target = target.ok_or("the item has no address on the same interface")?;
    if let Some(list) = target.keys.entry(key).or_insert_with(|| json!([])).as_array_mut() {
        list.push_unique(Value::from(keys));
    }
    Ok(())
}

/// Reads a setting for gratuitous ARP, whose name is given without `vrrp_`, into `announce` in
/// `keys`. Returns false for any other setting, and for an invalid value.
pub fn read_garp_setting(word: &str, value: &str, keys: &mut Map<String, Value>) -> bool {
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

/// Makes one unit of the instances in a `vrrp_sync_group`.
pub fn read_sync_group(
    block: &ConfigBlock,
    scripts: &[TrackScript],
    units: &mut Vec<VrrpUnit>,
    report: &mut ImportMessages,
) -> Option<VrrpUnit> {
    let name = block.word(1).unwrap_or("group").to_owned();
    let mut group = VrrpUnit { name: name.clone(), ..VrrpUnit::default() };

    let mut names: Vec<(&str, &ConfigBlock)> = Vec::new();
    let mut rest = Vec::new();
    for line in &block.children {
        match line.keyword() {
            "group" if !names.is_empty() => line.report_ignored("the first list counts", report),
            "group" => {
                for line in &line.children {
                    names.extend(line.words.iter().map(|word| (word.as_str(), line)));
                }
            }
            _ => rest.push(line),
        }
    }
    if names.is_empty() {
        block.report_ignored("it has no `group { ... }`", report);
    }

    let keeps_weights =
        rest.iter().any(|line| ["sync_group_tracking_weight", "global_tracking"].contains(&line.keyword()));
    for (member, line) in names {
        let Some(at) = units.iter().position(|unit| unit.name == member) else {
            let why = "is not a vrrp_instance, or is already in a group";
            report.note(format!("{}: `{member}` of the group {name} {why}", line.location));
            group.comments.push(format!("{member} {why}"));
            continue;
        };
        let mut unit = units.remove(at);
        if !keeps_weights {
            checks::remove_weighted(&mut unit, "in a sync group without sync_group_tracking_weight");
        }
        if group.instances.is_empty() {
            group.priority = unit.priority;
            group.is_master = unit.is_master;
        }
        group.merge(unit);
    }

    // Read the group's own lines into a separate unit, so that they are not taken for duplicates of
    // its instances' lines.
    let mut own = VrrpUnit::default();
    let mut ignored = Vec::new();
    for line in rest {
        match line.keyword() {
            "track_script" | "track_process" | "track_interface" => {
                checks::read_track_block(line, "", scripts, &mut own, report)
            }
            _ if own.notify.read_line(line, "GROUP", &name, 0, report) => {}
            word => ignored.push((line.text(), unsupported::reason(word))),
        }
    }
    group.merge(own);
    comment_ignored_settings(&mut group.comments, &ignored);
    (!group.instances.is_empty()).then_some(group)
}

impl VrrpUnit {
    /// Adds another unit of the same host, which moves with this one from now on.
    pub fn merge(&mut self, other: Self) {
        let both_have_instances = !self.instances.is_empty() && !other.instances.is_empty();
        for (key, setting) in [("mac", "use_vmac"), ("failback", "nopreempt or preempt_delay")] {
            if both_have_instances && self.keys.contains_key(key) != other.keys.contains_key(key) {
                let with = if self.keys.contains_key(key) { &self.name } else { &other.name };
                self.comments.push(format!(
                    "{setting} was set in {with}; `{key}` now applies to all addresses of this item."
                ));
            }
        }

        self.instances.extend(other.instances);
        self.addresses.extend(other.addresses);
        self.routing.extend(other.routing);
        self.checks.extend_unique(other.checks);
        self.own_ips.extend(other.own_ips);
        self.peers.extend(other.peers);
        self.ignored_settings.extend(other.ignored_settings);
        self.notify.merge(other.notify);
        self.comments.extend(other.comments);

        for (key, value) in other.keys {
            match self.keys.get_mut(&key) {
                None => {
                    self.keys.insert(key, value);
                }
                Some(own) if *own != value => {
                    self.comments.push_unique(format!("{}: {key} was {value} for {}", self.name, other.name));
                }
                Some(_) => {}
            }
        }
    }
}
