//! The namespaces that have an origin: their policies, clients and limits.
//!
//! The node fetches the policies again after the feed has shown a change of a namespace. A restore can give a
//! namespace's ID to another namespace, so a new generation starts with none.

use super::{
    config::{OriginConfig, TransferMemory},
    failure::{OriginCallError, timed_out, unavailable},
    folders,
    read_through::flights::Flights,
    upload::rate_limiter::RateLimiter,
};
use crate::{calls::refusals, durable::budget::ByteBudget, membership::sync::ClusterSync};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_origin::{Origin, OriginError, Settings};
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_wire::{
    ids::{Generation, NamespaceId},
    object::{ObjectPolicy, OriginKind, OriginUrl, UploadMode},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{OnceCell, Semaphore, SemaphorePermit},
    task::spawn_blocking,
    time::{Instant, sleep, timeout_at},
};
use tonic::Status;

const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after a failed refresh.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// Concurrent head and list requests of readers, per namespace. Each may need a connection.
const LOOKUPS_MAX: usize = 64;

/// Identifies a namespace for the life of the process.
pub(crate) type Scope = (Generation, NamespaceId);

/// A namespace with an origin.
pub(crate) struct Namespace {
    pub(crate) scope: Scope,
    policy: ObjectPolicy,
    pub(crate) revalidate_after: Duration,
    /// For all requests but parts.
    pub(crate) client: LazyOrigin,
    /// For parts. The background threads drive its connections.
    pub(crate) upload_client: LazyOrigin,
    pub(crate) parts: Semaphore,
    pub(crate) limiter: Arc<Mutex<RateLimiter>>,
    pub(crate) upload_share: ByteBudget,
    pub(crate) read_share: ByteBudget,
    lookups: Semaphore,
    /// When the node last found that it can write to the origin.
    pub(crate) writable_at: Mutex<Option<Instant>>,
    pub(crate) write_check: Flights<(), ()>,
}

impl Namespace {
    /// Returns `None` if the policy has no origin. Shares the limiter of `old`, so running parts follow a new rate.
    fn new(
        scope: Scope,
        policy: ObjectPolicy,
        old: Option<&Self>,
        config: &OriginConfig,
        settings: &Arc<Settings>,
    ) -> Option<Self> {
        let url = policy.origin.clone()?;
        let new_limiter = || Arc::new(Mutex::new(RateLimiter::new(Instant::now(), None)));
        let limiter = old.map_or_else(new_limiter, |old| Arc::clone(&old.limiter));
        limiter.lock().set_rate(policy.upload_bytes_per_second);
        let parts = limiter.lock().parts_max().min(policy.upload_parts.into());
        let parts = usize::try_from(parts).expect("at most 1,024 parts");
        Some(Self {
            scope,
            revalidate_after: policy.revalidate_after,
            policy,
            client: LazyOrigin::new(url.clone(), Arc::clone(settings)),
            upload_client: LazyOrigin::new(url, Arc::clone(settings)),
            parts: Semaphore::new(parts),
            limiter,
            upload_share: ByteBudget::new(TransferMemory::of(config.uploads).namespace_bytes),
            read_share: ByteBudget::new(TransferMemory::of(config.reads).namespace_bytes),
            lookups: Semaphore::new(LOOKUPS_MAX),
            writable_at: Mutex::default(),
            write_check: Flights::default(),
        })
    }

    /// Whether puts are uploaded unless they say otherwise. If not, the origin may be another cluster's.
    pub(crate) fn uploads(&self) -> bool {
        self.policy.upload != UploadMode::Never
    }

    /// Waits until a reader's head or list request may be sent.
    pub(crate) async fn admit_lookup(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, OriginError> {
        let permit = timeout_at(deadline, self.lookups.acquire()).await.map_err(|_| timed_out())?;
        Ok(permit.expect("the semaphore is never closed"))
    }
}

/// A client of an origin that is made on first use. A failure is not kept.
pub(crate) struct LazyOrigin {
    url: OriginUrl,
    settings: Arc<Settings>,
    opened: OnceCell<Arc<dyn Origin>>,
}

impl LazyOrigin {
    pub(crate) fn new(url: OriginUrl, settings: Arc<Settings>) -> Self {
        Self { url, settings, opened: OnceCell::new() }
    }

