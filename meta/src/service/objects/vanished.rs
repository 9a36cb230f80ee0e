//! Checks that the origin still has an uploaded object. Another program or a lifecycle rule may have removed it.

use super::ObjectsService;
use crate::{
    datanodes::holders::reply_deadline,
    objects::{Access, OriginError, origin_rules},
    shard::HostedShard,
};
use quarry_meta_state::shard::objects::ObjectRecord;
use quarry_proto::refusal::Refusal;
use quarry_wire::object::UploadState;
use tokio::time::Instant;

impl ObjectsService {
    /// If `record` is uploaded and the origin lacks it, uploads it again, or frees its key if it has no pages.
    /// Returns the failure of the HEAD, which changes nothing.
    ///
    /// `record` may be stale, because the command names its revision.
    pub(super) async fn recheck(
        &self,
        shard: &HostedShard,
        record: &ObjectRecord,
        deadline: Instant,
    ) -> Result<Option<OriginError>, Refusal> {
        let id = &record.id;
        let rules = self.groups.directory.read(|it| origin_rules(&self.settings, it.object_policy(id.namespace)?));
        if record.state() != Some(UploadState::Uploaded) {
            return Ok(None);
        }
        let Some(rules) = rules else { return Ok(None) };

        let sent_at = shard.hosted.log_now()?;
        let reply = match self.origins.head(id, Access::Read, reply_deadline(deadline)).await {
            Ok((_, reply)) => reply,
            Err(failure) => return Ok(Some(failure)),
        };

        if reply.object.is_none()
            && let Some(command) = record.judge_absent(sent_at, reply.origin_ms, &rules)
            && shard.propose_object(command, deadline).await?.outcome.is_ok()
        {
            let namespace = id.namespace;
            let version = id.version;
            let has_pages = record.has_pages();
            tracing::info!(shard = shard.id.0, %namespace, %version, has_pages, "object is gone from the origin");
            let upload_again = if has_pages { Some(id.clone()) } else { None };
            shard.objects.request(upload_again);
        }
        Ok(None)
    }
}
