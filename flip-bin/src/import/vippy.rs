//! Imports vippy.conf, the config of the failover tool vippy. The file is a JavaScript object, and
//! that of one host describes the whole cluster: `nodes` lists the servers, and `vips` the groups
//! of addresses that move together.

use anyhow::bail;
use serde_json::json;

use super::address::{format_address, parse, parse_notify_target, seconds_to_millis};
use super::groups::{self, AddressGroup, GroupAddress};
use super::js_literal::{self, JsNode, JsValue};
use super::model::{ConfigSetting, ImportedCluster, ImportedServer};
use super::source::{SourceFile, sanitize_id};
use super::write::comment_ignored_settings;
use super::{ImportMessages, PushUnique};

/// Reads the files of one or more hosts. As in vippy, the file with the highest version wins.
pub fn read(files: &[SourceFile], report: &mut ImportMessages) -> anyhow::Result<ImportedCluster> {
    let mut read = Vec::new();
    for file in files {
        let node = js_literal::parse(file)?;
        if !matches!(node.value, JsValue::Object(_)) {
            bail!("{}:{}: expected an object with `vips` and `nodes`", file.path.display(), node.line);
        }
        read.push((file, node));
    }

    let newest = read.iter().min_by_key(|(_, node)| std::cmp::Reverse(version(node)));
    let Some((main, node)) = newest else { bail!("expected a file") };
    let highest = version(node);

    for (other, theirs) in &read {
        let one = main.path.display();
        let two = other.path.display();
        for key in ["vips", "nodes"] {
            if theirs.get(key) != node.get(key) {
                report.note(format!(
                    "{one} and {two} set `{key}` differently; using the value from {one} (version {highest})"
                ));
            }
        }
    }

    let mut cluster = read_cluster(main, node, report);
    set_server_ips(&read, &mut cluster);
    if highest > 0 {
        cluster.settings.insert(0, ConfigSetting::new("version", highest));
    }
    Ok(cluster)
}

fn version(node: &JsNode) -> u64 {
    node.get("version").and_then(|version| version.text()?.parse().ok()).unwrap_or(0)
}

/// Sets the address of each server from the `chat_interface` in that server's own file. A file is
/// matched to a server by its path.
fn set_server_ips(read: &[(&SourceFile, JsNode)], cluster: &mut ImportedCluster) {
    for (file, node) in read {
        let own = node.get("chat_interface").and_then(JsNode::text).and_then(parse);
        let server = cluster.servers.iter_mut().find(|server| server.id == file.guess_server_id());
        if let (Some((ip, _)), Some(server)) = (own, server) {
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

    let JsValue::Object(parts) = &node.value else { return cluster };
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
        ignored.push((setting, reason));
    }

    comment_ignored_settings(&mut cluster.server_comments, &ignored);
    cluster.systems.push(system);
    cluster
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
        let written_as = part.get("ip").unwrap_or(part).text();
        let known = written_as.and_then(parse);
        match (written_as, known) {
            (Some(_), Some(ip)) => {
                let interface = part.get("interface").and_then(JsNode::text).map(str::to_owned);
                group.addresses.push(GroupAddress { ip: format_address(ip), interface, location });
            }
            (Some(home), None) if part.get("ip").is_none() => {
                let home = sanitize_id(home);
                if servers.iter().any(|server| server.id == home) {
                    group.prefer.push(home);
                } else {
                    report.note(format!("{location}: the preferred server `{home}` is not one of the nodes"));
                    group.comments.push_unique(format!("Preferred server {home} is not one of the nodes."));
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

fn read_notify(node: &JsNode, report: &mut ImportMessages, file: &SourceFile) -> ConfigSetting {
    let mut all = Vec::new();
    let mut comments = Vec::new();
    for entry in node.list() {
        let text = entry.get("ip").unwrap_or(entry).text().unwrap_or_default();
        if text == "arp-cache" {
            all.push(json!(text));
        } else if let Some(net) = parse_notify_target(text) {
            all.push(json!(net));
        } else {
            report.note(format!("{}:{}: flip cannot notify `{text}`", file.path.display(), entry.line));
            comments.push_unique(format!("{text} is omitted: expected a network of up to 4096 hosts."));
        }
    }
    // flip's `notify` takes at most 16 targets.
    all.truncate(16);
    ConfigSetting { comments, key: "notify", value: all.into() }
}
