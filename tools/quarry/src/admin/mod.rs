//! Admin RPCs. They address individual processes, so status calls also work without a leader.
//!
//! Every call has a deadline. Pure functions ([`leader_of`], [`Health::judge`]) interpret the replies.

pub mod backups;
pub mod durability;
pub mod durable;
pub mod encryption;
pub mod enforcement;
mod health;
pub mod lag;
pub mod members;
pub mod perf;
mod plan;
pub mod reach;
pub mod regions;
pub mod replicas;
pub mod revocations;
pub mod scrape;

pub use health::{
    Health, State, Support, checkup::Checkup, late_after_ms, objects::ObjectCounts, outsiders::outsider_advice,
};
pub use plan::{BootstrapPlan, PLAN_VERSION, PlanError, PlannedMeta};

use crate::exit::{Code as Exit, Failure};
use bytes::Bytes;
use quarry_cluster::{AttemptError, AttemptFailure};
use quarry_proto::{
    refusal::Refusal,
    rpc::{self, Encoded, Pending, Reply, Rpc},
    v1,
};
use quarry_trust::{Dialer, Expect, Trust};
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::Future,
    time::Duration,
};
use tonic::{Code, Status, transport::Channel};

pub use quarry_cluster::DIRECTORY;

/// Raft group of the first shard.
pub const FIRST_SHARD: u32 = 1;
/// Timeout for an optional reply, so that one unresponsive meta node cannot use up the caller's deadline.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a bootstrap call to one meta node. It includes the first elections.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between rounds of bootstrap calls.
const BOOTSTRAP_PAUSE: Duration = Duration::from_millis(100);

/// The error of a call to one process.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The node refused the request.
    #[error("{address}: {refusal}")]
    Refused {
        /// The node's address.
        address: String,
        /// The refusal.
        refusal: Box<Refusal>,
    },
    /// The connection failed.
    #[error("{address} does not answer: {why}")]
    Unreachable {
        /// The node's address.
        address: String,
        /// The transport error.
        why: String,
    },
    /// The call timed out.
    #[error("{address} did not answer within {}", crate::span::rounded(*after))]
    Deadline {
        /// The node's address.
        address: String,
        /// The timeout.
        after: Duration,
    },
    /// The call failed with another gRPC status.
    #[error("{address}: {code:?}: {why}")]
    Failed {
        /// The node's address.
        address: String,
        /// gRPC's code.
        code: Code,
        /// gRPC's message.
        why: String,
    },
    /// The address is malformed.
    #[error("{address:?} is not an address of the form host:port")]
    Address {
        /// The rejected address.
        address: String,
    },
    /// The call failed on all nodes tried, and some of them did not reply.
    #[error("{last}; no answer from: {}", silent.join(", "))]
    Silent {
        /// The last error, from a node that replied if there was one.
        last: Box<Self>,
        /// The unresponsive nodes, except the one that `last` names.
        silent: Vec<String>,
    },
}

impl AttemptError for CallError {
    fn failure(&self) -> AttemptFailure<'_> {
        match self {
            Self::Refused { refusal, .. } => AttemptFailure::Refused(refusal),
            Self::Unreachable { .. } => AttemptFailure::Unreachable,
            Self::Deadline { .. } => AttemptFailure::TimedOut,
            Self::Failed { .. } | Self::Address { .. } => AttemptFailure::Fatal,
            Self::Silent { last, .. } => last.failure(),
        }
    }
}

