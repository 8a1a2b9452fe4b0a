//! The tokens and TLS certificates that protect the TCP listener. Their files are read at startup
//! and on `flip reload`.

use std::fmt;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::SystemTime;

use anyhow::{Context, bail};
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use flip_core::config::{AdminConfig, AdminTls};
use flip_core::hint::shell_path;
use flip_runtime::text_file::{self, MAX_SECRET_BYTES};
use flip_systems::internal::tls::read_private_key;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::sync::watch;
use zeroize::Zeroizing;

use super::readers::Redact;
use crate::shared::api::has_token;
use crate::shared::certificates::read_certificates;

/// The shortest token. A shorter one could be guessed.
const MIN_TOKEN_LEN: usize = 16;

/// A header that carries just the token. The web page uses it, so that `Authorization` stays free
/// for a proxy's password. It is empty if the page has no token.
pub const TOKEN_HEADER: &str = "flip-token";

/// The rights of a client. The guard adds them to the extensions of its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientRole {
    Read,
    Admin,
}

impl ClientRole {
    /// Redacts a response if this role may only read.
    pub fn redacted<T: Redact>(self, mut response: T) -> T {
        if self == Self::Read {
            response.redact();
        }
        response
    }
}

/// The result of authenticating a request. A valid token has a name and a role.
#[derive(Debug, PartialEq, Eq)]
pub enum AuthResult {
    Missing,
    Invalid,
    Valid(String, ClientRole),
}

/// The accepted tokens and the server's TLS settings.
pub struct AccessControl {
    pub admin: AdminConfig,
    /// The folder of the config. Paths are relative to it.
    dir: PathBuf,
    credentials: RwLock<ApiCredentials>,
    /// Signals each reload of the tokens.
    reloads: watch::Sender<()>,
}

struct ApiCredentials {
    tokens: Vec<ApiToken>,
    tls: Option<Arc<ServerConfig>>,
    /// The modification times of the files behind `tls`.
    tls_mtimes: Vec<Option<SystemTime>>,
}

/// A token. Its hash is compared, which takes constant time.
struct ApiToken {
    name: String,
    role: ClientRole,
    hash: blake3::Hash,
}

impl fmt::Debug for AccessControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessControl").field("admin", &self.admin).finish_non_exhaustive()
    }
}

impl AccessControl {
    /// Reads all files; paths are relative to `dir`.
    pub fn read(admin: &AdminConfig, dir: &Path) -> anyhow::Result<Self> {
        let credentials = ApiCredentials::read(admin, dir)?;
        Ok(Self {
            admin: admin.clone(),
            dir: dir.to_owned(),
            credentials: RwLock::new(credentials),
            reloads: watch::Sender::new(()),
        })
    }

    /// Reads all files again. If one cannot be used, nothing changes.
    pub fn reload(&self) -> anyhow::Result<()> {
        let credentials = ApiCredentials::read(&self.admin, &self.dir)?;
        *self.credentials.write().unwrap_or_else(PoisonError::into_inner) = credentials;
        self.reloads.send_replace(());
        Ok(())
    }

    /// Fails if [`Self::reload`] would.
    pub fn check(&self) -> anyhow::Result<()> {
        ApiCredentials::read(&self.admin, &self.dir).map(drop)
    }

    /// Waits until the token in these headers no longer has the rights of `role`.
    pub async fn wait_until_revoked(&self, headers: &HeaderMap, role: ClientRole) {
        // Subscribe before the first check, so that no reload is missed.
        let mut reloads = self.reloads.subscribe();
        loop {
            let has_rights = match self.authenticate(headers) {
                AuthResult::Valid(_, present) => present == role || present == ClientRole::Admin,
                AuthResult::Missing | AuthResult::Invalid => self.allows_anonymous_read(),
            };
            if !has_rights {
                return;
            }
            // Cannot fail: `self` has the sender.
            let _ = reloads.changed().await;
        }
    }

