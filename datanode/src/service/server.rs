//! The data node's gRPC server, which `node/start.rs` spawns. It routes each request to its component, and converts
//! refusals to statuses.

use crate::{
    calls::{
        deadlines::{DEADLINE_MAX, call_deadline, call_timeout},
        refusals::{check_count, not_ready, untrusted},
    },
    commit::{
        Coordinator,
        confirm::{Attestor, ConfirmError, confirm_refusal},
    },
    copies::{
        damage::DamageChecker,
        loads::Loader,
        moves::Mover,
        reads::{PageReader, PageStream, Requester},
        replenish::Replenisher,
        served,
    },
    durable::repairs::Repairer,
    entropy,
    journal::Journal,
    membership::{re_sign::KeyRotator, sync::ClusterSync},
    memory::{
        arm_refusals::arm_refusal, claims::RailId, holdings::Writes, probe_target::SoleProbeTarget, store::Store,
        zeroing::Contents,
    },
    origins::OriginService,
    service::probe::DataProbe,
    staging::{Staging, restrict_to_stream},
    tier::calls::TierCalls,
};
use quarry_proto::{
    convert,
    counters::Counters,
    multiplex::Services,
    protocol::Check,
    records,
    refusal::Refusal,
    services::{self, DataNode, Fabric, Replenish, Stripes, Tier},
    telemetry::Telemetry,
    v1::{
        self, data_node_server::DataNodeServer, encryption_server::EncryptionServer, fabric_server::FabricServer,
        journal_server::JournalServer, origins_server::OriginsServer, replenish_server::ReplenishServer,
        stripes_server::StripesServer, tier_server::TierServer,
    },
};
use quarry_trust::{Caller, EncryptionService, Limits, Scope, Trust};
use quarry_wire::{
    grant::{Grant, Purpose},
    ids::RegionIndex,
    limits::MESSAGE_BYTES_MAX,
};
use std::sync::Arc;
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, service::interceptor::InterceptedService, transport::server::TcpIncoming};
use tonic_health::server::HealthReporter;

/// Routes each gRPC call to the component that handles it.
pub(crate) struct Service {
    pub(crate) store: Arc<Store>,
    pub(crate) cluster: Arc<ClusterSync>,
    pub(crate) attestor: Arc<Attestor>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) journal: Journal,
    pub(crate) page_reader: Arc<PageReader>,
    pub(crate) staging: Arc<Staging>,
    pub(crate) loader: Loader,
    pub(crate) repairer: Arc<Repairer>,
    pub(crate) mover: Mover,
    pub(crate) served: served::ServedReads,
    pub(crate) tier: TierCalls,
    pub(crate) replenisher: Replenisher,
    pub(crate) damage_checker: DamageChecker,
    pub(crate) key_rotator: KeyRotator,
    pub(crate) probe: DataProbe,
    pub(crate) probe_target: Arc<SoleProbeTarget>,
}

