//! The entry points of the gRPC service `Objects`, which clients and other nodes call.
//!
//! Each call passes the [`Gate`], and then runs its handler. Most handlers are methods of [`ObjectsService`] in the
//! other files of this folder. This file has their shared checks, and the calls about namespaces and grants.

use super::records;
use crate::{
    calls::{gate::Gate, refusals},
    config::{MetaConfig, ObjectsConfig},
    groups::Groups,
    members::upgrade::Upgrader,
    objects::{Keeps, Origins, stalled_keys},
    service::{
        control::{
            grant::{Allocator, Contents},
            namespaces,
        },
        validate::{check_namespace, terms},
    },
    shard::HostedShard,
    space::{
        journals::{Journals, Reservations},
        purger::stalled_deletes,
    },
};
use parking_lot::Mutex;
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    services::Objects,
    v1,
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::{FeedNumber, NamespaceId, ShardId},
    object::{ObjectKey, ObjectPolicy, UploadMode},
};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The gRPC service for objects.
pub(crate) struct ObjectsService {
    pub(crate) gate: Arc<Gate>,
    pub(crate) config: Arc<MetaConfig>,
    pub(crate) settings: ObjectsConfig,
    pub(crate) groups: Arc<Groups>,
    pub(crate) allocator: Arc<Allocator>,
    pub(crate) upgrader: Arc<Upgrader>,
    pub(crate) origins: Arc<Origins>,
    pub(crate) journals: Arc<Journals>,
    pub(crate) keeps: Keeps,
    pub(crate) reservations: Mutex<Reservations>,
    /// Keys the tags of miss marks. It never leaves this process.
    pub(crate) mark_secret: [u8; 16],
}

impl ObjectsService {
    /// Waits until the local directory replica reaches the caller's feed position.
    pub(super) async fn catch_up(&self, seen: Option<v1::Ordinal>, deadline: Instant) -> Result<(), Refusal> {
        self.groups.ensure_bootstrapped()?;
        let seen = seen.map(FeedNumber::from).unwrap_or_default();
        if self.groups.directory.wait_for(deadline, |directory| directory.feed_position() >= seen).await {
            return Ok(());
        }
        Err(refusals::not_ready(format!("the directory replica has not reached {seen}"), refusals::RETRY))
    }

    /// Prepares a shard that this node leads for a call about `namespace`, and returns it with the policy.
    pub(super) async fn enter(
        &self,
        shard: u32,
        namespace: NamespaceId,
        seen: Option<v1::Ordinal>,
        deadline: Instant,
    ) -> Result<(&HostedShard, ObjectPolicy), Refusal> {
        let shard = self.groups.shard(ShardId(shard))?;
        shard.hosted.leads()?;
        shard.check_history(namespace)?;
        self.catch_up(seen, deadline).await?;
        let policy = self.groups.directory.read(|directory| {
            check_namespace(directory, namespace)?;
            let policy = directory.object_policy(namespace).cloned();
            policy.ok_or_else(|| Refusal::malformed("namespace", "a namespace of objects", "one that holds values"))
        })?;
        self.upgrader.ensure_objects(shard, namespace, deadline).await?;
        Ok((shard, policy))
    }

    /// Parses a key and checks that it belongs to `shard`.
    pub(super) fn key(&self, shard: ShardId, namespace: NamespaceId, bytes: &[u8]) -> Result<ObjectKey, Refusal> {
        let key = quarry_proto::objects::record_key(bytes)?;
        let expected = key.shard(namespace, self.groups.shard_count());
        if expected != shard {
            return Err(Refusal::WrongShard(v1::WrongShard { expected: expected.0, found: shard.0 }));
        }
        Ok(key)
    }

    async fn describe(
        &self,
        seen: Option<v1::Ordinal>,
        deadline: Instant,
    ) -> Result<v1::DescribeObjectsReply, Refusal> {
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
        Ok(v1::DescribeObjectsReply { policies, folders, deleted_namespaces, overwriting, knows_overwrite: true })
    }