    pub(crate) fn kind(&self) -> OriginKind {
        self.url.kind()
    }

    pub(crate) async fn get(&self, deadline: Instant) -> Result<&Arc<dyn Origin>, OriginError> {
        let opened = self.opened.get_or_try_init(|| {
            let url = self.url.clone();
            let settings = Arc::clone(&self.settings);
            // A cloud client reads certificates and profiles from disk.
            let task = spawn_blocking(move || quarry_origin::open(&url, &settings));
            async { task.await.map_err(|error| unavailable(format!("cannot open the origin: {error}")))? }
        });
        timeout_at(deadline, opened).await.map_err(|_| timed_out())?
    }
}

/// Looks up namespaces, and fetches their policies from the meta nodes.
pub(crate) struct Namespaces {
    cluster: Arc<ClusterSync>,
    config: OriginConfig,
    settings: Arc<Settings>,
    /// `None` for a namespace without an origin.
    known: Mutex<BTreeMap<Scope, Option<Arc<Namespace>>>>,
    /// The last fetch that waited for all meta nodes. Locked during a fetch, so that concurrent callers share it.
    fetched: tokio::sync::Mutex<Option<Fetch>>,
}

struct Fetch {
    started: Instant,
    /// The error of a meta node that did not reply.
    error: Option<String>,
}

impl Namespaces {
    pub(crate) fn new(cluster: Arc<ClusterSync>, config: OriginConfig, settings: Arc<Settings>) -> Self {
        Self { cluster, config, settings, known: Mutex::default(), fetched: tokio::sync::Mutex::default() }
    }

    /// The client that a namespace with this origin uses, or else a new one.
    pub(crate) async fn client_of(&self, url: OriginUrl, deadline: Instant) -> Result<Arc<dyn Origin>, OriginError> {
        if url.kind() == OriginKind::Folder && !self.settings.knows_folder(url.container()) {
            self.fetch_folders(deadline.min(Instant::now() + DESCRIBE_TIMEOUT)).await;
        }
        let namespace = self.known.lock().values().flatten().find(|it| it.client.url == url).cloned();
        let unused = LazyOrigin::new(url, Arc::clone(&self.settings));
        let client = namespace.as_ref().map_or(&unused, |namespace| &namespace.client);
        client.get(deadline).await.cloned()
    }

    /// Learns the expected identities of folder origins from the first meta node that replies. The meta nodes also send
    /// them on their own, but may not have done so since this node started.
    async fn fetch_folders(&self, deadline: Instant) {
        let addresses = self.cluster.metas().heartbeat_targets();
        let mut replies: FuturesUnordered<_> = addresses.iter().map(|it| self.describe(it, deadline)).collect();
        while let Some(reply) = replies.next().await {
            if reply.is_ok_and(|reply| folders::expect(&self.settings, &reply.folders).is_ok()) {
                return;
            }
        }
    }

    pub(crate) async fn get(&self, id: NamespaceId, deadline: Instant) -> Result<Arc<Namespace>, OriginCallError> {
        let scope = (self.cluster.view().generation(), id);
        let found = match self.lookup(scope) {
            Some(found) => found,
            None => timeout_at(deadline, self.discover(scope)).await.map_err(|_| {
                refusals::not_ready("the namespace's policy was not fetched before the deadline", 100)
            })??,
        };
        Ok(found.ok_or_else(|| Refusal::malformed("namespace", "one with an origin", id))?)
    }

    /// Waits for a change of a namespace, and fetches the policies again. The old ones serve meanwhile. Returns the
    /// namespaces that remain.
    pub(crate) async fn next_change(&self) -> BTreeSet<Scope> {
        self.cluster.view().namespace_changed().await;
        while !self.refresh().await {
            sleep(REFRESH_PAUSE).await;
        }
        self.known.lock().keys().copied().collect()
    }

