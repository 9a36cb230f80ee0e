//! Builds the components of a data node, starts its tasks and stops them.

use crate::{
    DataNodeConfig, DataNodeError,
    claims::Claims,
    cluster_sync::ClusterSync,
    commit::Coordinator,
    confirm::Attestor,
    damage::DamageChecker,
    disk::DataDir,
    entropy,
    heartbeat::Heartbeats,
    identity::Identity,
    membership::Membership,
    metas::{Channels, Metas},
    metrics::Meters,
    moves::Mover,
    probe::DataProbe,
    re_sign::KeyRotator,
    regions::Registrar,
    service::{self, Service},
    store::Store,
};
use quarry_fabric::{EndpointConfig, Memory, Provider};
use quarry_proto::counters::Counters;
use quarry_wire::{ids::NodeId, keyring::Keyring};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::TcpListener,
    task::JoinHandle,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How long calls under way may take to finish when the node stops.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// How long all who answer must take this node for forgotten before it stops, or three heartbeats if that is longer.
const FORGOTTEN_FOR: Duration = Duration::from_secs(5);

/// A running data node. Dropping it ends every region's life at once, as a crash would.
pub struct DataNode {
    id: NodeId,
    heartbeat: Duration,
    store: Arc<Store>,
    probe: DataProbe,
    address: SocketAddr,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// Told to finish the calls under way, then to end.
    drain: CancellationToken,
    server: JoinHandle<()>,
    /// The folder is ours as long as this is here.
    _data_dir: DataDir,
}