/// Serves until `drain` is cancelled, then finishes the calls in flight.
pub(crate) async fn serve(
    service: Service,
    origins: OriginService,
    listener: TcpListener,
    trust: Trust,
    limits: Limits,
    counters: Counters,
    drain: CancellationToken,
) {
    let (health, health_server) = tonic_health::server::health_reporter();
    let store = Arc::clone(&service.store);
    let scope = Scope::new(Arc::clone(&service.cluster) as _);
    let encryption = EncryptionServer::new(EncryptionService::new(service.probe.encryption()));
    let service = Arc::new(service);
    let journal = JournalServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let replenish = ReplenishServer::from_arc(Arc::clone(&service)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let stripes = StripesServer::from_arc(Arc::clone(&service)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let fabric = FabricServer::from_arc(Arc::clone(&service)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let tier = TierServer::from_arc(Arc::clone(&service)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let origins = OriginsServer::new(origins)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let services = Services { data_node: Some(Arc::clone(&service) as _), ..Services::default() };
    let service = DataNodeServer::from_arc(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let policy = trust.listener_policy(limits);
    let telemetry = Telemetry::new(entropy::key());
    let multiplexer = policy.multiplexer(services, telemetry.clone(), counters.clone(), scope.clone(), drain.clone());
    let server = policy
        .server()
        .layer(telemetry)
        .layer(counters)
        .layer(policy.guard())
        .layer(policy.admission())
        .layer(scope)
        .add_service(health_server)
        .add_service(InterceptedService::new(multiplexer, Check))
        .add_service(InterceptedService::new(service, Check))
        .add_service(InterceptedService::new(journal, Check))
        .add_service(InterceptedService::new(replenish, Check))
        .add_service(InterceptedService::new(stripes, Check))
        .add_service(InterceptedService::new(fabric, Check))
        .add_service(InterceptedService::new(tier, Check))
        .add_service(InterceptedService::new(origins, Check))
        .add_service(InterceptedService::new(encryption, Check))
        .serve_with_incoming_shutdown(
            policy.incoming(TcpIncoming::from(listener).with_nodelay(Some(true))),
            drain.clone().cancelled_owned(),
        );
    let health_task = tokio::spawn(report_health(store, health, drain));
    if let Err(error) = server.await {
        tracing::error!(%error, "the gRPC server ended");
    }
    health_task.abort();
}

/// Reports SERVING while every region is registered and the node is not stopping.
async fn report_health(store: Arc<Store>, health: HealthReporter, drain: CancellationToken) {
    let mut registration = store.registration().subscribe();
    loop {
        let ready = registration.borrow_and_update().serves(store.regions().len());
        let status = if ready && !drain.is_cancelled() {
            tonic_health::ServingStatus::Serving
        } else {
            tonic_health::ServingStatus::NotServing
        };
        for name in ["", <DataNodeServer<Service> as tonic::server::NamedService>::NAME] {
            health.set_service_status(name, status).await;
        }
        tokio::select! {
            changed = registration.changed() => if changed.is_err() { return },
            () = drain.cancelled(), if !drain.is_cancelled() => {}
            () = sleep(DEADLINE_MAX) => {}
        }
    }
}

/// Whether the caller must get no read key.
fn withholds_keys<T>(request: &Request<T>) -> bool {
    !Caller::of(request.extensions()).reads_everything()
}

impl DataNode for Service {
    async fn arm(&self, request: Request<v1::ArmRequest>) -> Result<Response<v1::ArmReply>, Status> {
        let deadline = call_deadline(request.metadata());
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        self.store.check_running()?;
        let writer = convert::writer_id(&request.writer)?;
        caller.is_writer(writer, "Arm")?;
        let signed = convert::signed::<Grant>(&request.grant)?;
        tracing::Span::current().record("shard", signed.statement.id.shard.0);
        let grant = self.cluster.verify(signed, deadline).await.map_err(|error| untrusted(&error))?;
        if grant.purpose != Purpose::Write {
            return Err(Refusal::malformed("grant.purpose", "a client's write", "one of the nodes' own").into());
        }
        let grant = Arc::new(grant);
        let contents = match caller {
            Caller::Known(identity) if identity.is_limited() => Contents::Zeroed,
            _ => Contents::Kept,
        };
        let armed = self.store.arm(&grant, writer, &request.rails, contents, &self.journal).await;
        let write_region = armed.map_err(|error| arm_refusal(&error))?;
        Ok(Response::new(v1::ArmReply {
            lane_address: write_region.address.into(),
            write_key: write_region.key,
            base: write_region.base,
            provider: write_region.provider,
            rail: write_region.rail.0,
            has_rails: self.store.rails().are_several(),
        }))
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::CommitReply>, Status> {
        let deadline = call_deadline(request.metadata());
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        caller.is_writer(convert::writer_id(&request.writer)?, "Commit")?;
        Ok(Response::new(self.coordinator.commit(request, deadline).await?))
    }

    async fn confirm(&self, request: Request<v1::ConfirmRequest>) -> Result<Response<v1::ConfirmReply>, Status> {
        // A slow holder replies well before the deadline, so that the coordinator does not take it for dead.
        let deadline = Instant::now() + call_timeout(request.metadata()) / 2;
        let request = request.into_inner();
        let grant = convert::grant_id(request.grant)?;
        let writer = convert::writer_id(&request.writer)?;
        check_count(request.entries.len())?;
        let verdict = self.attestor.confirm(grant, writer, &request.entries, deadline).await;
        let verdict = verdict.map_err(|error| match &error {
            ConfirmError::Refused(why) => confirm_refusal(why),
            ConfirmError::Syncing => not_ready(&error.to_string(), 10),
        })?;
        let refused = verdict.refused.into_keys().filter_map(|entry| u32::try_from(entry).ok()).collect();
        Ok(Response::new(v1::ConfirmReply { attested: verdict.attested, refused }))
    }

    async fn move_copies(
        &self,
        request: Request<v1::MoveCopiesRequest>,
    ) -> Result<Response<v1::MoveCopiesReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.mover.move_copies(request.into_inner(), deadline).await?))
    }

    async fn close(&self, request: Request<v1::CloseRequest>) -> Result<Response<v1::CloseReply>, Status> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let grant = convert::grant_id(request.grant)?;
        let writer = convert::writer_id(&request.writer)?;
        caller.is_writer(writer, "Close")?;
        let writes = match caller {
            _ if !request.drained => Writes::Unfinished,
            // A client that is limited to some namespaces must not reach others by lying about its writes.
            Caller::Known(identity) if identity.is_limited() => Writes::Doubted,
            _ => Writes::Drained,
        };
        self.store.close_claim(grant, writer, writes).await.map_err(|why| confirm_refusal(&why))?;
        Ok(Response::new(v1::CloseReply {}))
    }

    async fn region_record(
        &self,
        request: Request<v1::RegionRecordRequest>,
    ) -> Result<Response<v1::RegionRecordReply>, Status> {
        let holdings = self.store.lock();
        let (incarnation, record) = holdings.current_record(RegionIndex(request.get_ref().region)).unzip();
        let record = record.flatten().cloned();
        drop(holdings);
        let mut reply = v1::RegionRecordReply { incarnation: incarnation.map(Into::into), ..Default::default() };
        match record {
            Some(record) if withholds_keys(&request) => reply.keyless_record = Some((&record.statement).into()),
            Some(record) => reply.record = record.encode().into(),
            None => {}
        }
        Ok(Response::new(reply))
    }

    async fn read_frames(
        &self,
        request: Request<v1::ReadFramesRequest>,
    ) -> Result<Response<v1::ReadFramesReply>, Status> {
        Ok(Response::new(self.served.read(&self.store, request.into_inner()).await?))
    }

    async fn report_damage(
        &self,
        request: Request<v1::ReportDamageRequest>,
    ) -> Result<Response<v1::ReportDamageReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.damage_checker.report(request.into_inner(), deadline).await?))
    }

    // For administrators.
    async fn rotate_region(
        &self,
        request: Request<v1::RotateRegionRequest>,
    ) -> Result<Response<v1::RotateRegionReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.store.rotate_read_keys(request.into_inner(), deadline).await?))
    }

    // For administrators.
    async fn rotate_key(&self, request: Request<v1::RotateKeyRequest>) -> Result<Response<v1::RotateKeyReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.key_rotator.rotate_key(request.into_inner().why, deadline).await?))
    }

    async fn node_status(
        &self,
        request: Request<v1::NodeStatusRequest>,
    ) -> Result<Response<v1::NodeStatusReply>, Status> {
        let mut status = self.probe.status();
        if withholds_keys(&request) {
            status.keyless_records = records::withhold_keys(&mut status.records);
        }
        Ok(Response::new(status))
    }
}

