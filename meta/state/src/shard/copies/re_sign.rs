//! Key rotation: a data node re-signs its existing batches with its new key.
//!
//! Roots, leaves and committed slots are unchanged. The leader verifies each signature, as for a Publish. Keeps
//! *Nothing unsigned*: a replacement signature must have the same root, node and generation.

use crate::{
    cow_arc::CowArc,
    shard::{
        BatchRef, Shard,
        writes::{commits::Batch, grants::Slot},
    },
};
use quarry_wire::{
    ids::{CertificateSerial, Generation, NodeId, Ordinal},
    merkle::Hash,
    signed::Signature,
};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// A batch with the new signature of its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReSignedBatch {
    /// The batch ID.
    pub batch: BatchRef,
    /// The Merkle root. The ID alone is ambiguous, because a restored group may reuse batch IDs.
    pub root: Hash,
    /// Generation in which it was signed.
    pub generation: Generation,
    /// Certificate of the key.
    pub serial: CertificateSerial,
    /// The signature.
    pub signature: Signature,
}

impl Shard {
    /// The batches after `after` of `node` that are not signed under certificate `serial`, in order.
    pub fn signed_otherwise(
        &self,
        node: NodeId,
        serial: CertificateSerial,
        after: BatchRef,
    ) -> impl Iterator<Item = BatchRef> + '_ {
        let later = self.batches.range((Bound::Excluded(after), Bound::Unbounded));
        later.filter(move |(_, batch)| batch.node == node && batch.serial != serial).map(|(id, _)| *id)
    }

    /// The newest grant.
    #[must_use]
    pub const fn last_grant(&self) -> Ordinal {
        Ordinal { generation: self.generation, number: self.sequence_last }
    }

    /// Counts the grants up to `last` under which an earlier attestation of `node` can still be committed.
    #[must_use]
    pub fn awaiting(&self, node: NodeId, last: Ordinal) -> usize {
        let awaits = |slab: &crate::shard::Slab| {
            let holders = slab.grant.holders.iter().zip(&slab.slots);
            holders.filter(|(holder, _)| holder.region.node == node).any(|(_, slots)| slots.contains(&Slot::Granted))
        };
        self.slabs.range(..=last).filter(|(_, slab)| awaits(slab)).count()
    }

    /// Returns the number of signatures replaced.
    pub(in crate::shard) fn re_sign(&mut self, node: NodeId, re_signed: &[ReSignedBatch]) -> u32 {
        let mut taken = 0;
        for new in re_signed {
            let same = |held: &&mut CowArc<Batch>| {
                held.node == node && held.root == new.root && held.generation == new.generation
            };
            if let Some(held) = self.batches.get_mut(&new.batch).filter(same) {
                held.serial = new.serial;
                held.signature = new.signature;
                taken += 1;
            }
        }
        taken
    }
}
