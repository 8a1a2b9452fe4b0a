//! Decides whether to accept the certificate of a server.
//!
//! `TrustStoreVerifier` is the normal verifier, and `AcceptAnyVerifier` serves configs that turn
//! verification off. `TrustStoreVerifier` works in three steps:
//!
//! 1. It lets rustls verify the chain up to a trusted authority.
//! 2. If rustls refuses, but the server's certificate is itself in the trust store, it checks only
//!    the certificate's dates and name. A certificate for the wrong purpose stays refused.
//! 3. Otherwise it refuses the certificate, with a remedy for the operator if it knows one.

use std::fmt;
use std::sync::Arc;

use rustls::CertificateError::{InvalidPurpose, InvalidPurposeContext};
use rustls::Error::InvalidCertificate;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme};

use super::certificate::Certificate;
use super::{CA_FILE_HINT, REISSUE_HINT, describe_wrong_name, provider};

type Der<'a> = CertificateDer<'a>;
type Signature = DigitallySignedStruct;
type SignatureResult = Result<HandshakeSignatureValid, rustls::Error>;

/// Accepts certificates that an authority signed, as rustls does, and those that are trusted
/// themselves, as OpenSSL does. The latter may belong to an authority, be of X.509 version 1, or
/// have only a common name.
#[derive(Debug)]
pub(super) struct TrustStoreVerifier {
    authorities: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl TrustStoreVerifier {
    pub(super) fn new(roots: RootCertStore, trusted: Vec<CertificateDer<'static>>) -> Result<Self, String> {
        if roots.is_empty() {
            return Err("no certificates found".to_owned());
        }
        let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        let authorities = authorities.map_err(|error| error.to_string())?;
        Ok(Self { authorities, trusted })
    }

    /// Verifies a server whose own certificate is trusted: checks the dates and the name.
    fn verify_trusted(
        der: &CertificateDer<'_>,
        parsed: &Certificate,
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if !parsed.is_valid_at(now) {
            return Err(rejection("the certificate has expired or is not yet valid"));
        }
        if parsed.has_alt_names() {
            return verify_server_name(&ParsedCertificate::try_from(der)?, name);
        }

        if parsed.matches_common_name(&name.to_str()) {
            return Ok(());
        }
        Err(rejection(describe_wrong_name(parsed.common_name().into_iter(), name)))
    }
}

impl ServerCertVerifier for TrustStoreVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified =
            self.authorities.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        let Err(error) = verified else { return verified };
        let Some(parsed) = Certificate::parse(end_entity) else { return Err(error) };

        let has_wrong_purpose =
            matches!(error, InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }));
        if self.trusted.contains(end_entity) && !has_wrong_purpose {
            Self::verify_trusted(end_entity, &parsed, server_name, now)?;
            return Ok(ServerCertVerified::assertion());
        }

        // These errors come from webpki, the library below rustls, without a readable message.
        let InvalidCertificate(CertificateError::Other(_)) = error else { return Err(error) };
        Err(if parsed.is_pre_v3() {
            rejection(format!("X.509 version 1 has no subjectAltName; {REISSUE_HINT} {CA_FILE_HINT}"))
        } else if parsed.is_self_issued() {
            rejection(format!("the certificate is self-signed and not trusted; put it {CA_FILE_HINT}"))
        } else {
            error
        })
    }

    fn verify_tls12_signature(&self, message: &[u8], cert: &Der<'_>, dss: &Signature) -> SignatureResult {
        // rustls cannot parse a certificate older than X.509 version 3, so the handshake signature
        // is verified here, with the key from `Certificate`. The same applies to TLS 1.3 below.
        let Some(pre_v3) = Certificate::parse(cert).filter(Certificate::is_pre_v3) else {
            return self.authorities.verify_tls12_signature(message, cert, dss);
        };

        let (algorithm, key) = pre_v3.key_parts().ok_or(CertificateError::BadEncoding)?;
        let known = provider().signature_verification_algorithms.mapping.iter();
        let mut verifiers =
            known.filter(|(scheme, _)| *scheme == dss.scheme).flat_map(|(_, verifiers)| *verifiers);
        let is_signed = verifiers.any(|verifier| {
            verifier.public_key_alg_id().as_ref() == algorithm
                && verifier.verify_signature(key, message, dss.signature()).is_ok()
        });
        if is_signed {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(&self, message: &[u8], cert: &Der<'_>, dss: &Signature) -> SignatureResult {
        match Certificate::parse(cert).filter(Certificate::is_pre_v3) {
            None => self.authorities.verify_tls13_signature(message, cert, dss),
            Some(pre_v3) => {
                let known = provider().signature_verification_algorithms;
                let key = pre_v3.key().ok_or(CertificateError::BadEncoding)?;
                verify_tls13_signature_with_raw_key(message, &key, dss, &known)
            }
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}

/// The reason for rejecting a certificate, with the remedy.
#[derive(Debug)]
pub(super) struct CertificateRejection(pub(super) String);

impl fmt::Display for CertificateRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CertificateRejection {}

fn rejection(remedy: impl Into<String>) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(CertificateRejection(remedy.into())))).into()
}

/// Accepts any certificate. Signatures are not checked either: a man in the middle would sign with
/// a key of its own, so they prove nothing, and rustls cannot verify some kinds of keys.
#[derive(Debug)]
pub(super) struct AcceptAnyVerifier;

impl ServerCertVerifier for AcceptAnyVerifier {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &Der<'_>, _: &Signature) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(&self, _: &[u8], _: &Der<'_>, _: &Signature) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = provider().signature_verification_algorithms.supported_schemes();
        schemes.extend([SignatureScheme::ECDSA_NISTP521_SHA512, SignatureScheme::ED448]);
        schemes
    }
}
