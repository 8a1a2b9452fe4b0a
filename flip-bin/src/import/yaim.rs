//! Imports yaim.yml or yaim.yaml, the config of the failover tool yaim. Each file describes one
//! server.
//!
//! yaim keeps its addresses in etcd, not in the file. So the imported system has no items but a
//! `pool`, the setting that makes flip read the addresses from etcd.

mod settings;

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use serde_json::{Value, json};

use self::settings::{YaimSettings, get, parse};
use super::ImportMessages;
use super::model::{ConfigSetting, IgnoredSetting, ImportedCluster, ImportedServer, ImportedSystem};
use super::source::{SourceFile, sanitize_id};
use super::write::{comment_ignored_settings, failback_never};
use crate::cli::ImportSource;

/// Reads one file for each host. Shared settings come from the first file.
pub fn read(files: &[SourceFile], report: &mut ImportMessages) -> anyhow::Result<ImportedCluster> {
    let mut cluster = ImportedCluster::default();
    let mut system = ImportedSystem::new("ip");
    system.settings.push(failback_never(ImportSource::Yaim));

    let mut first: Option<YaimSettings> = None;
    for file in files {
        let settings = parse(file)?;
        let server = sanitize_id(get(&settings, &["nodename"]).unwrap_or(&file.guess_server_id()));
        let interface = get(&settings, &["interface"]).map(str::to_owned);
        match &first {
            None => {
                convert_settings(&settings, &mut cluster, &mut system, report);
                let interface = interface.unwrap_or_else(|| "auto".to_owned());
                system.config.push(ConfigSetting::new("interface", interface));
                first = Some(settings);
                cluster.servers.push(ImportedServer { id: server, ..ImportedServer::default() });
            }
            Some(first) => {
                if shared_settings(first) != shared_settings(&settings) {
                    let one = files[0].path.display();
                    let two = file.path.display();
                    report.note(format!("{one} and {two} differ; using {one}"));
                }
                // The first file's interface is the setting of the whole system, so a server needs
                // its own only if it differs.
                let interface = interface.filter(|interface| get(first, &["interface"]) != Some(interface));
                cluster.servers.push(ImportedServer { id: server, interface, ..ImportedServer::default() });
            }
        }
    }
    cluster.systems.push(system);
    Ok(cluster)
}

/// Returns the settings that are not particular to one host.
fn shared_settings(settings: &YaimSettings) -> BTreeMap<String, Vec<String>> {
    settings.iter().filter(|(key, _)| !["nodename", "interface"].contains(&key.as_str())).cloned().collect()
}

fn convert_settings(
    settings: &YaimSettings,
    cluster: &mut ImportedCluster,
    system: &mut ImportedSystem,
    report: &mut ImportMessages,
) {
    if let Some(check) = convert_check(settings) {
        system.settings.push(ConfigSetting::new("checks", Value::Array(vec![check])));
    }
    add_etcd_pool(settings, system, report);
    comment_ignored_settings(&mut cluster.server_comments, &ignored_settings(settings));
}

/// Returns the health check, if the file has one.
fn convert_check(settings: &YaimSettings) -> Option<Value> {
    let number = |key: &str| get(settings, &[key]).and_then(|value| value.parse::<u64>().ok());

    let mut check = if let Some(url) = get(settings, &["http-url"]) {
        let mut check = json!({ "type": "http", "url": url });
        let names = [
            ("http-expected-response", "body_equals"),
            ("http-expected-response-contains", "body_contains"),
            ("http-ca-file", "ca_file"),
        ];
        copy_settings(settings, &names, &mut check);
        if let Some(code) = number("http-expected-code") {
            check["status"] = code.into();
        }
        check
    } else if get(settings, &["pgbouncer-address", "pgbouncer-port"]).is_some() {
        let mut check = json!({ "type": "pgbouncer" });
        let names =
            [("pgbouncer-address", "host"), ("pgbouncer-user", "user"), ("pgbouncer-database", "pool")];
        copy_settings(settings, &names, &mut check);
        if let Some(port) = number("pgbouncer-port") {
            check["port"] = port.into();
        }
        check
    } else {
        return None;
    };

    check["interval"] = number("interval").unwrap_or(1000).clamp(50, 3_600_000).into();
    check["fall"] = number("retry-num").unwrap_or(3).clamp(1, 1000).into();
    Some(check)
}

