//! Verifies the descriptors in a resolve reply (*Nothing unsigned*).
//!
//! A Merkle path ties each copy to the root of its batch, whose signature `signatures.rs` checks. Tree nodes that
//! several copies share are hashed once.

use crate::{
    error::{CallError, GetError, untrusted},
    read::resolve::{
        cache::{CopyLocation, Resolved, ValueLocation},
        signatures::{self, BatchSignature},
    },
    session::{
        control::Control,
        view::{VerifyError, View},
    },
};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Placement},
    frame::FrameKind,
    ids::{GrantId, Incarnation, LendNumber, NamespaceId, NodeId, RegionId, SlotIndex},
    key::Key,
    keyring::TrustError,
    limits::EXTENT_BYTES,
    merkle::{self, Hash},
    units::Offset,
    version::Version,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Maximum copies considered per value: a get tracks its attempts in a 32-bit mask.
const COPIES_MAX: usize = 32;
/// Number of adjacent slots that prefer the same holder.
const NEIGHBOURS: u64 = 16;

/// A batch of a trusted signer, or the reason why it is refused.
pub(crate) type Batch = Result<TrustedBatch, String>;

pub(crate) struct TrustedBatch {
    signature: BatchSignature,
    /// The tree nodes verified so far, starting from the signed root.
    proven: merkle::Proven,
    node: NodeId,
    grant: GrantId,
    lend: LendNumber,
    region: RegionId,
    incarnation: Incarnation,
    base: u64,
    slot_size: u64,
}

/// Decodes the batches and checks their signers. Refreshes the view first if its age could explain a failure. A batch that
/// still fails invalidates only its own copies.
pub(crate) async fn batches(
    control: &Control,
    messages: &[v1::ResolvedBatch],
    deadline: Instant,
) -> Result<Vec<Batch>, CallError> {
    let decode_all = || {
        let view = control.view().read();
        Vec::from_iter(messages.iter().map(|message| decode(&view, message)))
    };
    let mut batches = decode_all();
    if batches.iter().any(|batch| batch.as_ref().is_err_and(VerifyError::may_need_refresh)) {
        control.view().write().forget_seen();
        control.describe(deadline).await?;
        batches = decode_all();
    }
    Ok(batches.into_iter().map(|batch| batch.map_err(|error| error.to_string())).collect())
}

/// Checks the signatures of all `batches`, and refuses those that fail.
pub(crate) fn check_signatures(view: &View, batches: &mut [Batch]) {
    signatures::check(view, batches.iter().flatten().map(|batch| &batch.signature));
    for batch in batches {
        match batch {
            Ok(trusted) if trusted.signature.is_valid() => trusted.signature = BatchSignature::Known,
            Ok(_) => *batch = Err(TrustError::BadSignature.to_string()),
            Err(_) => {}
        }
    }
}

fn decode(view: &View, message: &v1::ResolvedBatch) -> Result<TrustedBatch, VerifyError> {
    let signed = view.unverified_batch(&message.signed)?;
    let statement = signed.statement;
    let signature =
        if view.has_verified(&message.signed) { BatchSignature::Known } else { BatchSignature::new(signed) };
    trusted_batch(message, statement, signature).map_err(|error| VerifyError::Invalid(error.to_string()))
}

fn trusted_batch(
    message: &v1::ResolvedBatch,
    AttestationBatch { node, leaves, root }: AttestationBatch,
    signature: BatchSignature,
) -> Result<TrustedBatch, Refusal> {
    Ok(TrustedBatch {
        signature,
        proven: merkle::Proven::of(root, leaves as usize),
        node,
        grant: convert::grant_id(message.grant)?,
        lend: convert::required("lend", message.lend)?.into(),
        region: convert::required("region", message.region)?.into(),
        incarnation: convert::required("incarnation", message.incarnation)?.into(),
        base: message.base,
        slot_size: u64::from(message.slot_size),
    })
}

/// The context for verifying the copies of one reply.
pub(crate) struct Proof<'a> {
    pub(crate) namespace: NamespaceId,
    /// Whether a value without a verified copy in memory can still be read, from a journal.
    pub(crate) is_durable: bool,
    pub(crate) batches: Vec<Batch>,
    pub(crate) hashes: &'a [Hash],
    pub(crate) sent: Duration,
    pub(crate) lease_end: Duration,
    /// The revocation epoch under which the batches were verified.
    pub(crate) revocations: u64,
}

