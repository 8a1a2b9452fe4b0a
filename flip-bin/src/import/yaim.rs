//! Reads yaim.yml and yaim.yaml, with a parser for the flat subset of YAML that yaim uses.
//!
//! yaim keeps its addresses in etcd, not in the file. The imported system gets a `pool`, which reads them
//! from the same place.

use std::collections::BTreeMap;

use anyhow::bail;
use serde_json::{Value, json};

use super::ImportMessages;
use super::model::{ConfigSetting, ImportedCluster, ImportedServer, ImportedSystem};
use super::source::{SourceFile, sanitize_id};
use super::write::{comment_ignored_settings, failback_never};
use crate::cli::ImportSource;

/// The settings of a file: a text, or a list of them.
type YaimSettings = Vec<(String, Vec<String>)>;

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
            check_host: text(&["http-url", "pgbouncer-address"]).map(|url| {
                let host = authority(&url);
                let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
                name.trim_matches(['[', ']']).to_owned()
            }),
        })
    }
}

/// Returns the host of a URL, with its port if there is one.
pub fn authority(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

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
                let own = ["nodename", "interface"];
                let shared = |all: &YaimSettings| {
                    BTreeMap::from_iter(all.iter().filter(|(key, _)| !own.contains(&key.as_str())).cloned())
                };
                if shared(first) != shared(&settings) {
                    let (one, two) = (files[0].path.display(), file.path.display());
                    report.note(format!("{one} and {two} differ; using {one}"));
                }
                let interface = interface.filter(|interface| get(first, &["interface"]) != Some(interface));
                cluster.servers.push(ImportedServer { id: server, interface, ..ImportedServer::default() });
            }
        }
    }
    cluster.systems.push(system);
    Ok(cluster)
}

fn get<'a>(settings: &'a YaimSettings, keys: &[&str]) -> Option<&'a str> {
    let found = settings.iter().find(|(key, _)| keys.contains(&key.as_str()));
    found.and_then(|(_, values)| values.first()).map(String::as_str).filter(|value| !value.is_empty())
}

/// Reads the lines `key: value`, and lists of texts. Everything else of YAML is refused.
fn parse(file: &SourceFile) -> anyhow::Result<YaimSettings> {
    let mut settings: YaimSettings = Vec::new();
    for (line, number) in file.text.lines().zip(1..) {
        let location = format!("{}:{number}", file.path.display());
        let text = strip_comment(line).trim_end();
        if text.trim().is_empty() || text == "---" || text == "..." {
            continue;
        }
        if let Some(entry) = text.trim_start().strip_prefix("- ") {
            let Some((_, values)) = settings.last_mut() else {
                bail!("{location}: found a list, expected `key: value`")
            };
            values.push(scalar(entry, &location)?);
            continue;
        }
        let entry = text.split_once(':').filter(|(key, _)| !key.starts_with(char::is_whitespace));
        let Some((key, value)) = entry else {
            bail!("{location}: found `{}`, expected `key: value` or `- value`", text.trim());
        };
        let value = value.trim();
        let values = match value.strip_prefix('[').map(|list| list.strip_suffix(']')) {
            Some(Some(list)) => {
                list.split(',').map(|entry| scalar(entry, &location)).collect::<Result<_, _>>()?
            }
            Some(None) => bail!("{location}: found a multi-line list, expected `]` on the same line"),
            None if value.is_empty() => Vec::new(),
            None => vec![scalar(value, &location)?],
        };
        // The shipped file writes `retry_num` where the program reads `retry-num`.
        settings.push((key.trim_matches(['"', '\'']).trim().replace('_', "-"), values));
    }
    Ok(settings)
}

fn scalar(text: &str, location: &str) -> anyhow::Result<String> {
    let text = text.trim();
    for quote in ['"', '\''] {
        if let Some(inner) = text.strip_prefix(quote) {
            return match inner.strip_suffix(quote) {
                Some(inner) => Ok(inner.replace("\\\"", "\"").replace("''", "'")),
                None => bail!("{location}: found {text}, expected a closing quote"),
            };
        }
    }
    if text.starts_with(['{', '&', '*', '|', '>', '!', '%', '@', '`']) || text.contains(": ") {
        bail!("{location}: found `{text}`, expected a plain string or a number");
    }
    Ok(text.to_owned())
}

/// Returns a line up to its comment, which begins with a `#` after a space.
fn strip_comment(line: &str) -> &str {
    let mut quote = None;
    let mut before = ' ';
    for (at, c) in line.char_indices() {
        match quote {
            None if c == '#' && before.is_whitespace() => return &line[..at],
            None if (c == '"' || c == '\'') && !before.is_alphanumeric() => quote = Some(c),
            Some(open) if open == c => quote = None,
            _ => {}
        }
        before = c;
    }
    line
}

/// Copies settings that have another name in a check of flip.
fn copy_settings(settings: &YaimSettings, names: &[(&str, &str)], check: &mut Value) {
    for (theirs, ours) in names {
        if let Some(value) = get(settings, &[theirs]) {
            check[*ours] = value.into();
        }
    }
}