    /// Returns whether requests without a token may read. The config allows that only on a loopback
    /// address.
    pub fn allows_anonymous_read(&self) -> bool {
        self.admin.token_file.is_none() && self.admin.read_token_file.is_none()
    }

    /// Returns whether any token allows changes.
    pub fn has_admin_token(&self) -> bool {
        self.admin.token_file.is_some()
    }

    /// Returns the TLS settings; `None` for plain HTTP. Reloads the certificate if its files have
    /// changed.
    pub fn tls(&self) -> Option<Arc<ServerConfig>> {
        let files = self.admin.tls.as_ref()?;
        let mtimes = tls_file_mtimes(files, &self.dir);

        if self.credentials().tls_mtimes != mtimes {
            let tls = tls_server_config(files, &self.dir);
            let mut credentials = self.credentials.write().unwrap_or_else(PoisonError::into_inner);
            credentials.tls_mtimes = mtimes;
            match tls {
                Ok(tls) => credentials.tls = Some(Arc::new(tls)),
                // The key or the certificate may be written in a moment, which triggers another
                // reload.
                Err(error) => {
                    tracing::warn!("cannot load the renewed certificate, keeping the old one: {error:#}")
                }
            }
        }

        self.credentials().tls.clone()
    }

    /// Checks the token of a request: in [`TOKEN_HEADER`], as `Bearer TOKEN`, or as the `Basic`
    /// password of any user. If the first is present, `Authorization` is ignored: it is meant for a
    /// proxy.
    pub fn authenticate(&self, headers: &HeaderMap) -> AuthResult {
        if let Some(token) = headers.get(TOKEN_HEADER).filter(|token| !token.is_empty()) {
            return self.verify_token(token.as_bytes());
        }

        let Some(header) = headers.get(AUTHORIZATION) else { return AuthResult::Missing };
        parse_authorization(header).map_or(AuthResult::Invalid, |token| self.verify_token(token.as_bytes()))
    }

    fn verify_token(&self, token: &[u8]) -> AuthResult {
        let given = blake3::hash(token);

        // Compare with every token, so that the timing reveals nothing. Hashes compare in constant
        // time.
        let credentials = self.credentials();
        let mut found = None;
        for token in &credentials.tokens {
            if token.hash == given {
                found = Some(token);
            }
        }

        match found {
            Some(token) => AuthResult::Valid(token.name.clone(), token.role),
            None => AuthResult::Invalid,
        }
    }

    fn credentials(&self) -> std::sync::RwLockReadGuard<'_, ApiCredentials> {
        self.credentials.read().unwrap_or_else(PoisonError::into_inner)
    }
}

fn parse_authorization(header: &HeaderValue) -> Option<Zeroizing<String>> {
    let (scheme, given) = header.to_str().ok()?.split_once(' ')?;
    let given = given.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(Zeroizing::new(given.to_owned()));
    }

    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let pair = Zeroizing::new(String::from_utf8(BASE64.decode(given).ok()?).ok()?);
    let (_, password) = pair.split_once(':')?;
    Some(Zeroizing::new(password.to_owned()))
}

impl ApiCredentials {
    fn read(admin: &AdminConfig, dir: &Path) -> anyhow::Result<Self> {
        let mut tokens = Vec::new();
        if let Some(file) = &admin.token_file {
            tokens.extend(read_tokens(&dir.join(file), ClientRole::Admin)?);
        }
        if let Some(file) = &admin.read_token_file {
            tokens.extend(read_tokens(&dir.join(file), ClientRole::Read)?);
        }

        let mtimes = admin.tls.as_ref().map_or_else(Vec::new, |tls| tls_file_mtimes(tls, dir));
        let tls = admin.tls.as_ref().map(|tls| tls_server_config(tls, dir)).transpose()?;
        Ok(Self { tokens, tls: tls.map(Arc::new), tls_mtimes: mtimes })
    }
}

