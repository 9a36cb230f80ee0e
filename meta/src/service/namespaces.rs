//! The `Namespaces` service: changing, clearing and deleting namespaces. `space::purger` finishes the deletes.
//!
//! A *clear* drops a namespace's keys and keeps the namespace. The client calls each shard once per batch. *Leftovers*
//! count the objects that are not uploaded yet, or whose state in the origin is not settled.

use super::{
    control::{namespaces::check_quota, probe::at_one_index},
    validate::{check_namespace, request_id},
};
use crate::{
    calls::{gate::Gate, refusals, refusals::unexpected_outcome},
    groups::Groups,
    objects::Origins,
    replica::grants::request_refused,
    shard::admission::Growth,
    space::purger::{leftovers, total_leftovers},
};
use quarry_meta_state::{
    Directory, RequestRefusal, Shard,
    directory::{
        DirectoryCommand, DirectoryOutcome, NamespaceCommand, Policy, Removal, SettingsChange,
        namespaces::NamespaceRefusal,
    },
    shard::{PurgeCommand, Purged, ShardCommand, ShardOutcome},
};
use quarry_proto::{
    convert, objects,
    refusal::Refusal,
    services::Namespaces,
    v1::{self, delete_progress_reply::Phase},
};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    limits::NAMESPACE_NAME_BYTES_MAX,
    object::{ObjectPolicy, UploadMode},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The gRPC service that changes, clears and deletes namespaces.
pub(crate) struct NamespacesService {
    pub(crate) gate: Arc<Gate>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) origins: Arc<Origins>,
}

impl NamespacesService {
    async fn set(&self, request: v1::SetNamespaceRequest, deadline: Instant) -> Result<v1::NamespaceReply, Refusal> {
        let namespace = NamespaceId(request.namespace);
        let change = settings_change(&request)?;
        let read = |directory: &Directory, _| {
            check_namespace(directory, namespace)?;
            let policy = directory.namespace(namespace).expect("it was checked above").policy;
            if let Some(quota_bytes) = change.quota_bytes {
                check_quota(Policy { quota_bytes, ..policy }, directory.shards())?;
            }
            changed_objects(&change, directory.object_policy(namespace))
        };
        let objects = self.groups.directory.read_linearized(deadline, read).await??;
        if let Some(url) = objects.and_then(|policy| policy.origin)
            && change.upload.is_some_and(|upload| upload != UploadMode::Never)
        {
            let halfway = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
            let checked = self.origins.check_new_store(&url, halfway).await;
            checked.map_err(|error| Refusal::malformed("upload", "never, without conditional writes", error.why))?;
        }
        let command = NamespaceCommand::Set { request: request_id(request.request, 0)?, namespace, change };
        let reply =
            self.propose(command, v1::UnknownNamespace { id: namespace.0, name: String::new() }, deadline).await?;
        tracing::info!(%namespace, ?change, "namespace changed");
        Ok(reply)
    }

    async fn delete(
        &self,
        v1::DeleteNamespaceRequest { request, name, drop_unuploaded, abandon_origin }: v1::DeleteNamespaceRequest,
        deadline: Instant,
    ) -> Result<v1::NamespaceReply, Refusal> {
        let request = request_id(request, 0)?;
        if name.len() > NAMESPACE_NAME_BYTES_MAX {
            return Err(refusals::too_large("name", NAMESPACE_NAME_BYTES_MAX, name.len()));
        }
        let read = |directory: &Directory, _| Some(directory.namespace_named(&name)?.id);
        if let Some(namespace) = self.groups.directory.read_linearized(deadline, read).await? {
            self.groups.shards.iter().try_for_each(|shard| shard.check_history(namespace))?;
        }
        let command = NamespaceCommand::Delete { request, name: name.clone(), drop_unuploaded, abandon_origin };
        let reply = self.propose(command, v1::UnknownNamespace { id: 0, name: name.clone() }, deadline).await?;
        tracing::info!(namespace = reply.namespace, name, drop_unuploaded, abandon_origin, "namespace delete begun");
        Ok(reply)
    }

