//! The revocation list file, and publishing the list to a cluster.
//!
//! There is one list, which only grows: the cluster refuses a list that lacks a serial of the one that it holds.
//! The file is signed but not secret.
//!
//! `quarry keys revoke` writes each edition of the list under a higher number, and `raft-admin revocation apply`
//! publishes it. A serial names either the certificate of a signing key, which the directory knows, or TLS credentials,
//! which have a range of serials of their own.

use crate::{CallError, members::call_directory_leader};
use quarry_keys::identity::Root;
use quarry_proto::{rpc, v1};
use quarry_tools_common::output::plural;
use quarry_trust::{Trust, revoked::is_of_credentials};
use quarry_wire::{
    certificate::{Certificate, Revocations, Role},
    ids::{CertificateSerial, ClusterUuid},
    signed::{PublicKey, Signed},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

/// Format version of the file.
pub const LIST_FILE_VERSION: u32 = 1;
const KIND: &str = "quarry-revocations";

/// Why a list cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ListError {
    /// The file cannot be read or written.
    #[error("the revocation list {}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is not a valid revocation list for this cluster.
    #[error("the revocation list {}: {field} must be {expected}, found {found}", path.display())]
    Field {
        /// The file's path.
        path: PathBuf,
        /// The field's name.
        field: &'static str,
        /// The expected value.
        expected: String,
        /// The actual value.
        found: String,
    },
}

/// A cluster's signed revocation list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct List {
    /// The cluster's id.
    pub cluster: ClusterUuid,
    /// The list, signed by the root key.
    pub signed: Signed<Revocations>,
}

/// The file format. `signed` is authoritative; `number` and `serials` repeat it in readable form.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ListFile {
    version: u32,
    kind: String,
    cluster: String,
    number: u64,
    /// Strings, because TOML has no unsigned 64-bit integers.
    serials: Vec<String>,
    signed: String,
}

impl List {
    /// Signs the successor of `before` with `serials` added. The first list has number 1.
    #[must_use]
    pub fn after(before: Option<&Self>, root: &Root, serials: impl IntoIterator<Item = CertificateSerial>) -> Self {
        Self::after_number(before, 0, root, serials)
    }

    /// Like [`Self::after`], but the number also exceeds `floor`. Used when the file is behind the cluster's list.
    #[must_use]
    pub fn after_number(
        before: Option<&Self>,
        floor: u64,
        root: &Root,
        serials: impl IntoIterator<Item = CertificateSerial>,
    ) -> Self {
        let (number, mut all) = match before {
            Some(list) => (list.signed.statement.number, list.signed.statement.serials.clone()),
            None => (0, BTreeSet::new()),
        };
        all.extend(serials);
        let signed = root.key.sign_as_root(root.cluster, Revocations { number: number.max(floor) + 1, serials: all });
        Self { cluster: root.cluster, signed }
    }

    /// Reads the file of a list; `None` if there is no such file. Checks that `root` signed it for `cluster`.
    ///
    /// # Errors
    /// [`ListError`].
    pub fn read(path: &Path, cluster: ClusterUuid, root: PublicKey) -> Result<Option<Self>, ListError> {
        let field = |field, expected: &str, found: String| ListError::Field {
            path: path.to_owned(),
            field,
            expected: expected.to_owned(),
            found,
        };
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(ListError::Io { path: path.to_owned(), source }),
        };
        let file: ListFile = toml::from_str(&text)
            .map_err(|error| field("layout", "that of a revocation list", error.message().to_owned()))?;
        if file.kind != KIND {
            return Err(field("kind", KIND, file.kind));
        }
        if file.version != LIST_FILE_VERSION {
            return Err(field("version", &LIST_FILE_VERSION.to_string(), file.version.to_string()));
        }
        if file.cluster != cluster.to_string() {
            return Err(field("cluster", &cluster.to_string(), file.cluster));
        }
        let bytes = hex::decode(&file.signed).unwrap_or_default();
        let signed: Signed<Revocations> = Signed::decode(&bytes)
            .map_err(|error| field("signed", "a signed revocation list in hex", error.to_string()))?;
        let root_key = root.verifying().ok_or_else(|| field("root", "a usable public key", root.to_string()))?;
        if !signed.is_signed_by(cluster, &root_key) {
            return Err(field("signed", &format!("signed by root {root}"), "another signature".to_owned()));
        }
        let statement = &signed.statement;
        if statement.number != file.number || texts(&statement.serials) != file.serials {
            let found = format!("list {} of {}", file.number, plural(file.serials.len(), "serial"));
            return Err(field("number and serials", &format!("those of list {} as signed", statement.number), found));
        }
        Ok(Some(Self { cluster, signed }))
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// [`ListError::Io`].
    pub fn write(&self, path: &Path) -> Result<(), ListError> {
        let io = |source| ListError::Io { path: path.to_owned(), source };
        let statement = &self.signed.statement;
        let file = ListFile {
            version: LIST_FILE_VERSION,
            kind: KIND.to_owned(),
            cluster: self.cluster.to_string(),
            number: statement.number,
            serials: texts(&statement.serials),
            signed: hex::encode(self.signed.encode()),
        };
        let text = toml::to_string(&file).expect("texts and small numbers always serialize to TOML");
        // The list must be durable: a list number that a cluster has seen must never be reused.
        quarry_crashsafe::replace_via(path, &path.with_added_extension("new"), text.as_bytes())
            .map_err(|error| io(error.source))
    }
}

