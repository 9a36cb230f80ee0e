//! Caches the Merkle trees of commit batches to build many proofs cheaply.
//!
//! `quarry_wire::merkle::path` hashes the whole tree for each leaf; this module hashes it once. Pairing neighbours
//! level by level and promoting an odd last node unchanged yields the tree of RFC 6962.

use parking_lot::Mutex;
use quarry_meta_state::shard::BatchRef;
use quarry_wire::merkle::{self, Hash};
use std::{collections::HashMap, sync::Arc};

/// The cache is cleared when it would exceed this many leaves. A leaf costs about 64 bytes.
const LEAVES_MAX: usize = 1 << 18;
/// Smaller trees are hashed for each reply, which costs less than caching them.
const LEAVES_MIN: usize = 4;

/// All nodes of a tree.
pub(crate) struct Tree {
    /// Level by level, the leaves first.
    nodes: Vec<Hash>,
    /// The start of each level in `nodes`.
    levels: Vec<usize>,
}

impl Tree {
    /// Builds a tree. Panics if `leaves` is empty.
    pub(crate) fn over(leaves: &[Hash]) -> Self {
        assert!(!leaves.is_empty(), "a batch has at least one leaf");
        let mut nodes = Vec::with_capacity(2 * leaves.len() + leaves.len().ilog2() as usize + 1);
        nodes.extend_from_slice(leaves);
        let mut levels = vec![0];
        let mut begin = 0;
        while nodes.len() - begin > 1 {
            let end = nodes.len();
            for at in (begin..end).step_by(2) {
                // The root over a pair is their parent, the root over a single node is that node.
                let parent = merkle::root(&nodes[at..end.min(at + 2)]);
                nodes.push(parent);
            }
            levels.push(end);
            begin = end;
        }
        Self { nodes, levels }
    }

    /// The number of nodes.
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The length of the longest path.
    pub(crate) fn height(&self) -> usize {
        self.levels.len() - 1
    }

    /// The hash of a node by its number.
    pub(crate) fn node(&self, number: usize) -> &Hash {
        &self.nodes[number]
    }

    /// The node numbers of the siblings on the path from leaf `index` to the root, lowest first.
    pub(crate) fn path(&self, index: usize) -> impl Iterator<Item = usize> + '_ {
        let ends = self.levels.iter().skip(1).copied();
        self.levels.iter().zip(ends).enumerate().filter_map(move |(height, (begin, end))| {
            let sibling = begin + ((index >> height) ^ 1);
            (sibling < end).then_some(sibling)
        })
    }

    /// The proof of the leaves with these ascending `indices`, for [`merkle::climb_many`].
    pub(crate) fn proof(&self, mut indices: Vec<usize>) -> Vec<Hash> {
        let mut hashes = Vec::new();
        for level in self.levels.windows(2) {
            let nodes = &self.nodes[level[0]..level[1]];
            for children in indices.chunk_by(|one, next| one / 2 == next / 2) {
                if let [only] = children {
                    hashes.extend(nodes.get(only ^ 1).copied());
                }
            }
            indices.iter_mut().for_each(|index| *index /= 2);
            indices.dedup();
        }
        hashes
    }

    fn root(&self) -> Option<&Hash> {
        self.nodes.last()
    }
}

/// A cache of recently used trees.
#[derive(Default)]
pub(crate) struct TreeCache(Mutex<Cached>);

#[derive(Default)]
struct Cached {
    trees: HashMap<BatchRef, Arc<Tree>>,
    /// The leaves of all trees inserted since the cache was last empty.
    leaves: usize,
}

impl TreeCache {
    /// The tree of this batch. A cached tree must also match `root`, because a restored group may reuse batch numbers.
    pub(crate) fn of(&self, batch: BatchRef, leaves: &[Hash], root: &Hash) -> Arc<Tree> {
        if leaves.len() < LEAVES_MIN {
            return Arc::new(Tree::over(leaves));
        }
        if let Some(cached) = self.0.lock().trees.get(&batch)
            && cached.root() == Some(root)
        {
            return Arc::clone(cached);
        }
        let tree = Arc::new(Tree::over(leaves));
        let mut cache = self.0.lock();
        if cache.leaves + leaves.len() > LEAVES_MAX {
            *cache = Cached::default();
        }
        cache.leaves += leaves.len();
        cache.trees.insert(batch, Arc::clone(&tree));
        tree
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_the_reference_implementation() {
        for count in 1..=70_u8 {
            let leaves: Vec<Hash> = (0..count).map(|n| merkle::leaf(&[n])).collect();
            let tree = Tree::over(&leaves);
            assert_eq!(tree.root(), Some(&merkle::root(&leaves)));
            for index in 0..leaves.len() {
                let path: Vec<Hash> = tree.path(index).map(|number| *tree.node(number)).collect();
                assert_eq!(path, merkle::path(&leaves, index), "{index} of {count}");
            }
        }
    }

    #[test]
    fn a_proof_shows_any_set_of_leaves_and_no_altered_one() {
        for count in 1..=9_u8 {
            let leaves: Vec<Hash> = (0..count).map(|n| merkle::leaf(&[n])).collect();
            let tree = Tree::over(&leaves);
            for set in 1..1_u32 << count {
                let known = Vec::from_iter(leaves.iter().copied().enumerate().filter(|(at, _)| (set >> at) & 1 == 1));
                let proof = tree.proof(known.iter().map(|(index, _)| *index).collect());
                let holds = |known| merkle::climb_many(known, leaves.len(), &proof).as_ref() == tree.root();
                assert!(holds(known.clone()), "{set:b} of {count}");
                for at in 0..known.len() {
                    let mut altered = known.clone();
                    altered[at].1[0] ^= 1;
                    let mut repeated = known.clone();
                    repeated.insert(at + 1, altered[at]);
                    assert!(!holds(altered) && !holds(repeated), "{at} in {set:b} of {count}");
                }
            }
        }
    }

    #[test]
    fn the_cache_checks_the_root_and_is_bounded() {
        let leaves = |tag: usize, count: usize| -> Vec<Hash> {
            (0..count).map(|n| merkle::leaf(&[tag.to_le_bytes(), n.to_le_bytes()].concat())).collect()
        };
        let trees = TreeCache::default();
        let (one, other) = (leaves(1, 5), leaves(2, 5));
        let first = trees.of(BatchRef(1), &one, &merkle::root(&one));
        assert!(Arc::ptr_eq(&first, &trees.of(BatchRef(1), &one, &merkle::root(&one))));
        let second = trees.of(BatchRef(1), &other, &merkle::root(&other));
        assert_eq!(second.root(), Some(&merkle::root(&other)));
        trees.of(BatchRef(2), &one[..1], &one[0]);
        assert_eq!(trees.0.lock().trees.len(), 1, "single puts do not fill the cache");
        let large = leaves(3, 4096);
        for number in 2..100 {
            trees.of(BatchRef(number), &large, &merkle::root(&large));
            assert!(trees.0.lock().trees.len() <= LEAVES_MAX / 4096 + 1);
        }
    }
}
