//! Starts a meta node: recovers its groups, and wires its components together.

use super::{FIRST_GENERATION, MetaNode, credentials};
use crate::{
    budget,
    calls::gate::Gate,
    config::{MetaConfig, ObjectsConfig, ReadsConfig, RepairConfig},
    copies::{
        context::CopyContext, drain::DrainPlanner, loads::LoadPlanner, moves::MovePlanner, repair::RepairPlanner,
        replenish::ReplenishPlanner, tier::TierJobs,
    },
    datanodes::{detector::Detector, holders::Holders, liveness::NodeLiveness},
    error::MetaError,
    folder::{disk, encryption, encryption::Encryption},
    groups::Groups,
    lending,
    members::{
        change, exclusion, health,
        health::Health,
        impairments::Examiner,
        leadership::Leaderships,
        upgrade::{INITIAL_VERSIONS, Upgrader},
    },
    objects::{Keeps, Leaders, Markers, Origins, Uploader, run_journal_evictor},
    replica::{
        feed,
        hosted::Hosted,
        machine::{Replicated, StateMachine},
    },
    service::{
        AdminService, Allocator, ControlService, DurabilityService, HeadsService, NamespacesService, ObjectsService,
        ReaderTable, RegistryService, Revalidations, Survey, status::StatusReporter,
    },
    shard::{HostedShard, catalog},
    space::{eviction::Evictor, journals::Journals, purger, reclaimer},
};
use quarry_meta_state::{Directory, Shard, StateVersion, shard::Settings};
use quarry_proto::{
    counters::Counters,
    multiplex::Services,
    protocol::Check,
    telemetry::Telemetry,
    v1::{
        admin_server::AdminServer, control_server::ControlServer, durability_server::DurabilityServer,
        encryption_server::EncryptionServer, heads_server::HeadsServer, namespaces_server::NamespacesServer,
        objects_server::ObjectsServer, registry_server::RegistryServer,
    },
};
use quarry_raft::{FolderId, GroupId, Host, HostConfig, ProvedPeer, RaftNodeId};
use quarry_trust::{Caller, EncryptionService, Expect};
use quarry_wire::{
    certificate,
    ids::{NodeId, ShardId},
    limits::MESSAGE_BYTES_MAX,
};
use std::sync::Arc;
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, service::interceptor::InterceptedService, transport::server::TcpIncoming};

