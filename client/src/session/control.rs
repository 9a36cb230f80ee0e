//! Calls to meta and data nodes.
//!
//! `quarry-cluster` handles failover and `view.rs` verifies replies. This module adds request IDs, counters and the
//! client's errors. Every call carries a deadline. Only idempotent requests may use [`Control::call_leader`].

use crate::{
    boxed,
    config::{
        cluster::Cluster,
        cluster_file::ConfiguredMetas,
        host::{Clock, Entropy},
        options::Options,
    },
    error::CallError,
    session::{
        contacted::ContactedNodes,
        meta_paths::MetaPaths,
        paths::{Paths, Traffic},
        request_ids,
        request_ids::{Attempts, Duplicate, IdStep},
        retry,
        retry::Fault,
        view::View,
    },
    stats::Counters,
};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::{Mutex, RwLock};
use quarry_cluster::{AttemptError, AttemptFailure, AttemptLimit, CallPolicy, Channels, LeaderSearch, Leaders, Link};
use quarry_proto::{
    refusal::Refusal,
    rpc::{self, Encoded, Pending, Reply, Rpc},
    v1::{self, journal_client::JournalClient, origins_client::OriginsClient},
};
use quarry_trust::{Expect, Trust};
use quarry_wire::{backoff::with_jitter, ids::NodeId, keyring::Keyring, limits::MESSAGE_BYTES_MAX};
use std::{
    cell::OnceCell,
    collections::HashMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Response, Status};

pub(crate) use quarry_cluster::DIRECTORY;

/// Timeout of the first `Describe` attempt. It doubles with each retry.
const DESCRIBE_TIMEOUT_INITIAL: Duration = Duration::from_millis(500);

