//! The entry points of the gRPC service `Control`, which clients and data nodes call.
//!
//! Each call passes the [`Gate`], and then runs its handler. A call that names a writer is first checked against the
//! caller's identity.

use super::{delete::delete, describe::describe, lookup, namespaces, paths, pins, probe, publish, resolve, seal::seal};
use crate::{
    calls::gate::Gate,
    config::{MetaConfig, ReadsConfig},
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    shard::suspend::SuspendWatch,
};
use quarry_proto::{
    confirmation::{Confirmation, is_majority_demanded},
    convert,
    services::Control,
    v1,
};
use quarry_trust::Caller;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The gRPC service for namespaces and values.
pub(crate) struct ControlService {
    gate: Arc<Gate>,
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
    suspend: SuspendWatch,
}

impl ControlService {
    pub(crate) fn new(
        gate: Arc<Gate>,
        config: Arc<MetaConfig>,
        reads: ReadsConfig,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
    ) -> Self {
        let leader_lease = if reads.leader_lease { Some(config.timing.leader_lease()) } else { None };
        let suspend = SuspendWatch::new(leader_lease);
        Self { gate, config, groups, liveness, suspend }
    }
}

impl Control for ControlService {
    async fn describe(&self, request: Request<v1::DescribeRequest>) -> Result<Response<v1::DescribeReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate
            .call_unheld(async {
                if is_majority_demanded(request.metadata()) {
                    self.groups.ensure_bootstrapped()?;
                    self.groups.directory.read_linearized(deadline, |_, _| ()).await?;
                }
                describe(&self.config, &self.groups, request.into_inner())
            })
            .await
    }

    async fn create_namespace(
        &self,
        request: Request<v1::CreateNamespaceRequest>,
    ) -> Result<Response<v1::CreateNamespaceReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(namespaces::create(&self.groups, request.into_inner(), deadline)).await
    }

    async fn publish(&self, request: Request<v1::PublishRequest>) -> Result<Response<v1::PublishReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(publish::publish(&self.config, &self.groups, request.into_inner(), deadline)).await
    }

    async fn seal(&self, request: Request<v1::SealRequest>) -> Result<Response<v1::SealReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().writer)?, "Seal")?;
                seal(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(delete(&self.groups, request.into_inner(), deadline)).await
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Result<Response<v1::ResolveReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let confirmation = self.suspend.confirmation(Confirmation::of(request.metadata()));
        self.gate
            .call(resolve::resolve(&self.groups, &self.liveness, request.into_inner(), confirmation, deadline))
            .await
    }

    async fn pin(&self, request: Request<v1::PinRequest>) -> Result<Response<v1::PinReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().owner)?, "Pin")?;
                pins::pin(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn lookup_shards(
        &self,
        request: Request<v1::LookupShardsRequest>,
    ) -> Result<Response<v1::LookupShardsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        let confirmation = self.suspend.confirmation(Confirmation::of(request.metadata()));
        self.gate
            .call(async {
                for item in &request.get_ref().items {
                    caller.is_writer(convert::writer_id(&item.owner)?, "LookupShards")?;
                }
                lookup::lookup_shards(&self.groups, request.into_inner().items, confirmation, deadline).await
            })
            .await
    }

    async fn keep_pins(&self, request: Request<v1::KeepPinsRequest>) -> Result<Response<v1::KeepPinsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().owner)?, "KeepPins")?;
                lookup::keep_pins(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn exists(&self, request: Request<v1::ExistsRequest>) -> Result<Response<v1::ExistsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(probe::exists(&self.groups, request.into_inner(), deadline)).await
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(probe::list(&self.groups, request.into_inner(), deadline)).await
    }

    async fn report_paths(
        &self,
        request: Request<v1::ReportPathsRequest>,
    ) -> Result<Response<v1::ReportPathsReply>, Status> {
        let caller = Caller::of(request.extensions());
        let host = quarry_trust::remote_host(&request);
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().writer)?, "ReportPaths")?;
                paths::report(&self.groups, &self.liveness, &caller, request.get_ref(), host)
            })
            .await
    }
}
