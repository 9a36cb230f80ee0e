//! The meta node: opens its folder, hosts its groups, serves, and leaves in good order.

use crate::{
    config::MetaConfig,
    credentials, disk,
    error::MetaError,
    eviction::Evictor,
    exclusion, feed,
    groups::Groups,
    health::{self, Health},
    hosted::Hosted,
    leadership::Leaderships,
    lending,
    liveness::NodeLiveness,
    machine::{Replicated, StateMachine},
    member_change,
    moves::Mover,
    probe::MetaProbe,
    service::{AdminService, Allocator, ControlService, Gate, RegistryService},
    shard::HostedShard,
    status::StatusReporter,
};
use futures::future::select_all;
use quarry_meta_state::{Directory, SNAPSHOT_VERSION, Shard, shard::Settings};
use quarry_proto::{
    counters::Counters,
    protocol::Check,
    telemetry::Telemetry,
    v1::{admin_server::AdminServer, control_server::ControlServer, registry_server::RegistryServer},
};
use quarry_raft::{Fault, FolderId, GroupId, Host, HostConfig, ProvedPeer, RaftNodeId, StateVersions};
use quarry_trust::{Caller, Expect};
use quarry_wire::{
    certificate,
    ids::{Generation, NodeId, ShardId},
    limits::MESSAGE_BYTES_MAX,
};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, service::interceptor::InterceptedService, transport::server::TcpIncoming};
use tonic_health::server::HealthReporter;

/// How long connections may take to close once all calls have ended.
const CLOSING: Duration = Duration::from_secs(1);
/// The generation in which every cluster begins: shards are made with it, later ones come through the feed.
const FIRST_GENERATION: Generation = Generation(1);

/// A running meta node. It serves until [`MetaNode::shutdown`]; dropping it instead stops the work of this node at once and leaves open
/// connections to the end of the process.
pub struct MetaNode {
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    leaderships: Arc<Leaderships>,
    health: Arc<Health>,
    status: Arc<StatusReporter>,
    gate: Arc<Gate>,
    address: SocketAddr,
    advertised: String,
    reporter: HealthReporter,
    /// The tasks that watch the health of this node. They end first at shutdown, so that they cannot undo its drain.
    looking: JoinSet<()>,
    stop: CancellationToken,
    server: JoinSet<Result<(), tonic::transport::Error>>,
    work: JoinSet<()>,
}

impl std::fmt::Debug for MetaNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetaNode").field("node", &self.config.node).field("address", &self.address).finish()
    }
}

