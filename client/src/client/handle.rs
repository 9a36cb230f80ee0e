//! `Client`, with which an application connects, opens namespaces, reads statistics and shuts down.
//!
//! It is a thin handle: the session and the endpoints in `Shared` do the work.

use super::{NamespaceSpec, builder::ClientBuilder};
use crate::{
    config::{cluster::Cluster, options::Options},
    endpoints::{
        buffers::Buffers,
        local::LocalPathProbe,
        probe::{self, PathProbe},
        rails::survey::{self, RailProbe},
    },
    error::{CallError, CloseError, ConnectError, NamespaceError},
    namespace::Namespace,
    session::{Session, calls, control::DIRECTORY, request_ids::Duplicate, view::NamespaceInfo},
    shared::Shared,
    stats::{HedgeStats, Stats},
};
use quarry_fabric::{CongestionControl, FabricError, Pool};
use quarry_proto::{cause::Cause, refusal::Refusal, rpc, v1};
use quarry_wire::{
    grant::Class,
    ids::{NodeId, WriterId},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long opening a known name waits for the meta nodes. It lets one of them be silent.
const NAME_CHECK_MAX: Duration = Duration::from_secs(1);

/// A connection to a cluster. Cloning is cheap; clones share everything.
///
/// The client needs a tokio runtime with the timer enabled. Its background tasks (open slabs, in-flight commits) run
/// while any clone of the client or of its namespaces exists. [`close`](Self::close) shuts them down gracefully.
/// Dropping the last clone does the same, provided that the runtime keeps running.
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) shared: Arc<Shared>,
    /// Whether it opens a name that its view has without asking the meta nodes.
    pub(super) trusts_view: bool,
}

impl Client {
    /// Starts to configure a client of `cluster`.
    pub fn builder(cluster: Cluster) -> ClientBuilder {
        ClientBuilder::new(cluster)
    }

    /// Short for `Client::builder(cluster).options(options).connect()`.
    ///
    /// # Errors
    /// As for [`ClientBuilder::connect`].
    pub async fn connect(cluster: Cluster, options: Options) -> Result<Self, ConnectError> {
        Self::builder(cluster).options(options).connect().await
    }

    /// Opens the namespace that has this name now. If no meta node answers within a second, it opens the last known one.
    /// A handle stays with its namespace, and fails with [`CallError::NamespaceDeleted`] after a delete.
    ///
    /// # Errors
    /// [`CallError::UnknownNamespace`] inside [`NamespaceError::Call`] if it does not exist. Only the directory's leader
    /// can tell that. [`CallError::NamespaceForbidden`] if the credentials are limited to others.
    pub async fn namespace(&self, name: &str) -> Result<Namespace, NamespaceError> {
        let deadline = self.session().deadline()?;
        let is_known = || self.cached_namespace(name).is_some();
        if self.trusts_view
            && let Some(found) = self.cached_namespace(name)
        {
            return Ok(found);
        }
        self.session().check_allowed(name)?;
        let control = &self.session().control;
        let refresh = async {
            if is_known() {
                // Another client may have changed or replaced it. Without a reply, the handle's calls will say so.
                let now = Instant::now();
                drop(control.describe(now + NAME_CHECK_MAX.min(deadline.saturating_duration_since(now) / 2)).await);
            } else {
                control.describe(deadline).await?;
            }
            // Any replica may show that a namespace exists.
            if is_known() { Ok(()) } else { control.describe_confirmed(deadline).await }
        };
        calls::call(self.session(), "namespace", refresh).await?;
        let unknown = || CallError::UnknownNamespace { what: name.to_owned() };
        self.cached_namespace(name).ok_or_else(|| unknown().into())
    }

    /// A clone that opens known names without a request, for a caller that has just listed or opened them.
    #[doc(hidden)]
    #[must_use]
    pub fn trusting_view(&self) -> Self {
        Self { trusts_view: true, ..self.clone() }
    }

    /// Creates a namespace.
    ///
    /// # Errors
    /// [`NamespaceError::Exists`] if the name is taken.
    pub async fn create_namespace(&self, spec: NamespaceSpec) -> Result<Namespace, NamespaceError> {
        self.create(spec.class.into(), spec).await
    }

    /// Creates a namespace of the class `memory`: its values are those of a cache, but are never evicted. `spec` is
    /// that of a [cache](NamespaceSpec::cache), and needs a quota.
    ///
    /// # Errors
    /// As for [`create_namespace`](Self::create_namespace).
    pub async fn create_memory_namespace(&self, spec: NamespaceSpec) -> Result<Namespace, NamespaceError> {
        if spec.class == Class::Durable {
            let [field, expected, found] = ["the class", "memory or durable", "both"].map(str::to_owned);
            return Err(NamespaceError::Invalid { field, expected, found });
        }
        self.create(v1::Class::Memory, spec).await
    }

