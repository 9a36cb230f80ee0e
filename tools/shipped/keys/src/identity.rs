//! The root key, the nodes' signing keys and certificates, and their files.
//!
//! Every key file records its kind and format version. Files that other users can access are rejected
//! (`quarry_trust::secret`). `quarry-wire` defines the certificates.

use quarry_crashsafe as crashsafe;
use quarry_trust::secret::{self, SecretError};
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{CertificateSerial, ClusterUuid, NodeId},
    signed::{PublicKey, SecretKey, Signed},
};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// Format version of all key files.
pub const KEY_FILE_VERSION: u32 = 1;
const ROOT_KIND: &str = "quarry-root-key";
const NODE_KIND: &str = "quarry-node-key";

/// Why a key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be read or written.
    #[error("the key file {}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// Other users can access the file.
    #[error("the key file {} has mode {found:03o}, so other users can reach it; {}", path.display(), secret::EXPECTED)]
    Open {
        /// The file's path.
        path: PathBuf,
        /// Its mode.
        found: u32,
    },
    /// A field is invalid, or the file has another kind or version.
    #[error("the key file {}: {field} must be {expected}, found {found}", path.display())]
    Field {
        /// The file's path.
        path: PathBuf,
        /// The field's name.
        field: &'static str,
        /// The expected value.
        expected: String,
        /// The actual value. Never a secret.
        found: String,
    },
    /// The file cannot be parsed.
    #[error("the key file {} cannot be parsed: {why}", path.display())]
    Layout {
        /// The file's path.
        path: PathBuf,
        /// The parse error, without any contents of the file.
        why: String,
    },
    /// A certificate cannot be issued.
    #[error("cannot issue the certificate: {0}")]
    Certificate(String),
    /// The system's random generator failed.
    #[error("the system's random generator failed: {0}")]
    Random(io::Error),
}

/// The cluster's root key. It certifies nodes; a running cluster does not need it.
#[derive(Debug, Clone)]
pub struct Root {
    /// The cluster's id.
    pub cluster: ClusterUuid,
    /// The key.
    pub key: SecretKey,
}

/// A node's signing key and its certificate.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The signing key.
    pub key: SecretKey,
    /// The certificate, signed by the root key.
    pub certificate: Signed<Certificate>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RootFile {
    version: u32,
    kind: String,
    cluster: String,
    seed: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeFile {
    version: u32,
    kind: String,
    node: u64,
    role: String,
    seed: String,
    certificate: String,
}

impl Root {
    /// Generates a random cluster id and root key.
    ///
    /// # Errors
    /// [`IdentityError::Random`].
    pub fn generate() -> Result<Self, IdentityError> {
        Ok(Self { cluster: ClusterUuid(random()?), key: SecretKey::from_seed(&random()?) })
    }

    /// The public root key.
    #[must_use]
    pub fn public(&self) -> PublicKey {
        self.key.public()
    }

    /// Generates and certifies a key for `node`. `serial` must never have been used in this cluster.
    ///
    /// # Errors
    /// [`IdentityError::Random`].
    pub fn certify(&self, serial: CertificateSerial, node: NodeId, role: Role) -> Result<Identity, IdentityError> {
        let key = SecretKey::from_seed(&random()?);
        let statement = Certificate { serial, node, role, key: key.public() };
        Ok(Identity { certificate: self.key.sign_as_root(self.cluster, statement), key })
    }

    /// Creates the root key file, readable only by its owner. The file must not exist.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn write(&self, path: &Path) -> Result<(), IdentityError> {
        write_secret(path, &self.text())
    }

    /// The contents of the root key's file, which are secret.
    #[must_use]
    pub fn text(&self) -> String {
        let file = RootFile {
            version: KEY_FILE_VERSION,
            kind: ROOT_KIND.to_owned(),
            cluster: self.cluster.to_string(),
            seed: hex::encode(self.key.seed()),
        };
        toml::to_string(&file).expect("strings and numbers always serialize to TOML")
    }

    /// Reads the root's file.
    ///
    /// # Errors
    /// [`IdentityError`] if the file is malformed or readable by other users.
    pub fn read(path: &Path) -> Result<Self, IdentityError> {
        let file: RootFile = read_secret(path)?;
        expect_kind(path, file.version, &file.kind, ROOT_KIND)?;
        let cluster = file.cluster.parse().map_err(|_| field(path, "cluster", "32 hex digits", &file.cluster))?;
        Ok(Self { cluster, key: SecretKey::from_seed(&seed(path, &file.seed)?) })
    }
}

