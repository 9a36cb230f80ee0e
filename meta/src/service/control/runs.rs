//! Finds the hits of a leased lookup in one pass, and packs them into [runs](quarry_wire::runs).
//!
//! A meta node cannot read a block manifest, because the bytes are on a data node. It can often derive the manifest
//! from the key, version and checksum that the shard has recorded. It then adds the parts, which saves a second call.
//!
//! `lookup.rs` confirms the leadership and grants the lease.

use crate::shard::{HostedShard, read_leases::Leased, tree::TreeCache};
use bytes::Bytes;
use quarry_meta_state::{
    Shard,
    shard::{Cursor, ResidentValue},
};
use quarry_wire::{
    frame::FrameKind,
    ids::{NamespaceId, Ordinal},
    key::Key,
    limits::{LEASE_MAX, MESSAGE_BYTES_MAX},
    manifest::{GroupTag, MANIFEST_BYTES, Manifest},
    runs::{POSITIONS_MAX, Run, RunHolder, RunValue, Runs},
    units::LogTime,
};

/// A larger reply leaves the parts out. Only thousands of values that were committed singly reach this size.
const WITH_PARTS_BYTES_MAX: usize = MESSAGE_BYTES_MAX * 3 / 4;

/// What a lookup asks for.
pub(super) struct RunSearch<'a> {
    pub(super) namespace: NamespaceId,
    pub(super) keys: &'a [Key],
    /// The length by which the shard knows a manifest. `None` if the keys name parts.
    pub(super) manifest_bytes: Option<u64>,
    pub(super) group: Option<GroupTag>,
    /// Whether this shard has the parts of all its manifests.
    pub(super) has_all_parts: bool,
    /// The time at which the last block counts as used.
    pub(super) used: LogTime,
}

#[derive(Default)]
pub(super) struct Packed {
    /// The encoded [`Runs`].
    pub(super) bytes: Bytes,
    /// The number of parts that were found and added.
    pub(super) parts: usize,
}

struct Hit<'a> {
    position: usize,
    value: ResidentValue<'a>,
}

/// The parts that a reply adds.
#[derive(Default)]
struct Parts<'a> {
    /// Their number, including the missing ones.
    positions: usize,
    hits: Vec<Hit<'a>>,
}

impl RunSearch<'_> {
    /// Describes the hits, counts them as used, and names the memory to lease.
    pub(super) fn run(&self, shard: &HostedShard, state: &Shard, now: LogTime) -> (Packed, Leased) {
        let mut cursor = Cursor::new(state, self.namespace);
        let mut hits = Vec::with_capacity(self.keys.len());
        hits.extend(self.keys.iter().enumerate().filter_map(|(position, key)| find(&mut cursor, position, key)));

        let pack_with = |parts: &Parts<'_>| {
            let runs = runs_of(state, &shard.trees, hits.iter().chain(&parts.hits).collect());
            let reply = Runs { positions: self.keys.len() + parts.positions, runs };
            (reply.encode(), reply.runs)
        };
        let mut parts = self.find_parts(state, &hits).unwrap_or_default();
        let (mut bytes, mut runs) = pack_with(&parts);
        if bytes.len() > WITH_PARTS_BYTES_MAX && parts.positions > 0 {
            parts = Parts::default();
            (bytes, runs) = pack_with(&parts);
        }

        // `lookup.rs` explains this order of use.
        let manifests = hits.iter().filter(|hit| self.is_manifest(hit));
        shard.leases.touch_in_order(&slabs_of(manifests), self.used.after(LEASE_MAX));
        shard.leases.touch_in_order(&slabs_of(hits.iter().filter(|hit| !self.is_manifest(hit))), self.used);
        shard.leases.touch_in_order(&slabs_of(parts.hits.iter()), self.used);

        let mut leased = Leased::default();
        for Run { grant, values, .. } in &runs {
            shard.eviction.leased_values.touch_all(*grant, values.iter().map(|value| value.slot), now);
            leased.slabs.push(grant.sequence);
            leased.largest = values.iter().map(|value| value.payload_bytes).fold(leased.largest, u64::max);
        }
        leased.slabs.dedup();
        (Packed { bytes: bytes.into(), parts: parts.hits.len() }, leased)
    }

    fn is_manifest(&self, hit: &Hit<'_>) -> bool {
        self.manifest_bytes == Some(hit.value.content.payload_bytes)
    }

    /// Finds the parts of each derivable manifest among `heads`.
    ///
    /// Returns `None` if they are too many, or if one is only on disk. The client then asks for all parts by their
    /// keys, which loads them and keeps the order of their use.
    fn find_parts<'s>(&self, state: &'s Shard, heads: &[Hit<'_>]) -> Option<Parts<'s>> {
        if !self.has_all_parts || self.manifest_bytes != Some(MANIFEST_BYTES) {
            return None;
        }
        let mut manifests = Vec::new();
        let mut positions = 0;
        for Hit { position, value } in heads.iter().filter(|head| self.is_manifest(head)) {
            let derived = Manifest::derive(&self.keys[*position], value.version, self.group, value.content.payload_crc);
            manifests.extend(derived);
            positions += derived.map_or(0, Manifest::parts);
            if self.keys.len() + positions > POSITIONS_MAX {
                return None;
            }
        }

        let mut cursor = Cursor::new(state, self.namespace);
        let mut hits = Vec::with_capacity(positions);
        for (position, key) in (self.keys.len()..).zip(manifests.into_iter().flat_map(Manifest::part_keys)) {
            match find(&mut cursor, position, &key) {
                Some(hit) => hits.push(hit),
                None if state.loadable(self.namespace, &key).is_some() => return None,
                None => {}
            }
        }
        Some(Parts { positions, hits })
    }
}

