//! Reads PEM certificate files.

use std::fmt;
use std::path::Path;

use anyhow::anyhow;
use flip_systems::internal::tls;
use rustls::pki_types::CertificateDer;

/// Reads all certificates of a PEM file.
pub fn read_certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let unusable =
        |error: &dyn fmt::Display| anyhow!("cannot use the certificates in {}: {error}", file.display());
    let certificates = tls::read_certificates(file).map_err(|error| unusable(&error))?;
    if certificates.is_empty() {
        return Err(unusable(&"no certificate found"));
    }
    Ok(certificates)
}
