//! Newly created certificates, and servers that use them.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig};

/// An authority that signs certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Writes its own certificate to a file, for `ca_file`.
    pub fn write(&self, path: &std::path::Path) -> String {
        std::fs::write(path, &self.pem).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Returns the TLS settings of a server with these names.
    pub fn server(&self, names: &[&str]) -> Arc<ServerConfig> {
        self.server_with(names, WebPkiClientVerifier::no_client_auth())
    }

    /// Like [`Authority::server`], for a server that accepts only clients of
    /// [`Authority::write_client`].
    pub fn server_for_own_clients(&self, names: &[&str]) -> Arc<ServerConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.pem.as_bytes()).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        self.server_with(
            names,
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap(),
        )
    }

    /// Writes a client's certificate and key, for `cert_file` and `key_file`.
    pub fn write_client(&self, dir: &std::path::Path) -> [String; 2] {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(Vec::new()).unwrap().signed_by(&key, &self.issuer).unwrap();
        [("client.pem", certificate.pem()), ("client.key", key.serialize_pem())].map(|(name, pem)| {
            std::fs::write(dir.join(name), pem).unwrap();
            dir.join(name).to_str().unwrap().to_owned()
        })
    }

    fn server_with(&self, names: &[&str], clients: Arc<dyn ClientCertVerifier>) -> Arc<ServerConfig> {
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &self.issuer).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let config = builder.unwrap().with_client_cert_verifier(clients);
        Arc::new(config.with_single_cert(vec![certificate.der().clone()], key).unwrap())
    }
}