/// Returns the modification time of each file; `None` if it cannot be read.
fn tls_file_mtimes(tls: &AdminTls, dir: &Path) -> Vec<Option<SystemTime>> {
    let files = [Some(&tls.cert), Some(&tls.key), tls.client_ca.as_ref()].into_iter().flatten();
    files.map(|file| std::fs::metadata(dir.join(file)).ok()?.modified().ok()).collect()
}

/// Reads a token file. Each line is `TOKEN` or `NAME TOKEN`.
fn read_tokens(path: &Path, role: ClientRole) -> anyhow::Result<Vec<ApiToken>> {
    let shown = path.display();
    let quoted = shell_path(path);

    let file = std::fs::File::open(path).with_context(|| {
        format!("cannot read the tokens in {shown}; create a token with: flip keygen --out {quoted}")
    })?;
    let mode = file.metadata().with_context(|| format!("cannot stat {shown}"))?.permissions().mode() & 0o777;
    if mode & 0o007 != 0 {
        bail!("token file {shown} is world-accessible (mode {mode:03o}); run: chmod 600 {quoted}");
    }

    let text = text_file::read(file, MAX_SECRET_BYTES)
        .map(Zeroizing::new)
        .with_context(|| format!("cannot read the tokens in {shown}"))?;

    let default_name = if role == ClientRole::Admin { "admin" } else { "read" };
    let mut tokens = Vec::new();
    for (line, number) in text.lines().zip(1_usize..) {
        if !has_token(line) {
            continue;
        }

        let words: Vec<_> = line.split_whitespace().collect();
        let (name, token) = match words.as_slice() {
            [token] => (default_name, *token),
            [name, token] => (*name, *token),
            _ => bail!("{shown}:{number}: expected TOKEN or NAME TOKEN"),
        };

        if token.len() < MIN_TOKEN_LEN {
            bail!("{shown}:{number}: a token must have at least {MIN_TOKEN_LEN} characters; use flip keygen");
        }

        tokens.push(ApiToken { name: name.to_owned(), role, hash: blake3::hash(token.as_bytes()) });
    }

    if tokens.is_empty() {
        bail!("no token found in {shown}; create a token with: flip keygen --out {quoted}");
    }
    Ok(tokens)
}

