//! Reads a `vrrp_instance` or `vrrp_sync_group` of one host into a [`VrrpUnit`]: the addresses and scripts
//! that fail over together. A sync group replaces the units of its instances with one merged unit.

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use super::address::{self, VirtualAddress};
use super::blocks::ConfigBlock;
use super::checks::{self, InstanceCheck};
use super::host::KeepalivedHost;
use super::notify::NotifyScripts;
use super::scripts;
use super::unsupported;
use crate::import::address::{parse, seconds_to_millis};
use crate::import::write::comment_ignored_settings;
use crate::import::{ImportMessages, PushUnique};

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
    /// The lines of its routes and rules. Their addresses may be in another instance.
    pub routes: Vec<ConfigBlock>,
    pub rules: Vec<ConfigBlock>,
    pub notify: NotifyScripts,
    pub comments: Vec<String>,
    /// Settings that flip ignores, each with the reason. They are reported once for all items.
    pub ignored_settings: Vec<(String, &'static str)>,
    pub checks: Vec<InstanceCheck>,
    /// Addresses of this host itself.
    pub own_ips: Vec<IpAddr>,
    pub peers: Vec<IpAddr>,
}

/// Reads a `vrrp_instance`.
pub fn read(block: &ConfigBlock, host: &KeepalivedHost, report: &mut ImportMessages) -> VrrpUnit {
    let name = block.word(1).unwrap_or("instance").to_owned();
    let find = |word: &str| {
        block.children.iter().filter(|line| line.keyword() == word).find_map(|line| line.word(1))
    };
    let mut unit = VrrpUnit {
        priority: find("priority").and_then(|word| word.parse().ok()).unwrap_or(100),
        is_master: find("state").is_some_and(|state| state.eq_ignore_ascii_case("master")),
        name: name.clone(),
        ..VrrpUnit::default()
    };
    let id = find("virtual_router_id").unwrap_or_default().to_owned();
    let interface = find("interface").unwrap_or(&host.interface).to_owned();
    let interface = interface_name(&interface, block, &mut unit.comments, report);
    let mut vmac = None;
    let mut ignored = Vec::new();
    for line in &block.children {
        let value = line.word(1).unwrap_or_default();
        match line.keyword() {
            "state" | "interface" => {}
            "priority" if value.parse::<u32>().is_ok() => {}
            "priority" => {
                report.note(format!("{}: the priority `{value}` is not a number; using 100", line.location));
                unit.comments.push_unique(format!("priority {value}: not a number; using 100"));
            }
            "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                unit.addresses.extend(address::read(line, &name, &mut unit.comments, report));
            }
            "virtual_routes" => unit.routes.extend(line.children.iter().cloned()),
            "virtual_rules" => unit.rules.extend(line.children.iter().cloned()),
            "unicast_src_ip" | "mcast_src_ip" => unit.own_ips.extend(parse(value).map(|(ip, _)| ip)),
            "unicast_peer" => unit.peers.extend(scripts::read_peers(line)),
            "nopreempt" if unit.is_master => {
                let comment = r#"nopreempt: ignored by keepalived in state MASTER; to enable it, set "failback": "never""#;
                unit.comments.push_unique(comment.into());
            }
            "nopreempt" => drop(unit.keys.insert("failback".into(), "never".into())),
            "preempt_delay" => {
                if let Some(delay @ 1..) = seconds_to_millis(value, 0, 86_400_000) {
                    unit.keys.entry("failback").or_insert(delay.into());
                }
            }
            "use_vmac" => {
                vmac = Some(value.to_owned());
                let number = id.parse::<u8>().ok().filter(|&id| id > 0);
                let mac = number.map_or_else(|| "virtual".to_owned(), |id| format!("virtual:{id}"));
                unit.keys.insert("mac".into(), mac.into());
            }
            "track_script" | "track_process" | "track_interface" => {
                checks::read_track_block(line, &interface, host, &mut unit, report)
            }
            word if read_garp_setting(word, value, &mut unit.keys) => {}
            _ if unit.notify.read_line(line, "INSTANCE", &name, unit.priority, &mut unit.comments) => {}
            word => match unsupported::reason(word) {
                reason if unsupported::is_common(reason) => {
                    unit.ignored_settings.push((word.to_owned(), reason))
                }
                reason => ignored.push((line.text(), reason)),
            },
        }
    }
    comment_ignored_settings(&mut unit.comments, &ignored);
    for address in &mut unit.addresses {
        // `dev` may name the link with the virtual MAC address, which flip creates itself.
        let named =
            address.interface.take().filter(|dev| Some(dev) != vmac.as_ref() && !dev.starts_with("vrrp."));
        let named = named.map(|dev| interface_name(&dev, block, &mut unit.comments, report));
        address.interface = Some(named.unwrap_or_else(|| interface.clone()));
    }
    attach_routes_and_rules(&mut unit);
    unit.instances.push((name, id));
    unit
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
    let is_forbidden = |c: char| c.is_whitespace() || "/${<".contains(c);
    if (1..16).contains(&real.len()) && !real.contains(is_forbidden) {
        return real.to_owned();
    }
    let problem = format!("`{name}` is not an interface name; using `auto`, which selects by subnet");
    report.note(format!("{}: {problem}", block.location));
    comments.push_unique(format!("{problem}."));
    "auto".to_owned()
}

