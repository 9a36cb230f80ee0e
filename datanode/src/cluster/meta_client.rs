//! The data node's calls to meta nodes.
//!
//! `quarry-cluster` handles failover. It repeats a request with the same bytes, so every request must be idempotent.

use futures::future::BoxFuture;
use quarry_cluster::{
    AttemptError, AttemptFailure, AttemptLimit, CallPolicy, LeaderSearch, Leaders, Link, MetaMembers,
};
use quarry_proto::{
    refusal::Refusal,
    rpc::{self, Encoded, Pending, Reply, Rpc},
    v1::{self, journal_client::JournalClient},
};
use quarry_trust::{Expect, Trust};
use quarry_wire::{
    ids::{Generation, NodeId},
    limits::MESSAGE_BYTES_MAX,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};
use tonic::{Code, Status};

pub(crate) use quarry_cluster::{Channels, with_timeout};

/// Timeout of one attempt. A leader that does not reply may have been replaced.
const ATTEMPT_MAX: Duration = Duration::from_secs(3);
/// How often one call per group polls for a new leader. Commits wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A client of the meta nodes that tracks their membership and the group leaders.
pub(crate) struct MetaClient {
    /// Seed addresses from the configuration.
    configured: Vec<String>,
    /// The known members. A member is removed only when it is retired.
    members: watch::Sender<MetaMembers>,
    channels: Channels,
    leaders: Leaders,
}

/// The data node's side of one call to a leader.
struct LeaderCall<'a> {
    metas: &'a MetaClient,
    errors: AttemptErrors,
}

impl CallPolicy<FailedAttempt> for LeaderCall<'_> {
    const POLL_INTERVAL: Duration = POLL_INTERVAL;
    const HAS_HEARTBEATS: bool = true;

    fn candidates(&self) -> Vec<String> {
        self.metas.addresses()
    }

    fn attempt_limit(&self) -> AttemptLimit {
        AttemptLimit::Fixed(ATTEMPT_MAX)
    }

    fn record(&mut self, address: &str, error: &FailedAttempt) {
        self.errors.record(address, error.status.message());
    }
}

/// The status of a failed attempt, and the refusal that it carries.
struct FailedAttempt {
    status: Status,
    refusal: Option<Refusal>,
}

impl AttemptError for FailedAttempt {
    fn failure(&self) -> AttemptFailure<'_> {
        match (&self.refusal, self.status.code()) {
            (Some(refusal), _) => AttemptFailure::Refused(refusal),
            (None, Code::DeadlineExceeded | Code::Cancelled) => AttemptFailure::TimedOut,
            (None, _) => AttemptFailure::Unreachable,
        }
    }
}

/// The last error from each meta node, by address.
#[derive(Default)]
struct AttemptErrors(BTreeMap<String, String>);

impl AttemptErrors {
    fn record(&mut self, address: &str, error: &str) {
        self.0.insert(address.to_owned(), error.to_owned());
    }
}

impl fmt::Display for AttemptErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no meta node was contacted");
        }
        let each: Vec<String> = self.0.iter().map(|(address, error)| format!("{address}: {error}")).collect();
        f.write_str(&each.join("; "))
    }
}

/// The failure of a call to a leader.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LeaderCallError {
    /// The leader returned a final refusal.
    #[error("{refusal}")]
    Refused {
        /// The refusal of the last attempt.
        refusal: Refusal,
        /// Whether an earlier attempt may have taken effect.
        ambiguous: bool,
    },
    /// The deadline passed without a final reply.
    #[error("deadline exceeded; last errors: {last}")]
    Deadline {
        /// The last error from each meta node.
        last: String,
    },
}

impl MetaClient {
    pub(crate) fn new(addresses: Vec<String>, trust: Trust) -> Self {
        let members = watch::Sender::default();
        Self { configured: addresses, members, channels: Channels::new(trust), leaders: Leaders::default() }
    }

    /// The addresses to try: known members first, then the configured ones.
    fn addresses(&self) -> Vec<String> {
        self.members.borrow().candidates(&self.configured)
    }