// Clients of the streaming calls.
pub(crate) fn journal(link: Link) -> JournalClient<Link> {
    JournalClient::new(link).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn origins(link: Link) -> OriginsClient<Link> {
    OriginsClient::new(link).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// The control-plane client: channels, cached leaders and the cluster view.
#[derive(Debug)]
pub(crate) struct Control {
    configured: ConfiguredMetas,
    /// Timeout of one attempt.
    attempt: Duration,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    counters: Arc<Counters>,
    trust: Trust,
    channels: Channels,
    leaders: Leaders,
    /// The last error of each group's leader search. Reported only while the group has no known leader.
    leader_errors: Mutex<HashMap<u32, String>>,
    /// Latest log time that a group's replies carried, in milliseconds.
    applied_ms: Mutex<HashMap<u32, u64>>,
    view: RwLock<View>,
    next_meta: AtomicUsize,
    pub(crate) paths: Paths,
    pub(super) meta_paths: MetaPaths,
}

impl Control {
    pub(crate) fn new(
        cluster: Cluster,
        trust: Trust,
        options: &Options,
        counters: Arc<Counters>,
    ) -> Result<Self, CallError> {
        let clock = Arc::clone(&options.clock);
        let entropy = Arc::clone(&options.entropy);
        let keyring = Keyring::new(cluster.uuid, cluster.root)
            .map_err(|error| CallError::Untrusted { why: error.to_string() })?;
        // Start at a random meta node to spread the load.
        let next_meta = AtomicUsize::new(usize::try_from(entropy.bits() % 1024).expect("below 1024"));
        Ok(Self {
            configured: ConfiguredMetas::new(cluster),
            attempt: options.attempt_timeout,
            clock,
            entropy,
            counters,
            channels: Channels::for_client(trust.clone(), options.attempt_timeout),
            view: RwLock::new(View::new(keyring, trust.clone())),
            trust,
            leaders: Leaders::default(),
            leader_errors: Mutex::default(),
            applied_ms: Mutex::default(),
            next_meta,
            paths: Paths::default(),
            meta_paths: MetaPaths::default(),
        })
    }

    pub(crate) fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Names a live data node that has no address, if there is one, and says why.
    pub(crate) fn unresolved_node(&self) -> Option<String> {
        let view = self.view.read();
        let failure = |node| Some(format!("{node}: {}", self.trust.names().failure(view.node(node)?)?));
        view.live_nodes().into_iter().find_map(failure)
    }

    /// The verified cluster view. The lock must not be held across an await.
    pub(crate) fn view(&self) -> &RwLock<View> {
        &self.view
    }

    /// The number of shards. It changes only with a restore.
    pub(crate) fn shards(&self) -> u32 {
        self.view.read().shards()
    }

    /// The address at which the next call to the leader of `group` begins.
    pub(crate) fn known_leader(&self, group: u32) -> Option<String> {
        self.leaders.get(group)
    }

    /// Calls the leader of `group` and retries transient failures until `deadline`.
    pub(crate) async fn call_leader<R: Reply>(
        &self,
        group: u32,
        call: Rpc<R>,
        deadline: Instant,
    ) -> Result<R, CallError> {
        let reply = self.search_leader(group, &call.into_encoded(), deadline, &mut LeaderSearch::default()).await;
        decode(reply?)
    }

    /// Like [`Control::call_leader`], but `search` records whether a failed attempt may have taken effect.
    #[boxed]
    async fn search_leader(
        &self,
        group: u32,
        call: &Encoded,
        deadline: Instant,
        search: &mut LeaderSearch,
    ) -> Result<Bytes, CallError> {
        let mut policy = MetaCall::new(self, group);
        let attempt = |address: String, until| async move { self.try_meta(&address, call, until).await };
        let failed = match self.leaders.call(group, deadline, search, &mut policy, attempt).await {
            Ok(reply) => {
                self.leader_errors.lock().remove(&group);
                return Ok(reply);
            }
            Err(failed) => failed,
        };
        let what = format!("the leader of group {group}");
        if !failed.is_final {
            return Err(timeout_error(failed.last, &what, policy.contacted.summary(group, &self.metas())));
        }
        if matches!(&failed.last, Fault::Refused(refusal) if retry::is_misrouted(refusal)) {
            // The caller regroups its keys if this reveals another shard count.
            self.describe(deadline).await?;
        }
        let error = failed.last.into_error(&what);
        if let CallError::NamespaceDeleted { id, .. } = &error {
            self.view.write().remove_namespace(*id);
        }
        Err(error)
    }

    /// Describes the leader state of `group` for a put that times out while its grant request is still in flight.
    pub(crate) fn leader_summary(&self, group: u32) -> String {
        if let Some(address) = self.leaders.get(group) {
            return format!("no grant in time from {address}, the last known leader of group {group}");
        }
        let unknown = || format!("group {group} has no known leader among {}", self.metas().join(", "));
        self.leader_errors.lock().get(&group).cloned().unwrap_or_else(unknown)
    }

    /// The meta nodes that the cluster reported, or the configured ones if it has reported none.
    fn metas(&self) -> Vec<String> {
        let described: Vec<String> = self.view.read().metas().map(str::to_owned).collect();
        if described.is_empty() { self.configured.addresses() } else { described }
    }

    /// One attempt at one meta node.
    async fn try_meta(&self, address: &str, call: &Encoded, deadline: Instant) -> Result<Bytes, Fault> {
        let link = self.channel(address, Expect::META)?;
        let until = deadline.min(Instant::now() + self.attempt);
        let attempt = self.meta_paths.begin_attempt(address);
        let result = self.send_once(address, call.method(), until, link.send(call, until, false)).await;
        // A failed handshake counts as an answer: it shows a fault of the credentials, and none of the path.
        if !matches!(result, Err(Fault::Transport(_) | Fault::TimedOut)) {
            attempt.answered();
        }
        result
    }

    /// Sends a call that every meta node answers by itself, so that [`MetaPaths`] learns whether the path works.
    pub(super) async fn probe_meta(&self, address: &str, deadline: Instant) {
        let result = self.try_meta(address, &self.describe_call().into_encoded(), deadline).await;
        if result.is_err() && self.meta_paths.is_failed(address) {
            // TCP retransmits ever more rarely, so the old connection may stay silent long after the fault.
            self.channels.forget(address);
        }
    }

    /// One attempt at one data node, until `deadline`.
    pub(crate) async fn try_node<R: Reply>(&self, node: NodeId, call: Rpc<R>, deadline: Instant) -> Result<R, Fault> {
        let call = call.into_encoded();
        let reply = self.send_to_node(node, &call, deadline, true).await?;
        R::from_bytes(reply).map_err(|status| Fault::of(&status))
    }

    /// Like [`Control::try_node`]. A probe passes false for `skips_silent`, to reach a node that other calls skip.
    pub(crate) fn send_to_node<'a>(
        &'a self,
        node: NodeId,
        call: &'a Encoded,
        deadline: Instant,
        skips_silent: bool,
    ) -> Pending<'a, Fault> {
        let attempt = async move {
            let (address, link) = self.node_link(node, deadline).await?;
            self.send_once(&address, call.method(), deadline, link.send(call, deadline, false)).await
        };
        if skips_silent { Box::pin(self.unless_silent(node, attempt)) } else { Box::pin(attempt) }
    }

    /// Like [`Control::try_node`], for a streaming call that `open` starts.
    pub(crate) async fn open_stream<R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        node: NodeId,
        method: &'static str,
        deadline: Instant,
        open: impl FnOnce(Link) -> F,
    ) -> Result<R, Fault> {
        let attempt = async {
            let (address, link) = self.node_link(node, deadline).await?;
            self.send_once(&address, method, deadline, open(link)).await
        };
        self.unless_silent(node, attempt).await.map(Response::into_inner)
    }

    /// Runs `attempt`, but fails as soon as calls to `node` are skipped. That needs a client with a silence limit.
    async fn unless_silent<R>(
        &self,
        node: NodeId,
        attempt: impl Future<Output = Result<R, Fault>>,
    ) -> Result<R, Fault> {
        let result = tokio::select! {
            biased;
            () = self.paths.until_skipped(node, Traffic::Call) => {
                return Err(Fault::Transport(format!("{node} is silent")));
            }
            result = attempt => result,
        };
        if matches!(result, Err(Fault::Transport(_))) && self.paths.limits().is_some() {
            self.paths.suspect(node);
        }
        result
    }

    /// The address of `node`, and the link to it.
    async fn node_link(&self, node: NodeId, deadline: Instant) -> Result<(String, Link), Fault> {
        let address = self.node_address(node, deadline).await?;
        let link = self.channel(&address, Expect::data_node(node))?;
        Ok((address, link))
    }

    /// The address of `node`. Asks the meta nodes if the view lacks it.
    pub(crate) async fn node_address(&self, node: NodeId, deadline: Instant) -> Result<String, Fault> {
        let known = || self.view.read().node(node).map(str::to_owned);
        if let Some(address) = known() {
            return Ok(address);
        }
        let described = self.describe(deadline).await;
        known().ok_or_else(|| {
            let why = described.err().map_or_else(String::new, |error| format!(" ({error})"));
            Fault::Transport(format!("the address of {node} is not known{why}"))
        })
    }

    /// Makes the next call to `node` open a new connection.
    pub(crate) fn disconnect(&self, node: NodeId) {
        if let Some(address) = self.view.read().node(node) {
            self.channels.forget(address);
        }
    }

    /// Sends `request` once to each meta node. Failures are only logged: a report is repeated.
    pub(crate) async fn report_paths(&self, request: &v1::ReportPathsRequest, deadline: Instant) {
        let call = &rpc::report_paths(request).into_encoded();
        let report = |address: String| async move {
            if let Err(fault) = self.try_meta(&address, call, deadline).await {
                tracing::debug!(address, %fault, "failed paths not reported");
            }
        };
        join_all(self.metas().into_iter().map(report)).await;
    }

    /// Counts and awaits one `attempt` of a call to `address`, and explains its failure.
    pub(crate) async fn send_once<R>(
        &self,
        address: &str,
        method: &'static str,
        until: Instant,
        attempt: impl Future<Output = Result<R, Status>>,
    ) -> Result<R, Fault> {
        self.counters.record_call(method);
        let fault = match timeout_at(until, attempt).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(status)) => {
                self.trust.trust_failure(address, &status).map_or_else(|| Fault::of(&status), Fault::Untrusted)
            }
            Err(_) => Fault::TimedOut,
        };
        Err(self.trust.names().failure(address).map_or(fault, |error| Fault::Transport(error.to_string())))
    }

    /// Refreshes the view from the directory leader, or from any meta node if no leader is known.
    #[boxed]
    pub(crate) async fn describe(&self, deadline: Instant) -> Result<(), CallError> {
        // Any node may reply, so this call must not update the shared leader cache.
        let leaders = Leaders::default();
        if let Some(leader) = self.leaders.get(DIRECTORY) {
            leaders.set(DIRECTORY, leader);
        }
        let attempt = |address: String, until| async move {
            let call = self.describe_call().into_encoded();
            let reply = self.try_meta(&address, &call, until).await.map_err(DescribeError::Call)?;
            decode(reply).and_then(|reply| self.apply_describe(reply)).map_err(DescribeError::Rejected)
        };
        let mut policy = MetaCall::new(self, DIRECTORY);
        let result = leaders.call(DIRECTORY, deadline, &mut LeaderSearch::default(), &mut policy, attempt).await;
        result.map_err(|failed| match failed.last {
            DescribeError::Call(fault) => fault.into_error(&policy.contacted.unreachable()),
            DescribeError::Rejected(error) => error,
        })
    }

    /// Like [`Control::describe`], but the view then has every change that was acknowledged before the call.
    pub(crate) async fn describe_confirmed(&self, deadline: Instant) -> Result<(), CallError> {
        let reply = self.call_leader(DIRECTORY, self.describe_call().demanding_majority(), deadline).await?;
        self.apply_describe(reply)
    }

    fn describe_call(&self) -> Rpc<v1::DescribeReply> {
        rpc::describe(&v1::DescribeRequest { seen: self.view.read().seen() })
    }

    fn apply_describe(&self, mut reply: v1::DescribeReply) -> Result<(), CallError> {
        let groups = std::mem::take(&mut reply.groups);
        self.view.write().apply_describe(reply)?;
        self.leaders.learn(&groups);
        for group in groups {
            self.record_log_time(group.group, group.applied_ms);
        }
        Ok(())
    }

    /// Runs `check` on the view. If a stale view could explain its failure, refreshes the view and retries once.
    pub(crate) async fn with_refreshed_view<T>(
        &self,
        deadline: Instant,
        mut check: impl FnMut(&mut View) -> Result<T, crate::session::view::VerifyError>,
    ) -> Result<T, CallError> {
        let first = check(&mut self.view.write());
        let error = match first {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        if error.may_need_refresh() {
            self.view.write().forget_seen();
            self.describe(deadline).await?;
            if let Ok(found) = check(&mut self.view.write()) {
                return Ok(found);
            }
        }
        Err(CallError::Untrusted { why: error.to_string() })
    }

    /// Ensures that the view has the list of revoked serials with this `number`, or a later one.
    pub(crate) async fn ensure_revocations(&self, number: u64, deadline: Instant) -> Result<(), CallError> {
        if self.view.read().revocations() >= number {
            return Ok(());
        }
        self.view.write().forget_seen();
        self.describe(deadline).await?;
        let held = self.view.read().revocations();
        if held >= number {
            return Ok(());
        }
        let why = format!("a reply names revocation list {number}, but the directory has list {held}: try again");
        Err(CallError::Untrusted { why })
    }

    /// Records the log time and the directory changes that a reply carries.
    pub(crate) fn record_reply(&self, group: u32, applied_ms: u64, changes: Option<v1::Changes>) {
        self.record_log_time(group, applied_ms);
        if let Some(changes) = changes {
            self.view.write().apply_changes(changes);
        }
    }

    fn record_log_time(&self, group: u32, applied_ms: u64) {
        let mut all = self.applied_ms.lock();
        let latest = all.entry(group).or_default();
        *latest = applied_ms.max(*latest);
    }

    /// Creates a request ID for a new command to `group`.
    pub(crate) fn request_id(&self, group: u32) -> v1::RequestId {
        let applied_ms = self.applied_ms.lock().get(&group).copied().unwrap_or(0);
        v1::RequestId { applied_ms, random: self.entropy.bits() }
    }

    /// Sends a command with a request ID to the leader of `group`.
    ///
    /// After an idle period the cached log time is stale and the group refuses the ID. The command is then retried
    /// under a new ID until the deadline, unless it may already have executed and a duplicate is harmful.
    pub(crate) async fn command<R: Reply>(
        &self,
        group: u32,
        duplicate: Duplicate,
        make: impl Fn(v1::RequestId) -> Rpc<R> + Sync,
        deadline: Instant,
    ) -> Result<R, CallError> {
        let reply = self.run_command(group, duplicate, &|id| make(id).into_encoded(), deadline).await;
        decode(reply?)
    }

    #[boxed]
    async fn run_command(
        &self,
        group: u32,
        duplicate: Duplicate,
        make: &(dyn Fn(v1::RequestId) -> Encoded + Sync),
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let mut refused = 0;
        loop {
            let call = make(self.request_id(group));
            let mut search = LeaderSearch::default();
            let sent = self.clock.boot();
            let error = match self.search_leader(group, &call, deadline, &mut search).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_ambiguous = search.is_ambiguous();
            let refusal = match error {
                CallError::Refused(refusal) => refusal,
                CallError::Unreachable { last, .. } | CallError::Deadline { last } if is_ambiguous => {
                    return Err(CallError::Indeterminate { why: last });
                }
                other => return Err(other),
            };
            let is_ambiguous = is_ambiguous && duplicate == Duplicate::Harmful;
            let attempts = Attempts { is_ambiguous, elapsed: self.clock.boot().saturating_sub(sent) };
            // Retry immediately the first time: after an idle period, one new ID is enough.
            let after = if refused == 0 { Duration::ZERO } else { retry::pause(refused) };
            match request_ids::after_refusal(&refusal, attempts) {
                IdStep::Unknown => {
                    let cause = request_ids::explain(&refusal);
                    let why =
                        format!("an attempt may have been executed, and its outcome is no longer recorded ({cause})");
                    return Err(CallError::Indeterminate { why });
                }
                IdStep::Relearn if Instant::now() + after >= deadline => {
                    return Err(CallError::Deadline { last: request_ids::explain(&refusal) });
                }
                IdStep::Restamp(_) if Instant::now() + after >= deadline => {
                    return Err(CallError::Refused(refusal));
                }
                IdStep::Restamp(stamp) => self.record_log_time(group, stamp),
                IdStep::Relearn => {
                    self.applied_ms.lock().remove(&group);
                    self.describe(deadline).await?;
                }
                IdStep::Report => return Err(CallError::Refused(refusal)),
            }
            self.pause(after).await;
            refused += 1;
        }
    }

    /// Sleeps for `after` plus jitter, so that clients do not retry in lockstep.
    pub(crate) async fn pause(&self, after: Duration) {
        if !after.is_zero() {
            sleep(self.begin_pause(after)).await;
        }
    }

    /// Counts a retry and returns its pause with up to 25% jitter.
    fn begin_pause(&self, pause: Duration) -> Duration {
        if pause.is_zero() {
            return pause;
        }
        self.counters.retries.add(1);
        with_jitter(pause, self.entropy.bits())
    }

    fn channel(&self, address: &str, expect: Expect) -> Result<Link, Fault> {
        self.channels.to(address, expect).map_err(|status| Fault::Transport(status.message().to_owned()))
    }
}

