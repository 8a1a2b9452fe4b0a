//! Connects the command line's client to a daemon over TCP (`--api URL`), with a token and TLS.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use flip_runtime::text_file::{self, MAX_SECRET_BYTES};
use flip_systems::internal::{tcp, tls};
use hyper::Uri;
use hyper::header::HeaderValue;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use super::{Connection, with_timeout};
use crate::cli::ClientArgs;
use crate::shared::api::has_token;
use crate::shared::certificates::read_certificates;

/// The time limit for the TCP handshake, and again for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct TcpTarget {
    host: String,
    port: u16,
    /// The value of the `Host` header.
    pub(super) authority: HeaderValue,
    tls: Option<Arc<ClientConfig>>,
    /// The value of the `Authorization` header.
    pub(super) token: Option<HeaderValue>,
}

impl fmt::Display for TcpTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.authority.to_str().unwrap_or_default())
    }
}

impl TcpTarget {
    /// Parses the URL of `--api`, and reads the files that the other options name.
    pub(super) fn new(text: &str, args: &ClientArgs) -> Result<Self> {
        const EXPECTED: &str = "expected an address such as https://flip.example.org:7600";
        let uri: Uri = text.parse().with_context(|| format!("--api {text}: {EXPECTED}"))?;
        let (Some(scheme @ ("http" | "https")), Some(authority), "" | "/") =
            (uri.scheme_str(), uri.authority(), uri.path())
        else {
            bail!("--api {text}: {EXPECTED}");
        };

        let is_https = scheme == "https";
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        let port = authority.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let token = args.token_file.as_deref().map(read_token).transpose()?;

        let tls = if is_https {
            Some(Arc::new(tls_client_config(args.ca.as_deref(), args.client_cert.as_deref())?))
        } else if let Some(file) = args.ca.as_ref().or(args.client_cert.as_ref()) {
            bail!("{} requires TLS, but --api {text} is plain HTTP", file.display());
        } else {
            None
        };
        Ok(Self { host, port, authority: HeaderValue::from_str(authority.as_str())?, tls, token })
    }

    /// Opens a connection, with a TLS handshake for `https`.
    pub(super) async fn connect(&self) -> Result<Box<dyn Connection>> {
        let connect = tcp::connect(&self.host, self.port);
        let stream = with_timeout(CONNECT_TIMEOUT, async { Ok(connect.await?) }).await;
        let stream = stream.with_context(|| format!("no daemon at {self}"))?;
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };

        let name = ServerName::try_from(self.host.clone())
            .with_context(|| format!("{} is not a valid TLS server name", self.host))?;
        let handshake = TlsConnector::from(Arc::clone(tls)).connect(name, stream);
        let handshake = async { handshake.await.map_err(|error| anyhow!(tls::explain(&error))) };
        let stream = with_timeout(CONNECT_TIMEOUT, handshake).await;
        Ok(Box::new(stream.with_context(|| format!("TLS handshake with {self} failed"))?))
    }
}

/// Reads the first token of a file, as a header.
fn read_token(file: &Path) -> Result<HeaderValue> {
    let shown = file.display();
    let text = text_file::open(file, MAX_SECRET_BYTES)
        .map(Zeroizing::new)
        .with_context(|| format!("cannot read the token in {shown}"))?;
    let line = text.lines().find(|line| has_token(line));
    // As in the daemon's own file, a name may come before the token.
    let token = line.and_then(|line| line.split_whitespace().last());
    let token = token.with_context(|| format!("no token found in {shown}"))?;

    let mut header = HeaderValue::from_str(&format!("Bearer {token}"))
        .with_context(|| format!("the token in {shown} contains invalid characters"))?;
    header.set_sensitive(true);
    Ok(header)
}

fn tls_client_config(ca: Option<&Path>, client_cert: Option<&Path>) -> Result<ClientConfig> {
    let verifier = match ca {
        Some(file) => tls::verifier(read_certificates(file)?)
            .map_err(|error| anyhow!("cannot use the certificates in {}: {error}", file.display()))?,
        None => tls::host_verifier().map_err(|_| {
            anyhow!("no trusted CA certificates found: install ca-certificates, or specify a file with --ca")
        })?,
    };

    let provider = Arc::new(rustls::crypto::ring::default_provider());
    // rustls requires `dangerous()` for any custom verifier. This one does verify the server; with
    // `--ca`, it accepts the server's own certificate as well as that of an authority.
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some(client_cert) = client_cert else { return Ok(builder.with_no_client_auth()) };

    let key = tls::read_private_key(client_cert)
        .map_err(|error| anyhow!("cannot use the private key in {}: {error}", client_cert.display()))?;
    builder
        .with_client_auth_cert(read_certificates(client_cert)?, key)
        .with_context(|| format!("cannot use the certificate in {}", client_cert.display()))
}
