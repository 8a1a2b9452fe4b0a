//! The address of the daemon's HTTP API beside its Unix socket: the key `admin`. It concerns one
//! server alone.

use std::net::SocketAddr;

use super::forms::{Custom, FILE_PATH, Optional};
use super::problem::Problems;
use super::raw::{JsonNode, abbreviate};
use super::rows::{Settings, settings};
use super::source::LocatedValue;

/// Number of names under which clients may reach the API.
const MAX_HOST_NAMES: usize = 32;
/// Bytes of a DNS name.
const MAX_HOST_NAME_BYTES: usize = 253;

settings! {
    /// The TCP listener of the API, and who may use it. Paths are relative to the config's folder.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AdminConfig {
        /// The address to listen at. If other hosts can reach it, `token_file` and `tls` are
        /// required.
        listen: SocketAddr = "listen", Custom("`\"IP:PORT\"`", read_listen), r#""127.0.0.1:7600""#,
            required "the address to listen at",
            help r#"write for instance {"listen": "127.0.0.1:7600", "token_file": "token"}"#,
            default ([0; 4], 0).into();
        /// Tokens with which clients may read and change things: one per line, optionally after a
        /// name. Without them, nobody can change anything by TCP. `flip keygen --out FILE` makes a
        /// file with one.
        token_file: Option<String> = "token_file", Optional(FILE_PATH), r#""token""#;
        /// Tokens with which clients may only read. Without any token file, everybody on this host
        /// may read.
        read_token_file: Option<String> = "read_token_file", Optional(FILE_PATH), r#""read-token""#;
        /// The certificate of this server, for HTTPS.
        tls: Option<AdminTls> = "tls", Optional(Custom("an object", read_tls)),
            r#"{"cert": "cert.pem", "key": "key.pem"}"#, default_text "none, plain HTTP";
        /// Host names that clients may use for it, besides IP addresses and `localhost`.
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
        cert: String = "cert", FILE_PATH, r#""cert.pem""#, required "the path of a file in PEM",
            help "TLS needs a certificate (`cert`) and its private key (`key`)";
        /// Its private key.
        key: String = "key", FILE_PATH, r#""key.pem""#, required "the path of a file in PEM",
            help "TLS needs a certificate (`cert`) and its private key (`key`)";
        /// Clients then need a certificate that this authority signed, beside their token.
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
    let listen = LocatedValue { value: admin.listen, at: given.at("listen")?.clone() };
    check_remote_access(&listen, fields.get("token_file").is_some(), fields.get("tls").is_some(), problems);
    let local = listen.value.ip().to_canonical().is_loopback();
    if local && fields.get("token_file").is_none() && fields.get("read_token_file").is_none() {
        let message = "without a token, every user of this host can read the cluster's state here, and \
                       nobody can change it";
        let help = "name a `token_file`; make one with: flip keygen > token && chmod 600 token";
        problems.warning(&node.at, message, help);
    }
    Some(admin)
}

fn read_listen(node: &JsonNode, problems: &mut Problems) -> Option<SocketAddr> {
    const EXPECTED: &str = "an address with a port such as \"127.0.0.1:7600\" or \"[::1]:7600\"";
    let text = node.text(EXPECTED, problems)?;
    match text.value.parse::<SocketAddr>() {
        Ok(address) if address.port() > 0 => Some(address),
        _ => {
            node.reject(EXPECTED, problems);
            None
        }
    }
}

/// Reports an address that others can reach without a token and TLS, because they could control the
/// cluster.
fn check_remote_access(listen: &LocatedValue<SocketAddr>, token: bool, tls: bool, problems: &mut Problems) {
    if listen.value.ip().to_canonical().is_loopback() || (token && tls) {
        return;
    }
    let (lacks, help) = match (token, tls) {
        (false, false) => ("`token_file` and `tls` are missing", "add both"),
        (false, true) => {
            ("`token_file` is missing", "add it; make one with: flip keygen > token && chmod 600 token")
        }
        _ => (
            "`tls` is missing",
            "add it with `cert` and `key`: without it, others on the network can read the token",
        ),
    };
    let message = format!("{} can be reached from other hosts, and {lacks}", listen.value);
    problems.error(&listen.at, message, format!("{help}, or listen at 127.0.0.1:{}", listen.value.port()));
}

fn read_tls(node: &JsonNode, problems: &mut Problems) -> Option<AdminTls> {
    let fields = node.fields("an object with the keys `cert` and `key`", &["admin.tls"], problems)?;
    AdminTls::parse_valid(&fields, problems)
}

fn read_hosts(node: &JsonNode, problems: &mut Problems) -> Option<Vec<String>> {
    let elements = node.elements("an array of host names", problems)?;
    node.at_most(elements.len(), MAX_HOST_NAMES, "names", problems)?;
    let mut hosts = Vec::new();
    for element in &elements {
        let Some(name) = element.text("the name of a host", problems) else { continue };
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if (1..=MAX_HOST_NAME_BYTES).contains(&name.value.len()) && name.value.chars().all(allowed) {
            hosts.push(name.value.to_ascii_lowercase());
        } else {
            let message =
                format!("found \"{}\", expected the name of a host without a port", abbreviate(&name.value));
            problems.plain_error(&name.at, message);
        }
    }
    Some(hosts)
}