impl CallError {
    /// Whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Deadline { .. } => true,
            Self::Refused { refusal, .. } => matches!(
                **refusal,
                Refusal::NotLeader(_) | Refusal::NotReady(_) | Refusal::TooManyRequests(_) | Refusal::Indeterminate(_)
            ),
            Self::Silent { last, .. } => last.is_transient(),
            Self::Failed { .. } | Self::Address { .. } => false,
        }
    }

    /// Whether the node was unreachable or timed out.
    #[must_use]
    pub const fn is_unresponsive(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Deadline { .. })
    }

    /// The node's refusal, or `None` for any other error.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused { refusal, .. } => Some(refusal),
            Self::Silent { last, .. } => last.refusal(),
            Self::Unreachable { .. } | Self::Deadline { .. } | Self::Failed { .. } | Self::Address { .. } => None,
        }
    }

    /// Adds the unresponsive nodes that the error does not already name.
    #[must_use]
    pub(crate) fn with_unresponsive(self, silent: impl IntoIterator<Item = String>) -> Self {
        let named = match &self {
            Self::Unreachable { address, .. } | Self::Deadline { address, .. } => address.clone(),
            _ => String::new(),
        };
        let silent: Vec<String> = silent.into_iter().filter(|address| *address != named).collect();
        if silent.is_empty() { self } else { Self::Silent { last: Box::new(self), silent } }
    }
}

/// Sends `call` once, on a new connection.
pub(crate) async fn call<R: Reply>(
    trust: &Trust,
    expect: Expect,
    address: &str,
    call: Rpc<R>,
    deadline: Duration,
) -> Result<R, CallError> {
    let reply = send(trust, expect, address, &call.into_encoded(), deadline).await?;
    R::from_bytes(reply).map_err(|status| failed(address, deadline, &status))
}

fn send<'a>(
    trust: &'a Trust,
    expect: Expect,
    address: &'a str,
    call: &'a Encoded,
    deadline: Duration,
) -> Pending<'a, CallError> {
    let until = tokio::time::Instant::now() + deadline;
    Box::pin(with_channel(trust, expect, address, deadline, move |channel| call.send(channel, Some(until))))
}

/// Connects, and runs the calls of `run` on the channel. `deadline` limits both together.
pub(crate) async fn with_channel<T, F: Future<Output = Result<T, Status>>>(
    trust: &Trust,
    expect: Expect,
    address: &str,
    deadline: Duration,
    run: impl FnOnce(Channel) -> F,
) -> Result<T, CallError> {
    let dialer = Dialer::new(trust, expect, address).map_err(|_| CallError::Address { address: address.to_owned() })?;
    let answer = async { run(dialer.connect_timeout(deadline).connect().await.map_err(Status::unavailable)?).await };
    match tokio::time::timeout(deadline, answer).await {
        Ok(answer) => answer.map_err(|status| failed(address, deadline, &trust.explain(address, status))),
        Err(_) => Err(CallError::Deadline { address: address.to_owned(), after: deadline }),
    }
}

fn failed(address: &str, after: Duration, status: &Status) -> CallError {
    let address = address.to_owned();
    if let Some(refusal) = Refusal::from_status(status) {
        return CallError::Refused { address, refusal: Box::new(refusal) };
    }
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => CallError::Deadline { address, after },
        Code::Unavailable => CallError::Unreachable { address, why: status.message().to_owned() },
        // The connection broke during the call. A status sent by a server has no source.
        Code::Unknown | Code::Internal if std::error::Error::source(status).is_some() => {
            CallError::Unreachable { address, why: status.message().to_owned() }
        }
        code => CallError::Failed { address, code, why: status.message().to_owned() },
    }
}

/// Fetches the status of the meta node at `address`.
///
/// # Errors
/// [`CallError`].
pub async fn status(trust: &Trust, address: &str, deadline: Duration) -> Result<v1::StatusReply, CallError> {
    call(trust, Expect::META, address, rpc::status(&v1::StatusRequest {}), deadline).await
}

/// Fetches the status of the data node at `address`.
///
/// # Errors
/// [`CallError`].
pub async fn node_status(trust: &Trust, address: &str, deadline: Duration) -> Result<v1::NodeStatusReply, CallError> {
    call(trust, Expect::DATA_NODE, address, rpc::node_status(&v1::NodeStatusRequest {}), deadline).await
}