fn decode<R: Reply>(reply: Bytes) -> Result<R, CallError> {
    R::from_bytes(reply).map_err(|status| CallError::Untrusted { why: status.message().to_owned() })
}

/// The client's side of one call to the meta nodes.
struct MetaCall<'a> {
    control: &'a Control,
    group: u32,
    /// Where this call starts in the list of meta nodes. Successive searches start at successive nodes.
    offset: OnceCell<usize>,
    contacted: ContactedNodes,
}

impl<'a> MetaCall<'a> {
    fn new(control: &'a Control, group: u32) -> Self {
        Self { control, group, offset: OnceCell::new(), contacted: ContactedNodes::default() }
    }

    fn rotated_candidates(&self) -> Vec<String> {
        let mut candidates = self.control.view.read().candidates(&self.control.configured.addresses());
        let offset = self.offset.get_or_init(|| self.control.next_meta.fetch_add(1, Ordering::Relaxed));
        let first = offset % candidates.len();
        candidates.rotate_left(first);
        candidates
    }
}

impl CallPolicy<Fault> for MetaCall<'_> {
    fn candidates(&self) -> Vec<String> {
        self.rotated_candidates()
    }

    fn attempt_limit(&self) -> AttemptLimit {
        AttemptLimit::Fixed(self.control.attempt)
    }

    fn record(&mut self, address: &str, fault: &Fault) {
        self.control.configured.reread();
        self.contacted.record(address, fault);
        let summary = self.contacted.summary(self.group, &self.control.metas());
        let error = summary.map_or_else(|| fault.to_string(), |summary| format!("{summary}; {fault}"));
        self.control.leader_errors.lock().insert(self.group, error);
    }

    fn pause(&self, pause: Duration, remaining: Duration) -> Option<Duration> {
        if pause < remaining { Some(self.control.begin_pause(pause)) } else { None }
    }
}

