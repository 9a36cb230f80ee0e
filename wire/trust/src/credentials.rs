//! Loads and reloads credentials: a private PEM file with a certificate and its key.
//!
//! Both are in one file so that a rename replaces them atomically. New connections check the file for changes, at most
//! once per second; open connections are unaffected. If the new file is unusable, the error is logged and the old
//! credentials stay in use.
//!
//! Every load checks that the file is private, that the key matches the certificate, and that the certificate is valid
//! now under this cluster's root key. A reload also requires that a node keep its identity, and a client its
//! namespaces.

use crate::{
    anchor::{ClientVerifier, ServerVerifier, provider, roots},
    identity::Identity,
    revoked::{Issued, Revoked},
    secret::{self, SecretError},
    validity::ValidityError,
};
use parking_lot::Mutex;
use quarry_wire::{ids::ClusterUuid, signed::PublicKey};
use rustls::{
    ClientConfig, ServerConfig,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject as _},
    server::NoServerSessionStorage,
    sign::{CertifiedKey, SingleCertAndKey},
};
use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Minimum interval between checks of the file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The ALPN protocol id.
const HTTP2: &[u8] = b"h2";

/// Why credentials cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file cannot be read.
    #[error("the credentials {}: {source}; {}", path.display(), remedy(source))]
    Io {
        /// The credentials file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// No credentials are configured.
    #[error(
        "no credentials for cluster {cluster}: create a file with quarry keys client, then pass it (credentials = \"FILE\" in the cluster file, --credentials FILE or QUARRY_CREDENTIALS); if the cluster runs without TLS, set tls = \"off\" in the cluster file"
    )]
    Unset {
        /// The cluster that requires them.
        cluster: ClusterUuid,
    },
    /// The file is accessible to other users.
    #[error("the credentials {} have mode {found:03o}, so other users can access them; {}", path.display(), secret::EXPECTED)]
    Open {
        /// The credentials file.
        path: PathBuf,
        /// The file's permission bits.
        found: u32,
    },
    /// The file's content is malformed.
    #[error("the credentials {} must hold {expected}, found {found}", path.display())]
    Layout {
        /// The credentials file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
        /// A description of the actual content. Never includes secrets.
        found: String,
    },
    /// The certificate is not valid for this cluster or at this time.
    #[error("the credentials {} are not usable in cluster {cluster}: {why}", path.display())]
    Unfit {
        /// The credentials file.
        path: PathBuf,
        /// The expected cluster.
        cluster: ClusterUuid,
        /// The cause and its remedy.
        why: String,
    },
}

fn remedy(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "this process must be able to read them: as their owner, or through the group of a file that root owns"
    } else {
        "create them with quarry keys (quarry keys --help)"
    }
}

/// A credentials file and its last valid content.
#[derive(Debug)]
pub(crate) struct Credentials {
    path: PathBuf,
    cluster: ClusterUuid,
    root: PublicKey,
    state: Mutex<ReloadState>,
    /// The peers to refuse. It outlasts reloads.
    pub(crate) revoked: Arc<Revoked>,
}

#[derive(Debug)]
struct ReloadState {
    checked_at: Instant,
    version: Option<FileVersion>,
    loaded: Arc<Loaded>,
    /// Why the file's present content is not in use.
    reload_error: Option<String>,
}

/// File metadata used to detect changes. Replacing the file by rename changes the inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct FileVersion {
    inode: u64,
    length: u64,
    mode: u32,
    modified_seconds: i64,
    modified_nanos: i64,
}

impl FileVersion {
    fn of(path: &Path) -> Option<Self> {
        let it = fs::metadata(path).ok()?;
        Some(Self {
            inode: it.ino(),
            length: it.len(),
            mode: it.mode(),
            modified_seconds: it.mtime(),
            modified_nanos: it.mtime_nsec(),
        })
    }
}

/// Parsed and verified credentials.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) issued: Issued,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) not_after: UnixTime,
    certificate: CertificateDer<'static>,
}

