//! Imports the settings of LINK, Scalingo's virtual IP manager, from its environment files: lines
//! of `KEY=value`. LINK keeps its addresses in etcd, so the result has no items, only comments that
//! tell the operator how to add them.

use serde_json::{Map, Value, json};

use super::ImportMessages;
use super::address::duration_to_millis;
use super::model::{ConfigSetting, IgnoredSetting, ImportedCluster, ImportedServer, ImportedSystem};
use super::source::{SourceFile, sanitize_id};
use super::write::{comment_ignored_settings, failback_never};
use crate::cli::ImportSource;

/// Reads the files of some hosts. Each host of LINK has a list of addresses of its own.
pub fn read(files: &[SourceFile], report: &mut ImportMessages) -> anyhow::Result<ImportedCluster> {
    let mut cluster = ImportedCluster::default();
    let mut system = ImportedSystem::new("ip");
    let mut interfaces = Vec::new();
    for file in files {
        let settings = parse(&file.text);
        let get = |key: &str| settings.iter().rev().find(|(name, _)| *name == key).map(|(_, value)| *value);

        let server = sanitize_id(get("HOSTNAME").unwrap_or(&file.guess_server_id()));
        let port = get("PORT").unwrap_or("1313");
        let list = format!("link-client --host {server}:{port} list");
        report.note(format!(
            "the addresses of {server} are in etcd, not in the file. List them with `{list}` and add them to \
             `data`"
        ));
        system.comments.push(format!("LINK keeps the addresses of {server} in etcd. To list them:"));
        system.comments.push(format!("\t{list}"));

        let interface = get("INTERFACE").unwrap_or("auto");
        interfaces.push(interface);
        // The settings that all servers share come from the first file.
        if cluster.servers.is_empty() {
            convert_settings(&settings, &mut cluster, &mut system);
        }
        // A server gets its own `interface` only if that differs from the first server's.
        let interface = (interface != interfaces[0]).then(|| interface.to_owned());
        cluster.servers.push(ImportedServer { id: server, interface, ..ImportedServer::default() });
    }

    let advice = "List each address in `data` (without duplicates), or add it at run time:";
    system.comments.extend([advice.to_owned(), "\tflip item add ip 10.0.0.9/32".to_owned()]);
    system.settings.push(failback_never(ImportSource::Link));
    system.config.insert(0, ConfigSetting::new("interface", *interfaces.first().unwrap_or(&"auto")));
    cluster.systems.push(system);
    Ok(cluster)
}

/// Returns the settings of a file, as a shell, systemd or docker reads them.
fn parse(text: &str) -> Vec<(&str, &str)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let pairs = lines.filter_map(|line| {
        let line = line.strip_prefix("Environment=").unwrap_or(line).trim_matches('"');
        line.strip_prefix("export ").unwrap_or(line).split_once('=')
    });
    pairs.map(|(key, value)| (key.trim(), value.trim().trim_matches(['"', '\'']))).collect()
}

/// Converts the settings that all servers share. An arm of the `match` either converts its setting
/// and continues, or yields the reason why flip ignores it.
fn convert_settings(settings: &[(&str, &str)], cluster: &mut ImportedCluster, system: &mut ImportedSystem) {
    let mut ignored = Vec::new();
    let mut announce = Map::new();
    let mut check = json!({ "type": "tcp", "port": 80, "interval": 5000, "fall": 3 });
    for (key, value) in settings {
        let reason = match *key {
            "HOSTNAME" | "INTERFACE" => continue,
            "ARP_GRATUITOUS_INTERVAL" | "PLUGIN_ENSURE_INTERVAL" => {
                if let Some(refresh) = duration_to_millis(value, 1000, 86_400_000) {
                    announce.insert("refresh".to_owned(), json!(refresh));
                }
                continue;
            }
            "ARP_GRATUITOUS_COUNT" => {
                if let Ok(count) = value.parse::<u64>() {
                    announce.insert("count".to_owned(), json!(count.clamp(1, 50)));
                }
                continue;
            }
            "HEALTH_CHECK_INTERVAL" => {
                set_if_valid(&mut check, "interval", duration_to_millis(value, 50, 3_600_000));
                continue;
            }
            "HEALTH_CHECK_TIMEOUT" => {
                set_if_valid(&mut check, "timeout", duration_to_millis(value, 10, 600_000));
                continue;
            }
            "FAIL_COUNT_BEFORE_FAILOVER" => {
                set_if_valid(&mut check, "fall", value.parse::<u64>().ok().map(|fall| fall.clamp(1, 1000)));
                continue;
            }
            "KEEPALIVE_INTERVAL" | "KEEPALIVE_RETRY" => super::USE_PROFILE,
            "USER" | "PASSWORD" | "PORT" => "use `admin` for remote clients; see docs/api.md",
            key if key.starts_with("ETCD_") => "flip does not require etcd",
            key if key.starts_with("WEBHOOK_") => "use a `notify` program to call a webhook",
            _ => super::UNKNOWN_SETTING,
        };
        ignored.push(IgnoredSetting { text: (*key).to_owned(), reason });
    }

    if !announce.is_empty() {
        system.config.push(ConfigSetting::new("announce", announce));
    }
    let advice =
        "For each address that has a health check in LINK, add the following key and adjust the port:";
    system.comments.extend([advice.to_owned(), format!("\t\"checks\": [{check}]")]);
    comment_ignored_settings(&mut cluster.server_comments, &ignored);
}

fn set_if_valid(check: &mut Value, key: &str, value: Option<u64>) {
    if let Some(value) = value {
        check[key] = value.into();
    }
}
