//! The Raft groups of this node: the directory and the shards.
//!
//! Views derived from the directory replica are cached until its feed position changes.

use crate::{calls::refusals::not_bootstrapped, replica::hosted::Hosted, shard::HostedShard};
use parking_lot::RwLock;
use quarry_meta_state::{Directory, lending::LentTo};
use quarry_proto::{cause::Cause, refusal::Refusal};
use quarry_wire::{
    ids::{FeedNumber, NodeId, ShardId},
    keyring::Keyring,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// This node's replicas of all groups.
pub(crate) struct Groups {
    pub(crate) directory: Arc<Hosted<Directory>>,
    /// Ordered by shard number, starting at 1.
    pub(crate) shards: Arc<[HostedShard]>,
    keyring: RwLock<Option<(FeedNumber, Arc<Keyring>)>>,
    lendings: RwLock<(FeedNumber, Lendings)>,
}

/// Cached views of the directory's extent assignments.
#[derive(Clone, Default)]
struct Lendings {
    unlent: Arc<BTreeMap<NodeId, u64>>,
    lent: Arc<LentTo>,
}

impl Groups {
    pub(crate) fn new(directory: Arc<Hosted<Directory>>, shards: Arc<[HostedShard]>) -> Self {
        Self { directory, shards, keyring: RwLock::default(), lendings: RwLock::default() }
    }

    /// The number of shards.
    pub(crate) fn shard_count(&self) -> u32 {
        u32::try_from(self.shards.len()).expect("shard numbers are u32")
    }

    /// The shard with this number.
    pub(crate) fn shard(&self, id: ShardId) -> Result<&HostedShard, Refusal> {
        let index = id.0.checked_sub(1).and_then(|index| usize::try_from(index).ok());
        tracing::Span::current().record("shard", id.0);
        index
            .and_then(|index| self.shards.get(index))
            .ok_or_else(|| Cause::Shard.refusal(format_args!("1 to {}", self.shards.len()), id.0))
    }

    /// Fails until the local directory replica shows a bootstrapped cluster.
    pub(crate) fn ensure_bootstrapped(&self) -> Result<(), Refusal> {
        if self.directory.read(|directory| directory.cluster().is_some()) { Ok(()) } else { Err(not_bootstrapped()) }
    }

    /// The data nodes that have registered a region, including dead ones.
    pub(crate) fn data_nodes(&self) -> BTreeSet<NodeId> {
        self.directory.read(|directory| directory.data_nodes().collect())
    }

    /// The keyring of the local directory replica.
    pub(crate) fn keyring(&self) -> Result<Arc<Keyring>, Refusal> {
        let position = self.directory.read(Directory::feed_position);
        if let Some((at, keyring)) = &*self.keyring.read()
            && *at == position
        {
            return Ok(Arc::clone(keyring));
        }
        let (at, keyring) = self.directory.read(|directory| (directory.feed_position(), directory.keyring().cloned()));
        let keyring = Arc::new(keyring.ok_or_else(not_bootstrapped)?);
        *self.keyring.write() = Some((at, Arc::clone(&keyring)));
        Ok(keyring)
    }

    /// The size of the largest unlent extent of each data node that has one.
    pub(crate) fn lendable(&self) -> Arc<BTreeMap<NodeId, u64>> {
        self.lendings().unlent
    }

    /// The extents lent to each shard.
    pub(crate) fn lent_to(&self) -> Arc<LentTo> {
        self.lendings().lent
    }

    fn lendings(&self) -> Lendings {
        let position = self.directory.read(Directory::feed_position);
        {
            let (at, lendings) = &*self.lendings.read();
            if *at == position {
                return lendings.clone();
            }
        }
        let made = self.directory.read(|directory| {
            let unlent = Arc::new(directory.unlent());
            let lent = Arc::new(directory.lent_to());
            (directory.feed_position(), Lendings { unlent, lent })
        });
        *self.lendings.write() = made.clone();
        made.1
    }
}
