//! Credentials: one PEM file with a certificate and its private key, which no other user can reach, read again when it changed.
//!
//! Both lie in one file so that one rename replaces both. Whether it changed is looked at when a connection begins, at most once a second:
//! connections that begin later use what is there then, open ones stay as they are. A new file that cannot be used changes nothing: the old
//! credentials stay in use and the log says why. A reload makes the checks of a start, so a node accepts only credentials of its own identity.

use crate::{
    anchor::{Clients, Servers, identity_of, provider, roots},
    dates::Dates,
    identity::Identity,
    secret::{self, SecretError},
};
use parking_lot::Mutex;
use quarry_wire::{certificate::Role, ids::ClusterUuid, signed::PublicKey};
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

/// The file is looked at no more often.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// What both sides must speak inside.
const HTTP2: &[u8] = b"h2";

/// Why credentials cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file cannot be read.
    #[error("the credentials {}: {source}; {}", path.display(), remedy(source))]
    Io {
        /// Which file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// None are named.
    #[error(
        "no credentials for cluster {cluster}: name a file that quarry keys client made (credentials = \"FILE\" in the cluster file, --credentials FILE or QUARRY_CREDENTIALS); if the cluster runs without TLS, say tls = \"off\" in the cluster file"
    )]
    Unset {
        /// For which cluster.
        cluster: ClusterUuid,
    },
    /// Other users can reach the file.
    #[error("the credentials {} have mode {found:03o}, so other users can reach them; {}", path.display(), secret::EXPECTED)]
    Open {
        /// Which file.
        path: PathBuf,
        /// Its mode.
        found: u32,
    },
    /// The file does not hold what it must.
    #[error("the credentials {} must hold {expected}, found {found}", path.display())]
    Layout {
        /// Which file.
        path: PathBuf,
        /// What it must hold.
        expected: &'static str,
        /// What it holds. Never a secret.
        found: String,
    },
    /// The certificate is not one of this cluster's, or not of this time.
    #[error("the credentials {} are not usable in cluster {cluster}: {why}", path.display())]
    Unfit {
        /// Which file.
        path: PathBuf,
        /// For which cluster.
        cluster: ClusterUuid,
        /// What is wrong, and what to do.
        why: String,
    },
}

fn remedy(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "this process must be able to read them: as their owner, or through the group of a file that root owns"
    } else {
        "quarry keys makes them (quarry keys --help)"
    }
}

/// A file of credentials and what it held when it was last read.
#[derive(Debug)]
pub(crate) struct Credentials {
    path: PathBuf,
    cluster: ClusterUuid,
    root: PublicKey,
    held: Mutex<Held>,
}

#[derive(Debug)]
struct Held {
    looked: Instant,
    seen: Option<Seen>,
    loaded: Arc<Loaded>,
    /// Why the file's present content is not in use.
    reload_error: Option<String>,
}

/// What tells one state of the file from another. A file that was renamed into place has another inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Seen {
    inode: u64,
    length: u64,
    mode: u32,
    modified: (i64, i64),
}

impl Seen {
    fn of(path: &Path) -> Option<Self> {
        let it = fs::metadata(path).ok()?;
        Some(Self { inode: it.ino(), length: it.len(), mode: it.mode(), modified: (it.mtime(), it.mtime_nsec()) })
    }
}

/// What a file of credentials held.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) identity: Arc<Identity>,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) not_after: UnixTime,
    certificate: CertificateDer<'static>,
}