    /// The known members, and the configured addresses that are not known to be retired. The latter are needed because
    /// a meta node whose address has changed is reachable only at the configured one.
    pub(crate) fn heartbeat_targets(&self) -> BTreeSet<String> {
        let members = self.members.borrow();
        let configured = self.configured.iter().filter(|address| !members.is_retired(address));
        configured.cloned().chain(members.addresses().map(str::to_owned)).collect()
    }

    /// Addresses of the meta nodes of the newest known generation; empty before the first reply.
    pub(crate) fn members(&self) -> BTreeSet<String> {
        self.members.borrow().addresses().map(str::to_owned).collect()
    }

    /// Subscribes to changes of [`MetaClient::heartbeat_targets`].
    pub(crate) fn watch(&self) -> watch::Receiver<MetaMembers> {
        self.members.subscribe()
    }

    /// Updates the known members and the retired nodes.
    pub(crate) fn learn(&self, generation: Generation, metas: &[v1::MetaInfo], changes: Option<&v1::Changes>) {
        let retired = changes.map_or(&[][..], |changes| &changes.retired);
        self.members.send_if_modified(|members| {
            let before = members.clone();
            members.learn(generation, metas, retired);
            *members != before
        });
    }

    /// Sends `call` once to the meta node at `address`.
    pub(crate) async fn call_at<R: Reply>(&self, address: &str, call: Rpc<R>, deadline: Instant) -> Result<R, Status> {
        self.link(address)?.call(call, deadline).await
    }

    /// The link to the meta node at `address`.
    pub(crate) fn link(&self, address: &str) -> Result<Link, Status> {
        self.channels.to(address, Expect::META)
    }

    pub(crate) fn learn_leaders(&self, groups: &[v1::GroupInfo]) {
        self.leaders.learn(groups);
    }

    /// Fetches the directory's state from the first meta node that replies.
    pub(crate) async fn describe(&self, deadline: Instant) -> Result<v1::DescribeReply, Status> {
        let mut errors = AttemptErrors::default();
        for address in &self.addresses() {
            let attempt = self.call_at(address, rpc::describe(&v1::DescribeRequest { seen: None }), deadline);
            match timeout_at(deadline.min(Instant::now() + ATTEMPT_MAX), attempt).await {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(status)) => errors.record(address, status.message()),
                Err(_) => errors.record(address, "no answer"),
            }
        }
        Err(Status::unavailable(errors.to_string()))
    }

    /// Calls the leader of `group` until it replies, a refusal is final or the deadline passes.
    pub(crate) async fn call_leader<R: Reply>(
        &self,
        group: u32,
        call: Rpc<R>,
        deadline: Instant,
    ) -> Result<R, LeaderCallError> {
        let reply = self.send_to_leader(group, call.into_encoded(), deadline).await?;
        R::from_bytes(reply).map_err(|status| LeaderCallError::Deadline { last: status.message().to_owned() })
    }

    fn send_to_leader(&self, group: u32, call: Encoded, deadline: Instant) -> Pending<'_, LeaderCallError> {
        Box::pin(self.try_leader(group, deadline, move |address, until| {
            let link = self.link(&address);
            let call = call.clone();
            Box::pin(async move { link?.send(&call, until, false).await })
        }))
    }

    /// Like [`MetaClient::call_leader`], for a caller that makes each attempt itself.
    pub(crate) async fn try_leader<T>(
        &self,
        group: u32,
        deadline: Instant,
        call: impl Fn(String, Instant) -> BoxFuture<'static, Result<T, Status>>,
    ) -> Result<T, LeaderCallError> {
        let mut search = LeaderSearch::default();
        let mut caller = LeaderCall { metas: self, errors: AttemptErrors::default() };
        if Instant::now() >= deadline {
            return Err(LeaderCallError::Deadline { last: caller.errors.to_string() });
        }
        let attempt = move |address, until| {
            let reply = call(address, until);
            async move {
                let reply =
                    timeout_at(until, reply).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")));
                reply.map_err(|status| FailedAttempt { refusal: Refusal::from_status(&status), status })
            }
        };
        let result = self.leaders.call(group, deadline, &mut search, &mut caller, attempt).await;
        result.map_err(|failed| match failed.last.refusal {
            Some(refusal) if failed.is_final => LeaderCallError::Refused { refusal, ambiguous: search.is_ambiguous() },
            _ => LeaderCallError::Deadline { last: caller.errors.to_string() },
        })
    }
}