impl Stripes for Service {
    async fn open_stripes(
        &self,
        request: Request<v1::OpenStripesRequest>,
    ) -> Result<Response<v1::OpenStripesReply>, Status> {
        if withholds_keys(&request) {
            return Ok(Response::new(v1::OpenStripesReply::default()));
        }
        let v1::OpenStripesRequest { region, stripes, rail } = request.into_inner();
        let addresses = self.store.open_stripes(RegionIndex(region), RailId(rail), stripes as usize).await;
        let addresses = addresses.iter().map(|address| address.as_bytes().to_vec().into()).collect();
        Ok(Response::new(v1::OpenStripesReply { addresses }))
    }
}

impl Fabric for Service {
    async fn describe_fabric(
        &self,
        request: Request<v1::DescribeFabricRequest>,
    ) -> Result<Response<v1::DescribeFabricReply>, Status> {
        let setting = |(variable, value): (&str, _)| v1::FabricSetting { variable: variable.to_owned(), value };
        let rails = self.store.rails();
        rails.record_report(&request.get_ref().failed_rails);
        let settings = rails.cards().take(1).flat_map(|card| card.shared_settings()).map(setting).collect();
        let probe_target = if request.get_ref().opens_probe_target { self.probe_target.open().await } else { None };
        let invite = || rails.local_path.invite(&Caller::of(request.extensions()));
        let local_path = if request.get_ref().wants_local_path { Some(invite()) } else { None };
        let mut rails = self.store.describe_rails();
        if withholds_keys(&request) {
            rails.iter_mut().for_each(|rail| rail.readers.clear());
        }
        Ok(Response::new(v1::DescribeFabricReply { settings, rails, probe_target, local_path }))
    }
}

