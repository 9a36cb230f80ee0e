//! The log database: two ordered byte trees, backed by sled, a salvaged copy in memory, or a simulated disk.
//! `keys.rs` defines the layout and `log.rs` the write order.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::{Bound, RangeInclusive};

use parking_lot::Mutex;
use sled::IVec;

use super::journal::Journal;

/// Ordered writes, each a key with its new value, or with `None` for a removal. A batch with removals is atomic; of an
/// insert-only batch, a crash may leave a prefix.
#[derive(Debug, Default, Clone)]
pub(crate) struct Batch(Vec<(IVec, Option<IVec>)>);

impl Batch {
    pub(crate) fn insert(&mut self, key: impl Into<IVec>, value: impl Into<IVec>) {
        self.0.push((key.into(), Some(value.into())));
    }

    pub(crate) fn remove(&mut self, key: impl Into<IVec>) {
        self.0.push((key.into(), None));
    }

    #[cfg(feature = "sim")]
    pub(crate) fn into_writes(self) -> Vec<(IVec, Option<IVec>)> {
        self.0
    }
}

/// One ordered tree.
pub(crate) enum Tree {
    Sled(sled::Tree),
    Salvaged(Mutex<BTreeMap<IVec, IVec>>),
    #[cfg(feature = "sim")]
    Memory(crate::sim::disk::MemoryTree),
}

impl Tree {
    pub(crate) fn get(&self, key: impl AsRef<[u8]>) -> io::Result<Option<IVec>> {
        match self {
            Self::Sled(tree) => Ok(tree.get(key)?),
            Self::Salvaged(tree) => Ok(tree.lock().get(key.as_ref()).cloned()),
            #[cfg(feature = "sim")]
            Self::Memory(tree) => tree.get(key.as_ref()),
        }
    }

    pub(crate) fn insert(&self, key: impl AsRef<[u8]>, value: impl Into<IVec>) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.insert(key.as_ref(), value);
        self.apply(batch)
    }

    pub(crate) fn apply(&self, batch: Batch) -> io::Result<()> {
        match self {
            Self::Sled(tree) if batch.0.iter().all(|(_, value)| value.is_some()) => {
                // Avoid `sled::Batch`: it makes sled write its buffer twice, through all threads of its pool.
                batch.0.into_iter().try_for_each(|(key, value)| {
                    tree.insert(key, value.expect("the batch has only inserts"))?;
                    Ok(())
                })
            }
            Self::Sled(tree) => {
                let mut writes = sled::Batch::default();
                for (key, value) in batch.0 {
                    match value {
                        Some(value) => writes.insert(key, value),
                        None => writes.remove(key),
                    }
                }
                Ok(tree.apply_batch(writes)?)
            }
            Self::Salvaged(tree) => {
                let mut tree = tree.lock();
                for (key, value) in batch.0 {
                    match value {
                        Some(value) => tree.insert(key, value),
                        None => tree.remove(&key),
                    };
                }
                Ok(())
            }
            #[cfg(feature = "sim")]
            Self::Memory(tree) => tree.apply(batch),
        }
    }

    /// Keys and values in order, from either end.
    pub(crate) fn range<const N: usize>(&self, keys: RangeInclusive<[u8; N]>) -> Range {
        match self {
            Self::Sled(tree) => Range::Sled(tree.clone(), tree.range(keys)),
            Self::Salvaged(tree) => {
                let tree = tree.lock();
                let keys = (Bound::Included(&keys.start()[..]), Bound::Included(&keys.end()[..]));
                let items = tree.range::<[u8], _>(keys).map(|(key, value)| Ok((key.clone(), value.clone())));
                Range::Memory(items.collect::<Vec<_>>().into_iter())
            }
            #[cfg(feature = "sim")]
            Self::Memory(tree) => Range::Memory(tree.range(keys.start(), keys.end())),
        }
    }

    /// All keys and values, in order.
    pub(crate) fn all(&self) -> Range {
        match self {
            Self::Sled(tree) => Range::Sled(tree.clone(), tree.iter()),
            Self::Salvaged(tree) => {
                let items: Vec<_> = tree.lock().iter().map(|(key, value)| Ok((key.clone(), value.clone()))).collect();
                Range::Memory(items.into_iter())
            }
            #[cfg(feature = "sim")]
            Self::Memory(tree) => Range::Memory(tree.range(&[], &[u8::MAX; 13])),
        }
    }

    /// Keys in order, from either end.
    pub(crate) fn keys<const N: usize>(
        &self,
        keys: RangeInclusive<[u8; N]>,
    ) -> impl DoubleEndedIterator<Item = io::Result<IVec>> {
        self.range(keys).map(|item| item.map(|(key, _)| key))
    }
}

type Item = io::Result<(IVec, IVec)>;

/// An iterator over a part of a tree.
#[expect(clippy::large_enum_variant, reason = "a running node uses only the large variant")]
pub(crate) enum Range {
    Sled(sled::Tree, sled::Iter),
    Memory(std::vec::IntoIter<Item>),
}

impl Iterator for Range {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        match self {
            Self::Sled(tree, items) => items.next().map(|item| charge_cache(tree, item?)),
            Self::Memory(items) => items.next(),
        }
    }
}

impl DoubleEndedIterator for Range {
    fn next_back(&mut self) -> Option<Item> {
        match self {
            Self::Sled(tree, items) => items.next_back().map(|item| charge_cache(tree, item?)),
            Self::Memory(items) => items.next_back(),
        }
    }
}

/// Makes sled's cache notice a scanned value, by reading it again once for each KiB.
///
/// The cache has 256 parts, and each evicts only after 64 accesses. A scan accesses a page once, so it would keep 16,384
/// pages, or 512 MiB, whatever the cache's size. These reads limit the excess to 16 MiB.
fn charge_cache(tree: &sled::Tree, (key, value): (IVec, IVec)) -> Item {
    for _ in 0..(value.len() + 512) / 1024 {
        tree.get(&key)?;
    }
    Ok((key, value))
}

/// The locked `LOCK` file of a folder.
pub(crate) struct FolderLock(pub(super) File);

impl Drop for FolderLock {
    /// Closing the file is not enough: a child process shares the lock until it executes its program.
    fn drop(&mut self) {
        drop(self.0.unlock());
    }
}

/// The storage behind the trees.
pub(crate) enum Backend {
    Folder {
        /// Declared before `db` so that it drops first: its flusher holds a database handle.
        journal: Mutex<Journal>,
        db: sled::Db,
        _lock: FolderLock,
    },
    /// A copy of a damaged folder, whose writes stay in memory.
    Salvaged { _lock: FolderLock },
    #[cfg(feature = "sim")]
    Memory,
}

impl Backend {
    /// Flushes sled so that its threads release the file. Durability relies on the journal, not on this.
    pub(crate) fn flush(&self) {
        match self {
            Self::Folder { db, .. } => {
                if let Err(error) = db.flush() {
                    tracing::warn!(%error, "the log database could not be flushed on close");
                }
            }
            Self::Salvaged { .. } => {}
            #[cfg(feature = "sim")]
            Self::Memory => {}
        }
    }
}
