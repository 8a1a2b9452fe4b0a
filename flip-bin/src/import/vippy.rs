//! Imports vippy.conf, the config of the failover tool vippy. The file is a JavaScript object, and
//! that of one host describes the whole cluster: `nodes` lists the servers, and `vips` the groups
//! of addresses that move together. A `JsNode` is a value of that file with its line number.

use anyhow::bail;
use serde_json::json;

use super::address::{
    format_address, limit_notify_targets, parse_address, parse_notify_target, seconds_to_millis,
};
use super::groups::{self, AddressGroup, GroupAddress};
use super::js_literal::{self, JsNode, JsValue};
use super::model::{ConfigSetting, IgnoredSetting, ImportedCluster, ImportedServer, ImportedSystem};
use super::source::{SourceFile, sanitize_id};
use super::write::comment_ignored_settings;
use super::{ImportMessages, PushUnique};

/// Reads the files of one or more hosts. As in vippy, the file with the highest version wins.
pub fn read(files: &[SourceFile], report: &mut ImportMessages) -> anyhow::Result<ImportedCluster> {
    let mut parsed = Vec::new();
    for file in files {
        let node = js_literal::parse(file)?;
        if !matches!(node.value, JsValue::Object(_)) {
            bail!("{}:{}: expected an object with `vips` and `nodes`", file.path.display(), node.line);
        }
        parsed.push((file, node));
    }

    let newest = parsed.iter().min_by_key(|(_, node)| std::cmp::Reverse(version(node)));
    let Some((newest_file, node)) = newest else { bail!("expected a file") };
    let newest_version = version(node);

    for (other, other_root) in &parsed {
        let one = newest_file.path.display();
        let two = other.path.display();
        for key in ["vips", "nodes"] {
            if other_root.get(key) != node.get(key) {
                report.note(format!(
                    "{one} and {two} set `{key}` differently; using the value from {one} (version {newest_version})"
                ));
            }
        }
    }

    let mut cluster = read_cluster(newest_file, node, report);
    set_server_ips(&parsed, &mut cluster);
    if newest_version > 0 {
        cluster.settings.insert(0, ConfigSetting::new("version", newest_version));
    }
    Ok(cluster)
}

fn version(node: &JsNode) -> u64 {
    node.get("version").and_then(|version| version.text()?.parse().ok()).unwrap_or(0)
}

/// Sets the address of each server from the `chat_interface` in that server's own file. A file is
/// matched to a server by its path.
fn set_server_ips(parsed: &[(&SourceFile, JsNode)], cluster: &mut ImportedCluster) {
    for (file, node) in parsed {
        let address = node.get("chat_interface").and_then(JsNode::text).and_then(parse_address);
        let server = cluster.servers.iter_mut().find(|server| server.id == file.guess_server_id());
        if let (Some((ip, _)), Some(server)) = (address, server) {
            server.ip = Some(ip);
        }
    }
}

fn read_cluster(file: &SourceFile, node: &JsNode, report: &mut ImportMessages) -> ImportedCluster {
    let name = file.path.display();
    let mut cluster = ImportedCluster::default();

    let nodes: &[JsNode] = node.get("nodes").map_or(&[], JsNode::list);
    for node in nodes {
        match node.text() {
            Some(text) => {
                cluster.servers.push(ImportedServer { id: sanitize_id(text), ..ImportedServer::default() })
            }
            None => report.note(format!("{name}:{}: expected the name of a node", node.line)),
        }
    }
    if nodes.is_empty() {
        report.note(format!("{name} has no `nodes`: add the servers"));
    }

    let vips: &[JsNode] = node.get("vips").map_or(&[], JsNode::list);
    let groups = vips.iter().map(|vip| read_group(vip, file, &cluster.servers, report)).collect();
    let mut system = groups::build_system(groups, report);

    convert_settings(file, node, &mut cluster, &mut system, report);
    cluster.systems.push(system);
    cluster
}