impl Credentials {
    pub(crate) fn read(path: &Path, cluster: ClusterUuid, root: PublicKey) -> Result<Self, CredentialsError> {
        let seen = Seen::of(path);
        let loaded = Arc::new(Loaded::read(path, cluster, root)?);
        Ok(Self {
            path: path.to_owned(),
            cluster,
            root,
            held: Mutex::new(Held { looked: Instant::now(), seen, loaded, reload_error: None }),
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) const fn cluster(&self) -> ClusterUuid {
        self.cluster
    }

    /// What is in use now; reads the file again if it changed.
    pub(crate) fn current(&self) -> Arc<Loaded> {
        let mut held = self.held.lock();
        if held.looked.elapsed() < LOOK_EVERY {
            return Arc::clone(&held.loaded);
        }
        held.looked = Instant::now();
        let seen = Seen::of(&self.path);
        let changed = seen != held.seen;
        // A rejected file is retried: it can become usable unchanged, for example when its certificate begins.
        if !changed && held.reload_error.is_none() {
            return Arc::clone(&held.loaded);
        }
        held.seen = seen;
        match self.reload(&held.loaded.identity) {
            Ok(loaded) => {
                tracing::info!(identity = %loaded.identity, path = %self.path.display(), "new credentials are in use");
                held.loaded = Arc::new(loaded);
                held.reload_error = None;
            }
            Err(error) => {
                if changed {
                    tracing::warn!(%error, "the credentials changed and cannot be used: the old ones stay in use");
                }
                held.reload_error = Some(error.to_string());
            }
        }
        Arc::clone(&held.loaded)
    }

    /// Reads the file again. A client may change its name and roles; a node may not, since its peers expect its identity.
    fn reload(&self, in_use: &Identity) -> Result<Loaded, CredentialsError> {
        let loaded = Loaded::read(&self.path, self.cluster, self.root)?;
        if (in_use.is(Role::Meta) || in_use.is(Role::DataNode)) && *loaded.identity != *in_use {
            let why = format!(
                "they must be those of {in_use}, found {}; make new ones with quarry keys node",
                loaded.identity
            );
            return Err(CredentialsError::Unfit { path: self.path.clone(), cluster: self.cluster, why });
        }
        Ok(loaded)
    }

    /// Why the last reload failed, if it did.
    pub(crate) fn reload_error(&self) -> Option<String> {
        self.held.lock().reload_error.clone()
    }

    /// Why the certificate in use will not be believed any more in `ahead` from now; none if it will.
    pub(crate) fn ends_within(&self, ahead: Duration) -> Option<String> {
        let at = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + ahead);
        verify(&self.current().certificate, self.cluster, self.root, at).err().map(|wrong| wrong.to_string())
    }
}

impl Loaded {
    fn read(path: &Path, cluster: ClusterUuid, root: PublicKey) -> Result<Self, CredentialsError> {
        let owned = || path.to_owned();
        let pem = secret::read(path).map_err(|wrong| match wrong {
            SecretError::Io(source) => CredentialsError::Io { path: owned(), source },
            SecretError::Open { found } => CredentialsError::Open { path: owned(), found },
        })?;
        let layout = |expected, found: String| CredentialsError::Layout { path: owned(), expected, found };
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
        let chain = chain.map_err(|wrong| layout("a certificate in PEM", wrong.to_string()))?;
        let certificate = chain.first().cloned().ok_or_else(|| layout("a certificate in PEM", "none".to_owned()))?;
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| layout("a private key in PEM", "none".to_owned()))?;
        let unfit = |why: String| CredentialsError::Unfit { path: owned(), cluster, why };
        let key = CertifiedKey::from_der(chain, key, &provider())
            .map_err(|wrong| layout("the private key of its certificate", wrong.to_string()))?;
        let make_others = |why: String| unfit(format!("{why}; make new ones with quarry keys"));
        verify(&certificate, cluster, root, UnixTime::now()).map_err(|wrong| match wrong {
            Unbelieved::Dates(dates @ Dates::NotBegun { .. }) => unfit(format!("the certificate {dates}")),
            other => make_others(other.to_string()),
        })?;
        let identity = identity_of(&certificate).map_err(|wrong| make_others(wrong.to_string()))?;
        if identity.cluster() != cluster {
            return Err(make_others(format!("they are {identity}")));
        }
        let (client, server) = configs(cluster, root, &Arc::new(SingleCertAndKey::from(key)));
        let not_after = not_after(&certificate, cluster, root);
        Ok(Self { identity: Arc::new(identity), client, server, not_after, certificate })
    }
}

/// The expiry of a valid certificate. webpki exposes it only in the error of a verification at a later time.
fn not_after(certificate: &CertificateDer<'_>, cluster: ClusterUuid, root: PublicKey) -> UnixTime {
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    match verify(certificate, cluster, root, never) {
        Err(Unbelieved::Dates(Dates::Ended { not_after, .. })) => not_after,
        Ok(()) | Err(_) => never,
    }
}

/// Why a certificate would not be believed.
#[derive(Debug, thiserror::Error)]
enum Unbelieved {
    #[error("the certificate {0}")]
    Dates(Dates),
    #[error("the certificate is of another root or cluster")]
    OtherRoot,
    #[error("{0}")]
    Other(webpki::Error),
}

/// Whether a certificate would be believed at `now` by the other processes of the cluster.
fn verify(
    certificate: &CertificateDer<'_>,
    cluster: ClusterUuid,
    root: PublicKey,
    now: UnixTime,
) -> Result<(), Unbelieved> {
    let roots = roots(cluster, root);
    let parsed = webpki::EndEntityCert::try_from(certificate).map_err(Unbelieved::Other)?;
    let algorithms = provider().signature_verification_algorithms.all;
    let usage = webpki::KeyUsage::client_auth();
    let verified = parsed.verify_for_usage(algorithms, &roots.roots, &[], now, usage, None, None);
    verified.map(drop).map_err(|wrong| match (Dates::of_check(&wrong), wrong) {
        (Some(dates), _) => Unbelieved::Dates(dates),
        (None, webpki::Error::UnknownIssuer) => Unbelieved::OtherRoot,
        (None, other) => Unbelieved::Other(other),
    })
}

fn configs(
    cluster: ClusterUuid,
    root: PublicKey,
    own: &Arc<SingleCertAndKey>,
) -> (Arc<ClientConfig>, Arc<ServerConfig>) {
    let algorithms = provider().signature_verification_algorithms;
    let servers = Servers { cluster, roots: roots(cluster, root), algorithms };
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring speaks TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(servers))
        .with_client_cert_resolver(Arc::clone(own) as _);
    client.alpn_protocols = vec![HTTP2.to_vec()];
    // The name of a server says nothing here, and every connection shows its certificates anew.
    client.enable_sni = false;
    client.resumption = Resumption::disabled();
    let mut server = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring speaks TLS 1.3")
        .with_client_cert_verifier(Arc::new(Clients::new(cluster, roots(cluster, root))))
        .with_cert_resolver(Arc::clone(own) as _);
    server.alpn_protocols = vec![HTTP2.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    (Arc::new(client), Arc::new(server))
}