    async fn propose(
        &self,
        command: NamespaceCommand,
        unknown: v1::UnknownNamespace,
        deadline: Instant,
    ) -> Result<v1::NamespaceReply, Refusal> {
        let done = self.groups.directory.propose(DirectoryCommand::Namespace(command), deadline).await?;
        match done.outcome {
            DirectoryOutcome::Namespace(Ok(id)) => Ok(v1::NamespaceReply { namespace: id.0, applied_ms: done.at.0 }),
            DirectoryOutcome::Namespace(Err(NamespaceRefusal::Unknown)) => Err(Refusal::UnknownNamespace(unknown)),
            DirectoryOutcome::Namespace(Err(NamespaceRefusal::Request(why))) => Err(request_refused(why, done.at)),
            // The table of outcomes also has those of creates.
            DirectoryOutcome::Namespace(Err(_)) => Err(request_refused(RequestRefusal::Taken, done.at)),
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn progress(&self, namespace: NamespaceId, deadline: Instant) -> Result<v1::DeleteProgressReply, Refusal> {
        let read = |directory: &Directory, _| match directory.removal(namespace) {
            None => check_namespace(directory, namespace).map(|()| Phase::InUse),
            Some(Removal::Closing { .. }) => Ok(Phase::Closing),
            Some(Removal::Purging { .. }) => Ok(Phase::Purging),
            Some(Removal::Gone) => Ok(Phase::Gone),
        };
        let phase = self.groups.directory.read_linearized(deadline, read).await??;
        Ok(v1::DeleteProgressReply { phase: phase.into(), leftovers: Some(total_leftovers(&self.groups, namespace)) })
    }

    async fn clear(
        &self,
        request: v1::ClearNamespaceRequest,
        deadline: Instant,
    ) -> Result<v1::ClearNamespaceReply, Refusal> {
        let namespace = NamespaceId(request.namespace);
        let shard = self.groups.shard(ShardId(request.shard))?;
        shard.hosted.leads()?;
        shard.check_history(namespace)?;
        self.check_clearable(namespace)?;
        let after = if request.after.is_empty() { None } else { Some(convert::key(&request.after)?) };
        let drop_unuploaded = request.drop_unuploaded;
        let request = request_id(request.request, 0)?;
        shard.admission.admit(namespace, Growth::Outcome { keys: 0 }, deadline).await?;
        let command = ShardCommand::Purge(PurgeCommand::Clear { request, namespace, after, drop_unuploaded });
        let done = shard.hosted.propose(command, deadline).await?;
        let Purged { dropped, kept, after } = match done.outcome {
            ShardOutcome::Purge(outcome) => outcome.map_err(|refusal| request_refused(refusal, done.at))?,
            other => return Err(unexpected_outcome(&other)),
        };
        let after = after.map(|key| key.as_bytes().to_vec()).unwrap_or_default().into();
        Ok(v1::ClearNamespaceReply { dropped, kept, after, applied_ms: done.at.0 })
    }

    async fn count(&self, request: v1::ClearProgressRequest, deadline: Instant) -> Result<v1::Leftovers, Refusal> {
        let namespace = NamespaceId(request.namespace);
        let shard = self.groups.shard(ShardId(request.shard))?;
        shard.check_history(namespace)?;
        let read = |state: &Shard| leftovers(state, namespace, false);
        let leftovers = at_one_index(&self.groups, shard, request.seen, deadline, read).await?;
        let heads = self.groups.directory.read(|directory| directory.heads(namespace).count() as u64);
        self.check_clearable(namespace).map(|()| v1::Leftovers { heads, ..leftovers })
    }

    fn check_clearable(&self, namespace: NamespaceId) -> Result<(), Refusal> {
        self.groups.directory.read(|directory| check_namespace(directory, namespace))
    }
}

fn settings_change(request: &v1::SetNamespaceRequest) -> Result<SettingsChange, Refusal> {
    let limit = |number: u64| (number > 0).then_some(number);
    Ok(SettingsChange {
        quota_bytes: request.quota_bytes.map(limit),
        upload: objects::upload_mode(request.upload)?,
        hold: request.hold_ms.map(objects::hold).transpose()?,
        upload_bytes_per_second: request.upload_bytes_per_second.map(limit),
        upload_parts: request.upload_parts,
        revalidate_after: request.revalidate_after_ms.map(Duration::from_millis),
        overwrite: request.overwrite,
    })
}

/// The policy of objects after `change`, validated like that of a new namespace.
fn changed_objects(change: &SettingsChange, policy: Option<&ObjectPolicy>) -> Result<Option<ObjectPolicy>, Refusal> {
    match policy {
        Some(policy) => v1::ObjectPolicy::from(&change.applied_to(policy)).try_into().map(Some),
        None if SettingsChange { quota_bytes: None, ..*change } == SettingsChange::default() => Ok(None),
        None => Err(Refusal::malformed(
            "a change to a cache or durable namespace",
            "only the quota",
            "a setting for objects",
        )),
    }
}

impl Namespaces for NamespacesService {
    async fn set_namespace(
        &self,
        request: Request<v1::SetNamespaceRequest>,
    ) -> Result<Response<v1::NamespaceReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.set(request.into_inner(), deadline)).await
    }

    async fn delete_namespace(
        &self,
        request: Request<v1::DeleteNamespaceRequest>,
    ) -> Result<Response<v1::NamespaceReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.delete(request.into_inner(), deadline)).await
    }

    async fn delete_progress(
        &self,
        request: Request<v1::DeleteProgressRequest>,
    ) -> Result<Response<v1::DeleteProgressReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.progress(NamespaceId(request.into_inner().namespace), deadline)).await
    }

    async fn clear_namespace(
        &self,
        request: Request<v1::ClearNamespaceRequest>,
    ) -> Result<Response<v1::ClearNamespaceReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.clear(request.into_inner(), deadline)).await
    }

    async fn clear_progress(
        &self,
        request: Request<v1::ClearProgressRequest>,
    ) -> Result<Response<v1::Leftovers>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.count(request.into_inner(), deadline)).await
    }
}