/// Returns the settings that are not imported, each with the reason.
fn ignored_settings(settings: &YaimSettings) -> Vec<IgnoredSetting> {
    let mut ignored = Vec::new();
    for (key, values) in settings {
        let reason = match key.as_str() {
            // These are imported.
            "dcs-endpoints" | "endpoints" | "etcd-endpoints" => continue,
            "dcs-namespace" | "dcs-clustername" | "service" => continue,
            "etcd-user" | "dcs-user" | "etcd-ca-file" | "etcd-cert-file" | "etcd-key-file" => continue,
            "nodename" | "interface" | "http-url" | "interval" | "retry-num" | "netmask" => continue,
            "http-expected-response" | "http-expected-response-contains" => continue,
            "http-ca-file" | "http-expected-code" => continue,
            "pgbouncer-address" | "pgbouncer-port" | "pgbouncer-user" | "pgbouncer-database" => continue,
            "http-user" | "http-password" => "set `Authorization` in the `headers` of the check",
            "pgbouncer-password" => "store the password in a file, and set `password_file` in the check",
            "ttl" => super::USE_PROFILE,
            "label" => "set `label` on an address in `data`; those of a pool have none",
            "log-level" => "use `log_level`; the level names differ",
            "retry-after" => "use the `interval` of the check, which also applies to retries",
            "etcd-password" | "dcs-password" => "set `user` and `password_file` in `pool`",
            key if key.starts_with("dcs-") || key.starts_with("etcd-") || key.starts_with("consul-") => {
                "use the corresponding setting in `pool`"
            }
            key if key.starts_with("postgres-") || key.starts_with("db-") => {
                "ignored by yaim; flip provides a `postgres` check type"
            }
            "checker-type" | "manager-type" => "set `type` in each check",
            _ => super::UNKNOWN_SETTING,
        };

        // The values of credentials must not appear in a comment.
        let is_public = !key.contains("password") && !key.contains("token") && !key.contains("user");
        let value = if is_public && values.len() == 1 { format!(" {}", values[0]) } else { String::new() };
        ignored.push(IgnoredSetting { text: format!("{key}{value}"), reason });
    }
    ignored
}

/// Returns the members of etcd as the file names them: in a list, or with commas.
fn etcd_endpoints(settings: &YaimSettings) -> Vec<String> {
    let keys = ["dcs-endpoints", "endpoints", "etcd-endpoints"];
    let found = settings.iter().rfind(|(key, values)| keys.contains(&key.as_str()) && !values.is_empty());
    let Some((_, values)) = found else { return vec!["127.0.0.1:2379".to_owned()] };

    let members = values.iter().flat_map(|value| value.split(',')).map(str::trim);
    members.filter(|member| !member.is_empty()).map(str::to_owned).collect()
}

/// Returns a path with one slash before and after each of its parts.
fn etcd_folder(path: &str) -> String {
    let parts = path.split('/').filter(|part| !part.is_empty());
    parts.fold("/".to_owned(), |all, part| format!("{all}{part}/"))
}

