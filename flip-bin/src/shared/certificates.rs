//! Files with certificates.

use std::fmt;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// Reads all certificates of a PEM file.
pub fn read_certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let refused = |error: &dyn fmt::Display| {
        anyhow::anyhow!("cannot use the certificates in {}: {error}", file.display())
    };
    let found: Result<Vec<_>, _> =
        CertificateDer::pem_file_iter(file).map_err(|error| refused(&error))?.collect();
    let found = found.map_err(|error| refused(&error))?;
    if found.is_empty() {
        return Err(refused(&"there is none"));
    }
    Ok(found)
}
