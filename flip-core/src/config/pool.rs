//! The key `pool`: an `ip` system can take further floating IPs from a list in etcd, or from a
//! script. The addresses come and go with their entries in that list.
//!
//! This module only reads the settings: the etcd endpoints, the key prefix and the credentials, or
//! the name of the script. `rows.rs` explains the syntax of `settings!`.

use std::net::IpAddr;
use std::sync::Arc;

use super::checks::url;
use super::forms::{Confidential, Custom, FILE_PATH, Optional, Text, WholeNumber};
use super::hooks::SCRIPT_NAME;
use super::parsed::{ParsedConfig, ParsedSystem};
use super::problem::Problems;
use super::raw::JsonNode;
use super::rows::{Settings, settings};
use super::{Config, bounds, constraints, ip};
use crate::base::secret::Secret;

/// The default of `service`.
pub const DEFAULT_POOL_SERVICE: &str = "/yaim_service/";
/// The port of etcd, if a URL names none.
const DEFAULT_ETCD_PORT: u16 = 2379;

/// A folder of etcd that lists addresses of a system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdPool {
    /// Name of the system.
    pub system: String,
    /// The URLs of etcd's members, each with its port and without a path.
    pub etcd: Vec<String>,
    /// The folder, with a slash at both ends. The addresses are in its folder `ips`.
    pub service: String,
    /// The prefix that the addresses get; none for that of a single host.
    pub prefix: Option<u8>,
    /// The user's name and the file of the password.
    pub login: Option<[String; 2]>,
    /// A file of certificates to trust instead of the host's.
    pub ca_file: Option<String>,
    /// The files of this client's certificate and its key.
    pub identity: Option<[String; 2]>,
}

impl EtcdPool {
    /// Returns the prefix that one of its addresses gets.
    #[must_use]
    pub fn prefix_of(&self, address: IpAddr) -> u8 {
        let max_length = if address.is_ipv4() { 32 } else { 128 };
        self.prefix.unwrap_or(max_length).min(max_length)
    }

    /// Returns whether it reads a file.
    pub(super) const fn reads_file(&self) -> bool {
        self.login.is_some() || self.ca_file.is_some() || self.identity.is_some()
    }
}

impl Config {
    /// Returns the pools of the systems in which this server takes part.
    pub fn my_pools(&self) -> impl Iterator<Item = &Arc<EtcdPool>> {
        self.pools_of(self.me)
    }

    /// Returns the pools of the systems in which a server takes part.
    pub(super) fn pools_of(&self, server: usize) -> impl Iterator<Item = &Arc<EtcdPool>> {
        let systems = self.servers.get(server).map_or(&[][..], |server| &server.systems);
        self.pools.iter().filter(move |pool| {
            let mut own_systems = systems.iter().filter_map(|system| self.systems.get(*system));
            own_systems.any(|system| system.name == pool.system)
        })
    }
}

settings! {
    /// The value of `pool`.
    pub(super) struct PoolKeys {
        /// The etcd endpoints.
        etcd: Secret<Vec<String>> = "etcd",
            Confidential(Custom(format_args!("a URL, or an array of up to {} URLs", bounds::NAMES_PER_KEY),
                read_endpoints)),
            r#"["http://10.0.0.5:2379", "http://10.0.0.6:2379"]"#, required "the etcd endpoint URLs";
        /// The key prefix. Each address has an entry in `ips` below it.
        service: String = "service", Custom("a folder", read_service), r#""/service/shop/""#,
            default_json DEFAULT_POOL_SERVICE, default DEFAULT_POOL_SERVICE.into();
        /// The prefix that the addresses get on the interface.
        prefix: Option<u8> = "prefix", Optional(WholeNumber("a prefix", bounds::POOL_PREFIX)), "24",
            default_text "32, or 128 for IPv6";
        /// The etcd user.
        user: Option<String> = "user", Optional(Text("a string", "a name")),
            r#""flip", "password_file": "/etc/flip/etcd""#;
        /// The password of that user.
        password_file: Option<String> = "password_file", Optional(FILE_PATH),
            r#""/etc/flip/etcd", "user": "flip""#;
        /// The CA certificates to trust, with `https://`.
        ca_file: Option<String> = "ca_file", Optional(FILE_PATH), r#""/etc/flip/etcd-ca.pem""#,
            default_text "the system's CA certificates";
        /// The client certificate for etcd. If etcd has users, it must have no common name.
        cert_file: Option<String> = "cert_file", Optional(FILE_PATH),
            r#""/etc/flip/etcd.pem", "key_file": "/etc/flip/etcd.key""#;
        /// The key of that certificate.
        key_file: Option<String> = "key_file", Optional(FILE_PATH),
            r#""/etc/flip/etcd.key", "cert_file": "/etc/flip/etcd.pem""#;
    }
}

settings! {
    /// The value of `pool` with a script.
    pub(super) struct ScriptPoolKeys {
        /// The script whose function `items` returns the list.
        script: String = "script", SCRIPT_NAME, r#""kubernetes""#, required "the name of a script";
    }
}

/// The source of a system's further addresses.
pub(super) enum ParsedPool {
    /// Without the name of the system.
    Etcd(Box<EtcdPool>),
    Script(String),
}