/// Makes the pool: yaim keeps its addresses in etcd, and flip reads them there.
fn add_etcd_pool(settings: &YaimSettings, system: &mut ImportedSystem, report: &mut ImportMessages) {
    let text = |key| get(settings, &[key]).unwrap_or_default();
    // The folder in etcd is named either by `service`, or by `dcs-namespace` and `dcs-clustername`.
    // `parts` are the three strings that yaim puts before `ips`.
    let parts = match (text("dcs-namespace"), text("service")) {
        ("", service) if !service.is_empty() => [service, "", ""],
        (namespace, _) => [namespace, text("dcs-clustername"), "/"],
    };

    let folder = etcd_folder(&parts.join("/"));
    // yaim joins the parts without slashes, so its folder may differ from flip's: for `service: x`,
    // yaim uses `/xips/`, and flip `/x/ips/`.
    let yaim_folder = etcd_folder(&format!("{}ips", parts.concat()));
    let mut comments = Vec::new();
    if yaim_folder != format!("{folder}ips/") {
        let remark = format!(
            "yaim adds no slash to `{}`, so its addresses are under {yaim_folder}: copy them to {folder}ips/",
            parts[0]
        );
        comments.push(format!("{remark}."));
        report.note(remark);
    }

    let members: Vec<_> = etcd_endpoints(settings)
        .into_iter()
        .map(|member| if member.contains("://") { member } else { format!("http://{member}") })
        .collect();
    let urls = members.join(", ");
    report.note(format!("the addresses stay in etcd: flip reads the key prefix {folder}ips from {urls}"));

    let mut pool = json!({ "etcd": members, "service": folder });
    if let Some(prefix) = get(settings, &["netmask"]).and_then(|prefix| prefix.parse::<u8>().ok()) {
        pool["prefix"] = prefix.into();
    }
    let names = [("etcd-ca-file", "ca_file"), ("etcd-cert-file", "cert_file"), ("etcd-key-file", "key_file")];
    copy_settings(settings, &names, &mut pool);
    if let Some(user) = get(settings, &["etcd-user", "dcs-user"]) {
        pool["user"] = user.into();
        pool["password_file"] = "/etc/flip/etcd".into();
        comments.push("Store the etcd password in the file named by `password_file`.".to_owned());
    }
    system.settings.push(ConfigSetting { comments, key: "pool", value: pool });
}

/// Copies settings into a JSON object. Each pair of `names` has yaim's key and then flip's.
fn copy_settings(settings: &YaimSettings, names: &[(&str, &str)], object: &mut Value) {
    for (yaim_key, flip_key) in names {
        if let Some(value) = get(settings, &[yaim_key]) {
            object[*flip_key] = value.into();
        }
    }
}

/// The settings of a file that concern one server, for a daemon that starts from it.
pub struct YaimHostSettings {
    pub name: Option<String>,
    pub interface: Option<String>,
    /// The members of etcd, as they are written.
    pub etcd_endpoints: Vec<String>,
    pub password: Option<String>,
    /// The host that the check asks.
    pub check_host: Option<String>,
}

impl YaimHostSettings {
    pub fn read(file: &SourceFile) -> anyhow::Result<Self> {
        let settings = parse(file)?;
        let text = |keys: &[&str]| get(&settings, keys).map(str::to_owned);
        Ok(Self {
            name: text(&["nodename"]),
            interface: text(&["interface"]),
            etcd_endpoints: etcd_endpoints(&settings),
            password: text(&["etcd-password", "dcs-password"]),
            check_host: text(&["http-url", "pgbouncer-address"]).map(|url| host_of(&url).to_owned()),
        })
    }
}

/// Returns the host of a URL, with its port if there is one.
pub fn authority(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

/// Returns the host of a URL or of an address, without brackets and port.
fn host_of(url: &str) -> &str {
    let authority = authority(url);
    if authority.parse::<Ipv6Addr>().is_ok() {
        return authority;
    }

    let host_and_rest = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']'),
        None => authority.split_once(':'),
    };
    host_and_rest.map_or(authority, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_a_check_may_be_an_ipv6_address() {
        for url in ["fd00::5", "http://[fd00::5]/primary", "http://[fd00::5]:8008/primary"] {
            assert_eq!(host_of(url), "fd00::5");
        }
        for url in ["db1", "http://db1/primary", "http://db1:8008/primary"] {
            assert_eq!(host_of(url), "db1");
        }
    }
}
