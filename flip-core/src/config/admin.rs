//! The address of the daemon's HTTP API beside its Unix socket: the key `admin`. It concerns one
//! server alone.

use std::net::SocketAddr;

use super::problem::Problems;
use super::raw::{Fields, JsonNode, abbreviate};
use super::source::LocatedValue;

/// Number of names under which clients may reach the API.
pub(super) const MAX_HOST_NAMES: usize = 32;
/// Bytes of a DNS name.
const MAX_HOST_NAME_BYTES: usize = 253;

/// The address of the API, and its clients. Paths are relative to the config's folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminConfig {
    /// The address.
    pub listen: SocketAddr,
    /// The file with the tokens that allow changes. Without it, this address allows none.
    pub token_file: Option<String>,
    /// The file with the tokens that only allow reading.
    pub read_token_file: Option<String>,
    /// The certificates; none for plain HTTP, which is allowed on the loopback interface only.
    pub tls: Option<AdminTls>,
    /// Names that a request may have as its `Host`, beside addresses and `localhost`.
    pub hosts: Vec<String>,
}

/// The certificates of the API: files in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminTls {
    /// The certificate and its intermediate certificates.
    pub cert: String,
    /// Its private key.
    pub key: String,
    /// The authority that signs the certificates of clients; none if clients need no certificate.
    pub client_ca: Option<String>,
}

impl AdminConfig {
    /// Returns all files that the settings name.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        let tls = self.tls.iter().flat_map(|tls| [Some(&tls.cert), Some(&tls.key), tls.client_ca.as_ref()]);
        let tokens = [self.token_file.as_ref(), self.read_token_file.as_ref()];
        tls.chain(tokens).flatten().map(String::as_str)
    }
}

/// Reads the key. If a part is refused, that is reported and the result is none.
pub(super) fn read(fields: &Fields, problems: &mut Problems) -> Option<AdminConfig> {
    const EXPECTED: &str = "an object with the key `listen`";
    let node = fields.get("admin")?;
    let fields = node.fields(EXPECTED, &["admin"], problems)?;
    let file = |key, problems: &mut Problems| {
        fields
            .get(key)
            .and_then(|node: &JsonNode| node.text("the path of a file", problems))
            .map(|text| text.value)
    };
    let token_file = file("token_file", problems);
    let read_token_file = file("read_token_file", problems);
    let tls = fields.get("tls").map(|node| read_tls(node, problems));
    let hosts = fields.get("hosts").map(|node| read_hosts(node, problems)).unwrap_or_default();
    let Some(listen) = fields.get("listen") else {
        let help = "write for instance {\"listen\": \"127.0.0.1:7600\", \"token_file\": \"token\"}";
        problems.error_with_help(&node.at, "found no `listen`, expected the address to listen at", help);
        return None;
    };
    let listen = read_listen(listen, problems)?;
    check_remote_access(&listen, fields.get("token_file").is_some(), tls.is_some(), problems);
    let local = listen.value.ip().to_canonical().is_loopback();
    if local && fields.get("token_file").is_none() && fields.get("read_token_file").is_none() {
        let message = "without a token, every user of this host can read the cluster's state here, and \
                       nobody can change it";
        let help = "name a `token_file`; make one with: flip keygen > token && chmod 600 token";
        problems.warning(&node.at, message, help);
    }
    // A refused part has been reported already.
    let tls = match tls {
        Some(tls) => Some(tls?),
        None => None,
    };
    Some(AdminConfig { listen: listen.value, token_file, read_token_file, tls, hosts })
}

fn read_listen(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<SocketAddr>> {
    const EXPECTED: &str = "an address with a port such as \"127.0.0.1:7600\" or \"[::1]:7600\"";
    let text = node.text(EXPECTED, problems)?;
    match text.value.parse::<SocketAddr>() {
        Ok(address) if address.port() > 0 => Some(node.spanned(address)),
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
    problems.error_with_help(
        &listen.at,
        message,
        format!("{help}, or listen at 127.0.0.1:{}", listen.value.port()),
    );
}

fn read_tls(node: &JsonNode, problems: &mut Problems) -> Option<AdminTls> {
    const EXPECTED: &str = "an object with the keys `cert` and `key`";
    let fields = node.fields(EXPECTED, &["admin.tls"], problems)?;
    let file = |key, problems: &mut Problems| {
        fields
            .get(key)
            .and_then(|node: &JsonNode| node.text("the path of a file", problems))
            .map(|text| text.value)
    };
    let (cert, key, client_ca) = (file("cert", problems), file("key", problems), file("client_ca", problems));
    for missing in ["cert", "key"].into_iter().filter(|key| fields.get(key).is_none()) {
        let message = format!("found no `{missing}`, expected the path of a file in PEM");
        problems.error_with_help(
            &node.at,
            message,
            "TLS needs a certificate (`cert`) and its private key (`key`)",
        );
    }
    Some(AdminTls { cert: cert?, key: key?, client_ca })
}

fn read_hosts(node: &JsonNode, problems: &mut Problems) -> Vec<String> {
    let Some(elements) = node.elements("an array of host names", problems) else { return Vec::new() };
    if elements.len() > MAX_HOST_NAMES {
        let message = format!("found {} names, expected at most {MAX_HOST_NAMES}", elements.len());
        problems.error(&node.at, message);
        return Vec::new();
    }
    let mut hosts = Vec::new();
    for element in &elements {
        let Some(name) = element.text("the name of a host", problems) else { continue };
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if (1..=MAX_HOST_NAME_BYTES).contains(&name.value.len()) && name.value.chars().all(allowed) {
            hosts.push(name.value.to_ascii_lowercase());
        } else {
            let message =
                format!("found \"{}\", expected the name of a host without a port", abbreviate(&name.value));
            problems.error(&name.at, message);
        }
    }
    hosts
}