impl ParsedSystem {
    pub(super) fn etcd_pool(&self) -> Option<EtcdPool> {
        let Some(ParsedPool::Etcd(pool)) = &self.pool else { return None };
        Some(EtcdPool { system: self.name.value.clone(), ..EtcdPool::clone(pool) })
    }

    pub(super) fn pool_script(&self) -> Option<&str> {
        if let Some(ParsedPool::Script(name)) = &self.pool { Some(name) } else { None }
    }

    /// Returns whether a script reads the settings of this system of addresses too.
    pub(super) fn has_address_script(&self) -> bool {
        self.hooks.via.is_some() || self.pool_script().is_some()
    }
}

/// Reads the `pool` of a system.
pub(super) fn read(node: &JsonNode, problems: &mut Problems) -> Option<ParsedPool> {
    if node.child("script").is_some() {
        let fields = node.fields("an object", &["pool.script"], problems)?;
        let (keys, _) = ScriptPoolKeys::parse(&fields, problems);
        return Some(ParsedPool::Script(keys.script));
    }

    let fields = node.fields("an object with the key `etcd`", &["pool"], problems)?;
    let (keys, _) = PoolKeys::parse(&fields, problems);
    fields.require_together("user", "password_file", problems);
    fields.require_together("cert_file", "key_file", problems);
    // A missing `etcd` has been reported by its row.
    fields.get("etcd")?;

    Some(ParsedPool::Etcd(Box::new(EtcdPool {
        // `ParsedSystem::etcd_pool` fills in the name.
        system: String::new(),
        etcd: keys.etcd.into_exposed(),
        service: keys.service,
        prefix: keys.prefix,
        login: keys.user.zip(keys.password_file).map(Into::into),
        ca_file: keys.ca_file,
        identity: keys.cert_file.zip(keys.key_file).map(Into::into),
    })))
}

fn read_endpoints(node: &JsonNode, problems: &mut Problems) -> Option<Vec<String>> {
    let urls = constraints::read_names(node, "an etcd endpoint URL", problems)?;
    if urls.is_empty() {
        node.reject("at least one etcd endpoint URL", problems);
    }

    let mut endpoints = Vec::with_capacity(urls.len());
    for text in &urls {
        match parse_etcd_url(&text.value) {
            Ok(url) => endpoints.push(url),
            Err(help) => {
                problems.error(&text.at, "invalid etcd endpoint URL", help);
            }
        }
    }
    Some(endpoints)
}

/// Returns the URL of an endpoint with its port, or the remedy.
fn parse_etcd_url(text: &str) -> Result<String, &'static str> {
    const EXAMPLE: &str = "for example: http://10.0.0.5:2379";
    if text.contains('@') {
        return Err("remove the login from the URL, and use `user` and `password_file`");
    }

    let mut url = url::parse(text).map_err(|_| EXAMPLE)?;
    if url.path != "/" {
        return Err("specify only the host and port; use `service` to set the key prefix");
    }

    // The URL parser fills in port 80 or 443 if the text has none, but the default here is the port
    // of etcd.
    let names_port = text.trim_end_matches('/').ends_with(&format!(":{}", url.endpoint.port));
    if !names_port {
        url.endpoint.port = DEFAULT_ETCD_PORT;
    }

    let scheme = if url.tls { "https" } else { "http" };
    Ok(format!("{scheme}://{}", url.endpoint))
}

fn read_service(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let text = node.text("an etcd key prefix", problems)?.value;
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
        return node.invalid_with_help("an etcd key prefix", "for example: \"/service/shop/\"", problems);
    }

    let name = text.trim_matches('/');
    Some(if name.is_empty() { "/".to_owned() } else { format!("/{name}/") })
}

/// Rejects `pool` and `via` in a system whose items are not addresses.
pub(super) fn reject_outside_ip_systems(parsed: &ParsedConfig, problems: &mut Problems) {
    for system in parsed.cluster.systems.iter().filter(|system| !ip::is_ip(system)) {
        for key in ["pool", "via"].into_iter().filter(|key| !(system.is_services && *key == "via")) {
            let Some(at) = system.given_keys.location_of(key) else { continue };
            let message = format!("`{key}` is supported only in ip systems, not in system `{}`", system.name);
            problems.error(at, message, format!("remove `{key}`, or set `alive` to \"ip_up\""));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_a_port_and_no_path() {
        for (text, url) in [
            ("http://10.0.0.5", Ok("http://10.0.0.5:2379")),
            ("http://10.0.0.5:80/", Ok("http://10.0.0.5:80")),
            ("https://[fd00::5]:2379", Ok("https://[fd00::5]:2379")),
            ("https://etcd1", Ok("https://etcd1:2379")),
            ("http://10.0.0.5:2379/v2", Err("specify only the host and port")),
            ("10.0.0.5:2379", Err("for example: http://10.0.0.5:2379")),
        ] {
            match (parse_etcd_url(text), url) {
                (Ok(found), Ok(url)) => assert_eq!(found, url),
                (Err(found), Err(why)) => assert!(found.starts_with(why), "{text}: {found}"),
                other => panic!("{text}: {other:?}"),
            }
        }
    }
}