/// Attaches routes and rules to an address on their interface. Lines without such an address stay in the
/// unit, because the address may come from another instance that is merged later.
pub fn attach_routes_and_rules(unit: &mut VrrpUnit) {
    let VrrpUnit { addresses, routes, rules, .. } = unit;
    routes.retain(|line| {
        let (found, interface) = address::parse_route(line);
        !attach_to_address(addresses, "routes", found, interface)
    });
    rules.retain(|line| !attach_to_address(addresses, "rules", address::parse_rule(line), None));
}

/// Puts a route or rule beside the first address that fits. Returns whether there is one.
fn attach_to_address(
    addresses: &mut [VirtualAddress],
    key: &str,
    found: Result<Map<String, Value>, String>,
    interface: Option<String>,
) -> bool {
    let Ok(keys) = found else { return false };
    let ip = |text: &str| text.split('/').next().and_then(|ip| ip.parse::<IpAddr>().ok());
    let family = keys.values().filter_map(Value::as_str).find_map(ip);
    let target = addresses.iter_mut().find(|address| {
        address.ip.is_some_and(|ip| family.is_none_or(|family| family.is_ipv4() == ip.is_ipv4()))
            && interface.as_ref().is_none_or(|interface| address.interface.as_ref() == Some(interface))
            && address.keys.get(key).and_then(Value::as_array).is_none_or(|list| list.len() < 16)
    });
    let Some(target) = target else { return false };

    if let Some(list) = target.keys.entry(key).or_insert_with(|| json!([])).as_array_mut() {
        list.push_unique(Value::from(keys));
    }
    true
}

/// Reports the routes and rules that fit no address of the item.
pub fn report_unattached(unit: &mut VrrpUnit, report: &mut ImportMessages) {
    let VrrpUnit { comments, name, routes, rules, .. } = unit;
    let routes = routes.iter().map(|line| ("route", line, address::parse_route(line).0));
    let rules = rules.iter().map(|line| ("rule", line, address::parse_rule(line)));
    for (what, line, found) in routes.chain(rules) {
        let no_address = "the item has no address on the same interface".to_owned();
        let (why, text) = (found.err().unwrap_or(no_address), line.text());
        let location = &line.location;
        report.note(format!("{location}: the {what} `{text}` of {name} is not imported: {why}"));
        comments.push_unique(format!("The {what} `{text}` is omitted: {why}."));
    }
}