impl MetaNode {
    /// Starts a node: recovers its groups, then serves. A node of a cluster that is not made yet waits to be bootstrapped.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn start(mut config: MetaConfig) -> Result<Self, MetaError> {
        config.check()?;
        let (dir, cluster, node) = (config.data_dir.clone(), config.cluster, config.node);
        let raft_dir = tokio::task::spawn_blocking(move || disk::claim(&dir, cluster, node))
            .await
            .map_err(|error| MetaError::Disk { doing: "claim the folder".to_owned(), source: error.into() })??;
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
            propose_deadline: config.call_deadline,
            // Not the older ones that are read from disk: a build that wrote those applies some commands in other ways.
            state_versions: StateVersions::only(SNAPSHOT_VERSION.into()),
            ..HostConfig::new(RaftNodeId(node.0), raft_dir)
        })
        .await?;
        #[expect(clippy::disallowed_methods, reason = "a seeded id would repeat after the folder is lost")]
        let new_folder = FolderId(rand::random());
        host.require_mark(new_folder).await?;
        let mut work = JoinSet::new();
        let directory = start_group(&host, GroupId(0), Directory::new(), &mut work).await?;
        same_generation(&config.data_dir, &host, &directory)?;
        let made = directory.read(|state| state.cluster().map(|_| state.shards()));
        if let Some(shards) = made.filter(|shards| *shards != config.shards) {
            let configured = config.shards;
            tracing::warn!(shards, configured, "the cluster keeps the number of shards that it was made with");
            config.shards = shards;
            config.check()?;
        }
        let mut shards = Vec::new();
        for id in (1..=config.shards).map(ShardId) {
            let state = Shard::new(id, Settings::new(FIRST_GENERATION, config.shards));
            let hosted = start_group(&host, GroupId(id.0), state, &mut work).await?;
            work.spawn(feed::follow(Arc::clone(&directory), Arc::clone(&hosted)));
            work.spawn(crate::purge::run(Arc::clone(&directory), Arc::clone(&hosted)));
            shards.push(HostedShard::new(id, hosted));
        }
        let liveness = Arc::new(NodeLiveness::new(config.node_silence, Instant::now()));
        work.spawn(Arc::clone(&liveness).declare_dead_nodes(Arc::clone(&directory)));

        let config = Arc::new(config);
        let groups = Arc::new(Groups::new(directory, shards.into()));
        spawn_memory_tasks(&config, &groups, &liveness, &mut work);

        let health = Arc::new(Health::new());
        let leaderships = Arc::new(Leaderships::new(Arc::clone(&config), host.clone(), Arc::clone(&groups)));
        work.spawn(member_change::run(Arc::clone(&config), Arc::clone(&groups)));
        work.spawn(Arc::clone(&leaderships).keep());
        let (reporter, health_service) = tonic_health::server::health_reporter();
        let mut looking = JoinSet::new();
        looking.spawn(health::report(
            Arc::clone(&config),
            host.clone(),
            Arc::clone(&groups),
            Arc::clone(&health),
            reporter.clone(),
        ));
        looking.spawn(credentials::drain_while_invalid(Arc::clone(&config), Arc::clone(&leaderships)));

        let counters = Counters::default();
        let status = Arc::new(StatusReporter::new(
            Arc::clone(&config),
            host.clone(),
            Arc::clone(&groups),
            Arc::clone(&liveness),
            Arc::clone(&health),
            counters.clone(),
        ));
        let gate = Arc::new(Gate::new(config.call_deadline));
        work.spawn(exclusion::detect(
            Arc::clone(&config),
            Arc::clone(&groups.directory),
            Arc::clone(&health),
            Arc::clone(&gate),
        ));
        let allocator = Allocator::new(Arc::clone(&config), Arc::clone(&groups), Arc::clone(&liveness));
        let control = ControlService::new(Arc::clone(&gate), Arc::clone(&config), Arc::clone(&groups), allocator);
        let registry = RegistryService::new(Arc::clone(&gate), Arc::clone(&config), Arc::clone(&groups), liveness);
        let admin = AdminService::new(
            Arc::clone(&gate),
            Arc::clone(&config),
            host.clone(),
            Arc::clone(&groups),
            Arc::clone(&leaderships),
            Arc::clone(&status),
        );

        let stop = CancellationToken::new();
        let door = config.trust.door(config.limits);
        let router = door
            .server()
            .layer(Telemetry::new(config.wall.now_ms() << 20))
            .layer(counters.clone())
            .layer(door.guard())
            .layer(door.admission())
            .add_service(health_service)
            .add_service(InterceptedService::new(host.service(), prove(Arc::clone(&groups.directory))))
            .add_service(InterceptedService::new(
                ControlServer::new(control).max_decoding_message_size(MESSAGE_BYTES_MAX),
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
        let incoming = door.incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
        let mut server = JoinSet::new();
        server.spawn(router.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned()));
        tracing::info!(node = %config.node, %address, "serving");
        Ok(Self {
            config,
            host,
            groups,
            leaderships,
            health,
            status,
            gate,
            address,
            advertised,
            reporter,
            looking,
            stop,
            server,
            work,
        })
    }

    /// The address that it listens on.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// `host:port` under which others reach it.
    #[must_use]
    pub fn advertised(&self) -> &str {
        &self.advertised
    }

    /// A handle for asking how the node is.
    #[must_use]
    pub fn probe(&self) -> MetaProbe {
        MetaProbe::new(
            Arc::clone(&self.config),
            self.host.clone(),
            Arc::clone(&self.groups),
            Arc::clone(&self.health),
            Arc::clone(&self.status),
        )
    }

    /// Waits until this node has failed for good: its disk did, which ends all its groups, or one of them cannot go on. The process should end
    /// then: nothing is acknowledged any more.
    pub async fn fault(&self) -> Fault {
        let shards = self.groups.shards.iter().map(|shard| shard.hosted.watch());
        let failing = std::iter::once(self.groups.directory.watch()).chain(shards).map(|mut watch| {
            Box::pin(async move {
                // One that was shut down in good order has not failed.
                if watch.wait_for(|status| status.fault.is_some()).await.is_err() {
                    std::future::pending::<()>().await;
                }
            })
        });
        tokio::select! {
            _ = self.host.failed() => {}
            _ = select_all(failing) => {}
        }
        let shards = self.groups.shards.iter().map(|shard| shard.hosted.group.fault());
        let first = std::iter::once(self.groups.directory.group.fault()).chain(shards).flatten().next();
        first.expect("a fault stays, and the disk's is every group's")
    }

    /// [`MetaNode::fault`] as a sentence that names the node's folder.
    pub async fn failed(&self) -> String {
        format!("{} (folder {})", self.fault().await, self.config.data_dir.display())
    }

    /// Leaves in good order: hands its leaderships to others, lets nobody in any more, finishes the calls inside, stops its groups. Takes at
    /// most the configured drain and a moment.
    pub async fn shutdown(mut self) {
        let deadline = Instant::now() + self.config.drain;
        self.looking.shutdown().await;
        health::close(&self.config, &self.health, &self.reporter).await;
        for failed in self.leaderships.drain(deadline).await {
            tracing::info!(group = %failed.group, why = failed.why, "the leadership is not handed over");
        }
        self.stop.cancel();
        if !self.gate.close(deadline).await {
            tracing::warn!("some calls had not ended by the end of the drain");
        }
        self.host.shutdown().await;
        self.work.shutdown().await;
        // All links between nodes have ended with the host; what is left are idle connections of clients.
        if timeout(CLOSING, self.server.join_next()).await.is_err() {
            self.server.shutdown().await;
        }
        tracing::info!(node = %self.config.node, "stopped");
    }
}