/// Fetches hashes of a meta node's canonical state: of the groups and indices in `at`, or of all groups if it is empty.
///
/// # Errors
/// [`CallError`].
pub async fn state_hash(
    trust: &Trust,
    address: &str,
    at: Vec<v1::GroupIndex>,
    deadline: Duration,
) -> Result<v1::StateHashReply, CallError> {
    call(trust, Expect::META, address, rpc::state_hash(&v1::StateHashRequest { at }), deadline).await
}

/// Transfers the leadership of `group` from the meta node at `address` to node `to`. Returns once `to` leads.
///
/// # Errors
/// [`CallError`].
pub async fn transfer_leader(
    trust: &Trust,
    address: &str,
    group: u32,
    to: u64,
    deadline: Duration,
) -> Result<v1::TransferLeaderReply, CallError> {
    call(trust, Expect::META, address, rpc::transfer_leader(&v1::TransferLeaderRequest { group, to }), deadline).await
}

/// Makes the meta node at `address` transfer its surplus leaderships. The reply lists the attempts.
///
/// # Errors
/// [`CallError`].
pub async fn balance_leaders(
    trust: &Trust,
    address: &str,
    deadline: Duration,
) -> Result<v1::BalanceLeadersReply, CallError> {
    call(trust, Expect::META, address, rpc::balance_leaders(&v1::BalanceLeadersRequest {}), deadline).await
}

/// Drains the meta node at `address` of leaderships, or ends the drain. The reply lists the groups it still leads.
///
/// # Errors
/// [`CallError`].
pub async fn drain(trust: &Trust, address: &str, undo: bool, deadline: Duration) -> Result<v1::DrainReply, CallError> {
    call(trust, Expect::META, address, rpc::drain(&v1::DrainRequest { undo }), deadline).await
}

/// Commits a no-op entry in `group`, which the node at `address` must lead.
///
/// # Errors
/// [`CallError`].
pub async fn stamp(trust: &Trust, address: &str, group: u32, deadline: Duration) -> Result<(), CallError> {
    call(trust, Expect::META, address, rpc::stamp(&v1::StampRequest { group }), deadline).await.map(drop)
}

/// Fetches the status of all `addresses` concurrently. The results are in the same order.
pub async fn status_all(
    trust: &Trust,
    addresses: &[String],
    deadline: Duration,
) -> Vec<Result<v1::StatusReply, CallError>> {
    let requests: Vec<_> = addresses
        .iter()
        .map(|address| {
            let trust = trust.clone();
            let address = address.clone();
            tokio::spawn(async move { status(&trust, &address, deadline).await })
        })
        .collect();
    let mut answers = Vec::with_capacity(requests.len());
    for task in requests {
        answers.push(task.await.expect("the status task does not panic"));
    }
    answers
}

/// Returns the `addresses` that fail a quick probe, provided that some other address passes it.
pub(crate) async fn silent(trust: &Trust, addresses: &[String], deadline: Duration) -> BTreeSet<String> {
    let answers = status_all(trust, addresses, PROBE_TIMEOUT.min(deadline)).await;
    let requests = addresses.iter().cloned().zip(answers);
    let is_silent = |answer: Result<_, CallError>| answer.is_err_and(|error| error.is_unresponsive());
    let silent: BTreeSet<_> = requests.filter_map(|(address, answer)| is_silent(answer).then_some(address)).collect();
    // If all fail, the probe is inconclusive.
    if silent.len() < addresses.len() { silent } else { BTreeSet::new() }
}

/// Fetches the status of the current meta nodes: those in `addresses` and those that their replies name. Omits nodes
/// that were removed or have moved to another address.
pub async fn status_of_present(
    trust: &Trust,
    addresses: &[String],
    deadline: Duration,
) -> (Vec<String>, Vec<Result<v1::StatusReply, CallError>>) {
    let named = status_all(trust, addresses, deadline).await;
    let others = others(addresses, &named);
    let answers = status_all(trust, &others, deadline).await;
    present(addresses.iter().cloned().zip(named).chain(others.into_iter().zip(answers)))
}

