//! Configures and connects a client.

use super::Client;
use crate::{
    config::{cluster::Cluster, local_path::LocalPath, locality::Locality, options::Options},
    copiers::Copiers,
    endpoints::rails::host::LocalRails,
    error::ConnectError,
    session::{Session, control::Control},
    shared::Shared,
    stats::Counters,
};
use futures::future::BoxFuture;
use quarry_fabric::CongestionControl;
use quarry_trust::Trust;
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio::time::timeout;

/// The settings of a [`Client`]. Each has a default.
///
/// ```no_run
/// # async fn example(cluster: quarry_client::Cluster) -> Result<(), quarry_client::ConnectError> {
/// use quarry_client::Client;
/// use std::time::Duration;
///
/// let client = Client::builder(cluster).timeout(Duration::from_secs(30)).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    cluster: Cluster,
    options: Options,
    locality: Option<Locality>,
    congestion_control: Option<CongestionControl>,
    silence_limit: Option<Duration>,
    avoidance: Option<Duration>,
    rails: Option<Vec<String>>,
    local_path: Option<LocalPath>,
    /// Holds the names that are already resolved.
    trust: Option<Trust>,
}

impl ClientBuilder {
    pub(super) fn new(cluster: Cluster) -> Self {
        let options = Options::default();
        Self {
            cluster,
            options,
            locality: None,
            congestion_control: None,
            silence_limit: None,
            avoidance: None,
            rails: None,
            local_path: None,
            trust: None,
        }
    }

    /// Replaces all [`Options`], including those that earlier calls have set. The rarely changed ones have no method.
    pub fn options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Sets the timeout of each call; 10 s by default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Sets the time after which a call turns to another node; 3 s by default.
    pub const fn attempt_timeout(mut self, attempt_timeout: Duration) -> Self {
        self.options.attempt_timeout = attempt_timeout;
        self
    }

    /// Sets the bytes in flight per direction; see [`Options::window_bytes`].
    pub const fn window_bytes(mut self, window_bytes: usize) -> Self {
        self.options.window_bytes = window_bytes;
        self
    }

    /// Chooses the libfabric provider, such as `verbs`.
    pub fn provider(mut self, provider: impl Into<String>) -> Self {
        self.options.provider = Some(provider.into());
        self
    }

    /// Sets the local address of the fabric. By default the route to each data node determines it.
    pub const fn fabric_bind(mut self, fabric_bind: IpAddr) -> Self {
        self.options.fabric_bind = Some(fabric_bind);
        self
    }

    /// Limits the fabric to these interfaces, subnets or addresses of this host, instead of those in `$QUARRY_RAILS`.
    ///
    /// One of them must have an address now. The others are used as soon as they have one.
    ///
    /// By default the client uses every rail of a data node that it can reach, and prefers the cards of its NUMA node.
    pub fn rails(self, rails: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { rails: Some(rails.into_iter().map(Into::into).collect()), ..self }
    }

    /// Chooses which transfers with a data node on this host take the local path, instead of `$QUARRY_LOCAL_PATH`.
    pub const fn local_path(mut self, local_path: LocalPath) -> Self {
        self.local_path = Some(local_path);
        self
    }

    /// States where the client runs and places its values, instead of `$QUARRY_HOST`, `$QUARRY_ZONE` and
    /// `$QUARRY_PLACEMENT`.
    pub fn locality(self, locality: Locality) -> Self {
        Self { locality: Some(locality), ..self }
    }

    /// Chooses the TCP congestion control of the fabric, instead of `$QUARRY_CONGESTION_CONTROL` or the host's default.
    ///
    /// It governs what this client sends, so gets depend on the data nodes' setting.
    pub fn congestion_control(self, algorithm: impl Into<Option<CongestionControl>>) -> Self {
        Self { congestion_control: algorithm.into(), ..self }
    }

    /// Limits every wait for a frozen, dead or unreachable data node to `limit`.
    ///
    /// The client then probes a node that keeps it waiting. If the probe fails, the node is *silent* until another
    /// passes: reads of its copies fail at once, and puts go to other nodes. A put that it was committing is
    /// indeterminate. A node whose transfers lag far behind those of the others is skipped too, for 2 s at first.
    /// This suits a cache, whose caller prefers a miss to a wait.
    ///
    /// While the client's own link is congested, a probe may take twice the limit.
    pub fn skip_silent_nodes(self, limit: Duration) -> Self {
        Self { silence_limit: Some(limit), ..self }
    }

    /// Makes reads prefer other copies for at least `period` after a data node has failed.
    ///
    /// By default they try the node again after 2 s, unless it also fails a probe. They then wait until it passes one.
    pub fn avoid_failed_nodes_for(self, period: Duration) -> Self {
        Self { avoidance: Some(period), ..self }
    }

    /// Looks up the meta nodes' names now, for at most `limit`, so that a slow DNS takes less of [`Options::until`].
    /// [`ClientBuilder::connect`] reports what fails.
    pub async fn resolve_names(self, limit: Duration) -> Self {
        let Ok(trust) = self.cluster.trust() else { return self };
        drop(timeout(limit, trust.names().resolve_any(&self.cluster.metas)).await);
        Self { trust: Some(trust), ..self }
    }

    /// Connects to the cluster through any of its meta nodes.
    ///
    /// libfabric is loaded on the first read or write, so metadata calls work without it.
    ///
    /// # Errors
    /// [`ConnectError`] if no meta node replies within the timeout, the reply comes from another cluster, either side
    /// rejects the other's certificate, or a setting is invalid.
    pub fn connect(self) -> BoxFuture<'static, Result<Client, ConnectError>> {
        Box::pin(async move {
            let Self {
                cluster,
                options,
                locality,
                congestion_control,
                silence_limit,
                avoidance,
                rails,
                local_path,
                trust,
            } = self;
            let local_path = local_path.map_or_else(LocalPath::from_environment, Ok)?;
            let copiers = Copiers::from_environment()?;
            let locality = locality.map_or_else(|| Locality::default().or_environment(), Ok)?;
            locality.check()?;
            options.check()?;
            let rails = LocalRails::new(rails, &options)?;
            let deadline = options.deadline();
            let trust = trust.map_or_else(|| cluster.trust(), Ok);
            let trust = trust.map_err(|error| ConnectError::Credentials { why: error.to_string() })?;
            let counters = Arc::new(Counters::default());
            let control = Control::new(cluster, trust, &options, Arc::clone(&counters))?;
            control.describe(deadline).await?;
            let session = Session::new(options, locality, control, counters);
            let shared = Arc::new(Shared::new(session, rails, local_path, copiers)?);
            let client = Client { shared, trusts_view: false };
            if let Some(algorithm) = congestion_control {
                client.set_congestion_control(algorithm);
            }
            if let Some(limit) = silence_limit {
                client.skip_silent_nodes(limit);
            }
            if let Some(period) = avoidance {
                client.avoid_failed_nodes_for(period);
            }
            Ok(client)
        })
    }
}
