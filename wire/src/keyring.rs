//! Verification of signed statements (*Nothing unsigned*).
//!
//! A *statement* is a grant, a batch of attestations, a region record, a certificate or a revocation list. The root
//! numbers its revocation lists in rising order.
//!
//! The keyring holds the cluster id, the root public key, the highest generation seen, and the certificates and
//! revocations signed by the root. It accepts a statement if the certificate is known, is not revoked, has the required
//! role and belongs to the node that the statement describes. The signature must be valid for this cluster and the
//! current generation.

use crate::{
    batch_verify::{self, SignatureCheck},
    certificate::{Certificate, Revocations, Role},
    ids::{CertificateSerial, ClusterUuid, Generation, NodeId},
    signed::{PublicKey, Signed, Statement, StatementKind},
};
use ed25519_dalek::VerifyingKey;
use std::collections::{BTreeMap, BTreeSet};

/// A statement failed verification.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TrustError {
    /// The statement is from an earlier or a later generation.
    #[error(
        "the statement is of generation {found}, this cluster is in generation {expected}: its memory was voided by a restore"
    )]
    Generation {
        /// The current generation.
        expected: Generation,
        /// The statement's generation.
        found: Generation,
    },
    /// The signer's certificate is unknown.
    #[error("the certificate {serial} is not known here: ask the directory for it")]
    UnknownCertificate {
        /// The certificate's serial.
        serial: CertificateSerial,
    },
    /// The signer's certificate was revoked.
    #[error("the certificate {serial} was revoked")]
    Revoked {
        /// The certificate's serial.
        serial: CertificateSerial,
    },
    /// The signer's role may not sign this kind of statement.
    #[error("only a {expected} may sign this statement, the signer is a {found}")]
    Role {
        /// The required role.
        expected: Role,
        /// The signer's role.
        found: Role,
    },
    /// The statement describes a node other than its signer.
    #[error("the statement is about {expected} but was signed by {found}")]
    Signer {
        /// The node that the statement is about.
        expected: NodeId,
        /// The node that signed.
        found: NodeId,
    },
    /// The signature is invalid for this key, statement and cluster.
    #[error("the signature does not match: the bytes were changed, or made for another cluster")]
    BadSignature,
    /// A public key is weak or not a curve point.
    #[error("the public key is not usable")]
    BadKey,
    /// The same serial was certified before with other contents.
    #[error("the certificate {serial} is already known with other contents")]
    SerialReused {
        /// The reused serial.
        serial: CertificateSerial,
    },
    /// The keyring holds a different revocation list with the same number.
    #[error("revocation list {number} is already known with other serials: give the next one a greater number")]
    RevocationsReused {
        /// The number that both lists carry.
        number: u64,
    },
    /// The revocation list is older than the one held.
    #[error("revocation list {found} is older than list {held}")]
    OldRevocations {
        /// The number of the keyring's list.
        held: u64,
        /// The number of the rejected list.
        found: u64,
    },
}

/// A statement whose signature was checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verified<S>(Signed<S>);

impl<S> Verified<S> {
    /// The verified statement.
    #[must_use]
    pub const fn get(&self) -> &S {
        &self.0.statement
    }
    /// The statement with its signature, for forwarding.
    #[must_use]
    pub const fn signed(&self) -> &Signed<S> {
        &self.0
    }
    /// Returns the statement without its signature.
    #[must_use]
    pub fn into_inner(self) -> S {
        self.0.statement
    }
}

/// The trusted keys of a cluster.
#[derive(Clone, Debug)]
pub struct Keyring {
    cluster: ClusterUuid,
    root: VerifyingKey,
    generation: Generation,
    certificates: BTreeMap<CertificateSerial, (Signed<Certificate>, VerifyingKey)>,
    /// The newest list.
    revocations: Revocations,
    /// The serials of all lists seen.
    revoked: BTreeSet<CertificateSerial>,
}

