//! Answers `StoreMd5`, by which a gateway adds the MD5 that it has computed to a manifest.

use super::{ObjectsService, refused};
use quarry_meta_state::shard::objects::{ObjectCommand, ObjectId, ObjectRefusal};
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_wire::{ids::NamespaceId, version::Version};
use tokio::time::Instant;

impl ObjectsService {
    pub(super) async fn store_md5(
        &self,
        v1::StoreMd5Request { object, md5 }: v1::StoreMd5Request,
        deadline: Instant,
    ) -> Result<v1::StoreMd5Reply, Refusal> {
        let object = required("object", object)?;
        let version = Version::try_from(required("version", object.version)?)?;
        let md5 = <[u8; 16]>::try_from(&md5[..]).map_err(|_| Refusal::malformed("md5", "16 bytes", md5.len()))?;
        let namespace = NamespaceId(object.namespace);
        let (shard, _) = self.enter(object.shard, namespace, None, deadline).await?;
        let object = ObjectId { namespace, key: self.key(shard.id, namespace, &object.key)?, version };

        let done = shard.propose_object(ObjectCommand::StoreMd5 { object, md5 }, deadline).await?;
        match done.outcome {
            Ok(_) | Err(ObjectRefusal::Ended | ObjectRefusal::Outdated { .. }) => Ok(v1::StoreMd5Reply {}),
            Err(refusal) => Err(refused(refusal, done.at)),
        }
    }
}
