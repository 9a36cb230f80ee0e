//! The trust anchor: the cluster's root key, which also certifies the keys that sign statements.
//!
//! There is no CA file: the cluster id and root public key suffice to verify any certificate. The issuer name includes
//! the id, so two clusters that share a root key do not trust each other.

use crate::{
    identity::{Identity, IdentityError},
    revoked::{Issued, Revoked},
};
use quarry_wire::{ids::ClusterUuid, signed::PublicKey};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature},
    pki_types::{CertificateDer, Der, ServerName, TrustAnchor, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use std::sync::Arc;

/// The common name of the issuer of a cluster's certificates.
#[must_use]
pub fn issuer(cluster: ClusterUuid) -> String {
    format!("quarry root {cluster}")
}

/// The crypto provider for all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the only provider")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Builds a root store that holds the cluster's trust anchor.
pub(crate) fn roots(cluster: ClusterUuid, root: PublicKey) -> RootCertStore {
    // `TrustAnchor` takes the DER contents of a Name and a SubjectPublicKeyInfo, without the outer SEQUENCE.
    const BIT_STRING: u8 = 0x03;
    const UTF8_STRING: u8 = 0x0c;
    const SEQUENCE: u8 = 0x30;
    const SET: u8 = 0x31;
    const COMMON_NAME: [u8; 5] = [0x06, 0x03, 0x55, 0x04, 0x03];
    const ED25519: [u8; 7] = [0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70];
    let element = |tag: u8, content: &[u8]| {
        let length = u8::try_from(content.len()).ok().filter(|length| *length < 0x80);
        let mut der = vec![tag, length.expect("the root's name and key are shorter than 128 bytes")];
        der.extend_from_slice(content);
        der
    };
    let name = element(UTF8_STRING, issuer(cluster).as_bytes());
    let subject = element(SET, &element(SEQUENCE, &[&COMMON_NAME[..], &name].concat()));
    let key = [&ED25519[..], &element(BIT_STRING, &[&[0][..], &root.0].concat())].concat();
    let anchor =
        TrustAnchor { subject: Der::from(subject), subject_public_key_info: Der::from(key), name_constraints: None };
    RootCertStore { roots: vec![anchor] }
}

/// Extracts the identity from a certificate without verifying its signature.
pub(crate) fn identity_of(certificate: &CertificateDer<'_>) -> Result<Identity, Error> {
    let invalid = |why: IdentityError| Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(why))));
    let parsed = webpki::EndEntityCert::try_from(certificate)
        .map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
    let mut names = parsed.valid_uri_names().filter(|name| name.starts_with("quarry:"));
    let bad_name_count = |found: &str| {
        invalid(IdentityError {
            field: "the names in the certificate",
            expected: "one quarry:// name",
            found: found.to_owned(),
        })
    };
    let name = names.next().ok_or_else(|| bad_name_count("none"))?;
    if names.next().is_some() {
        return Err(bad_name_count("several"));
    }
    name.parse().map_err(invalid)
}

/// Checks that a certificate with a valid chain is of this cluster and not revoked.
fn check_peer(certificate: &CertificateDer<'_>, cluster: ClusterUuid, revoked: &Revoked) -> Result<(), Error> {
    let issued = Issued::of(certificate)?;
    if revoked.covers(&issued) {
        return Err(CertificateError::Revoked.into());
    }
    let identity = issued.identity;
    if identity.cluster() == cluster {
        return Ok(());
    }
    let why = IdentityError { field: "the certificate's cluster", expected: "this one", found: identity.to_string() };
    Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(why)))))
}

/// Accepts node certificates of the cluster and rejects client certificates. Host names are ignored: the connector
/// checks the identity instead (see [`crate::Expect`]).
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) cluster: ClusterUuid,
    pub(crate) roots: RootCertStore,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
    pub(crate) revoked: Arc<Revoked>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        check_peer(end_entity, self.cluster, &self.revoked)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("only TLS 1.3 is supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Requires a client certificate issued for the cluster.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    cluster: ClusterUuid,
    chain: Arc<dyn ClientCertVerifier>,
    revoked: Arc<Revoked>,
}

impl ClientVerifier {
    pub(crate) fn new(cluster: ClusterUuid, roots: RootCertStore, revoked: Arc<Revoked>) -> Self {
        let chain = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
        Self { cluster, chain: chain.build().expect("one root without CRLs is a valid configuration"), revoked }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain.verify_client_cert(end_entity, intermediates, now)?;
        check_peer(end_entity, self.cluster, &self.revoked)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