impl Identity {
    /// The node id.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.certificate.statement.node
    }

    /// Creates the key file, readable only by its owner. The file must not exist.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn write(&self, path: &Path) -> Result<(), IdentityError> {
        write_secret(path, &self.text())
    }

    /// Like [`Self::write`], but replaces an existing file.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn write_over(&self, path: &Path) -> Result<(), IdentityError> {
        write_secret_over(path, &self.text())
    }

    /// The contents of the key file, which are secret.
    #[must_use]
    pub fn text(&self) -> String {
        let file = NodeFile {
            version: KEY_FILE_VERSION,
            kind: NODE_KIND.to_owned(),
            node: self.node().0,
            role: self.certificate.statement.role.to_string(),
            seed: hex::encode(self.key.seed()),
            certificate: hex::encode(self.certificate.encode()),
        };
        toml::to_string(&file).expect("strings and numbers always serialize to TOML")
    }

    /// Reads a key file. Checks that its certificate has `role`, matches the key, and is signed by `root` for
    /// `cluster`.
    ///
    /// # Errors
    /// [`IdentityError`] if the file is malformed, inconsistent or readable by other users.
    pub fn read(path: &Path, role: Role, cluster: ClusterUuid, root: PublicKey) -> Result<Self, IdentityError> {
        let file: NodeFile = read_secret(path)?;
        expect_kind(path, file.version, &file.kind, NODE_KIND)?;
        let key = SecretKey::from_seed(&seed(path, &file.seed)?);
        let bytes =
            hex::decode(&file.certificate).map_err(|_| field(path, "certificate", "hex digits", "something else"))?;
        let certificate: Signed<Certificate> =
            Signed::decode(&bytes).map_err(|error| field(path, "certificate", "a signed certificate", error))?;
        let statement = certificate.statement;
        if statement.role != role {
            return Err(field(path, "role", role, statement.role));
        }
        if statement.key != key.public() {
            return Err(field(path, "certificate", "the certificate of this key", statement.key));
        }
        if statement.node.0 != file.node || statement.role.to_string() != file.role {
            let expected = format!("node {} as {}, as its certificate says", statement.node.0, statement.role);
            return Err(field(path, "node and role", expected, format!("node {} as {}", file.node, file.role)));
        }
        let root_key = root.verifying().ok_or_else(|| field(path, "root", "a usable public key", root))?;
        if !certificate.is_signed_by(cluster, &root_key) {
            let expected = format!("signed by root {root} for cluster {cluster}");
            return Err(field(path, "certificate", expected, "another signature"));
        }
        Ok(Self { key, certificate })
    }
}

/// Returns `N` bytes from the system's random generator.
///
/// # Errors
/// [`IdentityError::Random`].
pub fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut bytes = [0; N];
    let mut filled = 0;
    while filled < N {
        let got = rustix::rand::getrandom(&mut bytes[filled..], rustix::rand::GetRandomFlags::empty());
        filled += got.map_err(|errno| IdentityError::Random(errno.into()))?;
    }
    Ok(bytes)
}

fn write_secret(path: &Path, text: &str) -> Result<(), IdentityError> {
    crashsafe::create(path, crashsafe::SECRET, text)
        .map_err(|source| IdentityError::Io { path: path.to_owned(), source })
}

/// Atomically creates or replaces a private file. If root replaces it, the file keeps its owner, so that a node
/// can still read it.
///
/// # Errors
/// [`IdentityError::Io`].
pub fn write_secret_over(path: &Path, text: &str) -> Result<(), IdentityError> {
    let written = match fs::metadata(path) {
        Ok(old) if old.is_file() && rustix::process::getuid().is_root() && !is_in_shared_folder(path) => {
            // A node may read root's file through its group, and must keep that access.
            let is_read_by_group = old.uid() == 0 && old.mode() & 0o077 == 0o040;
            crashsafe::replace_keeping_owner(path, if is_read_by_group { 0o640 } else { crashsafe::SECRET }, text)
        }
        _ => crashsafe::replace(path, crashsafe::SECRET, text),
    };
    written.map_err(|source| IdentityError::Io { path: path.to_owned(), source })
}

/// In a folder such as `/tmp`, any user could have created the file in order to receive the key.
fn is_in_shared_folder(path: &Path) -> bool {
    fs::metadata(crashsafe::parent_dir(path)).is_ok_and(|folder| folder.mode() & 0o002 != 0)
}