impl DataNode {
    /// Starts a data node. When this returns, its gRPC server answers; its regions are registered with the directory in the background (see
    /// [`DataNode::ready`]), for as long as that takes.
    ///
    /// # Errors
    /// [`DataNodeError`]: a setting, the certificate, the data folder, memory, the fabric or the address is not usable.
    pub async fn start(config: DataNodeConfig) -> Result<Self, DataNodeError> {
        config.check()?;
        let keyring = Keyring::new(config.cluster, config.root)?;
        let view = Arc::new(Membership::new(keyring, config.key.clone(), &config.certificate)?);
        let listener = quarry_trust::listen(config.listen);
        let listener = listener.map_err(|source| DataNodeError::Listen { address: config.listen, source })?;
        let listening = listener.local_addr();
        let address = listening.map_err(|source| DataNodeError::Listen { address: config.listen, source })?;
        let prepared = tokio::task::spawn_blocking(move || Prepared::of(config)).await;
        match prepared {
            Ok(prepared) => Ok(Self::spawn(prepared?, view, listener, address)),
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
    }

    /// Connects the components, then spawns the background tasks and the gRPC server.
    fn spawn(prepared: Prepared, view: Arc<Membership>, listener: TcpListener, address: SocketAddr) -> Self {
        let Prepared { config, data_dir, provider, memories } = prepared;
        let DataNodeConfig { node: id, heartbeat, trust, .. } = config;
        let identity = Identity {
            id,
            instance: entropy::key().max(1),
            address: config.advertise.unwrap_or_else(|| address.to_string()),
            admin_address: config.admin_address,
            labels: config.labels,
        };
        let endpoints =
            EndpointConfig { provider: provider.clone(), bind: config.fabric_bind, port: None, spin: Duration::ZERO };
        let (meters, counters) = (Arc::new(Meters::new()), Counters::default());

        let store = Arc::new(Store::new(Claims::new(id, config.lanes_max), endpoints, memories));
        let metas = Arc::new(Metas::new(config.metas, trust.clone()));
        let peers = Channels::new(trust.clone());
        let cluster = Arc::new(ClusterSync::new(Arc::clone(&view), Arc::clone(&metas), Arc::clone(&store)));
        let attestor = Arc::new(Attestor::new(id, Arc::clone(&store), Arc::clone(&view), Arc::clone(&meters)));
        let probe =
            DataProbe::new(identity.clone(), Arc::clone(&store), Arc::clone(&view), trust.clone(), counters.clone());
        let service = Service {
            provider: provider.name().to_owned(),
            store: Arc::clone(&store),
            cluster: Arc::clone(&cluster),
            attestor: Arc::clone(&attestor),
            coordinator: Coordinator::new(Arc::clone(&attestor), Arc::clone(&cluster), peers, Arc::clone(&meters)),
            mover: Mover::new(Arc::clone(&store), Arc::clone(&cluster), attestor, Arc::clone(&meters)),
            damage_checker: DamageChecker::new(Arc::clone(&store), Arc::clone(&metas), Arc::clone(&meters)),
            key_rotator: KeyRotator::new(id, config.key_source, view, metas, Arc::clone(&store)),
            probe: probe.clone(),
        };
        let heartbeats = Arc::new(Heartbeats::new(id, heartbeat, Arc::clone(&store), Arc::clone(&cluster)));
        let registrar = Arc::new(Registrar::new(identity, config.rotate_every, Arc::clone(&store), cluster, meters));

        let (stop, drain, tasks) = (CancellationToken::new(), CancellationToken::new(), TaskTracker::new());
        for index in 0..store.regions().len() {
            tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&registrar).run(index)));
        }
        tasks.spawn(stop.clone().run_until_cancelled_owned(heartbeats.run()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&store).run_expiry()));
        let server = tokio::spawn(service::serve(service, listener, trust, config.limits, counters, drain.clone()));
        tracing::info!(node = %id, %address, provider = %provider.name(), "data node started");
        Self { id, heartbeat, store, probe, address, stop, tasks, drain, server, _data_dir: data_dir }
    }

    /// Where its gRPC server listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Who it is.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// A handle for asking how the node is.
    #[must_use]
    pub fn probe(&self) -> DataProbe {
        self.probe.clone()
    }

    /// Waits until the directory has a record of every region.
    ///
    /// # Errors
    /// [`DataNodeError::NotReady`] if it has not by `deadline`.
    pub async fn ready(&self, deadline: Instant) -> Result<(), DataNodeError> {
        let regions = self.store.regions().len();
        let mut registration = self.store.registration().subscribe();
        let all = registration.wait_for(|registration| registration.recorded.len() == regions);
        if let Ok(Ok(_)) = timeout_at(deadline, all).await {
            return Ok(());
        }
        let registration = self.store.registration().borrow().clone();
        Err(DataNodeError::NotReady { ready: registration.recorded.len(), regions, last: registration.last })
    }

    /// Waits until this node's number is known to be used up, and says why. Nobody can use what it holds then, and that does not change: it is to
    /// be stopped. Who would say otherwise has had some seconds to.
    pub async fn forgotten(&self) -> String {
        const KEPT: &str = "the node keeps the sending half";
        let mut registration = self.store.registration().subscribe();
        loop {
            let status = registration.wait_for(|registration| registration.forgotten().is_some()).await.expect(KEPT);
            let why = status.forgotten().expect("it was waited for").to_owned();
            drop(status);
            let taken_back = registration.wait_for(|registration| registration.forgotten().is_none());
            if timeout(FORGOTTEN_FOR.max(self.heartbeat * 3), taken_back).await.is_err() {
                return why;
            }
        }
    }

    /// Stops: arms nothing more, finishes the calls under way (5 s at most), closes every endpoint.
    pub async fn shutdown(mut self) {
        self.store.start_draining();
        self.drain.cancel();
        if timeout(DRAIN_MAX, &mut self.server).await.is_err() {
            tracing::warn!("calls were still under way when the node stopped");
            self.server.abort();
        }
        self.stop.cancel();
        self.tasks.close();
        if timeout(DRAIN_MAX, self.tasks.wait()).await.is_err() {
            tracing::warn!("background work was still under way when the node stopped");
        }
        tracing::info!(node = %self.id, "data node stopped");
    }
}

impl Drop for DataNode {
    fn drop(&mut self) {
        self.store.start_draining();
        self.stop.cancel();
        // The server ends by itself: it takes no more connections, and what is asked on the open ones finds no claims.
        self.drain.cancel();
        self.store.close();
    }
}

/// What takes long and blocks.
struct Prepared {
    config: DataNodeConfig,
    data_dir: DataDir,
    provider: Provider,
    memories: Vec<Arc<Memory>>,
}

impl Prepared {
    fn of(config: DataNodeConfig) -> Result<Self, DataNodeError> {
        let data_dir = DataDir::open(&config.data_dir, config.cluster, config.node)?;
        let provider = match &config.provider {
            Some(name) => Provider::named(name)?,
            None => Provider::detect()?,
        };
        let allocate = |bytes: &u64| {
            let bytes = usize::try_from(*bytes).expect("checked with the settings");
            if config.populate { Memory::allocate_populated(bytes) } else { Memory::allocate(bytes) }
        };
        let memories = config.region_bytes.iter().map(allocate).collect::<Result<_, _>>()?;
        Ok(Self { config, data_dir, provider, memories })
    }
}