/// Returns the TLS settings of the server: version 1.3 only.
fn tls_server_config(tls: &AdminTls, dir: &Path) -> anyhow::Result<ServerConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let cert = dir.join(&tls.cert);
    let chain = read_certificates(&cert)?;
    let key = dir.join(&tls.key);
    let private = read_private_key(&key)
        .map_err(|error| anyhow::anyhow!("cannot use the private key in {}: {error}", key.display()))?;

    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?;
    let builder = match &tls.client_ca {
        None => builder.with_no_client_auth(),
        Some(file) => {
            let file = dir.join(file);
            let unusable = || format!("cannot use the certificates in {}", file.display());
            let mut roots = RootCertStore::empty();
            for certificate in read_certificates(&file)? {
                roots.add(certificate).with_context(unusable)?;
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
            builder.with_client_cert_verifier(verifier.with_context(unusable)?)
        }
    };

    let mut server = builder
        .with_single_cert(chain, private)
        .with_context(|| format!("{} and {} do not match", cert.display(), key.display()))?;
    server.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(server)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    fn access(token: &str, read: &str) -> anyhow::Result<(AccessControl, tempfile::TempDir)> {
        let dir = tempfile::tempdir()?;
        for (name, text) in [("token", token), ("read", read)] {
            std::fs::write(dir.path().join(name), text)?;
            std::fs::set_permissions(dir.path().join(name), std::fs::Permissions::from_mode(0o600))?;
        }
        let admin = AdminConfig {
            listen: "127.0.0.1:1".parse()?,
            token_file: Some("token".to_owned()),
            read_token_file: Some("read".to_owned()),
            tls: None,
            hosts: Vec::new(),
        };
        Ok((AccessControl::read(&admin, dir.path())?, dir))
    }

    #[test]
    fn tokens_are_found_whole_and_by_name() {
        let text = "# of people\nann 0123456789abcdef\n\n  bob   fedcba9876543210  \n";
        let (access, dir) = access(text, "look-look-look-look\n").unwrap();
        let table = [
            ("Bearer 0123456789abcdef", AuthResult::Valid("ann".into(), ClientRole::Admin)),
            ("bearer  fedcba9876543210", AuthResult::Valid("bob".into(), ClientRole::Admin)),
            ("Bearer look-look-look-look", AuthResult::Valid("read".into(), ClientRole::Read)),
            // anybody:0123456789abcdef
            ("Basic YW55Ym9keTowMTIzNDU2Nzg5YWJjZGVm", AuthResult::Valid("ann".into(), ClientRole::Admin)),
            ("Bearer 0123456789abcde", AuthResult::Invalid),
            ("Bearer 0123456789abcdef0", AuthResult::Invalid),
            ("Bearer ann", AuthResult::Invalid),
            ("Bearer ", AuthResult::Invalid),
            ("Bearer", AuthResult::Invalid),
            ("0123456789abcdef", AuthResult::Invalid),
            ("Digest 0123456789abcdef", AuthResult::Invalid),
            ("Basic !!!!", AuthResult::Invalid),
            ("Basic YWJj", AuthResult::Invalid),
        ];
        let headers = |name: &'static str, value: &str| {
            HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap())])
        };
        for (header, given) in table {
            assert_eq!(access.authenticate(&headers("authorization", header)), given, "{header}");
        }
        assert_eq!(access.authenticate(&HeaderMap::new()), AuthResult::Missing);

        // A token in its own header, beside the password of a proxy.
        let mut both = headers("authorization", "Basic YWRtaW46Z2VoZWlt");
        both.insert(TOKEN_HEADER, HeaderValue::from_static("look-look-look-look"));
        assert_eq!(access.authenticate(&both), AuthResult::Valid("read".into(), ClientRole::Read));
        both.insert(TOKEN_HEADER, HeaderValue::from_static("wrong-wrong-wrong-wrong"));
        both.insert(AUTHORIZATION, HeaderValue::from_static("Bearer 0123456789abcdef"));
        assert_eq!(access.authenticate(&both), AuthResult::Invalid);
        // A proxy may add the token.
        both.insert(TOKEN_HEADER, HeaderValue::from_static(""));
        assert_eq!(access.authenticate(&both), AuthResult::Valid("ann".into(), ClientRole::Admin));

        let value = headers("authorization", "Bearer new-new-new-new-new");
        std::fs::write(dir.path().join("token"), "new-new-new-new-new").unwrap();
        assert_eq!(access.authenticate(&value), AuthResult::Invalid, "not read before it is told to");
        access.reload().unwrap();
        assert_eq!(access.authenticate(&value), AuthResult::Valid("admin".into(), ClientRole::Admin));
        std::fs::write(dir.path().join("token"), "short").unwrap();
        assert!(access.reload().unwrap_err().to_string().contains("at least 16 characters"));
        assert_eq!(
            access.authenticate(&value),
            AuthResult::Valid("admin".into(), ClientRole::Admin),
            "as it was"
        );
    }

    #[test]
    fn files_of_tokens_that_protect_nothing_are_refused() {
        for (text, why) in [
            ("", "no token found"),
            ("# nothing\n", "no token found"),
            ("short\n", ":1: a token must have at least 16"),
            ("a b 0123456789abcdef", ":1: expected TOKEN or NAME TOKEN"),
        ] {
            let error = access(text, "look-look-look-look").unwrap_err().to_string();
            assert!(error.contains(why), "{text:?}: {error}");
        }
        let (access, dir) = access("0123456789abcdef", "0123456789abcdef").unwrap();
        let file = dir.path().join("token");
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o604)).unwrap();
        let error = access.reload().unwrap_err().to_string();
        assert!(error.contains("is world-accessible") && error.contains("mode 604"), "{error}");
        std::fs::remove_file(&file).unwrap();
        assert!(access.reload().unwrap_err().to_string().contains("flip keygen --out"));
    }
}
