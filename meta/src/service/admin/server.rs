//! The entry points of the gRPC service `Admin`, which the operators' tools call.
//!
//! Each call passes the [`Gate`], and then runs its handler.

use super::{
    backup, backup_key,
    bootstrap::bootstrap,
    leaders::{balance, drain, transfer},
    members, revoke,
};
use crate::{
    calls::gate::Gate,
    config::MetaConfig,
    groups::Groups,
    members::{leadership::Leaderships, upgrade::Upgrader},
    service::status::StatusReporter,
};
use futures::StreamExt;
use quarry_meta_state::StateVersion;
use quarry_proto::{
    services::{Admin, Stream},
    v1,
};
use quarry_raft::Host;
use std::sync::Arc;
use tokio::sync::{Mutex, Semaphore};
use tonic::{Request, Response, Status};

/// The gRPC service for operators.
pub(crate) struct AdminService {
    gate: Arc<Gate>,
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    leaderships: Arc<Leaderships>,
    status: Arc<StatusReporter>,
    upgrader: Arc<Upgrader>,
    /// Admits one `SaveGroup` at a time, because each encodes a whole state twice.
    saving: Arc<Semaphore>,
    /// Admits one `SetStanding` at a time, so that no drain ends between a count of copies and its decommissioning.
    changing_standing: Mutex<()>,
}

impl AdminService {
    pub(crate) fn new(
        gate: Arc<Gate>,
        config: Arc<MetaConfig>,
        host: Host,
        groups: Arc<Groups>,
        leaderships: Arc<Leaderships>,
        status: Arc<StatusReporter>,
        upgrader: Arc<Upgrader>,
    ) -> Self {
        let saving = Arc::new(Semaphore::new(1));
        Self { gate, config, host, groups, leaderships, status, upgrader, saving, changing_standing: Mutex::new(()) }
    }
}

impl Admin for AdminService {
    async fn bootstrap(&self, request: Request<v1::BootstrapRequest>) -> Result<Response<v1::BootstrapReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let Self { config, host, groups, leaderships, upgrader, .. } = self;
        self.gate
            .call_unheld(bootstrap(config, host, groups, leaderships, upgrader, request.into_inner(), deadline))
            .await
    }

    async fn finish_upgrade(
        &self,
        request: Request<v1::FinishUpgradeRequest>,
    ) -> Result<Response<v1::FinishUpgradeReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let finish = async {
            self.groups.ensure_bootstrapped()?;
            self.upgrader.finish(deadline).await?;
            self.upgrader.wait_until_finished(deadline).await?;
            Ok(v1::FinishUpgradeReply { state_version: StateVersion::NEWEST.number().into() })
        };
        self.gate.call(finish).await
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        // A fenced node replies too, so that health checks can name it.
        let _token = self.gate.enter()?;
        let reporter = Arc::clone(&self.status);
        // The status scans all slots, which would block the runtime.
        let task = tokio::task::spawn_blocking(move || reporter.status());
        Ok(Response::new(task.await.expect("collecting the status does not panic")))
    }

    async fn state_hash(&self, request: Request<v1::StateHashRequest>) -> Result<Response<v1::StateHashReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call_unheld(backup::hashes(&self.config, &self.groups, request.into_inner(), deadline)).await
    }

    async fn stamp(&self, request: Request<v1::StampRequest>) -> Result<Response<v1::StampReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call_unheld(backup::stamp(&self.groups, request.into_inner(), deadline)).await
    }

    async fn save_group(
        &self,
        request: Request<v1::SaveGroupRequest>,
    ) -> Result<Response<Stream<v1::SavedPart>>, Status> {
        let deadline = self.gate.deadline(&request);
        let Self { config, host, groups, gate, saving, .. } = self;
        let request = request.into_inner();
        let save = async {
            backup_key::check_destination(config, host, groups, request, deadline).await?;
            backup::save(config, groups, gate, saving, request, deadline).await
        };
        Ok(gate.call(save).await?.map(StreamExt::boxed))
    }

    async fn new_backup_key(
        &self,
        _: Request<v1::NewBackupKeyRequest>,
    ) -> Result<Response<v1::NewBackupKeyReply>, Status> {
        self.gate.call(async { Ok(backup_key::new_key(&self.host)) }).await
    }

    async fn apply_revocations(
        &self,
        request: Request<v1::ApplyRevocationsRequest>,
    ) -> Result<Response<v1::ApplyRevocationsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call_unheld(revoke::apply(&self.config, &self.groups, request.into_inner(), deadline)).await
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> Result<Response<v1::ChangeMembersReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(members::change(&self.config, &self.host, &self.groups, request.into_inner(), deadline)).await
    }

    async fn set_standing(
        &self,
        request: Request<v1::SetStandingRequest>,
    ) -> Result<Response<v1::SetStandingReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let Self { config, groups, changing_standing, gate, .. } = self;
        gate.call(members::set_standing(config, groups, changing_standing, request.into_inner(), deadline)).await
    }

    async fn forget_node(
        &self,
        request: Request<v1::ForgetNodeRequest>,
    ) -> Result<Response<v1::ForgetNodeReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(members::forget(&self.groups, request.into_inner(), deadline)).await
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call_unheld(transfer(&self.groups, &self.leaderships, request.into_inner(), deadline)).await
    }

    async fn balance_leaders(
        &self,
        request: Request<v1::BalanceLeadersRequest>,
    ) -> Result<Response<v1::BalanceLeadersReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call_unheld(async { Ok(balance(&self.leaderships, deadline).await) }).await
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<v1::DrainReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call_unheld(async { Ok(drain(&self.leaderships, request.into_inner(), deadline).await) }).await
    }
}
