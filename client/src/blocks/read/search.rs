//! The calls for one piece of a lookup: from head keys to complete blocks. A block that needs a silent node is missing.
//!
//! The first call finds whole blocks and manifests, and a second call finds the parts. In a cluster with only one
//! shard, the leader also knows all parts. If it leases the hits, it adds the parts to its first reply, which saves the
//! second call.
//!
//! A manifest consists of an ID and the number of parts, and can usually be *derived* instead of read. The ID is the
//! group's tag and a hash of the head's key and version. The number of parts is the one that gives the
//! manifest the CRC in the head's descriptor.
//!
//! `lookup.rs` runs a [`Search`], and locks the hits that it finds.

use crate::{
    Key,
    blocks::{
        BlockError, Outcome,
        budget::{guard::Guard, pieces::piece_length},
        hits::hit::Hit,
        index::{
            find::{Access, Found, Index},
            keeper::Kept,
        },
        values::{
            heads::{self, Head},
            key::Group,
        },
    },
};
use quarry_wire::manifest::{MANIFEST_BYTES, Manifest};
use std::sync::Arc;

pub(super) struct Search<'a> {
    /// Asks the shards' leaders for values, and has them pinned or leased.
    pub(super) index: &'a Index,
    /// Knows which data nodes reads skip, and reports a manifest that cannot be read.
    pub(super) guard: &'a Guard,
    pub(super) heads: &'a [Key],
    /// The number of blocks that the lookup has after `heads`.
    pub(super) later: usize,
    /// Whether the leaders may lease the hits instead of pinning them.
    pub(super) leases_hits: bool,
    /// The result, with one entry per head. Those beyond the limits of pins are cut off.
    pub(super) hits: &'a mut Vec<Option<Arc<Hit>>>,
    pub(super) outcome: &'a mut Outcome,
}

/// A block whose head exists.
#[derive(Clone, Copy)]
struct Candidate {
    /// Its position among the heads.
    position: usize,
    /// `None` for a block that is the value of its head.
    manifest: Option<Manifest>,
}

impl Search<'_> {
    /// Enters each complete block into `hits`. Returns the number of leading heads that it has searched, which is not all
    /// if their parts exceed a piece.
    pub(super) async fn run(mut self) -> Result<usize, BlockError> {
        let access = if self.leases_hits { Access::LeaseHeads } else { Access::PinHeads };
        let first = self.index.find(self.heads, self.later, access).await?;
        if let Some(refused) = first.refused_from {
            self.hits.truncate(refused);
        }
        let mut derived = Vec::new();
        let mut others = Vec::new();
        for position in 0..self.hits.len() {
            match self.derive(&first, position) {
                None => others.push(position),
                manifest => derived.push(Candidate { position, manifest }),
            }
        }
        let mut candidates = self.read_heads(&first, &others).await;
        candidates.extend(derived);
        candidates.sort_by_key(|candidate| candidate.position);

        // Only the manifests show how large the blocks are. Leave those that do not fit to the next piece.
        let fitting = piece_length(candidates.iter().map(|it| 1 + it.manifest.map_or(0, Manifest::parts)));
        let searched = candidates.get(fitting).map_or(self.heads.len(), |next| next.position);
        candidates.truncate(fitting);
        self.hits.truncate(searched);
        self.later += self.heads.len() - searched;
        self.find_parts(&first, candidates).await?;
        Ok(searched)
    }

    /// Reconstructs a manifest from its head's key and version, if the result has the descriptor's CRC. That saves a read.
    fn derive(&self, first: &Found, position: usize) -> Option<Manifest> {
        if let Some(manifest) = first.added.manifest(position) {
            return Some(manifest);
        }
        let (version, crc) = match (first.kept.runs.value(position), &first.values[position]) {
            (Some(head), _) if head.payload_bytes == MANIFEST_BYTES => (head.version, head.payload_crc),
            (_, Ok(Some(head))) if head.payload_bytes == MANIFEST_BYTES => (head.version, head.payload_crc),
            _ => return None,
        };
        let head = &self.heads[position];
        Manifest::derive(head, version, Some(Group::of(head).tag()), crc)
    }

    /// The blocks at `positions`. Reads their manifests.
    async fn read_heads(&mut self, first: &Found, positions: &[usize]) -> Vec<Candidate> {
        let namespace = &self.index.namespace;
        let mut candidates = Vec::with_capacity(positions.len());
        let mut unread = Vec::new();
        for &position in positions {
            match (first.kept.runs.value(position), &first.values[position]) {
                (Some(head), _) if head.payload_bytes != MANIFEST_BYTES => {
                    candidates.push(Candidate { position, manifest: None });
                }
                (Some(_), _) => unread.push((position, Ok(first.kept.runs.location(&self.heads[position])))),
                (None, Ok(None)) => {}
                (None, value) => unread.push((position, value.clone())),
            }
        }

        let (positions, values): (Vec<usize>, Vec<_>) = unread.into_iter().unzip();
        let keys: Vec<Key> = positions.iter().map(|position| self.heads[*position].clone()).collect();
        let read = heads::read(namespace, &keys, values, |it| self.guard.is_readable(it)).await;
        for (position, head) in positions.into_iter().zip(read) {
            match head {
                Head::Block(_, manifest) => candidates.push(Candidate { position, manifest }),
                Head::Failed(_, error) => self.outcome.fail(self.guard.report_manifest(&self.heads[position], error)),
                Head::Absent | Head::Unusable(_) => {}
            }
        }
        candidates
    }

    /// Enters the candidates whose parts the `first` call has covered, and makes a second call for the parts of the
    /// rest.
    async fn find_parts(&mut self, first: &Found, candidates: Vec<Candidate>) -> Result<(), BlockError> {
        let mut unknown = Vec::new();
        let mut keys = Vec::new();
        for candidate in candidates {
            let head = candidate.position;
            let Some(manifest) = candidate.manifest else {
                self.enter(candidate, head, vec![self.heads[head].clone()], &first.kept);
                continue;
            };
            if let Some((start, parts)) = first.added.parts(head, manifest) {
                self.enter(candidate, start, parts.to_vec(), &first.kept);
                continue;
            }
            unknown.push((candidate, keys.len()..keys.len() + manifest.parts()));
            keys.extend(manifest.part_keys());
        }
        if keys.is_empty() {
            return Ok(());
        }
        let access = if self.leases_hits { Access::LeaseParts } else { Access::PinParts };
        let later_parts = self.later * (keys.len() / unknown.len());
        let second = self.index.find(&keys, later_parts, access).await?;
        for (candidate, range) in unknown {
            if second.refused_from.is_some_and(|refused| refused < range.end) {
                self.hits.truncate(candidate.position);
                break;
            }
            self.enter(candidate, range.start, keys[range].to_vec(), &second.kept);
        }
        Ok(())
    }

    /// Enters a hit if each part has a reachable copy in `kept`, which holds the values that one call has pinned or
    /// leased as hits. Their pins are renewed until `kept` is dropped. In its runs, the first part has the position `start`.
    ///
    /// Even a block without a manifest can be absent from `kept`. The leader first chooses the heads to pin, which
    /// excludes manifests, and describes the other heads later. If a writer replaces a manifest with a whole block in
    /// between, the reply has that block without a pin, and it counts as a miss.
    fn enter(&mut self, candidate: Candidate, start: usize, parts: Vec<Key>, kept: &Arc<Kept>) {
        if (start..).zip(&parts).all(|(position, part)| kept.is_reachable_at(position, part)) {
            self.hits[candidate.position] = Some(Hit::new(candidate.manifest, parts, kept));
        }
    }
}