impl MetaNode {
    pub(super) async fn recover_and_serve(
        mut config: MetaConfig,
        repair: RepairConfig,
        objects: ObjectsConfig,
        reads: ReadsConfig,
    ) -> Result<Self, MetaError> {
        config.check()?;
        objects.check()?;
        let dir = config.data_dir.clone();
        let cluster = config.cluster;
        let node = config.node;
        let master_keys = config.master_keys.clone();
        let claim = move || -> Result<_, MetaError> {
            Ok((disk::claim(&dir, cluster, node)?, encryption::keys_at_start(&dir, master_keys.as_ref())?))
        };
        let (raft_dir, keys) = tokio::task::spawn_blocking(claim)
            .await
            .map_err(|error| MetaError::Disk { operation: "claim the folder".to_owned(), source: error.into() })??;
        let listening = |source| MetaError::Listen { address: config.listen.to_string(), source };
        let listener = quarry_trust::listen(config.listen).map_err(listening)?;
        let address = listener.local_addr().map_err(listening)?;
        let advertised = config.advertise.clone().unwrap_or_else(|| address.to_string());

        let trust = config.trust.clone();
        let host = Host::open(HostConfig {
            connect: Arc::new(move |peer, endpoint| {
                let connector = trust.connector(Expect::meta(NodeId(peer.0)));
                Box::pin(async move { endpoint.connect_with_connector(connector).await })
            }),
            timing: config.timing,
            snapshot_after_entries: config.snapshot_after_entries,
            entries_kept: config.entries_kept,
            log_cache_bytes: config.memory.log_cache_bytes(),
            memory: Arc::clone(&config.memory),
            propose_deadline: config.call_deadline,
            state_versions: INITIAL_VERSIONS,
            keys,
            ..HostConfig::new(RaftNodeId(node.0), raft_dir)
        })
        .await?;
        // The host holds the folder's lock now, and no group has written an entry that older builds cannot read.
        let dir = config.data_dir.clone();
        tokio::task::spawn_blocking(move || disk::upgrade(&dir, cluster, node, StateVersion::BASELINE))
            .await
            .map_err(|error| MetaError::Disk { operation: "mark the folder".to_owned(), source: error.into() })??;
        let encryption = Encryption::start(config.data_dir.clone(), &host).await?;
        #[expect(clippy::disallowed_methods, reason = "a seeded id would repeat after the folder is lost")]
        let new_folder = FolderId(rand::random());
        host.require_mark(new_folder).await?;
        let mut tasks = JoinSet::new();
        let directory = start_group(&host, GroupId(0), Directory::new(), &mut tasks).await?;
        check_generation(&config.data_dir, &host, &directory)?;
        let gate = Arc::new(Gate::new(config.call_deadline));
        tasks.spawn(credentials::follow_revocations(Arc::clone(&directory), config.trust.clone(), Arc::clone(&gate)));
        let recorded = directory.read(|state| state.cluster().map(|_| state.shards()));
        if let Some(shards) = recorded.filter(|shards| *shards != config.shards) {
            let configured = config.shards;
            tracing::warn!(shards, configured, "configured shard count ignored: it is fixed at bootstrap or restore");
            config.shards = shards;
            config.check()?;
        }
        let mut shards = Vec::new();
        let namespaces = Arc::default();
        for id in (1..=config.shards).map(ShardId) {
            let state = Shard::new(id, Settings::new(FIRST_GENERATION, config.shards));
            let hosted = start_group(&host, GroupId(id.0), state, &mut tasks).await?;
            tasks.spawn(feed::follow(Arc::clone(&directory), Arc::clone(&hosted)));
            tasks.spawn(catalog::follow_durable(Arc::clone(&directory), Arc::clone(&hosted)));
            tasks.spawn(crate::datanodes::purge::run(Arc::clone(&directory), Arc::clone(&hosted)));
            shards.push(HostedShard::new(id, hosted, Arc::clone(&namespaces)));
        }
        tasks.spawn(Arc::clone(&encryption).run(host.clone()));
        let liveness = Arc::new(NodeLiveness::new(config.node_silence, Instant::now()));

        let config = Arc::new(config);
        let groups = Arc::new(Groups::new(directory, shards.into()));
        let upgrader = Upgrader::start(Arc::clone(&config), host.clone(), Arc::clone(&groups), &mut tasks);
        let holders = Arc::new(Holders::new(Arc::clone(&config), Arc::clone(&groups)));
        tasks.spawn(budget::Voters::new(Arc::clone(&config), host.clone(), Arc::clone(&groups)).run());
        spawn_memory_tasks(&config, &groups, &liveness, &holders, &mut tasks);
        spawn_copy_tasks(&config, repair, &groups, &liveness, &holders, &mut tasks);

        let health = Arc::new(Health::new());
        let leaderships = Leaderships::new(host.clone(), Arc::clone(&groups), config.timing, config.balance_every);
        let leaderships = Arc::new(leaderships);
        let detector = Detector {
            directory: Arc::clone(&groups.directory),
            liveness: Arc::clone(&liveness),
            leaderships: Arc::clone(&leaderships),
        };
        tasks.spawn(detector.run(config.trust.clone()));
        tasks.spawn(change::run(Arc::clone(&config), Arc::clone(&groups)));
        tasks.spawn(Arc::clone(&leaderships).run());
        let (reporter, health_service) = tonic_health::server::health_reporter();
        let mut monitors = JoinSet::new();
        monitors.spawn(health::report(
            Arc::clone(&config),
            host.clone(),
            Arc::clone(&groups),
            Arc::clone(&health),
            reporter.clone(),
        ));
        monitors.spawn(credentials::drain_while_invalid(Arc::clone(&config), Arc::clone(&leaderships)));
        let examiner = Examiner {
            config: Arc::clone(&config),
            host: host.clone(),
            groups: Arc::clone(&groups),
            leaderships: Arc::clone(&leaderships),
            health: Arc::clone(&health),
            listens_at: address,
        };
        monitors.spawn(examiner.run());

        let readers = Arc::new(ReaderTable::default());
        let weights = Arc::new(Survey::new(Arc::clone(&groups), Arc::clone(&readers)));
        tasks.spawn(Arc::clone(&weights).run());
        let counters = Counters::default();
        let status = Arc::new(StatusReporter {
            config: Arc::clone(&config),
            repair,
            unuploaded_percent: objects.unuploaded_percent,
            host: host.clone(),
            groups: Arc::clone(&groups),
            liveness: Arc::clone(&liveness),
            health: Arc::clone(&health),
            weights,
            counters: counters.clone(),
        });
        tasks.spawn(exclusion::detect(
            Arc::clone(&config),
            Arc::clone(&groups.directory),
            Arc::clone(&health),
            Arc::clone(&gate),
            host.clone(),
        ));
        let journals = Arc::new(Journals::new(Arc::clone(&groups), Arc::clone(&liveness), holders));
        let origins = Arc::new(Origins::new(Arc::clone(&config), objects, Arc::clone(&groups), Arc::clone(&liveness)));
        let keeps = Keeps { groups: Arc::clone(&groups), leaders: Arc::new(Leaders::new(Arc::clone(&config))) };
        spawn_object_tasks(&keeps, objects, &groups, &origins, &journals, &mut tasks);
        let allocator = Arc::new(Allocator::new(
            Arc::clone(&config),
            Arc::clone(&groups),
            Arc::clone(&liveness),
            Arc::clone(&journals),
        ));
        let durability = DurabilityService::new(
            Arc::clone(&gate),
            repair,
            Arc::clone(&groups),
            Arc::clone(&liveness),
            Arc::clone(&allocator),
        );
        tasks.spawn(purger::run(Arc::clone(&groups)));
        let namespaces =
            NamespacesService { gate: Arc::clone(&gate), groups: Arc::clone(&groups), origins: Arc::clone(&origins) };
        let objects = ObjectsService {
            gate: Arc::clone(&gate),
            config: Arc::clone(&config),
            settings: objects,
            groups: Arc::clone(&groups),
            liveness: Arc::clone(&liveness),
            allocator,
            origins,
            journals,
            keeps,
            reservations: parking_lot::Mutex::default(),
            revalidations: Revalidations::default(),
            #[expect(clippy::disallowed_methods, reason = "a reader must not be able to derive the secret")]
            mark_secret: rand::random(),
        };
        let control = ControlService::new(
            Arc::clone(&gate),
            Arc::clone(&config),
            reads,
            Arc::clone(&groups),
            Arc::clone(&liveness),
        );
        let registry =
            RegistryService::new(Arc::clone(&gate), Arc::clone(&config), host.clone(), Arc::clone(&groups), liveness);
        let admin = AdminService::new(
            Arc::clone(&gate),
            Arc::clone(&config),
            host.clone(),
            Arc::clone(&groups),
            Arc::clone(&leaderships),
            Arc::clone(&status),
            upgrader,
        );

        let stop = CancellationToken::new();
        let policy = config.trust.listener_policy(config.limits);
        let telemetry = Telemetry::new(config.wall.now_ms() << 20);
        let scope = quarry_trust::Scope::new(Arc::clone(&groups) as _);
        let control = Arc::new(control);
        let durability = Arc::new(durability);
        let objects = Arc::new(objects);
        let services = Services {
            control: Some(Arc::clone(&control) as _),
            durability: Some(Arc::clone(&durability) as _),
            objects: Some(Arc::clone(&objects) as _),
            data_node: None,
        };
        let multiplexer =
            policy.multiplexer(services, telemetry.clone(), counters.clone(), scope.clone(), stop.clone());
        let router = policy
            .server()
            .layer(telemetry)
            .layer(counters.clone())
            .layer(policy.guard())
            .layer(policy.admission())
            .layer(scope)
            .add_service(health_service)
            .add_service(InterceptedService::new(
                EncryptionServer::new(EncryptionService::new(Arc::clone(&encryption) as _)),
                Check,
            ))
            .add_service(InterceptedService::new(multiplexer, Check))
            .add_service(InterceptedService::new(host.service(), authenticate_peer(Arc::clone(&groups.directory))))
            .add_service(InterceptedService::new(
                ControlServer::from_arc(control).max_decoding_message_size(MESSAGE_BYTES_MAX),
                Check,
            ))
            .add_service(InterceptedService::new(
                DurabilityServer::from_arc(durability).max_decoding_message_size(MESSAGE_BYTES_MAX),
                Check,
            ))
            .add_service(InterceptedService::new(
                ObjectsServer::from_arc(objects).max_decoding_message_size(MESSAGE_BYTES_MAX),
                Check,
            ))
            .add_service(InterceptedService::new(
                NamespacesServer::new(namespaces).max_decoding_message_size(MESSAGE_BYTES_MAX),
                Check,
            ))
            .add_service(InterceptedService::new(
                HeadsServer::new(HeadsService::new(Arc::clone(&gate), Arc::clone(&groups), readers)),
                Check,
            ))
            .add_service(InterceptedService::new(
                RegistryServer::new(registry).max_decoding_message_size(MESSAGE_BYTES_MAX),
                Check,
            ))
            .add_service(InterceptedService::new(
                AdminServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX),
                Check,
            ));
        let incoming = policy.incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
        let mut server = JoinSet::new();
        let serving = router.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        // The streams of a dropped node must end too, because they keep its groups alive.
        let end_streams = stop.clone().drop_guard();
        server.spawn(async move {
            let _end_streams = end_streams;
            serving.await
        });
        tracing::info!(node = %config.node, %address, "serving");
        Ok(Self {
            config,
            host,
            groups,
            leaderships,
            health,
            status,
            encryption,
            gate,
            address,
            advertised,
            reporter,
            monitors,
            stop,
            server,
            tasks,
        })
    }
}