fn texts(serials: &BTreeSet<CertificateSerial>) -> Vec<String> {
    serials.iter().map(|serial| serial.0.to_string()).collect()
}

/// Publishes the list through the directory leader. Idempotent.
///
/// # Errors
/// A permanent [`CallError`] immediately, otherwise the last error at the deadline.
pub async fn apply(
    trust: &Trust,
    metas: &[String],
    list: &Signed<Revocations>,
    deadline: Duration,
) -> Result<v1::ApplyRevocationsReply, CallError> {
    let message = v1::ApplyRevocationsRequest { list: list.encode().into() };
    call_directory_leader(trust, metas, rpc::apply_revocations(&message), deadline).await
}

/// A certificate in the directory, with its revocation status.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Admitted {
    /// The certificate's contents.
    pub certificate: Certificate,
    /// Whether the latest revocation list names it.
    pub revoked: bool,
}

/// Returns the certificates of a full directory description, by serial, and the number of its revocation list.
/// Signatures are not verified, because no trust decision depends on the result.
#[must_use]
pub fn certificates(changes: &v1::Changes) -> (Vec<Admitted>, u64) {
    let list = published(changes);
    let decode = |bytes: &bytes::Bytes| Signed::<Certificate>::decode(bytes).ok().map(|signed| signed.statement);
    let admitted = |certificate: Certificate| {
        let revoked = list.serials.contains(&certificate.serial);
        Admitted { certificate, revoked }
    };
    let mut all: Vec<Admitted> = changes.certificates.iter().filter_map(decode).map(admitted).collect();
    all.sort_by_key(|it| it.certificate.serial);
    (all, list.number)
}

/// The serials of `list` that belong to no certificate of the directory, and not to TLS credentials.
#[must_use]
pub fn unknown(changes: &v1::Changes, list: &Revocations) -> Vec<u64> {
    not_admitted(changes, list).filter(|serial| !is_of_credentials(*serial)).map(|serial| serial.0).collect()
}

/// The serials of `list` that revoke TLS credentials.
#[must_use]
pub fn of_credentials(changes: &v1::Changes, list: &Revocations) -> BTreeSet<u64> {
    not_admitted(changes, list).filter(|serial| is_of_credentials(*serial)).map(|serial| serial.0).collect()
}

fn not_admitted(changes: &v1::Changes, list: &Revocations) -> impl Iterator<Item = CertificateSerial> {
    let known: BTreeSet<_> = certificates(changes).0.iter().map(|it| it.certificate.serial).collect();
    list.serials.iter().copied().filter(move |serial| !known.contains(serial))
}

/// The list of a full directory description. Its signature is not verified.
#[must_use]
pub fn published(changes: &v1::Changes) -> Revocations {
    Signed::<Revocations>::decode(&changes.revocations).map(|signed| signed.statement).unwrap_or_default()
}

/// The commands that give a data node a new signing key.
#[must_use]
pub fn new_key_hint(node: u64) -> String {
    format!(
        "quarry keys node --new-key --root ROOT.KEY --role datanode --id {node} --out DIR, then raft-admin node rotate-key {node}"
    )
}

/// The registered data nodes that `list` leaves without a valid certificate.
#[must_use]
pub fn silenced(changes: &v1::Changes, list: &Revocations) -> Vec<u64> {
    let (certificates, _) = certificates(changes);
    let has_certificate = |node: u64| {
        certificates.iter().any(|it| {
            let statement = &it.certificate;
            statement.node.0 == node && statement.role == Role::DataNode && !list.serials.contains(&statement.serial)
        })
    };
    changes.data_nodes.iter().map(|it| it.node).filter(|node| !has_certificate(*node)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_only_grows_and_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("revocations.toml");
        let root = Root::generate().unwrap();
        let read = || List::read(&path, root.cluster, root.public());
        assert_eq!(read().unwrap(), None);
        let first = List::after(None, &root, [CertificateSerial(7)]);
        first.write(&path).unwrap();
        assert_eq!(read().unwrap().unwrap(), first);
        let second = List::after(Some(&first), &root, [CertificateSerial(u64::MAX), CertificateSerial(7)]);
        second.write(&path).unwrap();
        let statement = read().unwrap().unwrap().signed.statement;
        assert_eq!(
            statement,
            Revocations { number: 2, serials: [CertificateSerial(7), CertificateSerial(u64::MAX)].into() }
        );
    }

    #[test]
    fn a_foreign_or_edited_list_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("revocations.toml");
        let (root, other) = (Root::generate().unwrap(), Root::generate().unwrap());
        List::after(None, &root, [CertificateSerial(7)]).write(&path).unwrap();
        let refused = |cluster, key| match List::read(&path, cluster, key) {
            Err(ListError::Field { field, .. }) => field,
            other => panic!("{other:?}"),
        };
        assert_eq!(refused(other.cluster, root.public()), "cluster");
        assert_eq!(refused(root.cluster, other.public()), "signed");
        let text = fs::read_to_string(&path).unwrap();
        for (from, to, field) in [
            ("number = 1", "number = 2", "number and serials"),
            ("serials = [\"7\"]", "serials = [\"8\"]", "number and serials"),
            ("version = 1", "version = 2", "version"),
            (KIND, "quarry-root-key", "kind"),
            ("number = 1", "count = 1", "layout"),
        ] {
            assert!(text.contains(from), "{text}");
            fs::write(&path, text.replace(from, to)).unwrap();
            assert_eq!(refused(root.cluster, root.public()), field);
        }
    }
}