    async fn create(&self, class: v1::Class, spec: NamespaceSpec) -> Result<Namespace, NamespaceError> {
        let session = self.session();
        let create = async {
            let deadline = session.deadline()?;
            let make = |request| v1::CreateNamespaceRequest { class: class.into(), ..spec.request(request) };
            let sent =
                session.control.command(DIRECTORY, Duplicate::Harmful, |id| rpc::create_namespace(&make(id)), deadline);
            self.adopt_namespace(sent.await, deadline).await
        };
        let info = calls::call(session, "create_namespace", Box::pin(create)).await?;
        Ok(Namespace::new(Arc::clone(&self.shared), info))
    }

    /// Interprets the result of a request that creates a namespace, and adds the namespace to the view.
    pub(crate) async fn adopt_namespace(
        &self,
        result: Result<v1::CreateNamespaceReply, CallError>,
        deadline: Instant,
    ) -> Result<NamespaceInfo, NamespaceError> {
        let session = self.session();
        let reply = match result {
            Ok(reply) => reply,
            Err(CallError::Refused(refusal)) => {
                return Err(match *refusal {
                    _ if Cause::of(&refusal) == Cause::StateVersion => NamespaceError::UpgradeUnfinished,
                    Refusal::NamespaceExists(it) => NamespaceError::Exists { name: it.name },
                    Refusal::Malformed(it) => {
                        NamespaceError::Invalid { field: it.field, expected: it.expected, found: it.found }
                    }
                    other => CallError::Refused(Box::new(other)).into(),
                });
            }
            Err(error) => return Err(error.into()),
        };
        session.control.record_reply(DIRECTORY, reply.applied_ms, None);
        let message =
            reply.namespace.ok_or_else(|| CallError::Untrusted { why: "no namespace in the reply".to_owned() })?;
        session.control.view().write().record_class(&message);
        let info = NamespaceInfo::try_from(message).map_err(|error| CallError::Untrusted { why: error.to_string() })?;
        session.control.view().write().insert_namespace(info.clone());
        // Fetch the new feed number. Later requests carry it, which ensures that their shard knows the namespace.
        session.control.describe(deadline).await?;
        Ok(info)
    }

    /// Lists all namespaces that the credentials allow, sorted by name.
    ///
    /// # Errors
    /// [`NamespaceError::Call`] if the directory has no leader, because another node's list may be outdated.
    pub async fn list_namespaces(&self) -> Result<Vec<NamespaceInfo>, NamespaceError> {
        let session = self.session();
        calls::call(session, "list_namespaces", session.control.describe_confirmed(session.deadline()?)).await?;
        Ok(session.control.view().read().namespaces().cloned().collect())
    }

    /// Creates a pool of registered memory for [`Namespace::get_into`]. Pages are faulted in on first access.
    ///
    /// # Errors
    /// [`FabricError`] if the allocation fails.
    pub fn buffers(&self, bytes: usize) -> Result<Buffers, FabricError> {
        Ok(self.register(Pool::new(bytes)?))
    }

    /// Like [`buffers`](Self::buffers), for payloads that a data node on this host reads in place, which saves a put one
    /// copy. Such a node can read the whole pool. Forked children do not inherit it.
    ///
    /// # Errors
    /// [`FabricError`] if the allocation fails.
    pub fn shared_buffers(&self, bytes: usize) -> Result<Buffers, FabricError> {
        Ok(self.register(Pool::shared(bytes)?))
    }

    /// Keeps an existing pool registered for reads and puts until the result is dropped.
    #[must_use]
    pub fn register(&self, pool: Arc<Pool>) -> Buffers {
        Buffers::new(&self.shared.endpoints, pool)
    }

    /// Ends all one-sided reads in flight, so that cancelled gets stop writing to their buffers. Other gets retry.
    pub fn abort_reads(&self) {
        self.shared.endpoints.abort_reads();
    }

    /// Like [`ClientBuilder::avoid_failed_nodes_for`], for a connected client.
    pub fn avoid_failed_nodes_for(&self, period: Duration) {
        self.session().control.paths.set_read_avoidance(period);
    }

    /// Like [`ClientBuilder::skip_silent_nodes`], for a connected client. Only the first limit has an effect.
    pub fn skip_silent_nodes(&self, limit: Duration) {
        self.session().control.paths.skip_after(limit);
    }

