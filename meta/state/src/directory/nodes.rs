//! Nodes and trust: root-signed certificates, the revocation list and control service addresses.
//!
//! Keeps *Nothing unsigned*: apply verifies every signature, so a replica never stores an unsigned statement.

use super::{Directory, feed::Topic, labels::Labels};
use quarry_wire::{
    certificate::{Certificate, Revocations, Role},
    ids::{CertificateSerial, FeedNumber, NodeId},
    keyring::Keyring,
    limits::LABEL_BYTES_MAX,
    signed::Signed,
};
use serde::{Deserialize, Serialize};

/// Longest address of a control service, in bytes.
pub const NODE_ADDRESS_BYTES_MAX: usize = 256;

/// A node that announced itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// The node.
    pub id: NodeId,
    /// Where its control service listens, as `host:port`.
    pub address: String,
    /// Service state; applies to data nodes only.
    pub standing: Standing,
    /// Failure domains; applies to data nodes only.
    pub labels: Labels,
    /// Number of this announcement in the feed.
    pub changed: FeedNumber,
}

/// A data node's service state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Standing {
    /// Serves reads and receives new grants.
    #[default]
    Serving,
    /// Serves reads but receives no new grants.
    Draining,
    /// Holds no data and offers no memory.
    Decommissioned,
    /// Like `Draining`, but at the node's own request, and only until its process ends. From state version 12.
    Stopping,
}

impl Standing {
    /// The name that tools display.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Draining => "draining",
            Self::Decommissioned => "decommissioned",
            Self::Stopping => "stopping",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Numbered<S> {
    pub(super) signed: Signed<S>,
    pub(super) changed: FeedNumber,
}

/// Why a certificate, revocation list or node update was refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum NodeRefusal {
    /// The cluster was not initialised yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// Verification against the keyring failed.
    #[error("verification failed: {why}")]
    Untrusted {
        /// The verification error.
        why: String,
    },
    /// The node has no valid certificate.
    #[error("{node} has no valid certificate: admit one first")]
    UnknownNode {
        /// The requested node.
        node: NodeId,
    },
    /// The address is empty or too long.
    #[error("an address has 1 to {NODE_ADDRESS_BYTES_MAX} bytes, this one has {found}")]
    Address {
        /// Length in bytes.
        found: usize,
    },
    /// The label is too long.
    #[error("a label has at most {LABEL_BYTES_MAX} bytes, this one has {found}")]
    Label {
        /// Length in bytes.
        found: usize,
    },
    /// The node ID is retired.
    #[error("{node} was removed or forgotten, and a number is never used again: give the node a new one")]
    Retired {
        /// The node.
        node: NodeId,
    },
    /// A node with live regions cannot be forgotten.
    #[error(
        "{node} counts as alive (regions: {regions}): decommission it first, or, if it has stopped, wait until \
         `raft-admin node list` shows it as dead"
    )]
    Alive {
        /// The node.
        node: NodeId,
        /// Number of regions that are up.
        regions: usize,
    },
    /// Decommissioning is irreversible, because it invalidates the node's memory.
    #[error("{node} is decommissioned permanently: forget it, and give the node a new number to use it again")]
    Decommissioned {
        /// The node.
        node: NodeId,
    },
}

impl Directory {
    pub(super) fn admit(&mut self, signed: &Signed<Certificate>) -> Result<FeedNumber, NodeRefusal> {
        let keyring = self.keyring.as_mut().ok_or(NodeRefusal::NotInitialised)?;
        keyring.admit(signed).map_err(|why| NodeRefusal::Untrusted { why: why.to_string() })?;
        let serial = signed.statement.serial;
        if let Some(stored) = self.certificates.get(&serial) {
            return Ok(stored.changed);
        }
        let changed = self.add_to_feed(Topic::Certificate(serial), None);
        self.certificates.insert(serial, Numbered { signed: signed.clone(), changed });
        Ok(changed)
    }

    pub(super) fn revoke(&mut self, list: &Signed<Revocations>) -> Result<FeedNumber, NodeRefusal> {
        let keyring = self.keyring.as_mut().ok_or(NodeRefusal::NotInitialised)?;
        let again = self.revocations.as_ref().filter(|stored| stored.signed.statement == list.statement);
        keyring.replace_revocations(list).map_err(|why| NodeRefusal::Untrusted { why: why.to_string() })?;
        if let Some(stored) = again {
            return Ok(stored.changed);
        }
        let old = self.revocations.as_ref().map(|stored| stored.changed);
        let changed = self.add_to_feed(Topic::Revocations, old);
        self.revocations = Some(Numbered { signed: list.clone(), changed });
        Ok(changed)
    }

