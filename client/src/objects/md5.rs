//! Stores an MD5 that was computed after the put.

use super::{ObjectError, ObjectStat, Objects, put::session::PutSession};
use bytes::Bytes;
use quarry_proto::{rpc, v1};
use quarry_wire::ids::ShardId;

impl Objects {
    /// Adds `md5` to the digests of the version that `stat` describes, as
    /// [`ComputedMd5`](crate::DigestKind::ComputedMd5). Does nothing if that version has one already, is gone, or has no
    /// manifest in the cluster. Quarry does not verify the sum.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if the shard does not answer, or the client may not write.
    pub async fn store_md5(&self, stat: &ObjectStat, md5: [u8; 16]) -> Result<(), ObjectError> {
        let Some(version) = stat.version else { return Ok(()) };
        let object = &PutSession { shards: self.shards(), key: stat.key.clone(), version };
        self.call("store_md5", async {
            let deadline = self.limit()?.step();
            let call = |shard: ShardId| async move {
                let request = v1::StoreMd5Request { object: Some(object.message(shard)), md5: Bytes::from_owner(md5) };
                object.shards.control().call_leader(shard.0, rpc::store_md5(&request), deadline).await
            };
            object.shards.routed(&object.key, call).await?;
            Ok(())
        })
        .await
    }
}