fn read_secret<T: for<'de> Deserialize<'de>>(path: &Path) -> Result<T, IdentityError> {
    let path_owned = || path.to_owned();
    let bytes = secret::read(path).map_err(|error| match error {
        SecretError::Open { found } => IdentityError::Open { path: path_owned(), found },
        SecretError::Io(source) => IdentityError::Io { path: path_owned(), source },
    })?;
    let text = String::from_utf8(bytes)
        .map_err(|_| IdentityError::Layout { path: path_owned(), why: "it is not UTF-8".to_owned() })?;
    // The parser's full message quotes the line, which may hold the secret.
    toml::from_str(&text)
        .map_err(|error| IdentityError::Layout { path: path.to_owned(), why: error.message().to_owned() })
}

fn expect_kind(path: &Path, version: u32, kind: &str, expected: &str) -> Result<(), IdentityError> {
    if kind != expected {
        return Err(field(path, "kind", expected, kind));
    }
    if version != KEY_FILE_VERSION {
        return Err(field(path, "version", KEY_FILE_VERSION, version));
    }
    Ok(())
}

fn seed(path: &Path, text: &str) -> Result<[u8; 32], IdentityError> {
    let mut bytes = [0; 32];
    hex::decode_to_slice(text, &mut bytes)
        .map_err(|_| field(path, "seed", "64 hex digits", format!("{} characters", text.len())))?;
    Ok(bytes)
}

fn field(path: &Path, field: &'static str, expected: impl ToString, found: impl ToString) -> IdentityError {
    IdentityError::Field { path: path.to_owned(), field, expected: expected.to_string(), found: found.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn root() -> (tempfile::TempDir, Root) {
        (tempfile::tempdir().unwrap(), Root::generate().unwrap())
    }

    #[test]
    fn key_files_survive_a_round_trip_and_only_their_owner_can_read_them() {
        let (dir, root) = root();
        let (root_path, node_path) = (dir.path().join("root.key"), dir.path().join("node.key"));
        let identity = root.certify(CertificateSerial(1), NodeId(7), Role::Meta).unwrap();
        root.write(&root_path).unwrap();
        identity.write(&node_path).unwrap();
        let read_root = Root::read(&root_path).unwrap();
        assert_eq!((read_root.cluster, read_root.public()), (root.cluster, root.public()));
        let read = Identity::read(&node_path, Role::Meta, root.cluster, root.public()).unwrap();
        assert_eq!((read.certificate, read.key.public()), (identity.certificate, identity.key.public()));
        for path in [root_path, node_path] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn a_key_file_that_others_can_read_is_refused() {
        let (dir, root) = root();
        let path = dir.path().join("root.key");
        root.write(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(Root::read(&path), Err(IdentityError::Open { found: 0o644, .. })));
    }

    #[test]
    fn a_key_file_is_not_written_over() {
        let (dir, root) = root();
        let path = dir.path().join("root.key");
        root.write(&path).unwrap();
        let before = fs::read(&path).unwrap();
        assert!(matches!(root.write(&path), Err(IdentityError::Io { .. })));
        assert_eq!(fs::read(&path).unwrap(), before);
    }

    #[test]
    fn an_identity_of_another_role_or_cluster_or_layout_is_refused() {
        let (dir, root) = root();
        let path = dir.path().join("node.key");
        root.certify(CertificateSerial(1), NodeId(7), Role::Meta).unwrap().write(&path).unwrap();
        let read = |role, cluster, root| Identity::read(&path, role, cluster, root);
        let wrong_role = read(Role::DataNode, root.cluster, root.public());
        assert!(matches!(wrong_role, Err(IdentityError::Field { field: "role", .. })));
        let other = Root::generate().unwrap();
        let wrong_cluster = read(Role::Meta, other.cluster, root.public());
        assert!(matches!(wrong_cluster, Err(IdentityError::Field { field: "certificate", .. })));
        let wrong_root = read(Role::Meta, root.cluster, other.public());
        assert!(matches!(wrong_root, Err(IdentityError::Field { field: "certificate", .. })));
        let newer = fs::read_to_string(&path).unwrap().replace("version = 1", "version = 2");
        fs::write(&path, newer).unwrap();
        let wrong_version = read(Role::Meta, root.cluster, root.public());
        assert!(matches!(wrong_version, Err(IdentityError::Field { field: "version", .. })));
    }
}