impl Keyring {
    /// Creates a keyring that trusts only the root.
    ///
    /// # Errors
    /// [`TrustError::BadKey`] if `root` is invalid.
    pub fn new(cluster: ClusterUuid, root: PublicKey) -> Result<Self, TrustError> {
        let root = root.verifying().ok_or(TrustError::BadKey)?;
        Ok(Self {
            cluster,
            root,
            generation: Generation(0),
            certificates: BTreeMap::new(),
            revocations: Revocations::default(),
            revoked: BTreeSet::new(),
        })
    }

    /// The cluster id.
    #[must_use]
    pub const fn cluster(&self) -> ClusterUuid {
        self.cluster
    }
    /// The root's public key.
    #[must_use]
    pub fn root(&self) -> PublicKey {
        PublicKey(self.root.to_bytes())
    }
    /// The highest generation seen.
    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.generation
    }
    /// Number of the newest revocation list.
    #[must_use]
    pub const fn revocation_number(&self) -> u64 {
        self.revocations.number
    }
    /// A local counter that grows with each newer list and each further revoked serial. A cached verification is valid
    /// in one epoch only.
    #[must_use]
    pub fn revocation_epoch(&self) -> u64 {
        self.revocations.number.saturating_add(self.revoked.len() as u64)
    }
    /// The certificates held, revoked ones included.
    pub fn certificates(&self) -> impl Iterator<Item = &Signed<Certificate>> {
        self.certificates.values().map(|(signed, _)| signed)
    }

    /// Advances to `generation`. Returns false and changes nothing if it is older than the current one.
    pub fn see_generation(&mut self, generation: Generation) -> bool {
        self.generation = self.generation.max(generation);
        self.generation == generation
    }

    /// Adds a certificate signed by the root. Idempotent.
    ///
    /// # Errors
    /// [`TrustError`] if the root did not sign it, or signed another one with its serial before.
    pub fn admit(&mut self, certificate: &Signed<Certificate>) -> Result<(), TrustError> {
        self.signed_by_root(certificate)?;
        let statement = &certificate.statement;
        let key = statement.key.verifying().ok_or(TrustError::BadKey)?;
        match self.certificates.get(&statement.serial) {
            Some((held, _)) if held.statement != *statement => {
                Err(TrustError::SerialReused { serial: statement.serial })
            }
            Some(_) => Ok(()),
            None => {
                self.certificates.insert(statement.serial, (certificate.clone(), key));
                Ok(())
            }
        }
    }

    /// Whether a revocation list named this certificate.
    #[must_use]
    pub fn is_revoked(&self, serial: CertificateSerial) -> bool {
        self.revoked.contains(&serial)
    }

    /// Adds the serials of a list that the root signed. Serials of earlier lists stay revoked.
    ///
    /// # Errors
    /// [`TrustError`] if the root did not sign the list, or if the keyring holds a newer list or a different one with
    /// the same number. In the last two cases the serials are still added, because a restored cluster may reuse a
    /// number.
    pub fn revoke(&mut self, list: &Signed<Revocations>) -> Result<(), TrustError> {
        self.signed_by_root(list)?;
        self.revoked.extend(&list.statement.serials);
        self.set_newest(list)
    }

    /// Replaces the revoked serials with those of a newer list. Only for the directory's state machine: its snapshots
    /// hold one list, and replicas must agree whether they started from a snapshot or from the log. Its leader proposes
    /// only lists that keep all serials.
    ///
    /// # Errors
    /// Those of [`Self::revoke`]; the keyring is unchanged.
    pub fn replace_revocations(&mut self, list: &Signed<Revocations>) -> Result<(), TrustError> {
        self.signed_by_root(list)?;
        self.set_newest(list)?;
        self.revoked.clone_from(&list.statement.serials);
        Ok(())
    }

    fn set_newest(&mut self, list: &Signed<Revocations>) -> Result<(), TrustError> {
        if list.statement.number < self.revocations.number {
            return Err(TrustError::OldRevocations { held: self.revocations.number, found: list.statement.number });
        }
        // A number must identify one list: processes never fetch a list whose number they already hold.
        if list.statement.number == self.revocations.number && list.statement != self.revocations {
            return Err(TrustError::RevocationsReused { number: list.statement.number });
        }
        self.revocations = list.statement.clone();
        Ok(())
    }

    /// Checks a statement of a node: certificate, role, node, generation, signature.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn verify<S: Statement>(&self, signed: Signed<S>) -> Result<Verified<S>, TrustError> {
        if signed.is_signed_by(self.cluster, self.signer(&signed)?) {
            Ok(Verified(signed))
        } else {
            Err(TrustError::BadSignature)
        }
    }

    /// Like [`Self::verify`], but uses batch verification, which takes about 60% of the time for many statements. A key
    /// holder can craft a signature that passes only in a batch; see `batch_verify.rs`.
    pub fn verify_all<S: Statement>(&self, statements: &[&Signed<S>]) -> Vec<Result<(), TrustError>> {
        let signers: Vec<_> = statements.iter().map(|signed| self.signer(signed)).collect();
        let checks = statements.iter().zip(&signers);
        // A statement whose signer is refused needs no signature check. Its verdict is that refusal.
        let checks = checks.filter_map(|(signed, signer)| Some(signed.signature_check(self.cluster, signer.ok()?)));
        let checks: Vec<SignatureCheck<'_>> = checks.collect();
        let all_valid = checks.is_empty() || batch_verify::all_valid(&checks);
        let mut checks = checks.iter();
        let verdict = |signer: Result<&VerifyingKey, TrustError>| {
            signer?;
            let check = checks.next().expect("each known signer has a check");
            if all_valid || check.is_valid() { Ok(()) } else { Err(TrustError::BadSignature) }
        };
        signers.into_iter().map(verdict).collect()
    }

    /// Makes the checks of [`Self::verify`] except the costly one of the signature.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn check_signer<S: Statement>(&self, signed: &Signed<S>) -> Result<(), TrustError> {
        self.signer(signed).map(drop)
    }

    /// Checks that the signer is authorized for the statement and returns its key.
    fn signer<S: Statement>(&self, signed: &Signed<S>) -> Result<&VerifyingKey, TrustError> {
        let expected_role = match S::KIND {
            StatementKind::Certificate | StatementKind::Revocations => return self.root_for(signed),
            StatementKind::Grant => Role::Meta,
            StatementKind::AttestationBatch | StatementKind::RegionRecord => Role::DataNode,
        };
        if signed.generation != self.generation {
            return Err(TrustError::Generation { expected: self.generation, found: signed.generation });
        }
        let serial = signed.serial;
        let (certificate, key) = self.certificates.get(&serial).ok_or(TrustError::UnknownCertificate { serial })?;
        if self.is_revoked(serial) {
            return Err(TrustError::Revoked { serial });
        }
        let certified = &certificate.statement;
        if certified.role != expected_role {
            return Err(TrustError::Role { expected: expected_role, found: certified.role });
        }
        let subject = signed.statement.signer().expect("only root statements have no signer node");
        if certified.node != subject {
            return Err(TrustError::Signer { expected: subject, found: certified.node });
        }
        Ok(key)
    }

    /// Checks that the statement has the root's generation and serial, and returns the root's key.
    fn root_for<S: Statement>(&self, signed: &Signed<S>) -> Result<&VerifyingKey, TrustError> {
        if signed.generation != Generation(0) {
            return Err(TrustError::Generation { expected: Generation(0), found: signed.generation });
        }
        if signed.serial != CertificateSerial(0) {
            return Err(TrustError::UnknownCertificate { serial: signed.serial });
        }
        Ok(&self.root)
    }

    fn signed_by_root<S: Statement>(&self, signed: &Signed<S>) -> Result<(), TrustError> {
        let root = self.root_for(signed)?;
        if signed.is_signed_by(self.cluster, root) { Ok(()) } else { Err(TrustError::BadSignature) }
    }
}
