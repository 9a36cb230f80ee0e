//! The data node's calls to meta nodes.
//!
//! `quarry-cluster` handles failover. It repeats a request with the same bytes, so every request must be idempotent.

use crate::publish_batcher::{self, Answer, PublishTransport};
use futures::future::BoxFuture;
use quarry_cluster::{AttemptError, AttemptLimit, Caller, Failure, LeaderSearch, Leaders, Link, MetaMembers};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, control_client::ControlClient, data_node_client::DataNodeClient, registry_client::RegistryClient},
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

/// The longest attempt: a leader that does not reply may have been replaced.
const ATTEMPT_MAX: Duration = Duration::from_secs(3);
/// How often one call per group polls for a new leader. Commits wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The meta nodes.
pub(crate) struct Metas {
    /// Where it was told to look first.
    configured: Vec<String>,
    /// Those that the cluster has, as far as it was heard: nodes come, and go only by being retired.
    present: watch::Sender<MetaMembers>,
    channels: Channels,
    leaders: Leaders,
}

/// The data node's side of one call to a leader.
struct LeaderCall<'a> {
    metas: &'a Metas,
    errors: Met,
}

impl Caller<FailedAttempt> for LeaderCall<'_> {
    const POLL_INTERVAL: Duration = POLL_INTERVAL;
    const HAS_HEARTBEATS: bool = true;

    fn candidates(&self) -> Vec<String> {
        self.metas.addresses()
    }

    fn attempt_limit(&self) -> AttemptLimit {
        AttemptLimit::Fixed(ATTEMPT_MAX)
    }

    fn record(&mut self, address: &str, error: &FailedAttempt) {
        self.errors.note(address, error.status.message());
    }
}

/// The status of a failed attempt, and the refusal that it carries.
struct FailedAttempt {
    status: Status,
    refusal: Option<Refusal>,
}

impl AttemptError for FailedAttempt {
    fn failure(&self) -> Failure<'_> {
        match (&self.refusal, self.status.code()) {
            (Some(refusal), _) => Failure::Refused(refusal),
            (None, Code::DeadlineExceeded | Code::Cancelled) => Failure::TimedOut,
            (None, _) => Failure::Unreachable,
        }
    }
}

/// What the last attempt at each meta node met.
#[derive(Default)]
struct Met(BTreeMap<String, String>);

impl Met {
    fn note(&mut self, address: &str, what: &str) {
        self.0.insert(address.to_owned(), what.to_owned());
    }
}

impl fmt::Display for Met {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no meta node was asked");
        }
        let each: Vec<String> = self.0.iter().map(|(address, what)| format!("{address}: {what}")).collect();
        f.write_str(&each.join("; "))
    }
}

/// How a call to a leader ended other than well.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LeaderCallError {
    /// It was turned down for good.
    #[error("{refusal}")]
    Refused {
        /// What the last attempt was told.
        refusal: Refusal,
        /// Whether an earlier attempt may have taken effect.
        unsure: bool,
    },
    /// No answer that settles it came in time.
    #[error("no settling answer in time; last: {last}")]
    Deadline {
        /// What the last attempt at each meta node met.
        last: String,
    },
}

impl Metas {
    pub(crate) fn new(addresses: Vec<String>, trust: Trust) -> Self {
        let present = watch::Sender::default();
        Self { configured: addresses, present, channels: Channels::new(trust), leaders: Leaders::default() }
    }

    /// Where to ask: those that the cluster has, then those that it was configured with.
    fn addresses(&self) -> Vec<String> {
        self.present.borrow().candidates(&self.configured)
    }

    /// Where to send heartbeats: to the meta nodes that the cluster has, and to those that it was configured with unless they are known to be
    /// retired. A meta node that moved is found by its configured address alone.
    pub(crate) fn listeners(&self) -> BTreeSet<String> {
        let present = self.present.borrow();
        let configured = self.configured.iter().filter(|address| !present.is_retired(address));
        configured.cloned().chain(present.addresses().map(str::to_owned)).collect()
    }

    /// Addresses of the meta nodes of the newest known generation; empty before the first reply.
    pub(crate) fn members(&self) -> BTreeSet<String> {
        self.present.borrow().addresses().map(str::to_owned).collect()
    }

    /// Tells when [`Metas::listeners`] changes.
    pub(crate) fn watch(&self) -> watch::Receiver<MetaMembers> {
        self.present.subscribe()
    }

    /// Takes note of the meta nodes that the cluster has, and of nodes that are gone for good.
    pub(crate) fn learn(&self, generation: Generation, metas: &[v1::MetaInfo], changes: Option<&v1::Changes>) {
        let retired = changes.map_or(&[][..], |changes| &changes.retired);
        self.present.send_if_modified(|present| {
            let before = present.clone();
            present.learn(generation, metas, retired);
            *present != before
        });
    }

