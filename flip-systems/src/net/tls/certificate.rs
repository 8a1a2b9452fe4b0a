//! Parses the parts of an X.509 certificate that rustls does not expose, also of version 1.
//!
//! The module `verifiers` uses it for a server certificate that is itself in the trust store, and
//! to explain why a certificate was refused. This module verifies no signatures.

use std::net::IpAddr;

use rustls::pki_types::{SubjectPublicKeyInfoDer, UnixTime};
use x509_cert::der::oid::db::{rfc4519::COMMON_NAME, rfc5280::ID_CE_SUBJECT_ALT_NAME};
use x509_cert::der::{Decode, Encode, EncodeValue};
use x509_cert::{TbsCertificate, Version};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Certificate(TbsCertificate);

impl Certificate {
    /// Parses a certificate in DER; `None` if it is not one.
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(der).ok()?;
        Some(Self(certificate.tbs_certificate().clone()))
    }

    /// Returns whether it is of version 1 or 2, which have no extensions.
    pub(super) fn is_pre_v3(&self) -> bool {
        self.0.version() != Version::V3
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.0.issuer() == self.0.subject()
    }

    pub(super) fn has_alt_names(&self) -> bool {
        self.0.extensions().into_iter().flatten().any(|extension| extension.extn_id == ID_CE_SUBJECT_ALT_NAME)
    }

    pub(super) fn is_valid_at(&self, now: UnixTime) -> bool {
        let validity = self.0.validity();
        let [first, last] =
            [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs());
        (first..=last).contains(&now.as_secs())
    }

    /// Returns the last common name of its subject, which is the most specific one.
    pub(super) fn common_name(&self) -> Option<&str> {
        let name = self.0.subject().iter().filter(|attribute| attribute.oid == COMMON_NAME).last()?;
        str::from_utf8(name.value.value()).ok()
    }

    /// Returns whether its common name is this one: the same name, or the same address in any
    /// notation.
    pub(super) fn matches_common_name(&self, name: &str) -> bool {
        let Some(own) = self.common_name() else { return false };
        match (own.parse::<IpAddr>(), name.parse::<IpAddr>()) {
            (Ok(own), Ok(wanted)) => own == wanted,
            _ => own.eq_ignore_ascii_case(name),
        }
    }

    /// Returns the public key with its algorithm.
    pub(super) fn key(&self) -> Option<SubjectPublicKeyInfoDer<'static>> {
        self.0.subject_public_key_info().to_der().ok().map(Into::into)
    }

    /// Returns the identifier of the key's algorithm in the form that rustls uses, and the key
    /// itself.
    pub(super) fn key_parts(&self) -> Option<(Vec<u8>, &[u8])> {
        let info = self.0.subject_public_key_info();
        let mut algorithm = vec![0; info.algorithm.value_len().ok()?.try_into().ok()?];
        info.algorithm.encode_value(&mut x509_cert::der::SliceWriter::new(&mut algorithm)).ok()?;
        Some((algorithm, info.subject_public_key.as_bytes()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_that_is_cut_off_is_none() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["db.test".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "db.test");
        let made = params.self_signed(&key).unwrap();
        let der = made.der();
        let parsed = Certificate::parse(der).unwrap();
        assert!(!parsed.is_pre_v3() && parsed.is_self_issued() && parsed.has_alt_names(), "{parsed:?}");
        assert!(
            parsed.matches_common_name("DB.test") && !parsed.matches_common_name("other.test"),
            "{parsed:?}"
        );
        assert!(parsed.is_valid_at(UnixTime::now()));
        let (_, bits) = parsed.key_parts().unwrap();
        assert_eq!(bits, rcgen::PublicKeyData::der_bytes(&key));
        for end in 0..der.len() {
            assert_eq!(Certificate::parse(&der[..end]), None, "{end} bytes");
        }
    }
}
