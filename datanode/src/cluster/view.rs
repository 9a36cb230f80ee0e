//! This node's view of the cluster (trusted keys and data node addresses) and its own signing key.
//!
//! Changes are accepted from any meta node, because the root signs certificates and revocations and the generation is
//! monotonic.

use crate::cluster::names::Names;
use parking_lot::RwLock;
use quarry_cluster::ClusterView;
use quarry_proto::v1;
use quarry_trust::Trust;
use quarry_wire::{
    certificate::{Certificate, Revocations},
    ids::{CertificateSerial, ClusterUuid, FeedNumber, Generation, NamespaceId, NodeId},
    keyring::{Keyring, TrustError, Verified},
    signed::{SecretKey, Signed, Statement},
};
use tokio::sync::Notify;

/// A thread-safe [`ClusterView`] that can also sign as this node.
pub(crate) struct NodeView {
    cluster: ClusterUuid,
    signer: RwLock<Signer>,
    known: RwLock<ClusterView>,
    names: RwLock<Names>,
    namespace_changed: Notify,
    revocations_changed: Notify,
}

/// The node's current signing key.
struct Signer {
    key: SecretKey,
    certificate: Signed<Certificate>,
}

impl NodeView {
    pub(crate) fn new(
        mut keyring: Keyring,
        key: SecretKey,
        certificate: &Signed<Certificate>,
        trust: Trust,
    ) -> Result<Self, TrustError> {
        keyring.admit(certificate)?;
        Ok(Self {
            cluster: keyring.cluster(),
            signer: RwLock::new(Signer { key, certificate: certificate.clone() }),
            known: RwLock::new(ClusterView::new(keyring, trust)),
            names: RwLock::default(),
            namespace_changed: Notify::new(),
            revocations_changed: Notify::new(),
        })
    }

    pub(crate) fn cluster(&self) -> ClusterUuid {
        self.cluster
    }

    pub(crate) fn seen(&self) -> Option<FeedNumber> {
        self.known.read().seen()
    }

    /// Waits until [`NodeView::seen`] has passed a change of a namespace since the last call. Only one task may wait.
    pub(crate) async fn namespace_changed(&self) {
        self.namespace_changed.notified().await;
    }

    pub(crate) fn namespace_name(&self, id: NamespaceId) -> Option<String> {
        let generation = self.generation();
        self.names.read().get(generation, id)
    }

    pub(crate) fn generation(&self) -> Generation {
        self.known.read().keyring().generation()
    }

    /// Records a generation. Returns false if it is stale.
    pub(crate) fn see_generation(&self, generation: Generation) -> bool {
        self.known.write().see_generation(generation).is_ge()
    }

    /// The serial of this node's certificate, if it is revoked. Peers then reject all of the node's signatures.
    pub(crate) fn revoked(&self) -> Option<CertificateSerial> {
        let serial = self.signer.read().certificate.statement.serial;
        self.known.read().keyring().is_revoked(serial).then_some(serial)
    }

    /// Applies changes from a meta node. Stale changes only add certificates.
    pub(crate) fn apply(&self, changes: v1::Changes) {
        let before = self.revoked();
        let has_newer_list = {
            let mut known = self.known.write();
            let number = known.keyring().revocation_number();
            known.apply(&changes);
            known.keyring().revocation_number() > number
        };
        if has_newer_list {
            self.revocations_changed.notify_one();
        }
        self.names.write().apply(&changes);
        if !changes.namespaces.is_empty() || !changes.deleted_namespaces.is_empty() {
            self.namespace_changed.notify_one();
        }
        if before.is_none() {
            self.log_if_revoked();
        }
    }

    /// The newest revocation list.
    pub(crate) fn revocations(&self) -> Option<Signed<Revocations>> {
        self.known.read().revocations().cloned()
    }

    /// Waits until a meta node has sent a newer list since the last call. Only one task may wait.
    pub(crate) async fn revocations_changed(&self) {
        self.revocations_changed.notified().await;
    }

    /// Verifies and applies the list that an earlier process has saved.
    pub(crate) fn resume_revocations(&self, list: &Signed<Revocations>) -> Result<(), TrustError> {
        self.known.write().revoke(list)?;
        self.log_if_revoked();
        Ok(())
    }

    fn log_if_revoked(&self) {
        if let Some(serial) = self.revoked() {
            tracing::error!(
                %serial,
                "this node's signing certificate is revoked, so its copies are unreadable: rotate its key (quarry keys node --new-key, raft-admin node rotate-key)"
            );
        }
    }

    /// The gRPC address of a data node.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.known.read().data_node(node).map(str::to_owned)
    }

    pub(crate) fn verify<S: Statement>(&self, signed: Signed<S>) -> Result<Verified<S>, TrustError> {
        self.known.read().keyring().verify(signed)
    }

    /// Signs as this node, in the current generation.
    pub(crate) fn sign<S: Statement>(&self, statement: S) -> Signed<S> {
        let generation = self.generation();
        let signer = self.signer.read();
        signer.key.sign(self.cluster, generation, signer.certificate.statement.serial, statement)
    }

    /// The certificate of the key that this node signs with.
    pub(crate) fn certificate(&self) -> Signed<Certificate> {
        self.signer.read().certificate.clone()
    }

    /// Whether this node has used the certificate, or has learned of it from the directory.
    pub(crate) fn knows(&self, serial: CertificateSerial) -> bool {
        self.known.read().keyring().certificates().any(|it| it.statement.serial == serial)
    }

    /// Switches to a new signing key. Signatures of the old key stay valid until it is revoked.
    pub(crate) fn sign_with(&self, key: SecretKey, certificate: Signed<Certificate>) -> Result<(), TrustError> {
        self.known.write().admit(&certificate)?;
        *self.signer.write() = Signer { key, certificate };
        Ok(())
    }
}