    pub(super) fn announce(&mut self, id: NodeId, address: &str) -> Result<FeedNumber, NodeRefusal> {
        if self.cluster.is_none() {
            return Err(NodeRefusal::NotInitialised);
        }
        if address.is_empty() || address.len() > NODE_ADDRESS_BYTES_MAX {
            return Err(NodeRefusal::Address { found: address.len() });
        }
        if self.is_retired(id) {
            return Err(NodeRefusal::Retired { node: id });
        }
        if !self.is_certified(id, Role::DataNode) && !self.is_certified(id, Role::Meta) {
            return Err(NodeRefusal::UnknownNode { node: id });
        }
        let old = match self.nodes.get(&id) {
            Some(stored) if stored.address == address => return Ok(stored.changed),
            stored => stored.map(|stored| stored.changed),
        };
        let changed = self.add_to_feed(Topic::Node(id), old);
        let kept = self.nodes.get(&id).map(|stored| (stored.standing, stored.labels.clone()));
        let (standing, labels) = kept.unwrap_or_default();
        self.nodes.insert(id, Node { id, address: address.to_owned(), standing, labels, changed });
        Ok(changed)
    }

    /// Decommissioning permanently ends all of the node's incarnations. Values without a copy elsewhere are lost.
    pub(super) fn set_standing(&mut self, id: NodeId, standing: Standing) -> Result<FeedNumber, NodeRefusal> {
        if self.is_retired(id) {
            return Err(NodeRefusal::Retired { node: id });
        }
        if !self.is_certified(id, Role::DataNode) {
            return Err(NodeRefusal::UnknownNode { node: id });
        }
        let stored = self.nodes.get(&id).ok_or(NodeRefusal::UnknownNode { node: id })?;
        if stored.standing == standing {
            return Ok(stored.changed);
        }
        if stored.standing == Standing::Decommissioned {
            return Err(NodeRefusal::Decommissioned { node: id });
        }
        let changed = self.store_standing(id, standing);
        if standing == Standing::Decommissioned {
            let up: Vec<_> = self.regions_of(id).filter(|it| it.state.up).map(|it| it.state.region).collect();
            for region in up {
                self.begin_incarnation(region, None);
            }
        }
        Ok(changed)
    }

    /// Changes the standing of an announced node, and tells the shards.
    pub(super) fn store_standing(&mut self, id: NodeId, standing: Standing) -> FeedNumber {
        let changed = self.add_to_feed(Topic::Node(id), Some(self.nodes[&id].changed));
        let stored = self.nodes.get_mut(&id).expect("the entry was looked up above");
        stored.standing = standing;
        stored.changed = changed;
        changed
    }

    /// Removes a data node that has no live region and retires its ID. Idempotent.
    pub(super) fn forget_node(&mut self, id: NodeId) -> Result<FeedNumber, NodeRefusal> {
        if let Some(changed) = self.retired.get(&id) {
            return Ok(*changed);
        }
        if self.cluster.is_none() {
            return Err(NodeRefusal::NotInitialised);
        }
        if !self.nodes.contains_key(&id) || self.is_certified(id, Role::Meta) {
            return Err(NodeRefusal::UnknownNode { node: id });
        }
        let regions = self.regions_of(id).filter(|it| it.state.up).count();
        if regions > 0 {
            return Err(NodeRefusal::Alive { node: id, regions });
        }
        self.forget_regions(id);
        self.forget_announcement(id);
        self.retire(id);
        Ok(self.retired[&id])
    }

    pub(super) fn forget_announcement(&mut self, id: NodeId) {
        if let Some(stored) = self.nodes.remove(&id) {
            self.index.remove(&stored.changed);
        }
    }

    /// Whether a certificate that is not revoked names `node` in `role`.
    #[must_use]
    pub fn is_certified(&self, node: NodeId, role: Role) -> bool {
        self.certificates.values().any(|stored| {
            let statement = &stored.signed.statement;
            statement.node == node && statement.role == role && !self.is_revoked(statement.serial)
        })
    }

    /// Whether any certificate, including a revoked one, names `node` in `role`.
    #[must_use]
    pub fn was_certified(&self, node: NodeId, role: Role) -> bool {
        self.certificates
            .values()
            .any(|stored| stored.signed.statement.node == node && stored.signed.statement.role == role)
    }

    /// Whether the newest revocation list names `serial`.
    #[must_use]
    pub fn is_revoked(&self, serial: CertificateSerial) -> bool {
        self.revocations.as_ref().is_some_and(|stored| stored.signed.statement.serials.contains(&serial))
    }

    /// The announced nodes, ordered by ID.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// The announcement of `node`, if any.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&Node> {
        self.nodes.get(&node)
    }

    /// The certificates admitted, revoked ones included, by serial.
    pub fn certificates(&self) -> impl Iterator<Item = &Signed<Certificate>> {
        self.certificates.values().map(|stored| &stored.signed)
    }

    /// The newest revocation list.
    #[must_use]
    pub fn revocations(&self) -> Option<&Signed<Revocations>> {
        self.revocations.as_ref().map(|stored| &stored.signed)
    }

    /// The trusted keys; `None` before initialisation.
    #[must_use]
    pub const fn keyring(&self) -> Option<&Keyring> {
        self.keyring.as_ref()
    }
}