impl CallPolicy<DescribeError> for MetaCall<'_> {
    fn candidates(&self) -> Vec<String> {
        self.rotated_candidates()
    }

    fn attempt_limit(&self) -> AttemptLimit {
        AttemptLimit::Doubling(DESCRIBE_TIMEOUT_INITIAL)
    }

    fn record(&mut self, address: &str, error: &DescribeError) {
        self.control.configured.reread();
        if let DescribeError::Call(fault) = error {
            self.contacted.record(address, fault);
        }
    }

    fn pause(&self, pause: Duration, remaining: Duration) -> Option<Duration> {
        CallPolicy::<Fault>::pause(self, pause, remaining)
    }
}

/// Why one `Describe` attempt failed.
enum DescribeError {
    Call(Fault),
    /// The view rejected the reply, for example because the node is not bootstrapped or lags a generation behind.
    Rejected(CallError),
}

impl AttemptError for DescribeError {
    fn failure(&self) -> AttemptFailure<'_> {
        match self {
            Self::Call(fault) => fault.failure(),
            Self::Rejected(_) => AttemptFailure::BadReply,
        }
    }
}

/// The error for a call whose retries ran out of time.
fn timeout_error(fault: Fault, what: &str, contacted: Option<String>) -> CallError {
    let with =
        |last: String| contacted.as_ref().map_or_else(|| last.clone(), |contacted| format!("{contacted}; {last}"));
    match fault.into_error(what) {
        // `TooManyRequests` stays a refusal because it carries a retry delay.
        CallError::Refused(refusal) if !matches!(*refusal, Refusal::TooManyRequests(_)) => {
            CallError::Deadline { last: with(refusal.to_string()) }
        }
        CallError::Unreachable { what, last } => CallError::Unreachable { what, last: with(last) },
        CallError::Indeterminate { why } => CallError::Indeterminate { why: with(why) },
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{ids::ClusterUuid, signed::SecretKey};

    fn control(metas: &[&str]) -> Control {
        let root = SecretKey::from_seed(&[1; 32]).public();
        let metas = metas.iter().map(|meta| (*meta).to_owned()).collect();
        let cluster = Cluster::new(ClusterUuid([7; 16]), root, metas).unwrap();
        let options = Options { attempt_timeout: Duration::from_millis(50), ..Options::default() };
        Control::new(cluster, Trust::off(), &options, Arc::new(Counters::default())).unwrap()
    }

    // Paused time keeps a slow machine from shortening the attempt.
    #[tokio::test(start_paused = true)]
    async fn a_hanging_node_is_evicted_as_leader_of_all_its_groups() {
        // This listener accepts connections but never replies.
        let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let unresponsive = unresponsive.local_addr().unwrap().to_string();
        let control = control(&["one:1", &unresponsive, "two:1"]);
        for group in 0..3 {
            control.leaders.set(group, unresponsive.clone());
        }
        control.leaders.set(3, "one:1".to_owned());
        // Time for one attempt and no pause after it.
        let deadline = Instant::now() + Duration::from_millis(52);
        let result = control.call_leader(1, control.describe_call(), deadline).await;
        assert!(matches!(result, Err(CallError::Unreachable { .. })), "{result:?}");
        assert_eq!([0, 1, 2, 3].map(|group| control.leaders.get(group)), [None, None, None, Some("one:1".to_owned())]);
        let summary = control.leader_summary(1);
        assert!(summary.starts_with("meta nodes for group 1: reached none, not reached 127.0.0.1:"), "{summary}");
        assert_eq!(
            control.leader_summary(2),
            format!("group 2 has no known leader among one:1, {unresponsive}, two:1")
        );
        assert_eq!(control.leader_summary(3), "no grant in time from one:1, the last known leader of group 3");
    }
}
