//! Reads PEM certificate files.

use std::fmt;
use std::path::Path;

use anyhow::anyhow;
use flip_systems::internal::tls::describe_pem_error;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// Reads all certificates of a PEM file.
pub fn read_certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let unusable =
        |error: &dyn fmt::Display| anyhow!("cannot use the certificates in {}: {error}", file.display());
    let certificates = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    let certificates: Vec<_> = certificates.map_err(|error| unusable(&describe_pem_error(&error)))?;
    if certificates.is_empty() {
        return Err(unusable(&"no certificate found"));
    }
    Ok(certificates)
}
