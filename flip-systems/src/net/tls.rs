//! The client side of TLS, for checks, scripts and the command line: rustls with ring. Certificates
//! are verified unless the caller asks for no verification.

mod certificate;
mod verifiers;

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use flip_runtime::text_file;
use rustls::CertificateError::NotValidForNameContext;
use rustls::Error::InvalidCertificate;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, CertificateError, ClientConfig, OtherError, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use self::verifiers::{AcceptAnyVerifier, CertificateRejection, TrustStoreVerifier};
use crate::linux::privileges::why_unreadable;

/// The limit for a PEM file. A bundle of all public authorities has 200 KiB.
const MAX_PEM_BYTES: usize = 16 << 20;

/// The certificates to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrustAnchors<'a> {
    /// Those that this host trusts.
    Host,
    /// Those of a PEM file, which is read each time, so that it may be replaced.
    File(&'a str),
    /// Any certificate.
    AcceptAny,
}

/// Builds the client's TLS settings. This reads files, so do not call it on the thread of a loop.
pub(crate) fn client_config(trust: TrustAnchors<'_>) -> Result<ClientConfig, String> {
    let verifier: Arc<dyn ServerCertVerifier> = match trust {
        TrustAnchors::AcceptAny => Arc::new(AcceptAnyVerifier),
        TrustAnchors::File(file) => {
            file_verifier(file).map_err(|error| format!("cannot use the certificates in {file}: {error}"))?
        }
        TrustAnchors::Host => cached_host_verifier().ok_or(
            "no trusted CA certificates found on this host: install ca-certificates, or set `ca_file`",
        )?,
    };

    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    // rustls calls every custom verifier "dangerous". Only `AcceptAny` skips verification.
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Adds a client certificate and its key, from PEM files. They are read each time, so that they may
/// be replaced.
pub(crate) fn with_identity(
    mut client: ClientConfig,
    identity: Option<&[String; 2]>,
) -> Result<ClientConfig, String> {
    let Some([certificate, key]) = identity else { return Ok(client) };

    let chain = read_certificates(certificate)
        .map_err(|error| format!("cannot use the certificate {certificate}: {error}"))?;
    let private_key = read_private_key(key).map_err(|error| format!("cannot use the key {key}: {error}"))?;
    let certified_key = CertifiedKey::from_der(chain, private_key, &provider())
        .map_err(|error| format!("cannot use the key {key}: {error}"))?;

    client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified_key));
    Ok(client)
}

fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(rustls::crypto::ring::default_provider())))
}

/// Converts a name to the form that rustls uses.
pub(crate) fn server_name(name: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(name.to_owned()).map_err(|_| format!("\"{name}\" is not a valid TLS server name"))
}

/// Runs TLS over a connection to a server of this name.
pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    name: &str,
    client: Arc<ClientConfig>,
) -> Result<TlsStream<S>, String> {
    let server = server_name(name)?;
    let connected = TlsConnector::from(client).connect(server, stream).await;
    connected.map_err(|error| describe_failed_handshake(name, &error))
}

pub(crate) fn describe_failed_handshake(name: &str, error: &io::Error) -> String {
    format!("TLS handshake with {name} failed: {}", explain(error))
}

/// The end of hints that say where to put a trusted certificate.
const CA_FILE_HINT: &str = "into `ca_file` (or --ca)";
/// The remedy for a certificate without a subjectAltName; [`CA_FILE_HINT`] follows.
const REISSUE_HINT: &str = "reissue the certificate with a subjectAltName, or put the server certificate";

/// Explains why a TLS handshake failed, and how to fix it.
#[must_use]
pub fn explain(error: &io::Error) -> String {
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) else {
        return error.to_string();
    };

    let remedy = match cause {
        rustls::Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            return format!(
                "{cause}: the server offers no protocol or cipher that flip supports; flip requires TLS 1.2 \
                 or later and an RSA, P-256, P-384 or Ed25519 key (other key types require TLS 1.3 with verification disabled)"
            );
        }
        InvalidCertificate(CertificateError::UnknownIssuer) => format!(
            "signed by an unknown authority; put the CA certificate or the server certificate \
                 {CA_FILE_HINT}"
        ),
        InvalidCertificate(NotValidForNameContext { expected, presented }) => match presented.as_slice() {
            [] => format!("the certificate has no subjectAltName; {REISSUE_HINT} {CA_FILE_HINT}"),
            names => describe_wrong_name(names.iter().map(|name| bare_name(name)), expected),
        },
        InvalidCertificate(CertificateError::Other(OtherError(other))) => {
            match other.downcast_ref::<CertificateRejection>() {
                Some(CertificateRejection(remedy)) => remedy.clone(),
                None => return cause.to_string(),
            }
        }
        _ => return cause.to_string(),
    };
    format!("invalid peer certificate: {remedy}")
}

/// Extracts the name from the notation of rustls: `DnsName("db.test")`, `IpAddress(10.0.0.1)`.
fn bare_name(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inner.unwrap_or(name).trim_matches('"')
}

fn describe_wrong_name<'a>(names: impl Iterator<Item = &'a str>, expected: &ServerName<'_>) -> String {
    let names = names.take(3).collect::<Vec<_>>().join(", ");
    let expected = expected.to_str();
    format!(
        "the certificate is valid for {names}, not for {expected}; connect using one of its names (in a \
         script or a check, set `tls_name`)"
    )
}