    /// Returns false if no meta node replied. Any reply will do, because a replica first catches up with this node.
    async fn refresh(&self) -> bool {
        // A fetch that began before the change must not end after this one.
        let _fetching = self.fetched.lock().await;
        if self.known.lock().is_empty() {
            return true;
        }
        let generation = self.cluster.view().generation();
        let deadline = Instant::now() + DESCRIBE_TIMEOUT;
        let addresses = self.cluster.metas().heartbeat_targets();
        let mut replies: FuturesUnordered<_> = addresses.iter().map(|it| self.describe(it, deadline)).collect();
        while let Some(reply) = replies.next().await {
            let Ok(reply) = reply else { continue };
            // A namespace that is only too new for this replica is fetched again on its next use.
            self.known.lock().retain(|(_, id), _| reply.policies.contains_key(&id.0));
            if let Err(why) = self.learn(generation, reply) {
                tracing::debug!(why, "not all policies refreshed");
            }
            return true;
        }
        false
    }

    /// Returns `None` if the namespace is not known yet, and `Some(None)` if it is known to have no origin.
    fn lookup(&self, scope: Scope) -> Option<Option<Arc<Namespace>>> {
        self.known.lock().get(&scope).cloned()
    }

    /// Fetches policies until the namespace is known, or a fetch that began after this call has ended without it.
    /// Returns `None` if the namespace has no origin.
    async fn discover(&self, scope: Scope) -> Result<Option<Arc<Namespace>>, Refusal> {
        let called = Instant::now();
        let mut fetched = self.fetched.lock().await;
        loop {
            if let Some(found) = self.lookup(scope) {
                return Ok(found);
            }
            // A fetch that started before this call may be older than the namespace.
            match fetched.as_ref().filter(|fetch| fetch.started >= called).map(|fetch| &fetch.error) {
                Some(Some(error)) => {
                    return Err(refusals::not_ready(&format!("cannot fetch the namespace's policy: {error}"), 100));
                }
                // All meta nodes have replied, and none knows the namespace.
                Some(None) => {
                    return Err(Refusal::UnknownNamespace(v1::UnknownNamespace { id: scope.1.0, name: String::new() }));
                }
                None => *fetched = self.fetch(scope).await,
            }
        }
    }

    /// Queries all meta nodes at once, because a replica may lag. Returns `None` as soon as one knows `wanted`.
    async fn fetch(&self, wanted: Scope) -> Option<Fetch> {
        let mut fetch = Fetch { started: Instant::now(), error: None };
        let addresses = self.cluster.metas().heartbeat_targets();
        let deadline = fetch.started + DESCRIBE_TIMEOUT;
        let mut replies: FuturesUnordered<_> = addresses.iter().map(|it| self.describe(it, deadline)).collect();
        while let Some(reply) = replies.next().await {
            if let Err(error) = reply.and_then(|reply| self.learn(wanted.0, reply)) {
                fetch.error = Some(error);
            }
            if self.lookup(wanted).is_some() {
                return None;
            }
        }
        Some(fetch)
    }

    async fn describe(&self, address: &str, deadline: Instant) -> Result<v1::DescribeObjectsReply, String> {
        let request = v1::DescribeObjectsRequest { seen: self.cluster.view().seen().map(Into::into) };
        let call = self.cluster.metas().call_at(address, rpc::describe_objects(&request), deadline);
        let reply = timeout_at(deadline, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")));
        reply.map_err(|status| format!("{address}: {}", status.message()))
    }

    /// Stores the policies of a reply. A namespace whose policy is unchanged keeps its clients and limits.
    fn learn(&self, generation: Generation, reply: v1::DescribeObjectsReply) -> Result<(), String> {
        if generation != self.cluster.view().generation() {
            return Err("the cluster was restored".to_owned());
        }
        folders::expect(&self.settings, &reply.folders).map_err(|refusal| refusal.to_string())?;
        let mut known = self.known.lock();
        known.retain(|scope, _| scope.0 == generation);
        let mut result = Ok(());
        for (id, policy) in reply.policies {
            let scope = (generation, NamespaceId(id));
            match ObjectPolicy::try_from(policy) {
                Ok(policy) => {
                    let entry = known.entry(scope).or_default();
                    if entry.as_ref().is_none_or(|old| old.policy != policy) {
                        *entry =
                            Namespace::new(scope, policy, entry.as_deref(), &self.config, &self.settings).map(Arc::new);
                    }
                }
                // A newer meta node may know more kinds of origin.
                Err(refusal) => result = Err(format!("this node cannot use the policy of {}: {refusal}", scope.1)),
            }
        }
        result
    }
}
