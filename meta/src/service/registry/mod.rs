//! The `Registry` service: region registration, region records, heartbeats and orderly stops of data nodes. Key
//! rotation is in `re_sign`.

pub(crate) mod damage;
pub(crate) mod re_sign;

use super::validate::{forgotten, node_refused};
use crate::{
    calls::{
        gate::Gate,
        refusals,
        refusals::{not_bootstrapped, unexpected_outcome},
    },
    config::MetaConfig,
    datanodes::{
        duplicates::{Applicant, Registrations},
        liveness::NodeLiveness,
    },
    groups::Groups,
    service::{durability::positions, messages},
};
use quarry_meta_state::directory::{DirectoryCommand, DirectoryOutcome, Labels, regions::RegionRefusal};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    services::Registry,
    v1,
};
use quarry_trust::Caller;
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{Incarnation, NodeId, RegionId},
    limits::{REGION_BYTES_MAX, REGION_BYTES_MIN},
    signed::Signed,
};
use std::{num::NonZeroU64, sync::Arc};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Maximum regions in one heartbeat.
const REGIONS_MAX: usize = 4096;

/// The gRPC service for data nodes and their regions.
pub(crate) struct RegistryService {
    gate: Arc<Gate>,
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
    registrations: Registrations,
}

impl RegistryService {
    pub(crate) fn new(
        gate: Arc<Gate>,
        config: Arc<MetaConfig>,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
    ) -> Self {
        Self { gate, config, groups, liveness, registrations: Registrations::default() }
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
        let applicant = Applicant { node, address: &request.address, instance: NonZeroU64::new(request.instance) };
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
        let announce = DirectoryCommand::AnnounceNode { node, address: request.address };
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
            DirectoryOutcome::Region(Err(refusal)) => return Err(region_refused(refusal, region, None)),
            other => return Err(unexpected_outcome(&other)),
        };
        missing_disks.registered(node);
        self.liveness.record_registration(node, Instant::now());
        Ok(v1::RegisterRegionReply {
            incarnation: Some(incarnation.into()),
            cluster: self.config.cluster.0.to_vec().into(),
            generation: self.groups.directory.read(|directory| directory.generation().0),
        })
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
        self.gate.call(self.register(request.into_inner(), &caller, deadline)).await
    }

    async fn record_region(
        &self,
        request: Request<v1::RecordRegionRequest>,
    ) -> Result<Response<v1::RecordRegionReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(record(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn heartbeat(&self, request: Request<v1::HeartbeatRequest>) -> Result<Response<v1::HeartbeatReply>, Status> {
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_node(Role::DataNode, NodeId(request.get_ref().node), "Heartbeat")?;
                heartbeat(&self.groups, &self.liveness, request.into_inner())
            })
            .await
    }

    async fn deregister(
        &self,
        request: Request<v1::DeregisterRequest>,
    ) -> Result<Response<v1::DeregisterReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(self.end_incarnations(request.into_inner(), &caller, deadline)).await
    }

    async fn silences(&self, _: Request<v1::SilencesRequest>) -> Result<Response<v1::SilencesReply>, Status> {
        let report = async {
            let report = self.groups.directory.read(|state| self.liveness.report(state, Instant::now()));
            Ok(v1::SilencesReply { wall_ms: self.config.wall.now_ms(), ..report })
        };
        self.gate.call(report).await
    }

    async fn admit_certificate(
        &self,
        request: Request<v1::AdmitCertificateRequest>,
    ) -> Result<Response<v1::AdmitCertificateReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(re_sign::admit(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn batches(&self, request: Request<v1::BatchesRequest>) -> Result<Response<v1::BatchesReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(re_sign::batches(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn resign(&self, request: Request<v1::ResignRequest>) -> Result<Response<v1::ResignReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(re_sign::resign(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn check_copy(&self, request: Request<v1::CheckCopyRequest>) -> Result<Response<v1::CheckCopyReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call(damage::check_copy(&self.groups, request.into_inner(), &caller, deadline)).await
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

fn heartbeat(
    groups: &Groups,
    liveness: &NodeLiveness,
    request: v1::HeartbeatRequest,
) -> Result<v1::HeartbeatReply, Refusal> {
    groups.ensure_bootstrapped()?;
    let node = NodeId(request.node);
    let reported = incarnations(node, request.regions)?;
    let (own, is_retired) = groups.directory.read(|directory| (directory.generation(), directory.is_retired(node)));
    // If the caller has seen a later generation, this node's state is obsolete.
    let is_old = request.seen.is_some_and(|seen| seen.generation > own.0);
    if is_retired && !is_old {
        return Err(forgotten(node));
    }
    let mut void = Vec::new();
    let counts = groups.directory.read(|directory| {
        for &(region, incarnation) in &reported {
            // Ignore a region or an incarnation that this replica does not know yet.
            let over = directory.region(region).is_some_and(|held| {
                held.state.incarnation > incarnation || (held.state.incarnation == incarnation && !held.state.up)
            });
            if over {
                void.push(v1::RegionLife { region: Some(region.into()), incarnation: Some(incarnation.into()) });
            }
        }
        // A process without a current incarnation may be a refused duplicate: it must not keep the incumbent's regions
        // up.
        let is_duplicate = void.len() == reported.len() && directory.regions_of(node).any(|region| region.state.up);
        !is_duplicate && directory.regions_of(node).next().is_some()
    });
    let report_to =
        if request.journal.is_some() { awaiting_report(groups, node, &request.positions) } else { Vec::new() };
    let stop = request.disk.as_ref().map_or(0, |disk| disk.stop);
    let is_spilled = |shard: &&crate::shard::HostedShard| stop != 0 && shard.tier.is_spilled(node, stop);
    let spilled = groups.shards.iter().filter(is_spilled).map(|shard| shard.id.0).collect();
    // One meta node reports this, so that the figure does not alternate with those of lagging replicas.
    let reports_usage = request.disk.is_some() && groups.directory.leads().is_ok();
    if counts {
        liveness.cache_disks.record(node, request.disk);
        liveness.record_heartbeat(node, Instant::now());
        liveness.record_journal(node, request.journal);
        liveness.paths.record_peers(node, &request.unreachable, Instant::now());
    }
    Ok(v1::HeartbeatReply {
        void,
        changes: messages::changes_since(groups, request.seen),
        generation: groups.directory.read(|directory| directory.generation().0),
        groups: messages::group_infos(groups),
        metas: messages::metas(groups),
        shards: groups.shard_count(),
        report_to,
        spilled,
        disk_usage: if reports_usage { Some(disk_usage(groups, node)) } else { None },
    })
}

/// What all shards have recorded on the disk of `node`.
fn disk_usage(groups: &Groups, node: NodeId) -> v1::DiskUsage {
    let mut total = v1::DiskUsage::default();
    for usage in groups.shards.iter().map(|shard| shard.hosted.read(|state| state.disk_usage(node))) {
        total.values += usage.values;
        total.bytes += usage.bytes;
    }
    total
}

/// Validates the incarnations that `node` reports of its regions.
fn incarnations(node: NodeId, regions: Vec<v1::RegionLife>) -> Result<Vec<(RegionId, Incarnation)>, Refusal> {
    if regions.len() > REGIONS_MAX {
        return Err(refusals::too_large("regions", REGIONS_MAX, regions.len()));
    }
    let mut incarnations = Vec::with_capacity(regions.len());
    for report in regions {
        let region: RegionId = required("region", report.region)?.into();
        let incarnation: Incarnation = required("incarnation", report.incarnation)?.into();
        if region.node != node {
            return Err(Refusal::malformed("regions", format_args!("regions of {node}"), region));
        }
        incarnations.push((region, incarnation));
    }
    Ok(incarnations)
}

/// The shards that have orders for `node` or need its inventory or position, according to the local replicas.
fn awaiting_report(groups: &Groups, node: NodeId, held: &[v1::HistoryPosition]) -> Vec<u32> {
    let awaits = |state: &quarry_meta_state::Shard| {
        let held = held.iter().find(|it| it.shard == state.id().0);
        state.is_inventory_due(node)
            || state.orders(node).next().is_some()
            || held.is_some_and(|held| state.awaits_position(node, positions::parse(held)))
    };
    let awaiting = groups.shards.iter().filter(|shard| shard.hosted.read(awaits));
    awaiting.map(|shard| shard.id.0).collect()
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
            let expected = format_args!("{expected} as registered (a region of another length takes another index)");
            Refusal::malformed("length", expected, found)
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
