//! Whom to believe and where the other data nodes are, as the directory tells it.
//!
//! Takes the directory's changes from whatever meta node brings them: certificates and revocations prove themselves by the root's signature,
//! and the generation only grows. Decides nothing about regions.

use parking_lot::RwLock;
use quarry_cluster::ClusterView;
use quarry_proto::v1;
use quarry_wire::{
    certificate::Certificate,
    ids::{CertificateSerial, ClusterUuid, FeedNumber, Generation, NodeId},
    keyring::{Keyring, TrustError, Verified},
    signed::{SecretKey, Signed, Statement},
};

/// What is known of the cluster.
pub(crate) struct Membership {
    cluster: ClusterUuid,
    signer: RwLock<Signer>,
    known: RwLock<ClusterView>,
}

/// Whose signature this node's statements have.
struct Signer {
    key: SecretKey,
    certificate: Signed<Certificate>,
}

impl Membership {
    pub(crate) fn new(
        mut keyring: Keyring,
        key: SecretKey,
        certificate: &Signed<Certificate>,
    ) -> Result<Self, TrustError> {
        keyring.admit(certificate)?;
        Ok(Self {
            cluster: keyring.cluster(),
            signer: RwLock::new(Signer { key, certificate: certificate.clone() }),
            known: RwLock::new(ClusterView::new(keyring)),
        })
    }

    pub(crate) fn cluster(&self) -> ClusterUuid {
        self.cluster
    }

    pub(crate) fn seen(&self) -> Option<FeedNumber> {
        self.known.read().seen()
    }

    pub(crate) fn generation(&self) -> Generation {
        self.known.read().keyring().generation()
    }

    /// Takes note of a generation; false if it is over.
    pub(crate) fn see_generation(&self, generation: Generation) -> bool {
        self.known.write().see_generation(generation).is_ge()
    }

    /// The certificate that this node signs under, if it is revoked: nothing that it signs is believed.
    pub(crate) fn revoked(&self) -> Option<CertificateSerial> {
        let serial = self.signer.read().certificate.statement.serial;
        self.known.read().keyring().is_revoked(serial).then_some(serial)
    }

    /// Takes in what a meta node says changed. Older news than what is here adds certificates only.
    pub(crate) fn apply(&self, changes: v1::Changes) {
        let before = self.revoked();
        self.known.write().apply(&changes);
        if let (None, Some(serial)) = (before, self.revoked()) {
            tracing::error!(
                %serial,
                "the certificate that this node signs under is revoked, nothing that it holds can be read: give it another key (quarry keys node --new-key, raft-admin node rotate-key)"
            );
        }
    }

    /// Where another data node's gRPC server is.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.known.read().data_node(node).map(str::to_owned)
    }

    pub(crate) fn verify<S: Statement>(&self, signed: Signed<S>) -> Result<Verified<S>, TrustError> {
        self.known.read().keyring().verify(signed)
    }

    /// Signs as this node, in the present generation.
    pub(crate) fn sign<S: Statement>(&self, statement: S) -> Signed<S> {
        let generation = self.generation();
        let signer = self.signer.read();
        signer.key.sign(self.cluster, generation, signer.certificate.statement.serial, statement)
    }

    /// The certificate of the key that this node signs with.
    pub(crate) fn certificate(&self) -> Signed<Certificate> {
        self.signer.read().certificate.clone()
    }

    /// Signs with another key from now on. What the last one signed is believed until it is revoked.
    pub(crate) fn sign_with(&self, key: SecretKey, certificate: Signed<Certificate>) -> Result<(), TrustError> {
        self.known.write().admit(&certificate)?;
        *self.signer.write() = Signer { key, certificate };
        Ok(())
    }
}
