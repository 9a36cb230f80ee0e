//! The entry points of the gRPC service `Objects`, which clients and other nodes call.
//!
//! Each call passes the [`Gate`], and then runs its handler: the method of [`ObjectsService`] that has the call's name.
//! This file lists the calls by the file of their handler, and has the checks with which most handlers begin.

use super::{Revalidations, records};
use crate::{
    calls::{gate::Gate, refusals},
    config::{MetaConfig, ObjectsConfig},
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    objects::{Keeps, Origins, stalled_keys},
    replica::overlaps,
    service::{control::grant::Allocator, validate::check_namespace},
    shard::{HostedShard, catalog},
    space::{
        journals::{Journals, Reservations},
        purger::stalled_deletes,
    },
};
use parking_lot::Mutex;
use quarry_proto::{refusal::Refusal, services::Objects, v1};
use quarry_trust::Caller;
use quarry_wire::{
    ids::{FeedNumber, NamespaceId, ShardId},
    object::{ObjectKey, ObjectPolicy},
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
    pub(crate) liveness: Arc<NodeLiveness>,
    pub(crate) allocator: Arc<Allocator>,
    pub(crate) origins: Arc<Origins>,
    pub(crate) journals: Arc<Journals>,
    pub(crate) keeps: Keeps,
    pub(crate) reservations: Mutex<Reservations>,
    pub(crate) revalidations: Revalidations,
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
        catalog::ensure_objects(&self.groups.directory, shard, namespace, deadline).await?;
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
}

/// Implements each call by the inherent method of the same name, which gets the message, the caller and its host if the
/// line asks for them, and the deadline. Rust prefers an inherent method to a trait's, so this is no recursion.
macro_rules! forward {
    ($($call:ident($request:ident $(, $caller:ident $(, $host:ident)?)?) -> $reply:ident;)*) => {$(
        async fn $call(&self, request: Request<v1::$request>) -> Result<Response<v1::$reply>, Status> {
            let deadline = self.gate.deadline(&request);
            $(
                let $caller = Caller::of(request.extensions());
                $(let $host = quarry_trust::remote_host(&request);)?
            )?
            self.gate.call(self.$call(request.into_inner(), $($caller, $($host,)?)? deadline)).await
        }
    )*};
}

impl Objects for ObjectsService {
    forward! {
        // namespaces.rs
        create_object_namespace(CreateObjectNamespaceRequest) -> CreateNamespaceReply;
        describe_objects(DescribeObjectsRequest) -> DescribeObjectsReply;

        // open.rs
        open_object(OpenObjectRequest, caller) -> OpenObjectReply;

        // room.rs
        reserve_room(ReserveRoomRequest, caller) -> ReserveRoomReply;

        // sessions.rs
        grant_pages(GrantWithRequest, caller, host) -> GrantReply;
        renew_object(ObjectSession, caller) -> RenewObjectReply;
        abort_object(ObjectSession, caller) -> AbortObjectReply;
        publish_object(PublishObjectRequest, caller) -> PublishObjectReply;

        // multipart.rs
        begin_part(BeginPartRequest) -> BeginPartReply;
        end_part(EndPartRequest) -> EndPartReply;
        complete_multipart(CompleteMultipartRequest) -> PublishObjectReply;
        abort_multipart(ObjectSession) -> AbortMultipartReply;
        list_parts(ObjectSession) -> ListPartsReply;
        list_multiparts(ListMultipartsRequest) -> ListMultipartsReply;
        read_part_table(ObjectSession) -> PartTable;

        // markers.rs
        name_objects(NameObjectsRequest, caller) -> NameObjectsReply;
        list_named(ListNamedRequest) -> ListNamedReply;
        persist_named(PersistNamedRequest) -> PersistNamedReply;
        keep_named(KeepNamedRequest) -> KeepNamedReply;
        check_keeper(Keeper) -> CheckKeeperReply;
        count_puts(ListRequest) -> CountPutsReply;

        // batches.rs
        open_objects(OpenObjectsRequest, caller) -> OpenObjectsReply;
        publish_objects(PublishObjectsRequest, caller) -> PublishObjectsReply;

        // md5.rs
        store_md5(StoreMd5Request) -> StoreMd5Reply;

        // records.rs
        stat_objects(ObjectKeys) -> StatObjectsReply;
        list_objects(ListRequest) -> ListObjectsReply;
        persist_objects(ObjectKeys) -> StatObjectsReply;
        delete_objects(DeleteObjectsRequest, caller) -> DeleteObjectsReply;
    }

    async fn objects_status(
        &self,
        _: Request<v1::ObjectsStatusRequest>,
    ) -> Result<Response<v1::ObjectsStatusReply>, Status> {
        let shards = async { Ok(self.groups.shards.iter().filter_map(records::status).collect()) };
        let origin_problems = self.origins.folder_problems();
        let pairs = self.groups.directory.read(overlaps::warnings);
        let origin_warnings =
            [pairs, stalled_keys(&self.groups), self.origins.store_warnings(), stalled_deletes(&self.groups)].concat();
        let reply = |shards| v1::ObjectsStatusReply { shards, origin_problems, origin_warnings };
        Ok(self.gate.call_unheld(shards).await?.map(reply))
    }
}
