//! The read-only HTTP admin port: `/metrics`, `/livez`, `/readyz`, `/status` and, on a meta node, the status page.
//!
//! The port opens before the node starts, so that a supervisor can distinguish recovery from a hang. A node is alive
//! unless it has failed permanently, and ready once it has recovered and serves. `http_limits.rs` limits the clients.

use crate::{
    http_limits,
    metrics::{Exporter, UPKEEP},
    page,
};
use axum::{
    Router,
    extract::State,
    http::{
        StatusCode,
        header::{CACHE_CONTROL, CONTENT_TYPE},
    },
    response::{IntoResponse, Response},
    routing::get,
};
use parking_lot::RwLock;
use quarry_build_id::VERSION;
use quarry_client::NodeId;
use quarry_datanode::DataProbe;
use quarry_meta::MetaProbe;
use quarry_tools_common::exit::Failure;
use quarry_trust::Trust;
use serde_json::{Value, json};
use std::{net::SocketAddr, path::Path, sync::Arc};
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, interval},
};

/// Content type of the Prometheus text format.
pub const EXPOSITION: &str = "text/plain; version=0.0.4; charset=utf-8";
const INDEX: &str = "/metrics  metrics, for Prometheus\n/livez    200 while the process lives\n/readyz   200 while it serves\n/status   node status, as JSON\n";

/// The role that has a status page.
pub(crate) const META: &str = "meta";

/// A handle for querying the running node.
pub(crate) enum Probe {
    /// The status page uses the [`Trust`] to call the other meta nodes.
    Meta(MetaProbe, Trust),
    Data(DataProbe),
}

impl Probe {
    fn ready(&self) -> Result<(), String> {
        match self {
            Self::Meta(probe, _) => probe.ready(),
            Self::Data(probe) => probe.ready(),
        }
    }
    fn failed(&self) -> Option<String> {
        match self {
            Self::Meta(probe, _) => probe.failed(),
            // A running data node has no permanent failure state.
            Self::Data(_) => None,
        }
    }
    fn record_metrics(&self) {
        match self {
            Self::Meta(probe, _) => probe.record_metrics(),
            Self::Data(probe) => probe.record_metrics(),
        }
    }
    fn status(&self) -> Value {
        match self {
            Self::Meta(probe, _) => {
                let status = probe.status();
                let group = |it: &quarry_proto::v1::GroupStatus| {
                    json!({
                        "group": it.group, "role": it.role, "term": it.term, "leader": it.leader, "members": it.members,
                        "last_log": it.last_log, "committed": it.committed, "applied": it.applied, "snapshot": it.snapshot,
                        "log_time_ms": it.log_time_ms,
                    })
                };
                let node = |it: &quarry_proto::v1::DataNodeStatus| json!({ "node": it.node, "address": it.address, "alive": it.alive, "revoked": it.revoked, "silent_ms": it.silent_ms });
                json!({
                    "generation": status.generation,
                    "groups": status.groups.iter().map(group).collect::<Vec<_>>(),
                    "data_nodes": status.data_nodes.iter().map(node).collect::<Vec<_>>(),
                })
            }
            Self::Data(probe) => {
                let status = probe.status();
                json!({ "regions": status.regions.len(), "lanes": status.lanes, "claims_open": status.claims_open })
            }
        }
    }
}

/// A handle for checking the node's liveness and readiness.
#[derive(Clone)]
pub(crate) struct Health(Arc<AdminState>);

impl Health {
    /// Returns the reason if the node is not serving.
    pub(crate) fn ready(&self) -> Result<(), String> {
        self.0.ready()
    }
    /// Returns the cause if the node has failed permanently.
    pub(crate) fn alive(&self) -> Result<(), String> {
        self.0.alive()
    }
    /// Whether this is a running meta node that has not joined a cluster yet.
    pub(crate) fn awaits_cluster(&self) -> bool {
        matches!(&*self.0.stage.read(), Stage::Running(Probe::Meta(probe, _)) if !probe.is_bootstrapped())
    }
}

/// The lifecycle stage of the process.
enum Stage {
    Starting,
    Running(Probe),
}

struct AdminState {
    role: &'static str,
    node: NodeId,
    began: Instant,
    exporter: Exporter,
    stage: RwLock<Stage>,
    cluster: page::ClusterCache,
}