/// Starts extent lending, and eviction and compaction for every shard.
fn spawn_memory_tasks(
    config: &Arc<MetaConfig>,
    groups: &Arc<Groups>,
    liveness: &Arc<NodeLiveness>,
    holders: &Arc<Holders>,
    tasks: &mut JoinSet<()>,
) {
    tasks.spawn(lending::run_lender(Arc::clone(&groups.directory), Arc::clone(&groups.shards)));
    let may_evict = config.eviction.low > 0;
    tasks.spawn(reclaimer::run_reclaimer(Arc::clone(&groups.directory), Arc::clone(&groups.shards), may_evict));
    for index in 0..groups.shards.len() {
        let move_planner = Arc::new(MovePlanner::new(CopyContext::new(config, groups, liveness, holders, index)));
        tasks.spawn(Evictor::new(config.eviction, Arc::clone(groups), index, Arc::clone(&move_planner)).run());
        tasks.spawn(move_planner.compact());
        if may_evict {
            tasks.spawn(budget::run_evictor(Arc::clone(groups), index));
        }
    }
}

/// Starts loading, the disk tier, repair and drains for every shard.
fn spawn_copy_tasks(
    config: &Arc<MetaConfig>,
    repair: RepairConfig,
    groups: &Arc<Groups>,
    liveness: &Arc<NodeLiveness>,
    holders: &Arc<Holders>,
    tasks: &mut JoinSet<()>,
) {
    for index in 0..groups.shards.len() {
        let context = CopyContext::new(config, groups, liveness, holders, index);
        tasks.spawn(Arc::new(LoadPlanner::new(context.clone())).run());
        let tier = Arc::new(TierJobs::new(context.clone()));
        tasks.spawn(Arc::clone(&tier).run_spills());
        tasks.spawn(Arc::clone(&tier).run_moves());
        tasks.spawn(tier.run_loads());
        let replenish_planner = ReplenishPlanner::new(context.clone());
        tasks.spawn(RepairPlanner::new(repair, context.clone()).run(replenish_planner));
        tasks.spawn(Arc::new(DrainPlanner::new(context)).run());
    }
}

