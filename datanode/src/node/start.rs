//! Starts a data node: opens its folder and memory, and wires its components together.

use super::DataNode;
use crate::{
    DataNodeConfig, DataNodeError,
    cluster::{
        identity::Identity,
        joined::Joined,
        meta_client::{Channels, MetaClient},
        revoked,
        view::NodeView,
    },
    commit::{Coordinator, confirm::Attestor},
    copies::{
        damage::DamageChecker, loads::Loader, moves::Mover, own_slab::OwnSlabs, reads::PageReader,
        replenish::Replenisher,
    },
    durable::{folder::OpenFolder, repairs::Repairer, reporter::Reporter, upkeep, writes::PageWriter},
    entropy,
    journal::JournalConfig,
    membership::{peers::Peers, re_sign::KeyRotator, regions::Registrar, sync::ClusterSync},
    memory::{
        claims::Claims, lock_budget::LockBudget, mappings, probe_target::SoleProbeTarget, rail_upkeep, rails::Rails,
        store::Store,
    },
    metrics::Meters,
    node::heartbeat::Heartbeats,
    origins::{OriginConfig, OriginService, PageCache, PageSources, Throttle},
    service,
    service::{Service, encryption::FolderEncryption, probe::DataProbe},
    staging::Staging,
    tier::{DiskTier, calls::TierCalls},
};
use quarry_cluster::loopback_warning;
use quarry_encryption::MasterKeySource;
use quarry_fabric::{FabricError, Memory, lock_limit};
use quarry_proto::counters::Counters;
use quarry_wire::keyring::Keyring;
use std::{net::SocketAddr, num::NonZeroU64, sync::Arc};
use tokio::net::TcpListener;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

impl DataNode {
    pub(super) async fn recover_and_serve(
        config: DataNodeConfig,
        journal: JournalConfig,
        origins: OriginConfig,
        master_keys: Option<Arc<dyn MasterKeySource>>,
    ) -> Result<Self, DataNodeError> {
        config.check()?;
        let keyring = Keyring::new(config.cluster, config.root)?;
        let view = Arc::new(NodeView::new(keyring, config.key.clone(), &config.certificate, config.trust.clone())?);
        let listener = quarry_trust::listen(config.listen);
        let listener = listener.map_err(|source| DataNodeError::Listen { address: config.listen, source })?;
        let listening = listener.local_addr();
        let address = listening.map_err(|source| DataNodeError::Listen { address: config.listen, source })?;
        let prepare = {
            let view = Arc::clone(&view);
            move || Prepared::of(config, &journal, origins, master_keys, &view)
        };
        match tokio::task::spawn_blocking(prepare).await {
            Ok(prepared) => Ok(Self::spawn(prepared?, view, listener, address)),
            Err(panic) => std::panic::resume_unwind(panic.into_panic()),
        }
    }