/// Converts the keys other than `nodes` and `vips`. An arm of the `match` either converts its
/// setting and continues, or yields the reason why flip ignores it.
fn convert_settings(
    file: &SourceFile,
    root: &JsNode,
    cluster: &mut ImportedCluster,
    system: &mut ImportedSystem,
    report: &mut ImportMessages,
) {
    let JsValue::Object(parts) = &root.value else { return };
    let mut ignored = Vec::new();
    for (key, node) in parts {
        let text = node.text().unwrap_or_default();
        let reason = match key.as_str() {
            "vips" | "nodes" | "version" => continue,
            "mature" => {
                if let Some(delay) = seconds_to_millis(text, 0, 600_000) {
                    cluster.settings.push(ConfigSetting::new("start_delay", delay));
                }
                continue;
            }
            "arp-cache" => {
                if let Some(millis) = seconds_to_millis(text, 0, 86_400_000) {
                    system.config.push(ConfigSetting::new("arp_cache", millis / 1000));
                }
                continue;
            }
            "notify" => {
                system.config.push(read_notify(node, report, file));
                continue;
            }
            "chat" | "chat_interface" => "flip connects to the `ip` of each server, on port 2200",
            "secret" => "flip encrypts its packets with the key in `key_file` instead",
            "interval" | "stale" => super::USE_PROFILE,
            "management" => "`flip status` finds the socket automatically",
            "logging" => "flip logs to standard error, at the level set by `log_level`",
            "plugins" => "vippy plugins are not supported; see `checks`, `notify` and docs/scripts.md",
            _ => super::UNKNOWN_SETTING,
        };
        // Show the value only for these two keys, because other values may be secret.
        let setting =
            if matches!(key.as_str(), "interval" | "stale") { format!("{key} {text}") } else { key.clone() };
        ignored.push(IgnoredSetting { text: setting, reason });
    }

    comment_ignored_settings(&mut cluster.server_comments, &ignored);
}

/// Reads a group: a list of addresses. A text in the list that is no address names the server that
/// the group prefers.
fn read_group(
    node: &JsNode,
    file: &SourceFile,
    servers: &[ImportedServer],
    report: &mut ImportMessages,
) -> AddressGroup {
    let mut group = AddressGroup::default();
    let parts = match &node.value {
        JsValue::List(list) => list,
        _ => std::slice::from_ref(node),
    };
    for part in parts {
        let location = format!("{}:{}", file.path.display(), part.line);
        // An entry is a text, or an object such as `{ip: "10.0.0.9/24", interface: "eth0"}`.
        let text = part.get("ip").unwrap_or(part).text();
        match (text, text.and_then(parse_address)) {
            (Some(_), Some(ip)) => {
                let interface = part.get("interface").and_then(JsNode::text).map(str::to_owned);
                group.addresses.push(GroupAddress { ip: format_address(ip), interface, location });
            }
            (Some(preferred), None) if part.get("ip").is_none() => {
                let preferred = sanitize_id(preferred);
                if servers.iter().any(|server| server.id == preferred) {
                    group.prefer.push(preferred);
                } else {
                    report.note(format!(
                        "{location}: the preferred server `{preferred}` is not one of the nodes"
                    ));
                    group
                        .comments
                        .push_unique(format!("Preferred server {preferred} is not one of the nodes."));
                }
            }
            (text, _) => {
                let text = text.unwrap_or("{...}").to_owned();
                report.invalid_address(&text, &location, "10.0.0.9/24", &mut group.comments);
                group.addresses.push(GroupAddress { ip: text, interface: None, location });
            }
        }

        if let Some(state) = part.get("state").and_then(JsNode::text) {
            let why = "not needed; flip adds and removes the addresses automatically";
            group.comments.push_unique(format!("state {state}: {why}."));
        }
    }
    group
}

/// Reads `notify`: the hosts and networks that get ARP announcements when an address moves.
fn read_notify(node: &JsNode, report: &mut ImportMessages, file: &SourceFile) -> ConfigSetting {
    let mut targets = Vec::new();
    let mut comments = Vec::new();
    for entry in node.list() {
        let text = entry.get("ip").unwrap_or(entry).text().unwrap_or_default();
        if text == "arp-cache" {
            targets.push(json!(text));
        } else if let Some(net) = parse_notify_target(text) {
            targets.push(json!(net));
        } else {
            report.note(format!("{}:{}: flip cannot notify `{text}`", file.path.display(), entry.line));
            comments.push_unique(format!("{text} is omitted: expected a network of up to 4096 hosts."));
        }
    }
    if let Some(omitted) = limit_notify_targets(&mut targets) {
        report.note(format!("{}: {omitted}", file.path.display()));
        comments.push_unique(format!("{omitted}."));
    }
    ConfigSetting { comments, key: "notify", value: targets.into() }
}
