//! Makes the *miss mark* of a `StatObjects` reply, which the reader passes to a data node for a read-through.
//!
//! The mark has the shard's count of deletes. A data node uses a cached reply of the origin only for readers with the
//! same mark, so a read after a delete never gets a reply from before it.
//!
//! The data node cannot verify marks. A reader that knew the next one could thus have an object cached under it before
//! its delete. The tag, a hash with this meta node's secret, makes marks unpredictable.

use quarry_proto::v1;
use quarry_wire::ids::ShardId;
use sha2::{Digest as _, Sha256};

pub(super) fn miss_mark(secret: &[u8; 16], shard: ShardId, deletes: v1::Ordinal) -> v1::MissMark {
    let hash = Sha256::new().chain_update(secret).chain_update(shard.0.to_le_bytes());
    let digest =
        hash.chain_update(deletes.generation.to_le_bytes()).chain_update(deletes.number.to_le_bytes()).finalize();
    let tag = u64::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes"));
    v1::MissMark { shard: shard.0, deletes: Some(deletes), tag }
}
