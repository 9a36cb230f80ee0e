//! A cluster whose data nodes reach the emulators through proxies.

use crate::{
    site::{PATIENCE, Site},
    store::{Backend, Cloud, Store},
};
use quarry_client::{Client, ObjectsSpec, Options};
use quarry_proto::v1;
use quarry_tests::{
    LocalSpec, Member, Signal, TestCluster, calls,
    cluster::{SHARD, fresh_name},
    eventually, limited,
};
use std::sync::{Arc, Weak};
use tokio::sync::Mutex;

pub(crate) const FIRST: Member = Member::Data(101);
pub(crate) const SECOND: Member = Member::Data(102);

/// The settings of a test cluster. By default it has one meta node, two data nodes and only the folder origin.
pub(crate) struct Setup {
    pub(crate) metas: u32,
    pub(crate) data_nodes: u32,
    pub(crate) clouds: Vec<Arc<Cloud>>,
    /// Configuration keys and their values.
    pub(crate) config: &'static [(&'static str, &'static str)],
    pub(crate) change: fn(&mut LocalSpec),
}

impl Default for Setup {
    fn default() -> Self {
        Self { metas: 1, data_nodes: 2, clouds: Vec::new(), config: &[], change: |_| {} }
    }
}

impl Setup {
    pub(crate) async fn with_clouds() -> Self {
        let (azure, s3) = tokio::join!(Cloud::shared(Backend::Azure), Cloud::shared(Backend::S3));
        Self { clouds: vec![azure, s3], ..Self::default() }
    }

    pub(crate) async fn start(self) -> Rig {
        let change = |spec: &mut LocalSpec| {
            (spec.metas, spec.data_nodes) = (self.metas, self.data_nodes);
            (spec.heartbeat_ms, spec.node_silence_ms) = (200, 5_000);
            spec.raft.balance = false;
            spec.environment.extend(self.clouds.iter().flat_map(|cloud| cloud.environment.clone()));
            spec.region_bytes = vec![256 << 20];
            (self.change)(spec);
        };
        // All processes share one clock.
        let config = [&[("objects.clock_margin", "0s")], self.config].concat();
        Rig { cluster: TestCluster::start_configured(&config, change).await, clouds: self.clouds }
    }
}

/// Makes a tombstone wait only briefly for an unanswered request.
pub(crate) const SHORT_LEASES: &[(&str, &str)] = &[("objects.request_ttl", "6s")];

pub(crate) struct Rig {
    pub(crate) cluster: TestCluster,
    pub(crate) clouds: Vec<Arc<Cloud>>,
}

impl Rig {
    /// A cluster with two shards and all back ends, for tests that leave its processes alone.
    pub(crate) async fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Rig>> = Mutex::const_new(Weak::new());
        let mut shared = SHARED.lock().await;
        if let Some(rig) = shared.upgrade() {
            return rig;
        }
        let change = |spec: &mut LocalSpec| {
            (spec.raft.shards, spec.node_silence_ms, spec.region_bytes) = (2, 120_000, vec![1 << 30]);
        };
        let rig = Arc::new(Setup { change, ..Setup::with_clouds().await }.start().await);
        *shared = Arc::downgrade(&rig);
        rig
    }

    pub(crate) async fn client(&self) -> Client {
        self.cluster.client_with(Options { timeout: PATIENCE, ..Options::default() }).await
    }

    /// Creates an empty container.
    pub(crate) async fn store(&self, backend: Backend) -> Store {
        match self.clouds.iter().find(|cloud| cloud.backend == backend) {
            Some(cloud) => Store::in_cloud(cloud).await,
            None if backend == Backend::Folder => Store::in_folder(&self.cluster.origin_folder()),
            None => panic!("the rig has no emulator for {backend:?}"),
        }
    }

    /// Creates a namespace with a container of its own.
    pub(crate) async fn site(&self, backend: Backend) -> Site {
        self.site_with(backend, |spec| spec).await
    }

    pub(crate) async fn site_with(&self, backend: Backend, change: impl FnOnce(ObjectsSpec) -> ObjectsSpec) -> Site {
        let (client, store) = (self.client().await, self.store(backend).await);
        let spec = change(ObjectsSpec::new(fresh_name("objects")).origin(store.url()));
        let objects = limited::create_objects(&client, spec).await.unwrap();
        Site { client, objects, store }
    }

    /// The ETag that a data node finds in the origin now.
    pub(crate) async fn origin_etag(&self, site: &Site, key: &str) -> String {
        let (namespace, key) = (site.objects.info().id.0, key.to_owned().into());
        let mark = v1::MissMark { shard: SHARD, deletes: Some(v1::Ordinal::default()), ..Default::default() };
        let request = v1::StatOriginRequest { namespace, key, mark: Some(mark), fresh: true };
        let node = calls::connect(&self.cluster.address(self.cluster.data_nodes()[0])).await.unwrap();
        let reply = v1::origins_client::OriginsClient::new(node).stat_origin(request).await.unwrap();
        reply.into_inner().object.unwrap().etag
    }

    pub(crate) async fn leader(&self) -> Member {
        self.cluster.leader(SHARD, PATIENCE).await.unwrap()
    }

    /// Kills `victims`. They are stopped first, so that none reacts to the death of another.
    pub(crate) async fn kill(&mut self, victims: &[Member]) {
        for signal in [Signal::STOP, Signal::KILL] {
            for victim in victims {
                self.cluster.kill(*victim, signal).await.unwrap();
            }
        }
    }

    /// Starts every stopped process.
    pub(crate) async fn revive(&mut self) {
        self.cluster.start(PATIENCE).await.unwrap();
    }

    /// Waits until the journals of the running data nodes hold `pages` pages together.
    pub(crate) async fn wait_for_pages(&self, pages: u64) {
        let cluster = &self.cluster;
        eventually(PATIENCE, format!("the journals hold {pages} pages"), async || {
            let mut found = 0;
            for node in cluster.data_nodes().into_iter().filter(|node| cluster.is_running(*node)) {
                found += calls::node_status(&cluster.address(node)).await.ok()?.journal?.pages;
            }
            (found == pages).then_some(())
        })
        .await;
    }

    /// The logs of all processes.
    pub(crate) fn logs(&self) -> String {
        let log = |member| std::fs::read_to_string(self.cluster.log_file(member)).unwrap();
        self.cluster.members().into_iter().map(log).collect()
    }
}