impl Proof<'_> {
    /// Verifies the reply's `item` for `key`.
    pub(crate) fn verify_item(&mut self, key: &Key, item: &v1::Resolved) -> Resolved {
        if !item.found {
            return Ok(None);
        }
        let reject = |why: &str| GetError::Call(untrusted(why));
        let version = item.version.clone().ok_or_else(|| reject("a key without a version"))?;
        let version = Version::try_from(version).map_err(|error| reject(&error.to_string()))?;
        let kind = convert::frame_kind(item.kind).map_err(|error| reject(&error.to_string()))?;
        if kind != FrameKind::Value {
            return Err(reject(&format!("expected a value, the key holds a {kind:?}")));
        }
        if item.payload_bytes > EXTENT_BYTES {
            return Err(reject(&format!("a value of {} bytes is larger than any slot", item.payload_bytes)));
        }
        let mut copies = Vec::with_capacity(item.copies.len());
        let mut refused = None;
        for copy in item.copies.iter().filter(|copy| !copy.journaled).take(COPIES_MAX) {
            match self.verify_copy(key, version, item, copy) {
                Ok(location) => copies.push(location),
                Err(why) => {
                    tracing::warn!(%key, %why, "copy attestation failed verification");
                    refused = Some(why);
                }
            }
        }
        if copies.is_empty() && !self.is_durable {
            return Err(refused.map_or(GetError::NotResident, |why| reject(&why)));
        }
        Ok(Some(Arc::new(ValueLocation {
            version,
            payload_bytes: item.payload_bytes,
            payload_crc: item.payload_crc,
            copies,
            sent: self.sent,
            lease_end: self.lease_end,
            revocations: self.revocations,
        })))
    }

    /// Returns the location of a copy if its holder attested to it.
    fn verify_copy(
        &mut self,
        key: &Key,
        version: Version,
        item: &v1::Resolved,
        copy: &v1::Copy,
    ) -> Result<CopyLocation, String> {
        let batch = self.batches.get_mut(copy.batch as usize).ok_or("the copy's batch index is out of range")?;
        let batch = batch.as_mut().map_err(|why| why.clone())?;
        if copy.path.iter().any(|index| self.hashes.get(*index as usize).is_none()) {
            return Err("the copy's Merkle path index is out of range".to_owned());
        }
        let offset = u64::from(copy.slot)
            .checked_mul(batch.slot_size)
            .and_then(|bytes| bytes.checked_add(batch.base))
            .ok_or("the copy's slot offset overflows")?;
        let attestation = Attestation {
            namespace: self.namespace,
            key: key.clone(),
            kind: FrameKind::Value,
            version,
            payload_bytes: item.payload_bytes,
            payload_crc: item.payload_crc,
            grant: batch.grant,
            lend: batch.lend,
            slot: SlotIndex(copy.slot),
            region: batch.region,
            incarnation: batch.incarnation,
            placement: Placement::Resident(Offset(offset)),
        };
        let path = copy.path.iter().map(|index| &self.hashes[*index as usize]);
        if batch.region.node != batch.node || !batch.proven.shows(&attestation.leaf(), copy.leaf as usize, path) {
            return Err(format!("{} did not attest to this version at this location", batch.region.node));
        }
        Ok(CopyLocation {
            region: batch.region,
            incarnation: batch.incarnation,
            offset,
            grant: batch.grant,
            spread: spread(batch.grant, SlotIndex(copy.slot)),
            signature: batch.signature.clone(),
            proof: None,
        })
    }
}