/// Starts the checks of origins, the eviction of uploaded objects, and every shard's uploads and releases.
fn spawn_object_tasks(
    keeps: &Keeps,
    config: ObjectsConfig,
    groups: &Arc<Groups>,
    origins: &Arc<Origins>,
    journals: &Arc<Journals>,
    tasks: &mut JoinSet<()>,
) {
    tasks.spawn(Arc::clone(origins).run());
    tasks.spawn(run_journal_evictor(Arc::clone(groups), Arc::clone(journals)));
    let markers = Arc::new(Markers { groups: Arc::clone(groups), leaders: Arc::clone(&keeps.leaders) });
    for index in 0..groups.shards.len() {
        let groups = Arc::clone(groups);
        let origins = Arc::clone(origins);
        tasks.spawn(Uploader { config, groups, origins, markers: Arc::clone(&markers), index }.run());
        tasks.spawn(keeps.clone().run(index));
    }
}

/// Checks that the directory has reached the Raft folder's generation, which links use. A restore raises both, and the
/// roll call only the former.
fn check_generation(dir: &std::path::Path, host: &Host, directory: &Hosted<Directory>) -> Result<(), MetaError> {
    let folder = host.generation();
    let recorded = directory.read(|state| state.cluster().map(|_| state.generation().0));
    match recorded {
        Some(directory) if directory < folder => Err(MetaError::Generations { dir: dir.to_owned(), folder, directory }),
        Some(_) | None => Ok(()),
    }
}

/// An interceptor that passes the caller's certified node id to the Raft service and rejects removed nodes.
fn authenticate_peer(
    directory: Arc<Hosted<Directory>>,
) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone + Send + Sync + 'static {
    move |mut request| {
        if let Some(node) = Caller::of(request.extensions()).node_as(certificate::Role::Meta) {
            if !directory.read(|directory| change::may_connect(directory, node)) {
                return Err(change::removed(node).into());
            }
            request.extensions_mut().insert(ProvedPeer(RaftNodeId(node.0)));
        }
        Ok(request)
    }
}

async fn start_group<S: Replicated>(
    host: &Host,
    id: GroupId,
    state: S,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<Hosted<S>>, MetaError> {
    let group = host.start_group(id, StateMachine::new(state)).await?;
    let (hosted, proposing) = Hosted::new(group);
    let hosted = Arc::new(hosted);
    tasks.spawn(proposing);
    tasks.spawn(Arc::clone(&hosted).run_ticker());
    Ok(hosted)
}