impl Credentials {
    pub(crate) fn read(path: &Path, cluster: ClusterUuid, root: PublicKey) -> Result<Self, CredentialsError> {
        let version = FileVersion::of(path);
        let revoked = Arc::default();
        let loaded = Arc::new(Loaded::read(path, cluster, root, &revoked)?);
        Ok(Self {
            // The process may change its working directory before the file is renewed.
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            cluster,
            root,
            state: Mutex::new(ReloadState { checked_at: Instant::now(), version, loaded, reload_error: None }),
            revoked,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) const fn cluster(&self) -> ClusterUuid {
        self.cluster
    }

    /// Returns the credentials in use, reloading them if the file changed.
    pub(crate) fn current(&self) -> Arc<Loaded> {
        let mut state = self.state.lock();
        if state.checked_at.elapsed() < RELOAD_INTERVAL {
            return Arc::clone(&state.loaded);
        }
        state.checked_at = Instant::now();
        let version = FileVersion::of(&self.path);
        let changed = version != state.version;
        // Retry a rejected file even if unchanged: its certificate may have become valid since.
        if !changed && state.reload_error.is_none() {
            return Arc::clone(&state.loaded);
        }
        state.version = version;
        match self.reload(&state.loaded.issued.identity) {
            Ok(loaded) => {
                tracing::info!(identity = %loaded.issued.identity, path = %self.path.display(), "new credentials are in use");
                state.loaded = Arc::new(loaded);
                state.reload_error = None;
            }
            Err(error) => {
                if changed {
                    tracing::warn!(%error, "the credentials changed and cannot be used: the old ones stay in use");
                }
                state.reload_error = Some(error.to_string());
            }
        }
        Arc::clone(&state.loaded)
    }

    /// Reads the file again. A client may change its name and roles; a node may not, since its peers expect its
    /// identity. A client may not change its limit: its writer ID and its view of the feed depend on it.
    fn reload(&self, in_use: &Identity) -> Result<Loaded, CredentialsError> {
        let loaded = Loaded::read(&self.path, self.cluster, self.root, &self.revoked)?;
        let found = &*loaded.issued.identity;
        if in_use.is_node() && found != in_use {
            let why = format!("they must be those of {in_use}, found {found}; make new ones with quarry keys node");
            return Err(CredentialsError::Unfit { path: self.path.clone(), cluster: self.cluster, why });
        }
        if found.limit() != in_use.limit() {
            let why =
                format!("they must have the namespaces of {in_use}, found {found}; restart the client to change them");
            return Err(CredentialsError::Unfit { path: self.path.clone(), cluster: self.cluster, why });
        }
        Ok(loaded)
    }

    /// The expiry of a peer's certificate, which a handshake has verified.
    pub(crate) fn expiry_of(&self, certificate: &CertificateDer<'_>) -> UnixTime {
        not_after(certificate, self.cluster, self.root)
    }

    /// Why the last reload failed, if it did.
    pub(crate) fn reload_error(&self) -> Option<String> {
        self.state.lock().reload_error.clone()
    }

    /// Returns why this process's certificate will be invalid once `ahead` has passed, normally because it expires.
    /// Returns `None` if it will be valid then.
    pub(crate) fn ends_within(&self, ahead: Duration) -> Option<String> {
        let at = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + ahead);
        verify(&self.current().certificate, self.cluster, self.root, at).err().map(|error| error.to_string())
    }
}

impl Loaded {
    fn read(
        path: &Path,
        cluster: ClusterUuid,
        root: PublicKey,
        revoked: &Arc<Revoked>,
    ) -> Result<Self, CredentialsError> {
        let owned = || path.to_owned();
        let pem = secret::read(path).map_err(|error| match error {
            SecretError::Io(source) => CredentialsError::Io { path: owned(), source },
            SecretError::Open { found } => CredentialsError::Open { path: owned(), found },
        })?;
        let layout = |expected, found: String| CredentialsError::Layout { path: owned(), expected, found };
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
        let chain = chain.map_err(|error| layout("a certificate in PEM", error.to_string()))?;
        let certificate = chain.first().cloned().ok_or_else(|| layout("a certificate in PEM", "none".to_owned()))?;
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| layout("a private key in PEM", "none".to_owned()))?;
        let unfit = |why: String| CredentialsError::Unfit { path: owned(), cluster, why };
        let key = CertifiedKey::from_der(chain, key, &provider())
            .map_err(|error| layout("the private key of its certificate", error.to_string()))?;
        let needs_reissue = |why: String| unfit(format!("{why}; make new ones with quarry keys"));
        verify(&certificate, cluster, root, UnixTime::now()).map_err(|error| match error {
            VerifyError::ValidityError(validity @ ValidityError::NotYetValid { .. }) => {
                unfit(format!("the certificate {validity}"))
            }
            other => needs_reissue(other.to_string()),
        })?;
        let issued = Issued::of(&certificate).map_err(|error| needs_reissue(error.to_string()))?;
        if issued.identity.cluster() != cluster {
            return Err(needs_reissue(format!("they belong to {}", issued.identity)));
        }
        let (client, server) = configs(cluster, root, &Arc::new(SingleCertAndKey::from(key)), revoked);
        let not_after = not_after(&certificate, cluster, root);
        Ok(Self { issued, client, server, not_after, certificate })
    }
}