/// A client of another data node's journal.
pub(crate) fn journal(channels: &Channels, node: NodeId, address: &str) -> Result<JournalClient<Link>, Status> {
    let client = JournalClient::new(channels.to(address, Expect::data_node(node))?);
    Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    #[test]
    fn heartbeats_go_to_members_and_configured_addresses_unless_retired() {
        let heartbeat_targets = |metas: &MetaClient| metas.heartbeat_targets().into_iter().collect::<Vec<_>>();
        let metas = MetaClient::new(vec!["h:1".to_owned(), "h:2".to_owned()], Trust::off());
        assert_eq!(heartbeat_targets(&metas), ["h:1", "h:2"]);
        // Node 1 has moved, so only its configured address reaches it.
        let meta = |node: u64, address: &str| v1::MetaInfo { node, address: address.to_owned() };
        let first = Generation(1);
        metas.learn(first, &[meta(1, "old:1"), meta(2, "h:2")], None);
        assert_eq!(heartbeat_targets(&metas), ["h:1", "h:2", "old:1"]);
        metas.learn(first, &[], Some(&v1::Changes { retired: vec![2], ..Default::default() }));
        assert_eq!(heartbeat_targets(&metas), ["h:1", "old:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_timed_out_call_reports_the_error_of_each_meta_node() {
        let metas = MetaClient::new(["h:1", "h:2"].map(str::to_owned).to_vec(), Trust::off());
        let call = |_, _| -> BoxFuture<'static, Result<(), Status>> {
            Box::pin(async { Err(Status::unavailable("connection refused")) })
        };
        let error = metas.try_leader(7, Instant::now() + Duration::from_secs(1), call).await.unwrap_err();
        let expected = "deadline exceeded; last errors: h:1: connection refused; h:2: connection refused";
        assert_eq!(error.to_string(), expected);
    }

    /// Fifty calls wait for a leader that is elected after 2.2 s of simulated time.
    #[tokio::test(start_paused = true)]
    async fn one_call_polls_for_the_leader_and_wakes_the_others() {
        let addresses = ["h:1", "h:2", "h:3"].map(str::to_owned).to_vec();
        let metas = Arc::new(MetaClient::new(addresses, Trust::off()));
        let (started, attempts) = (Instant::now(), Arc::new(AtomicU32::new(0)));
        let elected = started + Duration::from_millis(2200);
        let calls: Vec<_> = (0..50)
            .map(|_| {
                let (metas, attempts) = (Arc::clone(&metas), Arc::clone(&attempts));
                tokio::spawn(async move {
                    let call = |address: String, _| -> BoxFuture<'static, Result<(), Status>> {
                        attempts.fetch_add(1, Ordering::SeqCst);
                        let leads = address == "h:2" && Instant::now() >= elected;
                        Box::pin(
                            async move { if leads { Ok(()) } else { Err(Status::unavailable("it does not lead")) } },
                        )
                    };
                    metas.try_leader(7, started + Duration::from_secs(30), call).await.unwrap();
                    Instant::now()
                })
            })
            .collect();
        for call in calls {
            let answered = call.await.unwrap();
            assert!(answered >= elected && answered <= elected + POLL_INTERVAL, "{:?}", answered - elected);
        }
        // If every call polled at the full rate, there would be about 6,600 attempts.
        assert!(attempts.load(Ordering::SeqCst) < 2000, "{attempts:?}");
        assert!(!metas.leaders.is_polled(7));
    }
}