    /// Creates a namespace. The checks of its origin get half of the time, and its first upload finishes them.
    async fn create(
        &self,
        request: v1::CreateObjectNamespaceRequest,
        deadline: Instant,
    ) -> Result<v1::CreateNamespaceReply, Refusal> {
        let halfway = || Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let policy = ObjectPolicy::try_from(required("policy", request.policy.clone())?)?;
        if let Some(url) = policy.origin
            && policy.upload != UploadMode::Never
        {
            self.groups.directory.leads()?;
            let checked = self.origins.check_new_store(&url, halfway()).await;
            checked
                .map_err(|error| Refusal::malformed("origin", "conditional writes, or upload mode never", error.why))?;
        }
        let reply = namespaces::create_objects(&self.groups, &self.upgrader, request, deadline).await?;
        if let Some(namespace) = &reply.namespace
            && let Err(error) = self.origins.identify(NamespaceId(namespace.id), halfway()).await
        {
            tracing::debug!(namespace = namespace.name, why = error.why, "folder origin not identified");
        }
        Ok(reply)
    }

    async fn grant(
        &self,
        request: v1::GrantWithRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::GrantReply, Refusal> {
        if request.hold_ms != 0 {
            return Err(Refusal::malformed("hold_ms", "0: the hold belongs to the object", request.hold_ms));
        }
        let terms = terms(&request)?;
        let grant = required("grant", request.grant)?;
        caller.is_writer(convert::writer_id(&grant.writer)?, "GrantPages")?;
        let (_, policy) = self.enter(grant.shard, NamespaceId(grant.namespace), grant.seen, deadline).await?;
        let unuploaded_percent = if policy.origin.is_some() { Some(self.settings.unuploaded_percent) } else { None };
        let contents = Contents::Pages { unuploaded_percent, waited_ms: request.waited_ms };
        self.allocator.grant(grant, terms, contents, deadline).await
    }
}

impl Objects for ObjectsService {
    async fn create_object_namespace(
        &self,
        request: Request<v1::CreateObjectNamespaceRequest>,
    ) -> Result<Response<v1::CreateNamespaceReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.create(request.into_inner(), deadline)).await
    }

    async fn describe_objects(
        &self,
        request: Request<v1::DescribeObjectsRequest>,
    ) -> Result<Response<v1::DescribeObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.describe(request.into_inner().seen, deadline)).await
    }

    async fn open_object(
        &self,
        request: Request<v1::OpenObjectRequest>,
    ) -> Result<Response<v1::OpenObjectReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.open(request.into_inner(), caller, false, deadline)).await
    }

    async fn reserve_room(
        &self,
        request: Request<v1::ReserveRoomRequest>,
    ) -> Result<Response<v1::ReserveRoomReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.reserve(request.into_inner(), caller, deadline)).await
    }

    async fn grant_pages(&self, request: Request<v1::GrantWithRequest>) -> Result<Response<v1::GrantReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.grant(request.into_inner(), caller, deadline)).await
    }

    async fn renew_object(
        &self,
        request: Request<v1::ObjectSession>,
    ) -> Result<Response<v1::RenewObjectReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.renew(request.into_inner(), caller, deadline)).await
    }

    async fn abort_object(
        &self,
        request: Request<v1::ObjectSession>,
    ) -> Result<Response<v1::AbortObjectReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.abort(request.into_inner(), caller, deadline)).await
    }

    async fn publish_object(
        &self,
        request: Request<v1::PublishObjectRequest>,
    ) -> Result<Response<v1::PublishObjectReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.publish(request.into_inner(), caller, deadline)).await
    }

    async fn begin_part(&self, request: Request<v1::BeginPartRequest>) -> Result<Response<v1::BeginPartReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.open_attempt(request.into_inner(), deadline)).await
    }

    async fn end_part(&self, request: Request<v1::EndPartRequest>) -> Result<Response<v1::EndPartReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.end_attempt(request.into_inner(), deadline)).await
    }

    async fn complete_multipart(
        &self,
        request: Request<v1::CompleteMultipartRequest>,
    ) -> Result<Response<v1::PublishObjectReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.complete(request.into_inner(), deadline)).await
    }

    async fn abort_multipart(
        &self,
        request: Request<v1::ObjectSession>,
    ) -> Result<Response<v1::AbortMultipartReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.abort_upload(request.into_inner(), deadline)).await
    }

    async fn list_parts(&self, request: Request<v1::ObjectSession>) -> Result<Response<v1::ListPartsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.parts(request.into_inner(), deadline)).await
    }

    async fn list_multiparts(
        &self,
        request: Request<v1::ListMultipartsRequest>,
    ) -> Result<Response<v1::ListMultipartsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.uploads(request.into_inner(), deadline)).await
    }

    async fn read_part_table(&self, request: Request<v1::ObjectSession>) -> Result<Response<v1::PartTable>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.part_table(request.into_inner(), deadline)).await
    }

    async fn name_objects(
        &self,
        request: Request<v1::NameObjectsRequest>,
    ) -> Result<Response<v1::NameObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.name(request.into_inner(), caller, deadline)).await
    }

    async fn list_named(&self, request: Request<v1::ListNamedRequest>) -> Result<Response<v1::ListNamedReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.named(request.into_inner(), deadline)).await
    }

    async fn persist_named(
        &self,
        request: Request<v1::PersistNamedRequest>,
    ) -> Result<Response<v1::PersistNamedReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.report_named(request.into_inner(), deadline)).await
    }

    async fn keep_named(&self, request: Request<v1::KeepNamedRequest>) -> Result<Response<v1::KeepNamedReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.keep(request.into_inner(), deadline)).await
    }

    async fn check_keeper(&self, request: Request<v1::Keeper>) -> Result<Response<v1::CheckKeeperReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.report_keeper(request.into_inner(), deadline)).await
    }

    async fn count_puts(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::CountPutsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.open_puts(request.into_inner(), deadline)).await
    }

    async fn open_objects(
        &self,
        request: Request<v1::OpenObjectsRequest>,
    ) -> Result<Response<v1::OpenObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.open_batch(request.into_inner(), caller, deadline)).await
    }

    async fn publish_objects(
        &self,
        request: Request<v1::PublishObjectsRequest>,
    ) -> Result<Response<v1::PublishObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.publish_batch(request.into_inner(), caller, deadline)).await
    }

    async fn stat_objects(&self, request: Request<v1::ObjectKeys>) -> Result<Response<v1::StatObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.stat(request.into_inner(), deadline)).await
    }

    async fn list_objects(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.list(request.into_inner(), deadline)).await
    }

    async fn persist_objects(
        &self,
        request: Request<v1::ObjectKeys>,
    ) -> Result<Response<v1::StatObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.persist(request.into_inner(), deadline)).await
    }

    async fn delete_objects(
        &self,
        request: Request<v1::DeleteObjectsRequest>,
    ) -> Result<Response<v1::DeleteObjectsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.delete(request.into_inner(), caller, deadline)).await
    }

    async fn objects_status(
        &self,
        _: Request<v1::ObjectsStatusRequest>,
    ) -> Result<Response<v1::ObjectsStatusReply>, Status> {
        let shards = async { Ok(self.groups.shards.iter().filter_map(records::status).collect()) };
        let origin_problems = self.origins.folder_problems();
        let origin_warnings =
            [stalled_keys(&self.groups), self.origins.store_warnings(), stalled_deletes(&self.groups)].concat();
        let reply = |shards| v1::ObjectsStatusReply { shards, origin_problems, origin_warnings };
        Ok(self.gate.call(shards).await?.map(reply))
    }
}