fn convert_settings(
    settings: &YaimSettings,
    cluster: &mut ImportedCluster,
    system: &mut ImportedSystem,
    report: &mut ImportMessages,
) {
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
        Some(check)
    } else if get(settings, &["pgbouncer-address", "pgbouncer-port"]).is_some() {
        let mut check = json!({ "type": "pgbouncer" });
        let names =
            [("pgbouncer-address", "host"), ("pgbouncer-user", "user"), ("pgbouncer-database", "pool")];
        copy_settings(settings, &names, &mut check);
        if let Some(port) = number("pgbouncer-port") {
            check["port"] = port.into();
        }
        Some(check)
    } else {
        None
    };
    if let Some(check) = &mut check {
        check["interval"] = number("interval").unwrap_or(1000).clamp(50, 3_600_000).into();
        check["fall"] = number("retry-num").unwrap_or(3).clamp(1, 1000).into();
        system.settings.push(ConfigSetting::new("checks", Value::Array(vec![check.take()])));
    }
    add_etcd_pool(settings, system, report);
    let mut ignored = Vec::new();
    for (key, values) in settings {
        let reason = match key.as_str() {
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
            "label" => "labels are not supported; `ip -d address` shows flip's addresses with proto 0x66",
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
        // Passwords are not repeated.
        let shown = !key.contains("password") && !key.contains("token") && !key.contains("user");
        let value = if shown && values.len() == 1 { format!(" {}", values[0]) } else { String::new() };
        ignored.push((format!("{key}{value}"), reason));
    }
    comment_ignored_settings(&mut cluster.server_comments, &ignored);
}

/// Returns the members of etcd as the file names them: in a list, or with commas.
fn etcd_endpoints(settings: &YaimSettings) -> Vec<String> {
    let keys = ["dcs-endpoints", "endpoints", "etcd-endpoints"];
    let members = settings.iter().find(|(key, values)| keys.contains(&key.as_str()) && !values.is_empty());
    let each = |(_, values): &(_, Vec<String>)| {
        let members = values.iter().flat_map(|value| value.split(',')).map(str::trim);
        members.filter(|member| !member.is_empty()).map(str::to_owned).collect()
    };
    members.map_or_else(|| vec!["127.0.0.1:2379".to_owned()], each)
}

/// Makes the pool: yaim keeps its addresses in etcd, and flip reads them there.
fn add_etcd_pool(settings: &YaimSettings, system: &mut ImportedSystem, report: &mut ImportMessages) {
    let folder = match (get(settings, &["dcs-namespace"]), get(settings, &["service"])) {
        (None, Some(service)) => service.to_owned(),
        (space, _) => {
            let parts = [space.unwrap_or_default(), get(settings, &["dcs-clustername"]).unwrap_or_default()];
            let parts = parts.iter().map(|part| part.trim_matches('/')).filter(|part| !part.is_empty());
            parts.fold("/".to_owned(), |all, part| format!("{all}{part}/"))
        }
    };
    let members = etcd_endpoints(settings);
    let url = |member: String| if member.contains("://") { member } else { format!("http://{member}") };
    let members: Vec<_> = members.into_iter().map(url).collect();
    let urls = members.join(", ");
    report.note(format!("the addresses stay in etcd: flip reads the key prefix {folder}ips from {urls}"));
    let mut pool = json!({ "etcd": members, "service": folder });
    if let Some(prefix) = get(settings, &["netmask"]).and_then(|prefix| prefix.parse::<u8>().ok()) {
        pool["prefix"] = prefix.into();
    }
    let mut comments = Vec::new();
    let names = [("etcd-ca-file", "ca_file"), ("etcd-cert-file", "cert_file"), ("etcd-key-file", "key_file")];
    copy_settings(settings, &names, &mut pool);
    if let Some(user) = get(settings, &["etcd-user", "dcs-user"]) {
        pool["user"] = user.into();
        pool["password_file"] = "/etc/flip/etcd".into();
        comments.push("Store the etcd password in the file named by `password_file`.".to_owned());
    }
    system.settings.push(ConfigSetting { comments, key: "pool", value: pool });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_understood_is_refused_with_its_line() {
        let read = |text: &str| parse(&SourceFile { path: "a.yml".into(), text: text.into() });
        let settings =
            read("# a\na_b: 'x # y' # z\nl:\n  - 1\n- \"2\"\nm: [3, 4]\nu: http://h:1/#a\n").unwrap();
        let expected = [
            ("a-b", vec!["x # y"]),
            ("l", vec!["1", "2"]),
            ("m", vec!["3", "4"]),
            ("u", vec!["http://h:1/#a"]),
        ];
        let expected =
            expected.map(|(key, values)| (key.to_owned(), values.into_iter().map(str::to_owned).collect()));
        assert_eq!(settings, expected);
        for (text, error) in [
            ("a: 1\nb:\n  c: 2", "a.yml:3: found `c: 2`, expected `key: value` or `- value`"),
            ("a: |\n  x", "a.yml:1: found `|`, expected a plain string or a number"),
            ("a: 'x", "a.yml:1: found 'x, expected a closing quote"),
            ("- a", "a.yml:1: found a list, expected `key: value`"),
        ] {
            assert_eq!(read(text).unwrap_err().to_string(), error);
        }
    }
}
