//! `DescribeObjects` and `CreateObjectNamespace`: the calls about namespaces of objects, which the directory answers.

use super::ObjectsService;
use crate::service::control::namespaces;
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_wire::{
    ids::{FeedNumber, NamespaceId},
    object::{ObjectPolicy, UploadMode},
};
use tokio::time::Instant;

impl ObjectsService {
    pub(super) async fn describe_objects(
        &self,
        request: v1::DescribeObjectsRequest,
        deadline: Instant,
    ) -> Result<v1::DescribeObjectsReply, Refusal> {
        let seen = request.seen;
        self.catch_up(seen, deadline).await?;

        let (policies, overwriting, deleted) = self.groups.directory.read(|directory| {
            let policies = directory.object_policies().map(|(namespace, policy)| (namespace.0, policy.into()));
            (
                policies.collect(),
                directory.object_policies().filter(|(id, _)| directory.overwrites(*id)).map(|(id, _)| id.0).collect(),
                directory.changes_since(seen.map(FeedNumber::from).unwrap_or_default()).deleted_namespaces,
            )
        });
        let deleted_namespaces = deleted.into_iter().map(|id| id.0).collect();
        let folders = self.origins.expected_folders();
        Ok(v1::DescribeObjectsReply { policies, folders, deleted_namespaces, overwriting })
    }

    /// Creates a namespace. The checks of its origin get half of the time, and its first upload finishes them.
    pub(super) async fn create_object_namespace(
        &self,
        request: v1::CreateObjectNamespaceRequest,
        deadline: Instant,
    ) -> Result<v1::CreateNamespaceReply, Refusal> {
        let halfway = || Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let policy = ObjectPolicy::try_from(required("policy", request.policy.clone())?)?;

        // Without conditional writes, an upload could replace another program's object.
        if let Some(url) = policy.origin
            && policy.upload != UploadMode::Never
        {
            self.groups.directory.leads()?;
            let checked = self.origins.check_new_store(&url, halfway()).await;
            checked
                .map_err(|error| Refusal::malformed("origin", "conditional writes, or upload mode never", error.why))?;
        }

        let latest = Instant::now() + self.config.call_deadline;
        let reply = namespaces::create_objects(&self.groups, request, deadline.min(latest)).await?;

        // The namespace exists now, so a failure here must not fail the call.
        if let Some(namespace) = &reply.namespace
            && let Err(error) = self.origins.identify(NamespaceId(namespace.id), halfway()).await
        {
            tracing::debug!(namespace = namespace.name, why = error.why, "folder origin not identified");
        }
        Ok(reply)
    }
}