    /// Connects the components, then spawns the background tasks and the gRPC server.
    fn spawn(prepared: Prepared, view: Arc<NodeView>, listener: TcpListener, address: SocketAddr) -> Self {
        let Prepared { config, folder, scrub_rate, origins, page_cache, rails, memories, staging, probe_memory } =
            prepared;
        let provider = rails.first().provider().clone();
        let journal = folder.journal().clone();
        let positions = Arc::clone(&folder.positions);
        let open_tier = |it| Arc::new(DiskTier::new(it, config.cluster, config.node, folder.keys.clone()));
        let tier = config.disk_tier.clone().map(open_tier);
        let encryption = Arc::new(FolderEncryption::new(
            folder.keys.clone(),
            journal.clone(),
            Arc::clone(&positions),
            Arc::clone(&page_cache),
            tier.clone(),
        ));
        let DataNodeConfig { node: id, heartbeat, trust, .. } = config;
        let has_contents = !journal.status().is_blank || view.revocations().is_some();
        let joined = Arc::new(Joined::load(&config.data_dir, has_contents));
        let identity = Identity {
            id,
            instance: entropy::key().max(1),
            address: config.advertise.unwrap_or_else(|| address.to_string()),
            admin_address: config.admin_address,
            labels: config.labels,
            joined: Arc::clone(&joined),
        };
        if let Some(problem) = loopback_warning(&identity.address, rails.first().ports.ip()) {
            tracing::warn!(problem, "the fabric is reachable only from this host");
        }
        let meters = Arc::new(Meters::new());
        let counters = Counters::default();

        let store = Arc::new(Store::new(Claims::new(id, config.lanes_max), Arc::new(rails), memories));
        let staging = Arc::new(Staging::new(staging, Arc::clone(&store)));
        let metas = Arc::new(MetaClient::new(config.metas, trust.clone()));
        let peers = Channels::between_data_nodes(trust.clone());
        let cluster = Arc::new(ClusterSync::new(Arc::clone(&view), Arc::clone(&metas), Arc::clone(&store)));
        let reporter =
            Arc::new(Reporter::new(id, journal.clone(), Arc::clone(&store), Arc::clone(&cluster), positions));
        let pages = PageWriter::new(journal.clone(), Arc::clone(&store), Arc::clone(&reporter));
        let attestor = Arc::new(Attestor::new(id, Arc::clone(&store), Arc::clone(&view), pages, Arc::clone(&meters)));
        let probe = DataProbe::new(
            identity.clone(),
            Arc::clone(&store),
            journal.clone(),
            Arc::clone(&view),
            trust.clone(),
            counters.clone(),
            Arc::clone(&encryption),
        );
        let slabs = OwnSlabs::new(Arc::clone(&store), Arc::clone(&cluster), Arc::clone(&attestor));
        let page_reader = Arc::new(PageReader::new(
            journal.clone(),
            Arc::clone(&store),
            Arc::clone(&attestor),
            Arc::clone(&reporter),
            Arc::clone(&staging),
        ));
        // Repairs have their own connections, so that page streams do not delay Confirm calls.
        let repairer = Repairer::new(
            journal.clone(),
            Arc::clone(&store),
            Arc::clone(&cluster),
            Channels::new(trust.clone()),
            Arc::clone(&reporter),
            Arc::clone(&meters),
        );
        let stop = CancellationToken::new();
        let drain = CancellationToken::new();
        let tasks = TaskTracker::new();
        let sources =
            PageSources::new(id, journal.clone(), Arc::clone(&page_reader), Arc::clone(&cluster), trust.clone());
        let throttle = Throttle::new(Arc::clone(&store));
        let origins = OriginService::new(
            Arc::clone(&cluster),
            origins,
            sources,
            throttle,
            Arc::clone(&page_cache),
            Arc::clone(&staging),
            stop.clone(),
        );
        let peers = Peers::new(peers, Arc::clone(&cluster));
        let coordinator =
            Coordinator::new(Arc::clone(&attestor), Arc::clone(&cluster), Arc::clone(&peers), Arc::clone(&meters));
        let service = Service {
            served: Default::default(),
            store: Arc::clone(&store),
            cluster: Arc::clone(&cluster),
            probe_target: SoleProbeTarget::new(Arc::clone(&store)),
            attestor: Arc::clone(&attestor),
            coordinator: Arc::new(coordinator),
            journal: journal.clone(),
            loader: Loader::new(Arc::clone(&page_reader), slabs.clone(), Arc::clone(&meters)),
            page_reader,
            staging: Arc::clone(&staging),
            repairer: Arc::new(repairer),
            tier: TierCalls {
                tier: tier.clone(),
                store: Arc::clone(&store),
                slabs: slabs.clone(),
                cluster: Arc::clone(&cluster),
                peers: Channels::new(trust.clone()),
            },
            mover: Mover::new(Arc::clone(&store), slabs.clone(), Arc::clone(&meters)),
            replenisher: Replenisher::new(
                Arc::clone(&store),
                Arc::clone(&cluster),
                slabs.clone(),
                Channels::new(trust.clone()),
            ),
            damage_checker: DamageChecker::new(Arc::clone(&store), Arc::clone(&metas), Arc::clone(&meters)),
            key_rotator: KeyRotator::new(id, config.key_source, Arc::clone(&view), metas, Arc::clone(&store)),
            probe: probe.clone(),
        };
        let heartbeats = Arc::new(
            Heartbeats::new(
                id,
                heartbeat,
                Arc::clone(&store),
                Arc::clone(&cluster),
                journal.clone(),
                Arc::clone(&reporter),
                (Arc::clone(&peers), Arc::clone(&staging)),
            )
            .with_tier(tier.clone()),
        );
        let registrar =
            Registrar::new(identity, config.rotate_every, store.clone(), journal.clone(), cluster, meters.clone());
        let registrar = Arc::new(registrar);
        for index in 0..store.regions().len() {
            tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&registrar).run(index)));
        }
        tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&heartbeats).run()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(revoked::keep_saved(config.data_dir, trust.clone(), view)));
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move { joined.keep_saved().await }));
        tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&store).run_expiry()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&reporter).run()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(upkeep::watch_faults(journal.clone(), reporter)));
        tasks.spawn(stop.clone().run_until_cancelled_owned(peers.run()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(page_cache.trim()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(encryption.retire_keys()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(origins.follow_changes()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(rail_upkeep::run(Arc::clone(&store), probe_memory)));
        tasks.spawn(stop.clone().run_until_cancelled_owned(store.rails().local_path.clone().run()));
        if let Some(tier) = tier {
            tasks.spawn(stop.clone().run_until_cancelled_owned(tier.run()));
        }
        if let Some(rate) = scrub_rate {
            tasks.spawn(stop.clone().run_until_cancelled_owned(upkeep::scrub(journal, rate, meters)));
        }
        let server =
            tokio::spawn(service::serve(service, origins, listener, trust, config.limits, counters, drain.clone()));
        tracing::info!(node = %id, %address, provider = %provider.name(), "data node started");
        Self { id, heartbeat, heartbeats, store, probe, address, stop, tasks, drain, server, folder: Some(folder) }
    }
}

/// The results of the slow, blocking startup steps.
struct Prepared {
    config: DataNodeConfig,
    folder: OpenFolder,
    /// Bytes per second; `None` if the scrub is off.
    scrub_rate: Option<NonZeroU64>,
    origins: OriginConfig,
    page_cache: Arc<PageCache>,
    rails: Rails,
    memories: Vec<Arc<Memory>>,
    staging: Option<Arc<Memory>>,
    probe_memory: Option<Arc<Memory>>,
}

impl Prepared {
    pub(super) fn of(
        mut config: DataNodeConfig,
        journal: &JournalConfig,
        origins: OriginConfig,
        master_keys: Option<Arc<dyn MasterKeySource>>,
        view: &NodeView,
    ) -> Result<Self, DataNodeError> {
        let folder = OpenFolder::open(&config, journal, master_keys)?;
        revoked::load(&config.data_dir, &config.trust, view);
        let page_cache = Arc::new(PageCache::open(
            &config.data_dir,
            origins.cache_bytes,
            folder.journal().clone(),
            folder.keys.is_some(),
        ));
        let rails = Rails::open(&config)?;
        let mut staging_bytes = journal.staging_bytes;
        if let Some((card, limit)) = rails.cards().next().zip(lock_limit()) {
            let endpoint_bytes = card.endpoint_locked_bytes();
            let rails = rails.cards().count() as u64;
            let budget = LockBudget { region_bytes: &config.region_bytes, endpoint_bytes, rails };
            staging_bytes = staging_on_card(&budget, limit, config.lanes_max, staging_bytes);
            config.lanes_max = lanes_on_card(&budget, limit, config.lanes_max)?;
        }
        // The regions come first, then the staging area and the memory that clients write to probe a rail, if any.
        let probe_bytes = if config.rails.is_empty() { 0 } else { rail_upkeep::PROBE_TARGET_BYTES };
        let optional = [staging_bytes, probe_bytes].into_iter().filter(|bytes| *bytes > 0);
        let sizes = config.region_bytes.iter().copied().chain(optional);
        let sizes: Vec<usize> = sizes.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX)).collect();
        // A card may repeat the keys of an earlier process, so the memory must lie at addresses which that one did not
        // use.
        let mut memories = if rails.has_card() {
            mappings::allocate(&config.data_dir, &sizes)?
        } else {
            sizes.into_iter().map(|bytes| rails.local_path.allocate(bytes)).collect::<Result<_, _>>()?
        };
        let probe_memory = if probe_bytes > 0 { memories.pop() } else { None };
        let staging = if staging_bytes > 0 { memories.pop() } else { None };
        if config.populate {
            memories.iter().try_for_each(|memory| memory.populate())?;
        }
        let scrub_rate = NonZeroU64::new(journal.scrub_bytes_per_second);
        Ok(Self { config, folder, scrub_rate, origins, page_cache, rails, memories, staging, probe_memory })
    }
}

/// The part of the staging area that fits into the limit of locked memory.
fn staging_on_card(budget: &LockBudget<'_>, limit: u64, lanes: usize, wanted_bytes: u64) -> u64 {
    let staging_bytes = budget.staging_bytes(wanted_bytes, lanes, limit);
    if staging_bytes < wanted_bytes {
        tracing::warn!(
            limit_bytes = limit,
            wanted_bytes = budget.peak(lanes).saturating_add(wanted_bytes.saturating_mul(budget.rails)),
            staging_bytes,
            "the limit of locked memory shrinks the staging area; raise it (ulimit -l, LimitMEMLOCK)"
        );
    }
    staging_bytes
}

/// The number of lanes that fit into the limit of locked memory.
fn lanes_on_card(budget: &LockBudget<'_>, limit: u64, wanted: usize) -> Result<usize, FabricError> {
    let lanes = budget.lanes(wanted, limit)?;
    let peak = budget.peak(wanted);
    if limit < peak {
        tracing::warn!(
            limit_bytes = limit,
            wanted_bytes = peak,
            lanes,
            "the limit of locked memory restricts concurrent writers; raise it (ulimit -l, LimitMEMLOCK)"
        );
    }
    Ok(lanes)
}
