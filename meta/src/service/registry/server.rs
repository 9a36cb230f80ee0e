//! The entry points of the gRPC service `Registry`, which data nodes and other meta nodes call.
//!
//! Each call passes the [`Gate`], and then runs its handler. The handlers in this file register a region, store its
//! region record, and end its incarnation at an orderly stop.

use super::{
    damage,
    heartbeat::{heartbeat, incarnations},
    re_sign,
    roll_call::{RollCall, has_new_folder, pass_generation},
    stops,
};
use crate::{
    budget,
    calls::{
        gate::Gate,
        refusals::{not_bootstrapped, unexpected_outcome},
    },
    config::MetaConfig,
    datanodes::{
        duplicates::{Applicant, Registrations},
        liveness::NodeLiveness,
    },
    groups::Groups,
    service::validate::{forgotten, node_refused, plain_node},
};
use quarry_meta_state::directory::{DirectoryCommand, DirectoryOutcome, Labels, regions::RegionRefusal};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    services::Registry,
    v1,
};
use quarry_raft::Host;
use quarry_trust::Caller;
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{Generation, Incarnation, NodeId, RegionId},
    limits::{REGION_BYTES_MAX, REGION_BYTES_MIN},
    signed::Signed,
};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The gRPC service for data nodes and their regions.
pub(crate) struct RegistryService {
    gate: Arc<Gate>,
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
    registrations: Registrations,
    roll_call: RollCall,
}

impl RegistryService {
    pub(crate) fn new(
        gate: Arc<Gate>,
        config: Arc<MetaConfig>,
        host: Host,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
    ) -> Self {
        let (registrations, roll_call) = Default::default();
        Self { gate, config, host, groups, liveness, registrations, roll_call }
    }