/// Returns a verifier with the certificates that this host trusts, which are read once; `None` if
/// there are none.
fn cached_host_verifier() -> Option<Arc<dyn ServerCertVerifier>> {
    static HOST: OnceLock<Arc<dyn ServerCertVerifier>> = OnceLock::new();
    if let Some(verifier) = HOST.get() {
        return Some(Arc::clone(verifier));
    }

    // Failures are not cached: certificates may be installed later.
    let verifier = host_verifier().ok()?;
    Some(Arc::clone(HOST.get_or_init(|| verifier)))
}

fn file_verifier(file: &str) -> Result<Arc<dyn ServerCertVerifier>, String> {
    verifier(read_certificates(file)?)
}

/// Returns all certificates of a PEM file.
///
/// # Errors
/// Why the file cannot be used.
#[doc(hidden)]
pub fn read_certificates(file: impl AsRef<Path>) -> Result<Vec<CertificateDer<'static>>, String> {
    read_pem(file.as_ref(), |text| CertificateDer::pem_slice_iter(text).collect())
}

/// Returns the first private key of a PEM file.
///
/// # Errors
/// Why the file cannot be used.
#[doc(hidden)]
pub fn read_private_key(file: impl AsRef<Path>) -> Result<PrivateKeyDer<'static>, String> {
    read_pem(file.as_ref(), PrivateKeyDer::from_pem_slice)
}

fn read_pem<T>(file: &Path, parse: impl Fn(&[u8]) -> Result<T, pem::Error>) -> Result<T, String> {
    let text = text_file::open(file, MAX_PEM_BYTES).map_err(pem::Error::Io);
    text.and_then(|text| parse(text.as_bytes())).map_err(|error| describe_pem_error(&error))
}

/// Describes why a PEM file cannot be used. The parser's own messages quote the file, which may
/// have a private key.
#[doc(hidden)]
#[must_use]
fn describe_pem_error(error: &pem::Error) -> String {
    match error {
        pem::Error::Io(error) => why_unreadable(error),
        pem::Error::NoItemsFound => "no items found".to_owned(),
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } => {
            "invalid PEM: `-----BEGIN …-----` and `-----END …-----` must each be on a line of their own"
                .to_owned()
        }
        _ => "invalid PEM: the text between BEGIN and END cannot be decoded".to_owned(),
    }
}

/// Returns a verifier that accepts servers by the certificates that this host trusts.
///
/// # Errors
/// When the host trusts none.
pub fn host_verifier() -> Result<Arc<dyn ServerCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    let certificates = rustls_native_certs::load_native_certs().certs;
    roots.add_parsable_certificates(certificates.iter().cloned());
    Ok(Arc::new(TrustStoreVerifier::new(roots, certificates)?))
}

/// Returns a verifier that accepts servers by these certificates; each may be an authority's or a
/// server's own.
///
/// # Errors
/// When one is unusable, or the list is empty.
pub fn verifier(trusted: Vec<CertificateDer<'static>>) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in &trusted {
        roots.add(certificate.clone()).map_err(|error| error.to_string())?;
    }
    Ok(Arc::new(TrustStoreVerifier::new(roots, trusted)?))
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;

    use super::*;

    #[test]
    fn a_trusted_certificate_is_taken_in_its_time_and_for_its_names() {
        let make = |alt_names: &[&str]| {
            let names: Vec<_> = alt_names.iter().map(|&name| name.to_owned()).collect();
            let mut params = rcgen::CertificateParams::new(names).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.distinguished_name.push(rcgen::DnType::CommonName, "db.test");
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(2030, 1, 1);
            let key = rcgen::KeyPair::generate().unwrap();
            params.self_signed(&key).unwrap().der().clone()
        };
        // A common name counts only if there is no other name.
        let (plain, other) = (make(&[]), make(&["other.test", "10.0.0.1"]));
        let verifier = verifier(vec![plain.clone(), other.clone()]).unwrap();
        let unknown = make(&[]);
        // 2019, 2025 and 2031.
        let (early, good, late) = (1_546_300_800, 1_735_689_600, 1_924_992_000);
        for (certificate, name, seconds, refusal) in [
            (&plain, "db.test", good, None),
            (&plain, "db.test", early, Some("has expired or is not yet valid")),
            (&plain, "db.test", late, Some("has expired or is not yet valid")),
            (&plain, "other.test", good, Some("is valid for db.test, not for other.test")),
            (&other, "other.test", good, None),
            (&other, "10.0.0.1", good, None),
            (&other, "db.test", good, Some("is valid for other.test, 10.0.0.1, not for db.test")),
            (&unknown, "db.test", good, Some("is self-signed")),
        ] {
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            let name = server_name(name).unwrap();
            let found = verifier.verify_server_cert(certificate, &[], &name, &[], now);
            let found = found.err().map(|error| explain(&io::Error::other(error)));
            match (&found, refusal) {
                (None, None) => {}
                (Some(found), Some(part)) if found.contains(part) => {}
                _ => panic!("{name:?} at {seconds}: expected {refusal:?}, found {found:?}"),
            }
        }
    }
}