impl Tier for Service {
    async fn spill_copies(
        &self,
        request: Request<v1::SpillCopiesRequest>,
    ) -> Result<Response<v1::SpillCopiesReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.tier.spill(request.into_inner(), deadline).await?))
    }

    async fn load_copies(
        &self,
        request: Request<v1::LoadCopiesRequest>,
    ) -> Result<Response<v1::LoadCopiesReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.tier.load(request.into_inner(), deadline).await?))
    }

    async fn fetch_to_disk(
        &self,
        request: Request<v1::FetchToDiskRequest>,
    ) -> Result<Response<v1::SpillCopiesReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.tier.fetch(request.into_inner(), deadline).await?))
    }

    async fn read_disk(
        &self,
        request: Request<v1::ReadDiskRequest>,
    ) -> Result<Response<services::Stream<v1::FramePart>>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.tier.read(request.into_inner(), deadline).await?))
    }
}

impl Replenish for Service {
    async fn fetch_copies(
        &self,
        request: Request<v1::FetchCopiesRequest>,
    ) -> Result<Response<v1::MoveCopiesReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.replenisher.fetch_copies(request.into_inner(), deadline).await?))
    }

    async fn read_ranges(
        &self,
        request: Request<v1::ReadRangesRequest>,
    ) -> Result<Response<v1::ReadRangesReply>, Status> {
        Ok(Response::new(self.replenisher.read_ranges(&request.get_ref().ranges)?))
    }
}

impl services::Journal for Service {
    async fn read_page(&self, request: Request<v1::ReadPageRequest>) -> Result<Response<PageStream>, Status> {
        let deadline = call_deadline(request.metadata());
        let caller = Caller::of(request.extensions());
        let host = quarry_trust::remote_host(&request);
        let mut request = request.into_inner();
        restrict_to_stream(&mut request.options, &caller);
        let parts = self.page_reader.stream(request, Requester::Client, host, deadline).await?;
        Ok(Response::new(parts))
    }

    async fn release_tickets(
        &self,
        request: Request<v1::ReleaseTicketsRequest>,
    ) -> Result<Response<v1::ReleaseTicketsReply>, Status> {
        self.staging.release(&request.get_ref().tickets);
        Ok(Response::new(v1::ReleaseTicketsReply {}))
    }

    async fn report_read(
        &self,
        request: Request<v1::ReportReadRequest>,
    ) -> Result<Response<v1::ReportReadReply>, Status> {
        self.staging.record_timed_read(request.get_ref());
        Ok(Response::new(v1::ReportReadReply {}))
    }

    async fn fetch_page(&self, request: Request<v1::ReadPageRequest>) -> Result<Response<PageStream>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.page_reader.stream(request.into_inner(), Requester::Cluster, None, deadline).await?))
    }

    async fn load_pages(
        &self,
        request: Request<v1::LoadPagesRequest>,
    ) -> Result<Response<v1::MoveCopiesReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.loader.load_pages(request.into_inner(), deadline).await?))
    }

    async fn repair_pages(
        &self,
        request: Request<v1::RepairPagesRequest>,
    ) -> Result<Response<v1::RepairPagesReply>, Status> {
        let deadline = call_deadline(request.metadata());
        Ok(Response::new(self.repairer.repair_pages(request.into_inner(), deadline).await?))
    }
}
