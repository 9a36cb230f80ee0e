//! The keyring and the data nodes' addresses, kept current from the directory's feed.
//!
//! Certificates and revocation lists carry the root's signature, so any meta node may deliver them.

use quarry_proto::{convert, v1};
use quarry_trust::Trust;
use quarry_wire::{
    certificate::{Certificate, Revocations},
    ids::{FeedNumber, Generation, NodeId},
    keyring::{Keyring, TrustError},
    signed::Signed,
};
use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

/// One process's copy of the directory's keys and data nodes.
#[derive(Debug)]
pub struct ClusterView {
    keyring: Keyring,
    trust: Trust,
    /// The keyring's newest list, with its signature.
    revocations: Option<Signed<Revocations>>,
    seen: Option<FeedNumber>,
    data_nodes: BTreeMap<NodeId, String>,
    retired: BTreeSet<NodeId>,
}

impl ClusterView {
    /// A view that knows no node yet. It passes revocations on to `trust`, which refuses the revoked credentials.
    pub fn new(keyring: Keyring, trust: Trust) -> Self {
        Self { keyring, trust, revocations: None, seen: None, data_nodes: BTreeMap::new(), retired: BTreeSet::new() }
    }

    /// The keyring that verifies signed statements.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Adds a certificate to the keyring.
    ///
    /// # Errors
    /// As [`Keyring::admit`].
    pub fn admit(&mut self, certificate: &Signed<Certificate>) -> Result<(), TrustError> {
        self.keyring.admit(certificate)
    }

    /// The newest revocation list.
    pub fn revocations(&self) -> Option<&Signed<Revocations>> {
        self.revocations.as_ref()
    }

    /// The newest applied feed number.
    pub fn seen(&self) -> Option<FeedNumber> {
        self.seen
    }

    /// Resets the feed position, so that the next request fetches the whole feed.
    pub fn forget_seen(&mut self) {
        self.seen = None;
    }

    /// The gRPC address of a data node.
    pub fn data_node(&self, node: NodeId) -> Option<&str> {
        self.data_nodes.get(&node).map(String::as_str)
    }

    /// Compares `generation` with the current one and adopts it if it is newer.
    pub fn see_generation(&mut self, generation: Generation) -> Ordering {
        let order = generation.cmp(&self.keyring.generation());
        if order.is_gt() {
            self.keyring.see_generation(generation);
            // A restored cluster has its own feed and does not know of removals after its backup.
            self.seen = None;
            self.retired.clear();
        }
        order
    }

    /// Applies changes from the feed. If they are older than the view, ignores their addresses and returns false.
    pub fn apply(&mut self, changes: &v1::Changes) -> bool {
        self.update_keyring(changes);
        let at = changes.at.map(FeedNumber::from);
        // A retirement is final within a generation, so it counts even in changes that are older than the view. One
        // from an earlier generation does not, because a restore may have undone it.
        if at.is_none_or(|at| at.0.generation >= self.keyring.generation()) {
            for node in changes.retired.iter().copied().map(NodeId) {
                self.retired.insert(node);
                self.data_nodes.remove(&node);
            }
        }
        if at < self.seen {
            return false;
        }
        for node in &changes.data_nodes {
            if !node.address.is_empty() && !self.retired.contains(&NodeId(node.node)) {
                self.data_nodes.insert(NodeId(node.node), node.address.clone());
            }
        }
        self.trust.names().prefetch(changes.data_nodes.iter().map(|node| node.address.as_str()));
        self.seen = at;
        true
    }

    fn update_keyring(&mut self, changes: &v1::Changes) {
        for bytes in &changes.certificates {
            match convert::signed::<Certificate>(bytes).map(|certificate| self.keyring.admit(&certificate)) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "certificate from the directory failed verification"),
                Err(error) => tracing::warn!(%error, "malformed certificate from the directory"),
            }
        }
        if !changes.revocations.is_empty() {
            match convert::signed::<Revocations>(&changes.revocations).map(|list| self.revoke(&list)) {
                Ok(Ok(()) | Err(TrustError::OldRevocations { .. })) => {}
                Ok(Err(error)) => tracing::warn!(%error, "revocation list from the directory failed verification"),
                Err(error) => tracing::warn!(%error, "malformed revocation list from the directory"),
            }
        }
    }

    /// Refuses the keys and credentials of `list` from now on.
    ///
    /// # Errors
    /// As [`Keyring::revoke`].
    pub fn revoke(&mut self, list: &Signed<Revocations>) -> Result<(), TrustError> {
        let result = self.keyring.revoke(list);
        if result.is_ok() {
            self.revocations = Some(list.clone());
        }
        // The keyring takes the serials of every list that the root signed, even of an outdated one, and of no other.
        self.trust.revoke(list.statement.serials.iter().copied().filter(|serial| self.keyring.is_revoked(*serial)));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{ids::ClusterUuid, signed::SecretKey};

    fn view() -> ClusterView {
        let root = SecretKey::from_seed(&[1; 32]).public();
        let mut view = ClusterView::new(Keyring::new(ClusterUuid([7; 16]), root).unwrap(), Trust::off());
        view.see_generation(Generation(1));
        view
    }

    /// Changes that place node 7 at `address`.
    fn changes(generation: u32, number: u64, address: &str) -> v1::Changes {
        let at = Some(FeedNumber::new(Generation(generation), number).into());
        let mut changes = v1::Changes { at, data_nodes: vec![Default::default()], ..Default::default() };
        (changes.data_nodes[0].node, changes.data_nodes[0].address) = (7, address.to_owned());
        changes
    }

    #[test]
    fn an_overtaken_reply_does_not_restore_an_old_address() {
        let mut view = view();
        assert!(view.apply(&changes(1, 2, "new:1")));
        assert!(!view.apply(&changes(1, 1, "old:1")));
        assert_eq!(view.data_node(NodeId(7)), Some("new:1"));
    }

    #[test]
    fn a_retirement_lasts_for_its_generation() {
        let mut view = view();
        let retirement = v1::Changes { retired: vec![7], ..changes(1, 1, "h:1") };
        view.apply(&retirement);
        view.apply(&changes(1, 2, "h:1"));
        assert_eq!(view.data_node(NodeId(7)), None);
        assert!(view.see_generation(Generation(2)).is_gt());
        assert!(view.see_generation(Generation(1)).is_lt());
        assert_eq!(view.seen(), None);
        view.apply(&changes(2, 1, "h:1"));
        view.apply(&retirement);
        assert_eq!(view.data_node(NodeId(7)), Some("h:1"));
    }
}