/// The expiry of a valid certificate. webpki exposes it only in the error of a verification at a later time.
fn not_after(certificate: &CertificateDer<'_>, cluster: ClusterUuid, root: PublicKey) -> UnixTime {
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    match verify(certificate, cluster, root, never) {
        Err(VerifyError::ValidityError(ValidityError::Expired { not_after, .. })) => not_after,
        Ok(()) | Err(_) => never,
    }
}

/// A certificate verification failure.
#[derive(Debug, thiserror::Error)]
enum VerifyError {
    #[error("the certificate {0}")]
    ValidityError(ValidityError),
    #[error("the certificate was issued for another root or cluster")]
    OtherRoot,
    #[error("{0}")]
    Other(webpki::Error),
}

/// Verifies a certificate as a peer would at time `now`.
fn verify(
    certificate: &CertificateDer<'_>,
    cluster: ClusterUuid,
    root: PublicKey,
    now: UnixTime,
) -> Result<(), VerifyError> {
    let roots = roots(cluster, root);
    let parsed = webpki::EndEntityCert::try_from(certificate).map_err(VerifyError::Other)?;
    let algorithms = provider().signature_verification_algorithms.all;
    let usage = webpki::KeyUsage::client_auth();
    let verified = parsed.verify_for_usage(algorithms, &roots.roots, &[], now, usage, None, None);
    verified.map(drop).map_err(|error| match (ValidityError::from_webpki(&error), error) {
        (Some(validity), _) => VerifyError::ValidityError(validity),
        (None, webpki::Error::UnknownIssuer) => VerifyError::OtherRoot,
        (None, other) => VerifyError::Other(other),
    })
}

fn configs(
    cluster: ClusterUuid,
    root: PublicKey,
    own: &Arc<SingleCertAndKey>,
    revoked: &Arc<Revoked>,
) -> (Arc<ClientConfig>, Arc<ServerConfig>) {
    let algorithms = provider().signature_verification_algorithms;
    let servers = ServerVerifier { cluster, roots: roots(cluster, root), algorithms, revoked: Arc::clone(revoked) };
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(servers))
        .with_client_cert_resolver(Arc::clone(own) as _);
    client.alpn_protocols = vec![HTTP2.to_vec()];
    // Server names are unused. Resumption is off so that every connection verifies certificates.
    client.enable_sni = false;
    client.resumption = Resumption::disabled();
    let mut server = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_client_cert_verifier(Arc::new(ClientVerifier::new(cluster, roots(cluster, root), Arc::clone(revoked))))
        .with_cert_resolver(Arc::clone(own) as _);
    server.alpn_protocols = vec![HTTP2.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    (Arc::new(client), Arc::new(server))
}