/// The meta nodes that the replies name and that have not been called yet.
fn others(addresses: &[String], answers: &[Result<v1::StatusReply, CallError>]) -> Vec<String> {
    let replies = || answers.iter().filter_map(|answer| answer.as_ref().ok());
    let retired: BTreeSet<u64> = replies().flat_map(|reply| reply.retired.iter().copied()).collect();
    let answered: BTreeSet<u64> = replies().map(|reply| reply.node).collect();
    let metas = replies().flat_map(|reply| &reply.metas);
    let missing = metas.filter(|meta| !retired.contains(&meta.node) && !answered.contains(&meta.node));
    let missing: BTreeMap<u64, String> = missing.map(|meta| (meta.node, meta.address.clone())).collect();
    missing.into_values().filter(|address| !addresses.contains(address)).collect()
}

/// Drops removed nodes, and failed addresses that no reply lists as a meta node.
fn present(
    requests: impl Iterator<Item = (String, Result<v1::StatusReply, CallError>)>,
) -> (Vec<String>, Vec<Result<v1::StatusReply, CallError>>) {
    let requests: Vec<_> = requests.collect();
    let replies = || requests.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let retired: BTreeSet<u64> = replies().flat_map(|reply| reply.retired.iter().copied()).collect();
    let metas: BTreeSet<String> = replies()
        .flat_map(|reply| &reply.metas)
        .filter(|it| !retired.contains(&it.node))
        .map(|it| it.address.clone())
        .collect();
    let keep = |address: &String, answer: &Result<v1::StatusReply, CallError>| match answer {
        Ok(reply) => !retired.contains(&reply.node),
        Err(_) => metas.is_empty() || metas.contains(address),
    };
    requests.into_iter().filter(|(address, answer)| keep(address, answer)).unzip()
}

/// Raises the cluster to the newest state version and returns that version. Idempotent.
///
/// # Errors
/// A permanent [`CallError`] immediately, such as for a meta node of an older build, otherwise the last error at the
/// deadline.
pub async fn finish_upgrade(trust: &Trust, metas: &[String], deadline: Duration) -> Result<u32, CallError> {
    let reply =
        members::call_directory_leader(trust, metas, rpc::finish_upgrade(&v1::FinishUpgradeRequest {}), deadline);
    Ok(reply.await?.state_version)
}

/// Bootstraps the cluster of `plan`. Tries its meta nodes in turn and follows leader hints. Idempotent.
///
/// # Errors
/// A permanent [`CallError`] immediately, otherwise the last error at the deadline. [`Refusal::AlreadyBootstrapped`]
/// only if a node belongs to another cluster.
pub async fn bootstrap(plan: &BootstrapPlan, trust: &Trust, deadline: Duration) -> Result<(), CallError> {
    let began = tokio::time::Instant::now();
    let left = || deadline.saturating_sub(began.elapsed());
    let member = |meta: &PlannedMeta| v1::MetaMember {
        node: meta.node,
        address: meta.address.clone(),
        certificate: Bytes::from(meta.certificate.encode()),
    };
    let request = v1::BootstrapRequest {
        cluster: Bytes::copy_from_slice(&plan.cluster.0),
        root: Bytes::copy_from_slice(&plan.root.0),
        shards: plan.shards,
        metas: plan.metas.iter().map(member).collect(),
    };
    let mut last = CallError::Address { address: String::new() };
    let mut hinted = None;
    while !plan.metas.is_empty() {
        let mut order = BootstrapOrder::new(&plan.metas, hinted);
        let mut bootstrapped = false;
        let mut pending = false;
        while let Some(meta) = order.next() {
            let answer =
                call(trust, Expect::META, &meta.address, rpc::bootstrap(&request), BOOTSTRAP_TIMEOUT.min(left())).await;
            let Err(error) = answer else { return Ok(()) };
            if let CallError::Refused { refusal, .. } = &error {
                match &**refusal {
                    Refusal::AlreadyBootstrapped(it) if it.cluster[..] == plan.cluster.0 => {
                        bootstrapped = true;
                        continue;
                    }
                    Refusal::NotLeader(it) => {
                        hinted = Some(it.leader);
                        order.prefer(it.leader);
                    }
                    _ => {}
                }
                pending = true;
            }
            if !error.is_transient() {
                return Err(error);
            }
            // A refusal is more informative than a later timeout or connection error.
            if matches!(error, CallError::Refused { .. }) || !matches!(last, CallError::Refused { .. }) {
                last = error;
            }
            if left().is_zero() {
                return Err(last);
            }
        }
        // "Already bootstrapped" from one node is not enough: another may still be completing the bootstrap.
        if bootstrapped && !pending {
            return Ok(());
        }
        tokio::time::sleep(BOOTSTRAP_PAUSE.min(left())).await;
    }
    Err(last)
}