    async fn register(
        &self,
        request: v1::RegisterRegionRequest,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<v1::RegisterRegionReply, Refusal> {
        let region: RegionId = required("region", request.region)?.into();
        caller.is_node(Role::DataNode, region.node, "RegisterRegion")?;
        self.groups.directory.leads()?;
        self.groups.ensure_bootstrapped()?;
        let certificate: Signed<Certificate> = convert::signed(&request.certificate)?;
        let statement = &certificate.statement;
        if statement.node != region.node || statement.role != Role::DataNode {
            let why = format!(
                "the certificate is for {} as {}, but the region belongs to {}",
                statement.node, statement.role, region.node
            );
            return Err(Refusal::Untrusted(v1::Untrusted { why }));
        }
        let untrusted = |error: quarry_wire::keyring::TrustError| {
            Refusal::Untrusted(v1::Untrusted { why: format!("certificate {}: {error}", statement.serial) })
        };
        self.groups.keyring()?.as_ref().clone().admit(&certificate).map_err(untrusted)?;
        let boot_id = u128::from_le_bytes(convert::array("boot", &request.boot)?);
        let node = region.node;
        let index = region.index;
        let bytes = request.length;
        self.pass_generation(node, request.joined_generation, deadline).await?;
        // The list counts even if the node is refused below, and may itself revoke the node's key.
        self.roll_call.admit(&self.config, &self.groups, node, &request, deadline).await?;
        if request.is_plain && has_new_folder(&request) && self.is_encrypted_without(node) {
            return Err(plain_node(node));
        }
        if request.starting {
            let starts = &self.liveness.refused_starts;
            self.groups.directory.read(|directory| starts.record(directory, node, &request.address, Instant::now()));
        }
        let applicant = Applicant { node, address: &request.address, instance: request.instance };
        let _exclusive = self
            .registrations
            .admit(&applicant, &self.groups.directory, &self.liveness, &self.config.trust, deadline)
            .await?;
        let missing_disks = &self.liveness.missing_disks;
        if request.blank_journal {
            missing_disks.check_blank(&self.config, &self.groups, node, request.instance, deadline).await?;
        }
        let _registering = self.liveness.registering(node);
        let admit = DirectoryCommand::AdmitCertificate(certificate.clone());
        let announce = DirectoryCommand::AnnounceNode { node, address: request.address.clone() };
        let label = DirectoryCommand::LabelNode { node, labels: Labels { host: request.host, zone: request.zone } };
        let register = DirectoryCommand::RegisterRegion { node, index, bytes, life: boot_id };
        // Submit together and in order, so that the commands share an entry.
        let (admitted, announced, labelled, registered) = tokio::join!(
            biased;
            self.groups.directory.propose(admit, deadline),
            self.groups.directory.propose(announce, deadline),
            self.groups.directory.propose(label, deadline),
            self.groups.directory.propose(register, deadline),
        );
        for done in [admitted?, announced?, labelled?] {
            match done.outcome {
                DirectoryOutcome::Node(Ok(_)) => {}
                DirectoryOutcome::Node(Err(refusal)) => return Err(node_refused(refusal)),
                other => return Err(unexpected_outcome(&other)),
            }
        }
        let incarnation = match registered?.outcome {
            DirectoryOutcome::Region(Ok(incarnation)) => incarnation,
            DirectoryOutcome::Region(Err(refusal)) => {
                if matches!(refusal, RegionRefusal::LengthChanged { .. }) {
                    self.liveness.refused_starts.record_resized(node, request.address, Instant::now());
                }
                return Err(region_refused(refusal, region, None));
            }
            other => return Err(unexpected_outcome(&other)),
        };
        missing_disks.registered(node);
        self.liveness.record_registration(node, Instant::now());
        Ok(v1::RegisterRegionReply {
            incarnation: Some(incarnation.into()),
            cluster: self.config.cluster.0.to_vec().into(),
            generation: self.groups.directory.read(|directory| directory.generation().0),
            withholds_keys: true,
        })
    }

    async fn pass_generation(&self, node: NodeId, joined: Option<u32>, deadline: Instant) -> Result<(), Refusal> {
        // A forgotten node may have joined this history, which then shows no registration.
        if self.groups.directory.read(|directory| directory.is_retired(node)) {
            return Ok(());
        }
        let (restored, joined) = (Generation(self.host.generation()), Generation(joined.unwrap_or(0)));
        Box::pin(pass_generation(&self.groups, restored, joined, deadline)).await
    }

    /// Whether this node encrypts, and the cluster has data nodes besides `node`, of which none is known to be plain.
    fn is_encrypted_without(&self, node: NodeId) -> bool {
        let mut others = self.groups.directory.read(|directory| Vec::from_iter(directory.data_nodes()));
        others.retain(|other| *other != node);
        let may_encrypt = |other: &NodeId| self.liveness.journal(*other).is_none_or(|journal| journal.is_encrypted);
        self.config.master_keys.is_some() && !others.is_empty() && others.iter().all(may_encrypt)
    }

    /// Ends the incarnations that the caller names, so that a late call cannot harm the node's next process.
    async fn end_incarnations(
        &self,
        request: v1::DeregisterRequest,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<v1::DeregisterReply, Refusal> {
        let node = NodeId(request.node);
        caller.is_node(Role::DataNode, node, "Deregister")?;
        self.groups.directory.leads()?;
        let named = incarnations(node, request.regions)?;
        let judged: Vec<_> = self.groups.directory.read(|directory| {
            let up = directory.regions_of(node).map(|region| region.state).filter(|state| state.up);
            let ending = up.filter(|state| named.contains(&(state.region, state.incarnation)));
            ending.map(|state| (state.region.index, state.incarnation)).collect()
        });
        if !judged.is_empty() {
            self.groups.directory.propose(DirectoryCommand::DeclareDead { node, judged }, deadline).await?;
            self.liveness.record_stop(node, Instant::now());
            tracing::info!(%node, "data node stopped in order");
        }
        Ok(v1::DeregisterReply {})
    }
}

impl Registry for RegistryService {
    async fn register_region(
        &self,
        request: Request<v1::RegisterRegionRequest>,
    ) -> Result<Response<v1::RegisterRegionReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(self.register(request.into_inner(), &caller, deadline)).await
    }

    async fn record_region(
        &self,
        request: Request<v1::RecordRegionRequest>,
    ) -> Result<Response<v1::RecordRegionReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(record(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn heartbeat(&self, request: Request<v1::HeartbeatRequest>) -> Result<Response<v1::HeartbeatReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call_unheld(async {
                let node = NodeId(request.get_ref().node);
                caller.is_node(Role::DataNode, node, "Heartbeat")?;
                // A node that has run through a repeated restore sees no reason to register again.
                let held = request.get_ref().regions.iter().filter_map(|region| region.incarnation);
                self.pass_generation(node, held.map(|incarnation| incarnation.generation).max(), deadline).await?;
                heartbeat(&self.groups, &self.liveness, request.into_inner())
            })
            .await
    }

    async fn announce_stop(
        &self,
        request: Request<v1::AnnounceStopRequest>,
    ) -> Result<Response<v1::AnnounceStopReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(stops::announce(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn deregister(
        &self,
        request: Request<v1::DeregisterRequest>,
    ) -> Result<Response<v1::DeregisterReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(self.end_incarnations(request.into_inner(), &caller, deadline)).await
    }

    async fn silences(&self, _: Request<v1::SilencesRequest>) -> Result<Response<v1::SilencesReply>, Status> {
        let report = async {
            let report = self.groups.directory.read(|state| self.liveness.report(state, Instant::now()));
            let capacity = Some(budget::own_capacity(&self.config, &self.host));
            Ok(v1::SilencesReply { wall_ms: self.config.wall.now_ms(), capacity, ..report })
        };
        self.gate.call_unheld(report).await
    }

    async fn admit_certificate(
        &self,
        request: Request<v1::AdmitCertificateRequest>,
    ) -> Result<Response<v1::AdmitCertificateReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(re_sign::admit(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn batches(&self, request: Request<v1::BatchesRequest>) -> Result<Response<v1::BatchesReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(re_sign::batches(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn resign(&self, request: Request<v1::ResignRequest>) -> Result<Response<v1::ResignReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(re_sign::resign(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn check_copy(&self, request: Request<v1::CheckCopyRequest>) -> Result<Response<v1::CheckCopyReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(damage::check_copy(&self.groups, request.into_inner(), &caller, deadline)).await
    }
}

async fn record(
    groups: &Groups,
    request: v1::RecordRegionRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::RecordRegionReply, Refusal> {
    let record: Signed<quarry_wire::region::RegionRecord> = convert::signed(&request.record)?;
    let region = record.statement.region;
    let named = record.statement.incarnation;
    caller.is_node(Role::DataNode, region.node, "RecordRegion")?;
    groups.directory.leads()?;
    // The state machine also verifies the signature, but a refusal here saves a log entry.
    groups
        .keyring()?
        .verify(record.clone())
        .map_err(|error| Refusal::Untrusted(v1::Untrusted { why: format!("the record of {region}: {error}") }))?;
    match groups.directory.propose(DirectoryCommand::RecordRegion(record), deadline).await?.outcome {
        DirectoryOutcome::Record(Ok(feed)) => Ok(v1::RecordRegionReply { feed: Some(feed.into()) }),
        DirectoryOutcome::Record(Err(refusal)) => Err(region_refused(refusal, region, Some(named))),
        other => Err(unexpected_outcome(&other)),
    }
}

fn region_refused(refusal: RegionRefusal, region: RegionId, named: Option<Incarnation>) -> Refusal {
    match refusal {
        RegionRefusal::NotInitialised => not_bootstrapped(),
        RegionRefusal::UnknownNode { .. } | RegionRefusal::Untrusted { .. } => {
            Refusal::Untrusted(v1::Untrusted { why: refusal.to_string() })
        }
        RegionRefusal::Retired { node } => forgotten(node),
        RegionRefusal::MetaNode { node } => {
            Refusal::node_refused(v1::node_refused::Reason::OtherRole, node.0, &refusal)
        }
        RegionRefusal::Decommissioned { node } => {
            Refusal::node_refused(v1::node_refused::Reason::Decommissioned, node.0, &refusal)
        }
        RegionRefusal::Length { step, found } => {
            let range = format_args!("{REGION_BYTES_MIN} to {REGION_BYTES_MAX} bytes");
            Refusal::malformed("length", format_args!("{range}, a multiple of {step} at that size"), found)
        }
        RegionRefusal::LengthChanged { expected, found, .. } => {
            Refusal::malformed("length", format_args!("{expected} bytes as registered"), found)
        }
        RegionRefusal::StaleIncarnation { expected, found, .. } => Refusal::StaleIncarnation(v1::StaleIncarnation {
            region: Some(region.into()),
            expected: Some(expected.into()),
            found: Some(found.into()),
        }),
        RegionRefusal::UnknownRegion { .. } => Refusal::StaleIncarnation(v1::StaleIncarnation {
            region: Some(region.into()),
            expected: None,
            found: named.map(Into::into),
        }),
        RegionRefusal::StaleEpoch { held, found } => Refusal::malformed("epoch", format_args!("above {held}"), found),
        RegionRefusal::Field { ref field, found } => Refusal::malformed(field, "within its size limit", found),
    }
}
