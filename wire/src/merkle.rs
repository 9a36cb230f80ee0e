//! Merkle trees over attestations: one signature per commit batch, one path per descriptor.
//!
//! The tree follows RFC 6962 §2.1. Leaves are hashed with prefix 0 and inner nodes with prefix 1, so they cannot be
//! confused. The size of the left subtree is the largest power of two below the number of leaves.

use sha2::{Digest, Sha256};

/// A SHA-256 digest.
pub type Hash = [u8; 32];

const LEAF: u8 = 0;
const NODE: u8 = 1;

/// Hash of a leaf with these canonical bytes.
#[must_use]
pub fn leaf(bytes: &[u8]) -> Hash {
    Sha256::new().chain_update([LEAF]).chain_update(bytes).finalize().into()
}

fn node(left: &Hash, right: &Hash) -> Hash {
    Sha256::new().chain_update([NODE]).chain_update(left).chain_update(right).finalize().into()
}

/// Leaves in the left subtree of a tree of `count` (at least two) leaves.
const fn left_count(count: usize) -> usize {
    count.next_power_of_two() / 2
}

/// Computes the root hash.
///
/// # Panics
/// If `leaves` is empty. Empty batches are never signed.
#[must_use]
pub fn root(leaves: &[Hash]) -> Hash {
    assert!(!leaves.is_empty(), "a batch has at least one leaf");
    if let [only] = leaves {
        return *only;
    }
    let (left, right) = leaves.split_at(left_count(leaves.len()));
    node(&root(left), &root(right))
}

/// The sibling hashes from leaf `index` to the root.
///
/// # Panics
/// If there is no such leaf.
#[must_use]
pub fn path(leaves: &[Hash], index: usize) -> Vec<Hash> {
    assert!(index < leaves.len(), "a path starts at a leaf");
    if leaves.len() == 1 {
        return Vec::new();
    }
    let middle = left_count(leaves.len());
    let (left, right) = leaves.split_at(middle);
    let (mut hashes, sibling) =
        if index < middle { (path(left, index), root(right)) } else { (path(right, index - middle), root(left)) };
    hashes.push(sibling);
    hashes
}

/// Computes the root from leaf `index` of `count` and its path. Returns `None` if the index or path length is invalid.
#[must_use]
pub fn climb(leaf: &Hash, index: usize, count: usize, path: &[Hash]) -> Option<Hash> {
    if index >= count {
        return None;
    }
    if count == 1 {
        return if path.is_empty() { Some(*leaf) } else { None };
    }
    let (sibling, below) = path.split_last()?;
    let middle = left_count(count);
    if index < middle {
        Some(node(&climb(leaf, index, middle, below)?, sibling))
    } else {
        Some(node(sibling, &climb(leaf, index - middle, count - middle, below)?))
    }
}

/// Computes the root of a tree of `count` leaves from some of them, which are `known` with their ascending indices.
///
/// `proof` has the siblings that do not follow from those leaves: level by level from the leaves, and from left to right.
/// Returns `None` if an index or the length of the proof is invalid.
#[must_use]
pub fn climb_many(mut known: Vec<(usize, Hash)>, count: usize, proof: &[Hash]) -> Option<Hash> {
    if known.last()?.0 >= count || !known.is_sorted_by(|one, next| one.0 < next.0) {
        return None;
    }
    let mut proof = proof.iter();
    let mut width = count;
    while width > 1 {
        let mut parents = Vec::with_capacity(known.len());
        for children in known.chunk_by(|one, next| one.0 / 2 == next.0 / 2) {
            let (index, hash) = &children[0];
            let parent = match children.get(1) {
                Some((_, right)) => node(hash, right),
                None if !index.is_multiple_of(2) => node(proof.next()?, hash),
                None if index + 1 < width => node(hash, proof.next()?),
                // An odd last node passes up unchanged.
                None => *hash,
            };
            parents.push((index / 2, parent));
        }
        known = parents;
        width = width.div_ceil(2);
    }
    if proof.next().is_none() { Some(known[0].1) } else { None }
}

/// Caches the verified nodes of one tree, so that proofs of many leaves hash each node only once.
#[derive(Clone, Debug)]
pub struct Proven {
    /// The start of each level in `nodes`, leaves first, followed by the total length.
    levels: Vec<usize>,
    nodes: Vec<Hash>,
    /// Which entries of `nodes` are verified. The others are placeholders.
    is_verified: Vec<bool>,
    /// Index and hash of the nodes of the current proof. They are cached only if it succeeds.
    pending: Vec<(usize, Hash)>,
}

impl Proven {
    /// Creates a cache for a tree of `count` leaves in which only the root is known.
    ///
    /// # Panics
    /// If `count` is 0.
    #[must_use]
    pub fn of(root: Hash, count: usize) -> Self {
        assert!(count > 0, "a batch has at least one leaf");
        let mut levels = vec![0, count];
        let mut end = count;
        let mut width = count;
        while width > 1 {
            width = width.div_ceil(2);
            end += width;
            levels.push(end);
        }
        let mut nodes = vec![[0; 32]; end];
        let mut is_verified = vec![false; end];
        nodes[end - 1] = root;
        is_verified[end - 1] = true;
        Self { levels, nodes, is_verified, pending: Vec::new() }
    }