/// The order of one round of bootstrap calls: each meta node once, hinted nodes first.
struct BootstrapOrder<'a>(VecDeque<&'a PlannedMeta>);

impl<'a> BootstrapOrder<'a> {
    fn new(metas: &'a [PlannedMeta], first: Option<u64>) -> Self {
        let mut order = Self(metas.iter().collect());
        if let Some(node) = first {
            order.prefer(node);
        }
        order
    }
    /// Moves `node` to the front if it is still queued.
    fn prefer(&mut self, node: u64) {
        if let Some(at) = self.0.iter().position(|meta| meta.node == node) {
            let meta = self.0.remove(at).expect("the index comes from position()");
            self.0.push_front(meta);
        }
    }
    fn next(&mut self) -> Option<&'a PlannedMeta> {
        self.0.pop_front()
    }
}

/// The node that reports itself as leader of `group` in the highest generation and term.
#[must_use]
pub fn leader_of<'a>(answers: impl IntoIterator<Item = &'a v1::StatusReply>, group: u32) -> Option<NodeId> {
    let leads = |reply: &'a v1::StatusReply| {
        let it = reply.groups.iter().find(|it| it.group == group && it.role == "leader")?;
        Some(((reply.generation, it.term), NodeId(reply.node)))
    };
    answers.into_iter().filter_map(leads).max().map(|(_, node)| node)
}

/// Hint for a call that the caller's roles do not permit.
pub const ADMINISTRATOR: &str = "this needs an administrator's credentials: --credentials or QUARRY_CREDENTIALS";

/// Distinguishes missing permissions from an outage.
///
/// # Errors
/// The refusal with a hint, if all calls failed and at least one was forbidden.
pub fn check_permitted<T>(answers: &[Result<T, CallError>]) -> Result<(), Failure> {
    let forbidden = |error: &&CallError| matches!(error, CallError::Refused { refusal, .. } if matches!(**refusal, Refusal::Forbidden(_)));
    match answers.iter().filter_map(|answer| answer.as_ref().err()).find(forbidden) {
        Some(error) if answers.iter().all(Result::is_err) => Err(Failure::from(error.clone()).hint(ADMINISTRATOR)),
        _ => Ok(()),
    }
}

/// Checks that at least one call succeeded.
///
/// # Errors
/// A failure that lists the error of each call.
pub fn require_reply<T>(answers: &[Result<T, CallError>]) -> Result<(), Failure> {
    if answers.iter().any(Result::is_ok) { Ok(()) } else { Err(no_reply_failure(answers)) }
}

