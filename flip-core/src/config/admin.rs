//! The key `admin`: the TCP listener of the daemon's HTTP API, in addition to its Unix socket, with
//! its tokens and certificates. The key is local to each server and is not replicated.
//!
//! The loader (`parsed`) calls `read` with the value of that key. Each row of `settings!` declares
//! one key; `rows.rs` explains the syntax.

use std::net::SocketAddr;

use super::forms::{Custom, FILE_PATH, Optional};
use super::hosts::has_host_name_characters;
use super::problem::Problems;
use super::raw::JsonNode;
use super::rows::{Settings, settings};

/// Number of names under which clients may reach the API.
const MAX_HOST_NAMES: usize = 32;

settings! {
    /// The TCP listener of the API, and who may use it. Paths are relative to the config's folder.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AdminConfig {
        /// The address to listen on. If other hosts can reach it, `token_file` and `tls` are required.
        listen: SocketAddr = "listen", Custom("`\"IP:PORT\"`", read_listen), r#""127.0.0.1:7600""#,
            required "the address to listen on",
            help r#"for example: {"listen": "127.0.0.1:7600", "token_file": "token"}"#,
            default ([0; 4], 0).into();
        /// Read-write tokens, one per line, optionally after a name. Without this file, the TCP API is
        /// read-only. `flip keygen --out FILE` creates such a file.
        token_file: Option<String> = "token_file", Optional(FILE_PATH), r#""token""#;
        /// Read-only tokens. Without any token file, every local user may read.
        read_token_file: Option<String> = "read_token_file", Optional(FILE_PATH), r#""read-token""#;
        /// The certificate of this server, for HTTPS.
        tls: Option<AdminTls> = "tls", Optional(Custom("an object", read_tls)),
            r#"{"cert": "cert.pem", "key": "key.pem"}"#, default_text "none, plain HTTP";
        /// Host names that clients may use, besides IP addresses and `localhost`.
        hosts: Vec<String> = "hosts",
            Custom(format_args!("an array of up to {MAX_HOST_NAMES} host names"), read_hosts),
            r#"["flip.example.org"]"#, default_json [];
    }
}

settings! {
    /// The certificates of the API: files in PEM.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AdminTls {
        /// The certificate, followed by its intermediate certificates.
        cert: String = "cert", FILE_PATH, r#""cert.pem""#, required "the path of a PEM file",
            help "TLS needs a certificate (`cert`) and its private key (`key`)";
        /// The private key.
        key: String = "key", FILE_PATH, r#""key.pem""#, required "the path of a PEM file",
            help "TLS needs a certificate (`cert`) and its private key (`key`)";
        /// Requires a client certificate signed by this CA, in addition to the token.
        client_ca: Option<String> = "client_ca", Optional(FILE_PATH), r#""clients.pem""#;
    }
}

impl AdminConfig {
    /// Returns all files that the settings name.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        let tls = self.tls.iter().flat_map(|tls| [Some(&tls.cert), Some(&tls.key), tls.client_ca.as_ref()]);
        let tokens = [self.token_file.as_ref(), self.read_token_file.as_ref()];
        tls.chain(tokens).flatten().map(String::as_str)
    }
}

/// Reads the value of `admin`.
pub(super) fn read(node: &JsonNode, problems: &mut Problems) -> Option<AdminConfig> {
    let fields = node.fields("an object with the key `listen`", &["admin"], problems)?;
    let (admin, given) = AdminConfig::parse(&fields, problems);
    // A missing or invalid `listen` has been reported by its row.
    let listen_at = given.location_of("listen")?;
    // These flags test whether a key is written, not whether its value is valid. So an invalid
    // value is not reported a second time as missing.
    let has_token = fields.get("token_file").is_some();
    let has_read_token = fields.get("read_token_file").is_some();
    let has_tls = fields.get("tls").is_some();

    if admin.listen.ip().to_canonical().is_loopback() {
        if !has_token && !has_read_token {
            let message =
                "no token is configured: any local user can read the cluster state, and the API is read-only";
            let help = "set `token_file`; create the file with: flip keygen > token && chmod 600 token";
            problems.warning(&node.at, message, help);
        }
        return Some(admin);
    }

    // Without a token and TLS, other hosts could control the cluster.
    let (missing_keys, help) = match (has_token, has_tls) {
        (true, true) => return Some(admin),
        (false, false) => ("`token_file` and `tls` are", "add both keys"),
        (false, true) => ("`token_file` is", "create a token file with `flip keygen --out FILE`"),
        (true, false) => ("`tls` is", "set `tls` with `cert` and `key` to encrypt the token in transit"),
    };
    let message = format!("{} is reachable from other hosts, but {missing_keys} missing", admin.listen);
    problems.error(listen_at, message, format!("{help}, or listen on 127.0.0.1:{}", admin.listen.port()));
    Some(admin)
}

fn read_listen(node: &JsonNode, problems: &mut Problems) -> Option<SocketAddr> {
    const EXPECTED: &str = "an address with a port such as \"127.0.0.1:7600\" or \"[::1]:7600\"";
    match node.text(EXPECTED, problems)?.value.parse::<SocketAddr>() {
        Ok(address) if address.port() > 0 => Some(address),
        _ => node.invalid(EXPECTED, problems),
    }
}

fn read_tls(node: &JsonNode, problems: &mut Problems) -> Option<AdminTls> {
    let fields = node.fields("an object with the keys `cert` and `key`", &["admin.tls"], problems)?;
    AdminTls::parse_valid(&fields, problems)
}

fn read_hosts(node: &JsonNode, problems: &mut Problems) -> Option<Vec<String>> {
    let elements = node.elements("an array of host names", problems)?;
    node.require_at_most(elements.len(), MAX_HOST_NAMES, "names", problems)?;

    let mut hosts = Vec::new();
    for element in &elements {
        let Some(name) = element.text("the name of a host", problems) else { continue };
        if has_host_name_characters(&name.value) {
            hosts.push(name.value.to_ascii_lowercase());
        } else {
            let message = format!("found \"{name}\", expected a host name without a port");
            problems.error_without_help(&name.at, message);
        }
    }
    Some(hosts)
}