impl AdminState {
    /// Refreshes and renders all metrics.
    fn metrics(&self) -> String {
        let mut of_namespaces = String::new();
        if let Stage::Running(probe) = &*self.stage.read() {
            probe.record_metrics();
            if let Probe::Meta(probe, _) = probe {
                of_namespaces = probe.namespace_metrics();
            }
        }
        self.exporter.render(self.ready().is_ok()) + &of_namespaces
    }
    /// Renders the JSON body of `/status`.
    fn page(&self) -> String {
        let ready = self.ready();
        let alive = self.alive();
        let mut page = json!({
            "role": self.role,
            "node": self.node.0,
            "version": VERSION,
            "uptime_seconds": self.began.elapsed().as_secs(),
            "alive": alive.is_ok(),
            "ready": ready.is_ok(),
            "why_not": alive.err().or_else(|| ready.err()),
        });
        if let Stage::Running(probe) = &*self.stage.read()
            && let (Value::Object(page), Value::Object(more)) = (&mut page, probe.status())
        {
            page.extend(more);
        }
        format!("{page:#}\n")
    }
    fn ready(&self) -> Result<(), String> {
        match &*self.stage.read() {
            Stage::Starting => Err("the node is recovering".to_owned()),
            Stage::Running(probe) => probe.ready(),
        }
    }
    fn alive(&self) -> Result<(), String> {
        match &*self.stage.read() {
            Stage::Starting => Ok(()),
            Stage::Running(probe) => probe.failed().map_or(Ok(()), Err),
        }
    }
}

/// A running admin port, closed on drop.
pub(crate) struct AdminPort {
    address: SocketAddr,
    state: Arc<AdminState>,
    _work: JoinSet<()>,
}

impl AdminPort {
    /// Opens the port and installs the process-wide metrics recorder.
    pub(crate) async fn open(
        role: &'static str,
        node: NodeId,
        listen: SocketAddr,
        data_dir: &Path,
    ) -> Result<Self, Failure> {
        let failed = |error: &dyn ToString| Failure::error(format!("admin.listen {listen}: {}", error.to_string()));
        let listener = TcpListener::bind(listen).await.map_err(|error| failed(&error))?;
        let address = listener.local_addr().map_err(|error| failed(&error))?;
        let exporter = Exporter::install(role, node, data_dir.to_owned()).map_err(Failure::error)?;
        let state = AdminState {
            role,
            node,
            began: Instant::now(),
            exporter,
            stage: RwLock::new(Stage::Starting),
            cluster: page::ClusterCache::default(),
        };
        let state = Arc::new(state);
        let front = if role == META {
            page::router().route("/cluster.json", get(cluster))
        } else {
            Router::new().route("/", get(|| async { INDEX }))
        };
        let router = front
            .route("/metrics", get(metrics))
            .route("/livez", get(|State(state): State<Arc<AdminState>>| async move { probe_response(state.alive()) }))
            .route("/readyz", get(|State(state): State<Arc<AdminState>>| async move { probe_response(state.ready()) }))
            .route("/status", get(status))
            .with_state(Arc::clone(&state));
        let mut work = JoinSet::new();
        work.spawn(http_limits::serve(listener, router));
        let upkeep = state.exporter.clone();
        work.spawn(async move {
            let mut ticks = interval(UPKEEP);
            loop {
                ticks.tick().await;
                upkeep.upkeep();
            }
        });
        Ok(Self { address, state, _work: work })
    }

    /// The bound address.
    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The `host:port` for others to use. A wildcard listen address takes its host from `advertise`.
    pub(crate) fn advertised(&self, advertise: Option<&str>) -> String {
        let host = advertise.and_then(|address| address.rsplit_once(':')).map(|(host, _)| host);
        match host {
            Some(host) if self.address.ip().is_unspecified() => format!("{host}:{}", self.address.port()),
            _ => self.address.to_string(),
        }
    }

    pub(crate) fn health(&self) -> Health {
        Health(Arc::clone(&self.state))
    }

    /// Marks the node as started.
    pub(crate) fn running(&self, probe: Probe) {
        *self.state.stage.write() = Stage::Running(probe);
    }
}

fn probe_response(result: Result<(), String>) -> Response {
    match result {
        Ok(()) => (StatusCode::OK, "ok\n").into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}

async fn metrics(State(state): State<Arc<AdminState>>) -> Response {
    ([(CONTENT_TYPE, EXPOSITION)], run_blocking(move || state.metrics()).await).into_response()
}

/// Serves `/cluster.json`: the cluster as seen by this meta node.
async fn cluster(State(state): State<Arc<AdminState>>) -> Response {
    let meta = match &*state.stage.read() {
        Stage::Running(Probe::Meta(probe, trust)) => Some((probe.clone(), trust.clone())),
        _ => None,
    };
    let Some((probe, trust)) = meta else { return probe_response(Err("the node is recovering".to_owned())) };
    let metrics_state = Arc::clone(&state);
    let page = state.cluster.page(&probe, &trust, move || metrics_state.metrics()).await;
    ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], page.to_string()).into_response()
}

/// Collecting metrics walks a meta node's whole state, so it must not block a runtime worker.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("collecting metrics does not panic")
}

async fn status(State(state): State<Arc<AdminState>>) -> Response {
    ([(CONTENT_TYPE, "application/json")], run_blocking(move || state.page()).await).into_response()
}
