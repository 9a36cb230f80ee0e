//! The packed reply of a lookup, which describes values in *runs*.
//!
//! A run is the requested values of one commit. They share one signature and one Merkle proof per holder. A prompt's
//! values usually lie in adjacent slots, so that proof has only the hashes at the run's two edges.
//!
//! ```text
//! reply = positions (2) ‖ number of runs (2) ‖ runs
//! run   = grant: shard (4), generation (4), sequence (8) ‖ slot size (4)
//!       ‖ number of values (2) ‖ values ‖ number of holders (2) ‖ holders
//! value = position (2) ‖ slot (2) ‖ leaf offset (2) ‖ version clock (8) ‖ version writer (16)
//!       ‖ payload length (4) ‖ payload CRC-32C (4)
//! holder = length (2) ‖ signed batch ‖ region index (4) ‖ incarnation (4 + 8) ‖ lend number (4 + 8) ‖ base (8)
//!       ‖ first leaf (2) ‖ number of hashes (2) ‖ hashes (32 each)
//! ```
//!
//! Decoding checks only the form. A value is untrusted until [`Run::is_proven_by`] and the batch's signature have passed.

use crate::{
    attestation::{Attestation, AttestationBatch, Placement},
    canonical::{DecodeError, Reader, Writer},
    frame::FrameKind,
    ids::{
        Generation, GrantId, Incarnation, LendNumber, NamespaceId, Ordinal, RegionId, RegionIndex, ShardId, SlotIndex,
        WriterId,
    },
    key::Key,
    limits::{COMMIT_ENTRIES_MAX, COPIES_MAX, EXTENT_BYTES, KEYS_PER_CALL_MAX, SLOTS_PER_SLAB_MAX},
    merkle::{self, Hash},
    signed::Signed,
    units::{Offset, SlotSize},
    version::{HybridClock, Version},
};
use std::ops::RangeInclusive;

/// The most keys that a reply answers for, including the block parts that the leader adds.
pub const POSITIONS_MAX: usize = 2 * KEYS_PER_CALL_MAX;
// Positions, slots and leaves have 16 bits, and lengths have 32.
const _: () = assert!(POSITIONS_MAX < 1 << 16 && SLOTS_PER_SLAB_MAX < 1 << 16 && COMMIT_ENTRIES_MAX < 1 << 16);
const _: () = assert!(EXTENT_BYTES < 1 << 32);

/// The values that a lookup has found in one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Runs {
    /// The number of requested keys, plus the added block parts that follow them. A position without a value is a miss.
    pub positions: usize,
    /// The runs, in any order.
    pub runs: Vec<Run>,
}

/// Values that the same holders have attested in one commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    /// The grant of their slab.
    pub grant: GrantId,
    /// Bytes per slot of that slab.
    pub slot_size: SlotSize,
    /// The values, in the order of their leaves.
    pub values: Vec<RunValue>,
    /// Each holder has a copy of every value.
    pub holders: Vec<RunHolder>,
}

/// One value of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunValue {
    /// The position of its key. The reply omits the keys, because the client knows them.
    pub position: usize,
    /// Its slot in the slab.
    pub slot: SlotIndex,
    /// The distance of its leaf from each holder's first leaf.
    pub leaf_offset: usize,
    /// The value's version.
    pub version: Version,
    /// Bytes of payload.
    pub payload_bytes: u64,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
}

/// Where one data node holds the values of a run, and the proof of that.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunHolder {
    /// The batch that attests the copies. Its signer is the holder.
    pub batch: Signed<AttestationBatch>,
    /// The holder's region.
    pub region_index: RegionIndex,
    /// The region's incarnation.
    pub incarnation: Incarnation,
    /// The lend number of the slab's extent.
    pub lend: LendNumber,
    /// Where slot 0 begins in the region.
    pub base: Offset,
    /// The index in the batch of the first value's leaf.
    pub first_leaf: usize,
    /// The proof, in the order of [`merkle::climb_many`].
    pub hashes: Vec<Hash>,
}

impl Runs {
    /// Returns the wire encoding.
    ///
    /// # Panics
    /// If a number exceeds its field, which the limits of calls and slabs rule out.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::new();
        write_short(&mut out, self.positions);
        write_list(&mut out, &self.runs, Run::write);
        out.finish()
    }

    /// Decodes a reply without verifying it. All positions of the result are below `positions`.
    ///
    /// # Errors
    /// [`DecodeError`] if the encoding is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut from = Reader::new("packed reply", bytes);
        let positions = read_short(&mut from, "positions", 1..=POSITIONS_MAX)?;
        let runs = read_list(&mut from, "runs", 0..=positions, |from| Run::read(from, positions))?;
        from.finish()?;
        Ok(Self { positions, runs })
    }
}

impl Run {
    /// Where the frame of `value` begins in the region of `holder`. A forged offset saturates, and fails its proof.
    #[must_use]
    pub fn offset(&self, holder: &RunHolder, value: &RunValue) -> Offset {
        Offset(holder.base.0.saturating_add(u64::from(value.slot.0) * u64::from(self.slot_size.0)))
    }