/// The [`CopyLocation::spread`] of the value in this slot.
pub(crate) fn spread(grant: GrantId, slot: SlotIndex) -> u64 {
    grant.sequence.number.wrapping_mul(31).wrapping_add(u64::from(slot.0) / NEIGHBOURS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{
        ids::{Generation, NodeId, Ordinal, RegionIndex, ShardId, WriterId},
        merkle,
        version::HybridClock,
    };

    const LEAVES: u32 = 5;

    fn key() -> Key {
        Key::new("key-3").unwrap()
    }
    fn version() -> Version {
        Version { clock: HybridClock(9), writer: WriterId([1; 16]) }
    }
    fn attestation(slot: u32) -> Attestation {
        Attestation {
            namespace: NamespaceId(4),
            key: Key::new(format!("key-{slot}")).unwrap(),
            kind: FrameKind::Value,
            version: version(),
            payload_bytes: 100,
            payload_crc: 77,
            grant: GrantId { shard: ShardId(1), sequence: Ordinal { generation: Generation(1), number: 6 } },
            lend: LendNumber::new(Generation(1), 2),
            slot: SlotIndex(slot),
            region: RegionId { node: NodeId(5), index: RegionIndex(0) },
            incarnation: Incarnation::new(Generation(1), 3),
            placement: Placement::Resident(Offset(4096 + u64::from(slot) * 256)),
        }
    }
    fn reply() -> (v1::Resolved, Vec<Hash>, Vec<Batch>) {
        let leaves: Vec<Hash> = (0..LEAVES).map(|slot| attestation(slot).leaf()).collect();
        let statement = AttestationBatch::of(NodeId(5), &leaves);
        let it = attestation(3);
        let AttestationBatch { node, leaves: count, root } = statement;
        let batch = TrustedBatch {
            signature: BatchSignature::Known,
            proven: merkle::Proven::of(root, count as usize),
            node,
            grant: it.grant,
            lend: it.lend,
            region: it.region,
            incarnation: it.incarnation,
            base: 4096,
            slot_size: 256,
        };
        let hashes = merkle::path(&leaves, 3);
        let path = (0..u32::try_from(hashes.len()).unwrap()).collect();
        let copy = v1::Copy { batch: 0, leaf: 3, slot: 3, path, journaled: false };
        let item = v1::Resolved {
            found: true,
            version: Some(version().into()),
            kind: 0,
            payload_bytes: 100,
            payload_crc: 77,
            copies: vec![copy],
        };
        (item, hashes, vec![Ok(batch)])
    }
    fn prove(item: &v1::Resolved, hashes: &[Hash], batches: Vec<Batch>) -> Resolved {
        let mut proof = Proof {
            namespace: NamespaceId(4),
            is_durable: false,
            batches,
            hashes,
            sent: Duration::ZERO,
            lease_end: Duration::from_secs(1),
            revocations: 0,
        };
        proof.verify_item(&key(), item)
    }
    fn is_untrusted(resolved: &Resolved) -> bool {
        matches!(resolved, Err(GetError::Call(CallError::Untrusted { .. })))
    }

    #[test]
    fn a_signed_copy_resolves_to_its_attested_location() {
        let (item, hashes, batches) = reply();
        let found = prove(&item, &hashes, batches).unwrap().unwrap();
        assert_eq!(found.copies[0].offset, 4096 + 3 * 256);
        assert_eq!((found.version, found.payload_crc), (version(), 77));
        let absent = v1::Resolved::default();
        assert!(matches!(prove(&absent, &[], Vec::new()), Ok(None)));
    }

    #[test]
    fn a_copy_with_any_altered_field_is_rejected() {
        type Change = fn(&mut v1::Resolved, &mut TrustedBatch);
        let changes: [Change; 14] = [
            |item, _| item.version.as_mut().unwrap().clock += 1,
            |item, _| item.payload_bytes += 1,
            |item, _| item.payload_crc ^= 1,
            |item, _| item.copies[0].slot += 1,
            |item, _| item.copies[0].leaf ^= 1,
            |item, _| item.copies[0].path[0] = 1,
            |item, _| item.copies[0].path[0] = 1000,
            |item, _| item.copies[0].batch = 1,
            |_, batch| batch.base += 64,
            |_, batch| batch.grant.sequence.number += 1,
            |_, batch| batch.lend.0.number += 1,
            |_, batch| batch.incarnation.0.number += 1,
            |_, batch| batch.region.node.0 += 1,
            // The signer is not the holder.
            |_, batch| batch.node.0 += 1,
        ];
        for (number, change) in changes.iter().enumerate() {
            let (mut item, hashes, mut batches) = reply();
            change(&mut item, batches[0].as_mut().ok().unwrap());
            assert!(is_untrusted(&prove(&item, &hashes, batches)), "change {number} was accepted");
        }
    }

    #[test]
    fn a_corrupt_path_or_an_unverified_batch_is_rejected() {
        let (item, good, _) = reply();
        for bit in 0..good.len() * 256 {
            let mut hashes = good.clone();
            hashes[bit / 256][bit % 256 / 8] ^= 1 << (bit % 8);
            let (_, _, batches) = reply();
            assert!(is_untrusted(&prove(&item, &hashes, batches)), "bit {bit}");
        }
        assert!(is_untrusted(&prove(&item, &good, vec![Err("revoked".to_owned())])));
    }

    #[test]
    fn other_frame_kinds_and_journaled_copies_are_not_readable() {
        let (mut item, hashes, batches) = reply();
        item.copies[0].journaled = true;
        assert!(matches!(prove(&item, &hashes, batches), Err(GetError::NotResident)));
        let (mut item, hashes, batches) = reply();
        item.kind = 2;
        assert!(is_untrusted(&prove(&item, &hashes, batches)));
    }
}