    /// Verifies that `leaf` is at `index` by following `path` (lowest first) up to the first verified node.
    #[must_use]
    pub fn shows<'h>(&mut self, leaf: &Hash, mut index: usize, path: impl IntoIterator<Item = &'h Hash>) -> bool {
        let Self { levels, nodes, is_verified, pending } = self;
        let leaf_count = levels[1];
        if index >= leaf_count {
            return false;
        }
        pending.clear();
        let mut computed = *leaf;
        let mut path = path.into_iter();
        for level in levels.windows(2) {
            let level_start = level[0];
            let level_end = level[1];
            let number = level_start + index;
            let sibling = level_start + (index ^ 1);
            if is_verified[number] {
                let at_root = number + 1 == nodes.len();
                if nodes[number] != computed || at_root && path.next().is_some() {
                    return false;
                }
                break;
            }
            pending.push((number, computed));
            // An odd last node passes up unchanged.
            if sibling < level_end {
                let Some(hash) = path.next() else { return false };
                pending.push((sibling, *hash));
                computed = if index.is_multiple_of(2) { node(&computed, hash) } else { node(hash, &computed) };
            }
            index /= 2;
        }
        for (number, hash) in pending.drain(..) {
            nodes[number] = hash;
            is_verified[number] = true;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaves(count: u32) -> Vec<Hash> {
        (0..count).map(|n| leaf(&n.to_le_bytes())).collect()
    }

    #[test]
    fn every_leaf_of_every_small_tree_climbs_to_the_root() {
        for count in 1..70 {
            let leaves = leaves(count);
            let root = root(&leaves);
            for index in 0..leaves.len() {
                assert_eq!(climb(&leaves[index], index, leaves.len(), &path(&leaves, index)), Some(root));
            }
        }
    }

    #[test]
    fn a_path_proves_only_its_own_leaf_and_index() {
        let leaves = leaves(13);
        let root = root(&leaves);
        for index in 0..13 {
            let good = path(&leaves, index);
            for other in 0..13 {
                let climbed = climb(&leaves[other], other, 13, &good);
                assert_eq!(climbed == Some(root), other == index);
                if other != index {
                    assert_ne!(climb(&leaves[index], other, 13, &good), Some(root));
                }
            }
            for bit in 0..good.len() * 256 {
                let mut bad = good.clone();
                bad[bit / 256][bit % 256 / 8] ^= 1 << (bit % 8);
                assert_ne!(climb(&leaves[index], index, 13, &bad), Some(root));
            }
            assert_eq!(climb(&leaves[index], index, 13, &good[1..]), None);
        }
        assert_eq!(climb(&leaves[0], 13, 13, &path(&leaves, 0)), None);
    }

    #[test]
    fn cached_nodes_prove_only_valid_leaves() {
        for count in 1..40_u32 {
            let leaves = leaves(count);
            let root = root(&leaves);
            let paths: Vec<Vec<Hash>> = (0..leaves.len()).map(|index| path(&leaves, index)).collect();
            for first in 0..leaves.len() {
                let mut proven = Proven::of(root, leaves.len());
                assert!(proven.shows(&leaves[first], first, &paths[first]));
                for (index, path) in paths.iter().enumerate() {
                    let other = leaf(b"other");
                    assert!(!proven.shows(&other, index, path), "{index} of {count} after {first}");
                    assert!(!proven.shows(&leaves[index], leaves.len() + index, path));
                    assert!(index == first || !proven.shows(&leaves[first], index, path));
                    assert!(proven.shows(&leaves[index], index, path), "{index} of {count} after {first}");
                }
            }
        }
    }

    #[test]
    fn a_failed_proof_caches_nothing() {
        let leaves = leaves(13);
        let good = path(&leaves, 5);
        for bit in 0..good.len() * 256 {
            let mut proven = Proven::of(root(&leaves), 13);
            let mut bad = good.clone();
            bad[bit / 256][bit % 256 / 8] ^= 1 << (bit % 8);
            assert!(!proven.shows(&leaves[5], 5, &bad));
            assert_eq!(proven.is_verified.iter().filter(|is_verified| **is_verified).count(), 1);
            assert!(proven.shows(&leaves[5], 5, &good));
        }
        let mut proven = Proven::of(root(&leaves), 13);
        assert!(!proven.shows(&leaves[5], 5, &good[1..]));
        assert!(!proven.shows(&leaves[5], 5, good.iter().chain([&leaves[0]])));
    }

    #[test]
    fn inner_nodes_and_leaves_hash_differently() {
        let two = leaves(2);
        let joined: Vec<u8> = two.concat();
        assert_ne!(root(&two), leaf(&joined));
    }
}