/// Builds the failure for when no meta node replied, with the error of each call.
pub fn no_reply_failure<T>(answers: &[Result<T, CallError>]) -> Failure {
    let errors: Vec<String> = answers.iter().filter_map(|answer| Some(answer.as_ref().err()?.to_string())).collect();
    Failure::new(Exit::Unavailable, format!("no meta node answers: {}", errors.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Root;
    use quarry_wire::{certificate::Role, ids::CertificateSerial};

    pub(super) fn reply(node: u64, role: &str, term: u64, leader: u64) -> v1::StatusReply {
        let group = |group| v1::GroupStatus {
            group,
            role: role.to_owned(),
            term,
            leader,
            members: vec![1, 2, 3],
            ..Default::default()
        };
        v1::StatusReply {
            node,
            cluster: Bytes::from_static(&[1; 16]),
            groups: vec![group(0), group(1)],
            data_nodes: vec![v1::DataNodeStatus {
                node: 101,
                alive: true,
                standing: v1::Standing::Serving.into(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    pub(super) fn addresses() -> Vec<String> {
        (1..=3).map(|n| format!("127.0.0.1:{n}")).collect()
    }

    pub(super) fn gone() -> Result<v1::StatusReply, CallError> {
        Err(CallError::Unreachable { address: "127.0.0.1:1".to_owned(), why: "refused".to_owned() })
    }

    #[test]
    fn the_leader_of_the_highest_term_is_the_leader() {
        let answers = [reply(1, "leader", 3, 1), reply(2, "leader", 4, 2), reply(3, "follower", 4, 2)];
        assert_eq!(leader_of(&answers, 1), Some(NodeId(2)));
        assert_eq!(leader_of(&answers[2..], 1), None);
    }

    #[test]
    fn removed_nodes_are_not_reported_as_unreachable() {
        let mut shrunk = reply(1, "leader", 3, 1);
        shrunk.retired = vec![3];
        shrunk.metas = vec![1, 2, 4, 5]
            .into_iter()
            .map(|node| v1::MetaInfo { node, address: format!("127.0.0.1:{node}") })
            .collect();
        let answers = [Ok(shrunk), gone(), Ok(reply(3, "follower", 2, 1))];
        assert_eq!(others(&addresses(), &answers), ["127.0.0.1:4", "127.0.0.1:5"]);
        let (addresses, _) = present(addresses().into_iter().zip(answers));
        assert_eq!(addresses, ["127.0.0.1:1", "127.0.0.1:2"], "the third was removed, the second is missed");
    }

    #[test]
    fn a_plan_round_trips_and_rejects_unknown_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bootstrap.toml");
        let root = Root::generate().unwrap();
        let identity = root.certify(CertificateSerial(1), NodeId(1), Role::Meta).unwrap();
        let meta =
            PlannedMeta { node: 1, address: "127.0.0.1:1".to_owned(), certificate: identity.certificate.clone() };
        let plan = BootstrapPlan { cluster: root.cluster, root: root.public(), shards: 1, metas: vec![meta] };
        plan.write(&path).unwrap();
        assert_eq!(BootstrapPlan::read(&path).unwrap(), plan);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("shard_count = 1\n{text}")).unwrap();
        assert!(
            matches!(BootstrapPlan::read(&path), Err(PlanError::Layout { why, .. }) if why.contains("shard_count"))
        );
        std::fs::write(&path, text.replace("version = 1", "version = 9")).unwrap();
        assert!(matches!(BootstrapPlan::read(&path), Err(PlanError::Field { field: "version", .. })));
    }

    #[test]
    fn bootstrap_tries_each_node_once_and_follows_hints() {
        let root = Root::generate().unwrap();
        let meta = |node: u64| {
            let certificate = root.certify(CertificateSerial(node), NodeId(node), Role::Meta).unwrap().certificate;
            PlannedMeta { node, address: format!("127.0.0.1:{node}"), certificate }
        };
        let metas = [meta(1), meta(2), meta(3)];
        let mut order = BootstrapOrder::new(&metas, None);
        let mut next = |hint| {
            let node = order.next().map(|meta| meta.node);
            order.prefer(hint);
            node
        };
        // Hints that name no leader, an unknown node or a node already tried do not change the order.
        assert_eq!([next(3), next(1), next(0), next(9)], [Some(1), Some(3), Some(2), None]);
        assert_eq!(BootstrapOrder::new(&metas, Some(2)).0.iter().map(|meta| meta.node).collect::<Vec<_>>(), [2, 1, 3]);
    }
}
