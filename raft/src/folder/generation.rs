//! The generation identifies the cluster history that a node belongs to.
//!
//! A restore from backup or a recovery from one survivor starts a new generation. Nodes of different generations refuse
//! each other, so leftover nodes cannot affect the new cluster. The folder's FORMAT file stores the number.
//!
//! The generation is monotonic. A node with a log never changes it; an uninitialized node adopts its caller's.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::RaftError;
use crate::ids::RaftNodeId;
use crate::store::encryption::KeyList;
use crate::store::{read_format, write_format};

/// The generation of a newly bootstrapped cluster.
pub(crate) const FIRST: u32 = 1;

/// A node's generation and the folder that stores it.
pub(crate) struct Generation {
    current: Mutex<u32>,
    folder: Option<(PathBuf, RaftNodeId)>,
}

impl Generation {
    pub(crate) fn persistent(dir: &Path, node: RaftNodeId, current: u32) -> Arc<Self> {
        Arc::new(Self { current: Mutex::new(current), folder: Some((dir.to_owned(), node)) })
    }

    /// Creates a generation that is not persisted.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn in_memory(current: u32) -> Arc<Self> {
        Arc::new(Self { current: Mutex::new(current), folder: None })
    }

    pub(crate) fn get(&self) -> u32 {
        *self.current.lock()
    }

    /// Replaces the key list in the FORMAT file. The generation's lock orders all writers of that file.
    pub(crate) fn write_key_list(&self, list: &KeyList) -> Result<(), RaftError> {
        let current = self.current.lock();
        self.folder.as_ref().map_or(Ok(()), |(dir, node)| write_format(dir, *node, *current, Some(list)))
    }

    /// Whether this node accepts a peer of generation `found`. A blank node adopts a higher generation and persists it
    /// before replying. That blocks for one small file write, once per node.
    pub(crate) fn accepts(&self, found: u32, is_blank: impl FnOnce() -> bool) -> bool {
        let mut current = self.current.lock();
        // A node is blank if none of its groups was ever formed.
        let adopts = found > *current && is_blank();
        if !adopts {
            return found == *current;
        }
        if let Some((dir, node)) = &self.folder
            && let Err(error) = read_format(dir)
                .and_then(|format| write_format(dir, *node, found, format.and_then(|it| it.key_list).as_ref()))
        {
            tracing::error!(%error, found, "cannot persist the caller's generation");
            return false;
        }
        tracing::info!(generation = found, "uninitialized node adopts the generation of its caller");
        *current = found;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_blank_node_adopts_a_higher_generation() {
        let dir = tempfile::tempdir().unwrap();
        let generation = Generation::persistent(dir.path(), RaftNodeId(3), FIRST);
        assert!(generation.accepts(FIRST, || false));
        assert!(!generation.accepts(2, || false));
        assert!(generation.accepts(2, || true));
        assert!(!generation.accepts(FIRST, || true), "the generation is monotonic");
        let format = read_format(dir.path()).unwrap().unwrap();
        assert_eq!((format.node, format.generation), (RaftNodeId(3), 2));
    }
}
