//! Loads the certificate for HTTPS. Unlike the cluster's own connections, S3 clients may need TLS 1.2.

use crate::{settings::TlsSettings, watched::Watched};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use std::sync::Arc;

pub(super) fn watch(files: TlsSettings) -> Result<Watched<ServerConfig>, String> {
    Watched::new(vec![files.certificate.clone(), files.key.clone()], move || load(&files))
}

fn load(TlsSettings { certificate, key }: &TlsSettings) -> Result<ServerConfig, String> {
    let chain = CertificateDer::pem_file_iter(certificate)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|error| format!("cannot read the certificates in {}: {error}", certificate.display()))?;
    let secret = PrivateKeyDer::from_pem_file(key)
        .map_err(|error| format!("cannot read a private key in {}: {error}", key.display()))?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the only provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, secret))
        .map_err(|error| format!("cannot use {} with {}: {error}", certificate.display(), key.display()))
}