/// Reads the settings of announcements. Returns false if this is none of them.
pub fn read_garp_setting(word: &str, value: &str, keys: &mut Map<String, Value>) -> bool {
    let word = word.strip_prefix("vrrp_").unwrap_or(word);
    let (key, value) = match word {
        "garp_master_repeat" => ("count", value.parse::<u64>().ok().map(|count| json!(count.clamp(1, 50)))),
        // 0 means that there is no second set.
        "garp_master_delay" => {
            let delay = seconds_to_millis(value, 0, 3_600_000);
            ("again_after", delay.map(|ms| if ms == 0 { json!([]) } else { json!([ms]) }))
        }
        "garp_master_refresh" => {
            let refresh = seconds_to_millis(value, 0, 86_400_000);
            ("refresh", refresh.map(|ms| json!(if ms == 0 { 0 } else { ms.max(1000) })))
        }
        // Without a pause, one burst of loss would drop all announcements. flip's default is short
        // enough.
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
    host: &KeepalivedHost,
    units: &mut Vec<VrrpUnit>,
    report: &mut ImportMessages,
) -> Option<VrrpUnit> {
    let name = block.word(1).unwrap_or("group").to_owned();
    let mut group = VrrpUnit { name: name.clone(), ..VrrpUnit::default() };
    let mut names: Vec<(&str, &ConfigBlock)> = Vec::new();
    let mut rest = Vec::new();
    for line in &block.children {
        match line.keyword() {
            "group" => {
                for line in &line.children {
                    names.extend(line.words.iter().map(|word| (word.as_str(), line)));
                }
            }
            // Some files leave out `group`.
            word if !line.has_braces && units.iter().any(|unit| unit.name == word) => {
                names.push((word, line))
            }
            _ => rest.push(line),
        }
    }
    for (member, line) in names {
        let Some(at) = units.iter().position(|unit| unit.name == member) else {
            let location = &line.location;
            report.note(format!("{location}: the group {name} lists the unknown instance `{member}`"));
            let comment = format!("{member} is not defined as a vrrp_instance in the imported files");
            group.comments.push_unique(comment);
            continue;
        };
        let unit = units.remove(at);
        if group.instances.is_empty() {
            (group.priority, group.is_master) = (unit.priority, unit.is_master);
        }
        group.merge(unit);
    }
    let mut ignored = Vec::new();
    for line in rest {
        match line.keyword() {
            "track_script" | "track_process" | "track_interface" => {
                checks::read_track_block(line, "", host, &mut group, report)
            }
            _ if group.notify.read_line(line, "GROUP", &name, group.priority, &mut group.comments) => {}
            word => ignored.push((line.text(), unsupported::reason(word))),
        }
    }
    comment_ignored_settings(&mut group.comments, &ignored);
    (!group.instances.is_empty()).then_some(group)
}

impl VrrpUnit {
    /// Adds another unit of the same host, which moves with this one from now on.
    pub fn merge(&mut self, other: Self) {
        if !self.instances.is_empty() && self.keys.contains_key("mac") != other.keys.contains_key("mac") {
            let with = if self.keys.contains_key("mac") { &self.name } else { &other.name };
            self.comments.push_unique(format!(
                "use_vmac was set in {with}; the virtual MAC now applies to all addresses of this item."
            ));
        }
        self.instances.extend(other.instances);
        self.addresses.extend(other.addresses);
        self.routes.extend(other.routes);
        self.rules.extend(other.rules);
        self.checks.extend_unique(other.checks);
        self.own_ips.extend(other.own_ips);
        self.peers.extend(other.peers);
        self.ignored_settings.extend(other.ignored_settings);
        self.notify.merge(other.notify);
        self.comments.extend_unique(other.comments);
        for (key, value) in other.keys {
            match self.keys.get_mut(&key) {
                None => drop(self.keys.insert(key, value)),
                Some(Value::Array(own)) => {
                    let new = value.as_array().into_iter().flatten();
                    let new: Vec<_> = new.filter(|value| !own.contains(value)).cloned().collect();
                    own.extend(new);
                }
                Some(own) if *own != value => {
                    self.comments.push_unique(format!("{}: {key} was {value} for {}", self.name, other.name));
                }
                Some(_) => {}
            }
        }
    }
}