    pub(crate) fn control(&self, address: &str) -> Result<ControlClient<Link>, Status> {
        let client = ControlClient::new(self.channels.to(address, Expect::META)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    pub(crate) fn registry(&self, address: &str) -> Result<RegistryClient<Link>, Status> {
        let client = RegistryClient::new(self.channels.to(address, Expect::META)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Takes note of who leads.
    pub(crate) fn heard(&self, groups: &[v1::GroupInfo]) {
        self.leaders.learn(groups);
    }

    /// Everything the directory knows, from the first meta node that answers.
    pub(crate) async fn describe(&self, deadline: Instant) -> Result<v1::DescribeReply, Status> {
        let mut met = Met::default();
        for address in &self.addresses() {
            let attempt = async {
                let request = with_timeout(v1::DescribeRequest { seen: None }, deadline);
                Ok::<_, Status>(self.control(address)?.describe(request).await?.into_inner())
            };
            match timeout_at(deadline.min(Instant::now() + ATTEMPT_MAX), attempt).await {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(status)) => met.note(address, status.message()),
                Err(_) => met.note(address, "no answer"),
            }
        }
        Err(Status::unavailable(met.to_string()))
    }

    /// Calls the leader of `group` until it replies, a refusal is final or the deadline passes.
    pub(crate) async fn at_leader<T>(
        &self,
        group: u32,
        deadline: Instant,
        call: impl Fn(String, Instant) -> BoxFuture<'static, Result<T, Status>>,
    ) -> Result<T, LeaderCallError> {
        let (mut search, mut caller) = (LeaderSearch::default(), LeaderCall { metas: self, errors: Met::default() });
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
            Some(refusal) if failed.is_final => LeaderCallError::Refused { refusal, unsure: search.is_ambiguous() },
            _ => LeaderCallError::Deadline { last: caller.errors.to_string() },
        })
    }
}

impl PublishTransport for Metas {
    async fn carry(
        &self,
        address: &str,
        publishes: Vec<v1::PublishRequest>,
        until: Instant,
    ) -> Result<Vec<Answer>, Status> {
        let count = publishes.len();
        let request = with_timeout(publish_batcher::message(publishes), until);
        let reply = self.control(address)?.publish(request).await?.into_inner();
        Ok(publish_batcher::answers(reply, count))
    }
}

/// A client of another data node.
pub(crate) fn data_node(channels: &Channels, node: NodeId, address: &str) -> Result<DataNodeClient<Link>, Status> {
    let client = DataNodeClient::new(channels.to(address, Expect::data_node(node))?);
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
    fn heartbeats_go_where_the_cluster_says_and_where_it_was_configured_until_that_one_is_retired() {
        let listeners = |metas: &Metas| metas.listeners().into_iter().collect::<Vec<_>>();
        let metas = Metas::new(vec!["h:1".to_owned(), "h:2".to_owned()], Trust::off());
        assert_eq!(listeners(&metas), ["h:1", "h:2"]);
        // Node 1 listens elsewhere than the cluster knows: it would hear nothing if only the cluster were believed.
        let meta = |node: u64, address: &str| v1::MetaInfo { node, address: address.to_owned() };
        let first = Generation(1);
        metas.learn(first, &[meta(1, "old:1"), meta(2, "h:2")], None);
        assert_eq!(listeners(&metas), ["h:1", "h:2", "old:1"]);
        metas.learn(first, &[], Some(&v1::Changes { retired: vec![2], ..Default::default() }));
        assert_eq!(listeners(&metas), ["h:1", "old:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_no_meta_node_answers_names_all_that_were_asked() {
        let metas = Metas::new(["h:1", "h:2"].map(str::to_owned).to_vec(), Trust::off());
        let call = |_, _| -> BoxFuture<'static, Result<(), Status>> {
            Box::pin(async { Err(Status::unavailable("connection refused")) })
        };
        let error = metas.at_leader(7, Instant::now() + Duration::from_secs(1), call).await.unwrap_err();
        let expected = "no settling answer in time; last: h:1: connection refused; h:2: connection refused";
        assert_eq!(error.to_string(), expected);
    }

    /// Fifty calls miss a leader that there is after 2.2 s. Time is tokio's own here, and passes when all wait.
    #[tokio::test(start_paused = true)]
    async fn one_call_looks_for_the_next_leader_often_and_the_others_hear_of_it() {
        let addresses = ["h:1", "h:2", "h:3"].map(str::to_owned).to_vec();
        let metas = Arc::new(Metas::new(addresses, Trust::off()));
        let (begun, asked) = (Instant::now(), Arc::new(AtomicU32::new(0)));
        let elected = begun + Duration::from_millis(2200);
        let calls: Vec<_> = (0..50)
            .map(|_| {
                let (metas, asked) = (Arc::clone(&metas), Arc::clone(&asked));
                tokio::spawn(async move {
                    let call = |address: String, _| -> BoxFuture<'static, Result<(), Status>> {
                        asked.fetch_add(1, Ordering::SeqCst);
                        let leads = address == "h:2" && Instant::now() >= elected;
                        Box::pin(
                            async move { if leads { Ok(()) } else { Err(Status::unavailable("it does not lead")) } },
                        )
                    };
                    metas.at_leader(7, begun + Duration::from_secs(30), call).await.unwrap();
                    Instant::now()
                })
            })
            .collect();
        for call in calls {
            let answered = call.await.unwrap();
            assert!(answered >= elected && answered <= elected + POLL_INTERVAL, "{:?}", answered - elected);
        }
        // If all asked as often as the one that looks, it would be some 6,600 times.
        assert!(asked.load(Ordering::SeqCst) < 2000, "{asked:?}");
        assert!(!metas.leaders.is_polled(7));
    }
}