fn find<'a>(cursor: &mut Cursor<'a>, position: usize, key: &Key) -> Option<Hit<'a>> {
    let value = cursor.find(key).filter(|value| value.content.kind == FrameKind::Value)?;
    Some(Hit { position, value })
}

fn slabs_of<'a>(hits: impl Iterator<Item = &'a Hit<'a>>) -> Vec<Ordinal> {
    hits.map(|hit| hit.value.grant.id.sequence).collect()
}

/// Groups `hits` by commit, so that the size of a reply does not depend on the order of its keys.
fn runs_of(state: &Shard, trees: &TreeCache, mut hits: Vec<&Hit<'_>>) -> Vec<Run> {
    // The stable sort is fastest on stretches that are in order already.
    hits.sort_by_key(|hit| hit.value.leaves);
    let runs = hits.chunk_by(|one, next| leaf_distance(&one.value, &next.value).is_some_and(|distance| distance > 0));
    runs.filter_map(|hits| describe(state, trees, hits)).collect()
}

/// How many leaves `later` follows `first`, if both are in the same batches and that number is the same in each.
fn leaf_distance(first: &ResidentValue<'_>, later: &ResidentValue<'_>) -> Option<usize> {
    let mut common = None;
    for pair in first.leaves.iter().zip(&later.leaves) {
        let distance = match pair {
            (None, None) => continue,
            (Some((batch, from)), Some((other, to))) if batch == other => to.checked_sub(*from)? as usize,
            _ => return None,
        };
        if *common.get_or_insert(distance) != distance {
            return None;
        }
    }
    common
}

/// Describes the `hits` of one run. Returns `None` if the shard lacks one of their batches.
fn describe(state: &Shard, trees: &TreeCache, hits: &[&Hit<'_>]) -> Option<Run> {
    let first = &hits.first()?.value;
    let mut values = Vec::with_capacity(hits.len());
    for Hit { position, value } in hits {
        values.push(RunValue {
            position: *position,
            slot: value.slot,
            leaf_offset: leaf_distance(first, value)?,
            version: value.version,
            payload_bytes: value.content.payload_bytes,
            payload_crc: value.content.payload_crc,
        });
    }

    let mut holders = Vec::with_capacity(first.grant.holders.len());
    for (holder, leaf) in first.grant.holders.iter().zip(first.leaves) {
        let Some((id, first_leaf)) = leaf else { continue };
        let first_leaf = first_leaf as usize;
        let batch = state.batch(id)?;
        // A whole batch proves itself, and needs no tree.
        let mut hashes = Vec::new();
        if values.len() < batch.leaves.len() {
            let tree = trees.of(id, batch.leaves, &batch.signed().statement.root);
            hashes = tree.proof(values.iter().map(|value| first_leaf + value.leaf_offset).collect());
        }
        holders.push(RunHolder {
            batch: batch.signed().clone(),
            region_index: holder.region.index,
            incarnation: holder.incarnation,
            lend: holder.lend,
            base: holder.base,
            first_leaf,
            hashes,
        });
    }
    Some(Run { grant: first.grant.id, slot_size: first.grant.slot_size, values, holders })
}
