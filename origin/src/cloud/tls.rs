//! Decides which servers' certificates a data node trusts.

use crate::{FailureKind, OriginError};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use std::{path::Path, sync::Arc};

/// Trusts the system's root certificates or those in `file`, and those in `extra`. Reads from disk.
pub(super) fn config(file: Option<&Path>, extra: Option<&Path>) -> Result<ClientConfig, OriginError> {
    let mut roots = RootCertStore::empty();
    if file.is_none() {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    let mut configured = Vec::new();
    for path in file.into_iter().chain(extra) {
        let found = rustls_native_certs::load_certs_from_paths(Some(path), None).certs;
        if roots.add_parsable_certificates(found.iter().cloned()).0 == 0 {
            return Err(FailureKind::Refused.because(format!("cannot read root certificates from {}", path.display())));
        }
        configured.extend(found);
    }

    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the only provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder.with_safe_default_protocol_versions().expect("ring supports them");
    if configured.is_empty() {
        return Ok(builder.with_root_certificates(roots).with_no_client_auth());
    }
    let usual = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let verifier = Verifier { usual: usual.expect("there are roots"), configured };
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

/// Also accepts a server that presents one of the configured roots itself. `openssl req -x509` marks a self-signed
/// certificate as a CA, which the usual verifier refuses for a server.
#[derive(Debug)]
struct Verifier {
    usual: Arc<WebPkiServerVerifier>,
    configured: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verdict = self.usual.verify_server_cert(presented, intermediates, name, ocsp, now);
        let Err(Error::InvalidCertificate(CertificateError::Other(cause))) = &verdict else { return verdict };
        let is_ca = matches!(cause.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity));
        if !is_ca || !self.configured.iter().any(|root| root == presented) {
            return verdict;
        }

        // The usual verifier has checked the dates before this error, but not the name.
        verify_server_name(&ParsedCertificate::try_from(presented)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}