/// Starts extent lending, and eviction and compaction for every shard.
fn spawn_memory_tasks(
    config: &Arc<MetaConfig>,
    groups: &Arc<Groups>,
    liveness: &Arc<NodeLiveness>,
    work: &mut JoinSet<()>,
) {
    work.spawn(lending::run_lender(Arc::clone(&groups.directory), Arc::clone(&groups.shards)));
    let evicts = config.eviction.low > 0;
    work.spawn(lending::run_reclaimer(Arc::clone(&groups.directory), Arc::clone(&groups.shards), evicts));
    let mover = Arc::new(Mover::new(Arc::clone(config), Arc::clone(groups), Arc::clone(liveness)));
    let evictor = Arc::new(Evictor::new(config.eviction, Arc::clone(groups), Arc::clone(&mover)));
    for index in 0..groups.shards.len() {
        work.spawn(Arc::clone(&evictor).run(index));
        work.spawn(Arc::clone(&mover).compact(index));
    }
}

/// The generation lies in the folder, for the links, and in the directory, for everyone else. They are raised together.
fn same_generation(dir: &std::path::Path, host: &Host, directory: &Hosted<Directory>) -> Result<(), MetaError> {
    let (folder, made) = (host.generation(), directory.read(|state| state.cluster().map(|_| state.generation().0)));
    match made {
        Some(directory) if directory != folder => {
            Err(MetaError::Generations { dir: dir.to_owned(), folder, directory })
        }
        Some(_) | None => Ok(()),
    }
}

/// Tells the links between meta nodes which node calls, if a certificate proves that. One that was removed is sent away.
fn prove(
    directory: Arc<Hosted<Directory>>,
) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone + Send + Sync + 'static {
    move |mut request| {
        if let Some(node) = Caller::of(request.extensions()).node_as(certificate::Role::Meta) {
            if !directory.read(|directory| member_change::may_connect(directory, node)) {
                return Err(member_change::removed(node).into());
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
    work: &mut JoinSet<()>,
) -> Result<Arc<Hosted<S>>, MetaError> {
    let group = host.start_group(id, StateMachine::new(state)).await?;
    let (hosted, proposing) = Hosted::new(group);
    let hosted = Arc::new(hosted);
    work.spawn(proposing);
    work.spawn(Arc::clone(&hosted).keep_time());
    Ok(hosted)
}