    /// The data nodes that are [silent](Self::skip_silent_nodes) now, and since when.
    #[must_use]
    pub fn silent_nodes(&self) -> BTreeMap<NodeId, Instant> {
        self.session().control.paths.silent_nodes()
    }

    /// Whether the client has found a bad path to a data node since `start`.
    ///
    /// Later puts avoid that node, so a put that failed meanwhile indicates no outage of the cluster.
    pub(crate) fn has_path_failed_since(&self, start: Instant) -> bool {
        self.session().control.paths.has_failed_since(start)
    }

    /// Tests the path to every live data node by a call and a one-sided read of 16 KiB. Each probe gets `limit`, once the
    /// name of its node has resolved. A limited client with only the role `reader` does not use the fabric, and tests
    /// only its calls.
    ///
    /// # Errors
    /// [`CallError`] if no meta node lists the data nodes.
    pub async fn probe_paths(&self, limit: Duration) -> Result<Vec<PathProbe>, CallError> {
        let session = self.session();
        let deadline = session.deadline()?;
        session.control.describe(deadline).await?;
        Ok(Box::pin(probe::probe_all(session, &self.shared.endpoints, limit, deadline)).await)
    }

    /// Tests each rail of the live data nodes that have several: it reads and writes a MiB, and compares their speeds.
    /// Each step gets `limit`.
    ///
    /// # Errors
    /// [`CallError`] if no meta node lists the data nodes.
    pub async fn probe_rails(&self, limit: Duration) -> Result<Vec<RailProbe>, CallError> {
        let session = self.session();
        let endpoints = &self.shared.endpoints;
        let deadline = session.deadline()?;
        session.control.describe(deadline).await?;
        // Each probe reports a fabric that is not ready.
        drop(endpoints.ready(deadline).await);
        Ok(Box::pin(survey::probe_all(session, endpoints, limit)).await)
    }

    /// Opens the local path to each live data node on this host, or tells why this client uses the fabric instead.
    ///
    /// # Errors
    /// [`CallError`] if no meta node lists the data nodes.
    pub async fn probe_local_paths(&self) -> Result<Vec<LocalPathProbe>, CallError> {
        let session = self.session();
        session.control.describe(session.deadline()?).await?;
        Ok(Box::pin(self.shared.endpoints.probe_local_paths()).await)
    }

    /// Like [`ClientBuilder::congestion_control`], for a client that has not yet begun a transfer.
    pub fn set_congestion_control(&self, algorithm: CongestionControl) {
        self.shared.endpoints.set_congestion_control(algorithm);
    }

    /// Whether any put of this client has waited for memory, quota or journal space since `start`.
    ///
    /// A timeout after such a wait indicates a full namespace rather than a failed node.
    #[doc(hidden)]
    #[must_use]
    pub fn has_waited_for_space_since(&self, start: Instant) -> bool {
        self.session().counters.has_waited_for_space(start.elapsed())
    }

    /// A snapshot of this client's counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.session().counters.read()
    }

    /// A snapshot of this client's counters of hedged reads.
    #[must_use]
    pub fn hedge_stats(&self) -> HedgeStats {
        self.session().counters.read_hedges()
    }

    /// How many of the bytes that [`stats`](Self::stats) counts as read and written have taken the local path.
    #[must_use]
    pub fn local_bytes(&self) -> u64 {
        self.session().counters.local_bytes.read()
    }

    /// The writer ID of this connection.
    #[must_use]
    pub fn writer(&self) -> WriterId {
        self.session().writer
    }

    /// The number of running background tasks, such as those that open, commit and seal slabs.
    #[doc(hidden)]
    #[must_use]
    pub fn background_tasks(&self) -> usize {
        self.session().tasks.len()
    }

    /// Shuts down the client and all its clones: seals open slabs and waits for background tasks.
    ///
    /// Later calls fail with [`CallError::Closed`]. Calls in progress continue, but fail if they still need the fabric.
    ///
    /// # Errors
    /// [`CloseError`] if background tasks did not finish by the deadline. The client is closed regardless.
    pub async fn close(self) -> Result<(), CloseError> {
        match self.shared.close().await {
            0 => Ok(()),
            unfinished => Err(CloseError { unfinished }),
        }
    }

    pub(crate) const fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(super) fn session(&self) -> &Session {
        &self.shared.session
    }

    fn cached_namespace(&self, name: &str) -> Option<Namespace> {
        let info = self.session().control.view().read().namespace(name).cloned()?;
        Some(Namespace::new(Arc::clone(&self.shared), info))
    }
}