    /// Whether the batch of `holder` attests all values under these `keys`, one per value. The keyring verifies the
    /// batch's signature separately.
    #[must_use]
    pub fn is_proven_by(&self, holder: &RunHolder, namespace: NamespaceId, keys: &[Key]) -> bool {
        let leaf = |(value, key): (&RunValue, &Key)| {
            (holder.first_leaf + value.leaf_offset, self.attestation(holder, value, namespace, key).leaf())
        };
        let leaves = self.values.iter().zip(keys).map(leaf).collect();
        let batch = &holder.batch.statement;
        keys.len() == self.values.len()
            && merkle::climb_many(leaves, batch.leaves as usize, &holder.hashes) == Some(batch.root)
    }

    /// The statement that `holder` must have signed for `value`.
    #[must_use]
    pub fn attestation(&self, holder: &RunHolder, value: &RunValue, namespace: NamespaceId, key: &Key) -> Attestation {
        Attestation {
            namespace,
            key: key.clone(),
            kind: FrameKind::Value,
            version: value.version,
            payload_bytes: value.payload_bytes,
            payload_crc: value.payload_crc,
            grant: self.grant,
            lend: holder.lend,
            slot: value.slot,
            region: holder.region(),
            incarnation: holder.incarnation,
            placement: Placement::Resident(self.offset(holder, value)),
        }
    }

    fn write(&self, out: &mut Writer) {
        out.u32(self.grant.shard.0);
        write_ordinal(out, self.grant.sequence);
        out.u32(self.slot_size.0);
        write_list(out, &self.values, RunValue::write);
        write_list(out, &self.holders, RunHolder::write);
    }

    fn read(from: &mut Reader<'_>, positions: usize) -> Result<Self, DecodeError> {
        Ok(Self {
            grant: GrantId { shard: ShardId(from.u32()?), sequence: read_ordinal(from)? },
            slot_size: SlotSize(from.u32()?),
            values: read_list(from, "values", 1..=positions, |from| RunValue::read(from, positions))?,
            holders: read_list(from, "holders", 1..=COPIES_MAX, RunHolder::read)?,
        })
    }
}

impl RunValue {
    fn write(&self, out: &mut Writer) {
        write_short(out, self.position);
        write_short(out, self.slot.0 as usize);
        write_short(out, self.leaf_offset);
        out.u64(self.version.clock.0);
        out.bytes(&self.version.writer.0);
        out.u32(self.payload_bytes.try_into().expect("a value fits an extent"));
        out.u32(self.payload_crc);
    }

    fn read(from: &mut Reader<'_>, positions: usize) -> Result<Self, DecodeError> {
        let value = Self {
            position: read_short(from, "position", 0..=positions - 1)?,
            slot: SlotIndex(from.u16()?.into()),
            leaf_offset: from.u16()?.into(),
            version: Version { clock: HybridClock(from.u64()?), writer: WriterId(from.array()?) },
            payload_bytes: from.u32()?.into(),
            payload_crc: from.u32()?,
        };
        if value.payload_bytes > EXTENT_BYTES {
            return Err(from.field("payload length", value.payload_bytes));
        }
        Ok(value)
    }
}

impl RunHolder {
    /// The region of the copies. It always belongs to the signer, so a node cannot attest another node's memory.
    #[must_use]
    pub const fn region(&self) -> RegionId {
        RegionId { node: self.batch.statement.node, index: self.region_index }
    }

    fn write(&self, out: &mut Writer) {
        let batch = self.batch.encode();
        write_short(out, batch.len());
        out.bytes(&batch);
        out.u32(self.region_index.0);
        write_ordinal(out, self.incarnation.0);
        write_ordinal(out, self.lend.0);
        out.u64(self.base.0);
        write_short(out, self.first_leaf);
        write_list(out, &self.hashes, |hash, out| out.bytes(hash));
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let batch_bytes = from.u16()?.into();
        Ok(Self {
            batch: Signed::decode(from.bytes(batch_bytes)?)?,
            region_index: RegionIndex(from.u32()?),
            incarnation: Incarnation(read_ordinal(from)?),
            lend: LendNumber(read_ordinal(from)?),
            base: Offset(from.u64()?),
            first_leaf: from.u16()?.into(),
            hashes: read_list(from, "hashes", 0..=COMMIT_ENTRIES_MAX, Reader::array)?,
        })
    }
}

fn write_short(out: &mut Writer, number: usize) {
    out.u16(number.try_into().expect("the limits keep this number within 16 bits"));
}

fn read_short(from: &mut Reader<'_>, field: &'static str, valid: RangeInclusive<usize>) -> Result<usize, DecodeError> {
    let number = usize::from(from.u16()?);
    if valid.contains(&number) { Ok(number) } else { Err(from.field(field, number as u64)) }
}

fn write_ordinal(out: &mut Writer, ordinal: Ordinal) {
    out.u32(ordinal.generation.0);
    out.u64(ordinal.number);
}

fn read_ordinal(from: &mut Reader<'_>) -> Result<Ordinal, DecodeError> {
    Ok(Ordinal { generation: Generation(from.u32()?), number: from.u64()? })
}

fn write_list<T>(out: &mut Writer, items: &[T], write: impl Fn(&T, &mut Writer)) {
    write_short(out, items.len());
    for item in items {
        write(item, out);
    }
}

fn read_list<'a, T>(
    from: &mut Reader<'a>,
    field: &'static str,
    lengths: RangeInclusive<usize>,
    read: impl Fn(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let length = read_short(from, field, lengths)?;
    let mut items = Vec::with_capacity(length);
    for _ in 0..length {
        items.push(read(from)?);
    }
    Ok(items)
}
