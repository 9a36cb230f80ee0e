//! A TLS client that presents an arbitrary certificate, or none, and does not verify the server.

use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Time for a server to accept or reject a connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 client preface and an empty SETTINGS frame.
pub const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";

/// The outcome of a connection attempt.
#[derive(Debug)]
pub struct ProbeResult {
    /// The server's certificate, if the client's side of the handshake completed.
    pub server_certificate: Option<Vec<u8>>,
    /// The server's first application bytes, or the reason why it closed the connection.
    pub result: Result<Vec<u8>, String>,
}

/// Builds a connector that presents the credentials in `pem`, if any, and accepts every server.
///
/// # Panics
/// If the text holds no credentials.
#[must_use]
pub fn connector(pem: Option<&str>) -> TlsConnector {
    let provider = Arc::new(provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring speaks TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
    let mut config = match pem {
        None => config.with_no_client_auth(),
        Some(pem) => {
            let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().expect("certificates");
            let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).expect("a key");
            config.with_client_auth_cert(chain, key).expect("the key matches the certificate")
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    TlsConnector::from(Arc::new(config))
}

async fn handshake(address: &str, client: &TlsConnector) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from("stranger").expect("a name");
    client.connect(name, TcpStream::connect(address).await?).await
}

/// Connects to `address` and sends `bytes`.
///
/// # Errors
/// If the connection fails or the server closes it.
pub async fn send(address: &str, client: &TlsConnector, bytes: &[u8]) -> io::Result<TlsStream<TcpStream>> {
    let mut stream = handshake(address, client).await?;
    stream.write_all(bytes).await?;
    stream.flush().await?;
    Ok(stream)
}

/// Connects to `address` with the credentials in `pem`, if any, and reports the server's response.
///
/// # Panics
/// If `pem` holds no credentials, or the server neither responds nor closes the connection.
pub async fn probe(address: &str, pem: Option<&str>) -> ProbeResult {
    let client = connector(pem);
    let attempt = async {
        let mut stream = match handshake(address, &client).await {
            Ok(stream) => stream,
            Err(error) => return ProbeResult { server_certificate: None, result: Err(error.to_string()) },
        };
        let server_certificate =
            stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()).map(|it| it.to_vec());
        // The write fails if the server rejects the client. The read below returns the reason.
        drop(stream.write_all(HELLO).await);
        drop(stream.flush().await);
        let mut first = vec![0; 64];
        let result = match stream.read(&mut first).await {
            Ok(0) => Err("closed".to_owned()),
            Ok(length) => Ok(first[..length].to_vec()),
            Err(error) => Err(error.to_string()),
        };
        ProbeResult { server_certificate, result }
    };
    timeout(RESPONSE_TIMEOUT, attempt).await.expect("the server responds or disconnects")
}

/// Accepts every server certificate and signature.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the only provider")]
fn provider() -> rustls::crypto::CryptoProvider {
    ring::default_provider()
}
