//! Transfers this node's Raft leaderships: for balancing, at an operator's request, or to drain the node.
//!
//! `leader_balance.rs` plans the balancing transfers. A draining node flags its Raft replies, campaigns only for groups
//! that stay leaderless, and transfers any leadership that it still wins. A node drains on request, while it is deaf
//! to data nodes, and while it is impaired. No cause ends another. The drain is not persisted, so a restart ends it.
//!
//! Invariants: a node runs one transfer or one drain at a time, and a leader logs its last stamp before a transfer.

use crate::{
    calls::refusals,
    groups::Groups,
    members::leader_balance::{GroupLeader, LeaderTransfer, Stability, View, next_transfer},
    metrics,
    metrics::Reason,
    replica::{hosted::Hosted, machine::Replicated},
};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quarry_meta_state::Directory;
use quarry_proto::refusal::Refusal;
use quarry_raft::{GroupId, GroupStatus, Host, RaftError, RaftNodeId, Role, Timing};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum lag of a transfer target, in entries. The target catches up before it campaigns.
const LAG_MAX: u64 = 2_000;
/// Interval of the drain check when balancing is disabled.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval while the followers of a new cluster have not replied yet.
const BOOTSTRAP_POLL: Duration = Duration::from_millis(20);

/// The leadership operations of a group, independent of its state machine type.
pub(crate) trait Leadership: Send + Sync {
    fn status(&self) -> GroupStatus;
    /// The responsive, nearly caught-up voters with their match indexes. Empty unless this node leads.
    fn transfer_targets(&self, timing: Timing) -> BTreeMap<RaftNodeId, u64>;
    /// Transfers the leadership and waits until `to` leads.
    fn transfer_to(&self, to: RaftNodeId, deadline: Instant) -> BoxFuture<'_, Result<(), RaftError>>;
    fn allow_campaign(&self, allow: bool);
    /// The time since the last contact with a leader.
    fn silence(&self) -> Duration;
}

impl<S: Replicated> Leadership for Hosted<S> {
    fn status(&self) -> GroupStatus {
        self.group.status()
    }

    fn transfer_targets(&self, timing: Timing) -> BTreeMap<RaftNodeId, u64> {
        let status = self.group.status();
        if status.role != Role::Leader {
            return BTreeMap::new();
        }
        let answering = self.group.answering(timing.election_min);
        let last = status.last_log.map_or(0, |index| index.0);
        let eligible = |(node, matched): (&RaftNodeId, &Option<quarry_raft::LogIndex>)| {
            let matched = matched.as_ref()?.0;
            let voter = status.members.get(node).is_some_and(|member| member.voter);
            (voter && answering.contains(node) && matched + LAG_MAX >= last).then_some((*node, matched))
        };
        status.matched.iter().filter_map(eligible).collect()
    }

    fn transfer_to(&self, to: RaftNodeId, deadline: Instant) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            self.stamp_before_transfer(deadline).await;
            self.group.transfer_leader(to, deadline).await
        })
    }

    fn allow_campaign(&self, allow: bool) {
        self.group.allow_campaign(allow);
    }

    fn silence(&self) -> Duration {
        self.group.silence()
    }
}

/// A leadership that this node failed to transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailedTransfer {
    pub(crate) group: GroupId,
    pub(crate) why: String,
}

/// Why this node drains.
#[derive(Default)]
struct DrainCauses {
    /// By an operator, an invalid certificate or a shutdown.
    is_requested: bool,
    is_deaf: bool,
    is_impaired: bool,
}

/// Transfers this node's Raft leaderships to other nodes.
pub(crate) struct Leaderships {
    host: Host,
    groups: Arc<Groups>,
    timing: Timing,
    balance_every: Option<Duration>,
    causes: Mutex<DrainCauses>,
    /// Held during a transfer: concurrent transfers would make their targets campaign against each other.
    transfer_lock: tokio::sync::Mutex<()>,
}

impl Leaderships {
    pub(crate) fn new(host: Host, groups: Arc<Groups>, timing: Timing, balance_every: Option<Duration>) -> Self {
        Self {
            host,
            groups,
            timing,
            balance_every,
            causes: Mutex::default(),
            transfer_lock: tokio::sync::Mutex::new(()),
        }
    }

    /// Whether this node drains because of [`Self::drain`].
    pub(crate) fn is_drain_requested(&self) -> bool {
        self.causes.lock().is_requested
    }

    /// Balances this node's leaderships until dropped. While the node is draining, transfers all of them.
    pub(crate) async fn run(self: Arc<Self>) {
        let timing = self.timing;
        let mut stability = Stability::default();
        loop {
            sleep(self.balance_every.unwrap_or(IDLE_INTERVAL)).await;
            if self.host.is_draining() {
                self.campaign_if_leaderless();
                for failed in self.transfer_all(Instant::now() + timing.election_max).await {
                    tracing::debug!(group = %failed.group, why = failed.why, "draining node still leads the group");
                }
                continue;
            }
            // The previous iteration may have disabled campaigns just after a drain was undone.
            self.allow_campaigns(true);
            if self.balance_every.is_some() && !self.is_changing_members() {
                // Skip new leaders and returning followers for as long as another election could take.
                let view = self.view(Some((&mut stability, 2 * timing.election_max)));
                if let Some(transfer) = next_transfer(&view) {
                    // The result is already logged.
                    let has_moved = self.execute(transfer, Instant::now() + timing.election_max).await.is_ok();
                    stability.record_transfer(Instant::now(), transfer.to, has_moved);
                }
            }
        }
    }

    /// Balancing pauses during a membership change, in which the leaving node transfers its own leaderships.
    fn is_changing_members(&self) -> bool {
        self.groups.directory.read(|directory| directory.change_under_way().is_some())
    }

    /// Builds the balancer's input. With `stability`, only stable transfer targets are included.
    fn view(&self, mut stability: Option<(&mut Stability, Duration)>) -> View {
        let timing = self.timing;
        let now = Instant::now();
        let mut draining = self.host.draining_peers();
        // A leaving member must not get its leaderships back.
        let leaves = |directory: &Directory| directory.change_under_way()?.change.leaving_node();
        draining.extend(self.groups.directory.read(leaves).map(|node| RaftNodeId(node.0)));
        let group_leader = |leadership: &dyn Leadership| {
            let status = leadership.status();
            let voters: BTreeSet<_> =
                status.members.iter().filter(|(_, member)| member.voter).map(|(node, _)| *node).collect();
            // A new leader transfers nothing until it has applied the entries of earlier terms.
            let leads = status.leader_since.map(|_| status.term);
            let mut transfer_targets: BTreeSet<_> =
                leads.map(|_| leadership.transfer_targets(timing).into_keys().collect()).unwrap_or_default();
            if let Some((stability, stable_for)) = &mut stability {
                transfer_targets = stability.observe(now, status.group, leads, &transfer_targets, *stable_for);
            }
            let leader = status.leader.map(|(node, _)| node);
            (!voters.is_empty()).then_some(GroupLeader { group: status.group, leader, voters, transfer_targets })
        };
        let groups = all(&self.groups).filter_map(group_leader).collect();
        View { me: self.host.node(), groups, draining }
    }

    /// Executes one balancing transfer.
    async fn execute(&self, transfer: LeaderTransfer, deadline: Instant) -> Result<(), String> {
        let Ok(_guard) = timeout_at(deadline, self.transfer_lock.lock()).await else {
            return Err("another leadership transfer is in progress".to_owned());
        };
        let leadership = all(&self.groups)
            .find(|leadership| leadership.status().group == transfer.group)
            .ok_or("there is no such group")?;
        let result = leadership.transfer_to(transfer.to, deadline).await;
        record_transfer(&result, transfer, Reason::Balance);
        result.map_err(|error| error.to_string())
    }

    /// Transfers all surplus leaderships back to back, until the deadline or a failure. Returns every attempt.
    pub(crate) async fn balance(&self, deadline: Instant) -> Vec<(LeaderTransfer, Result<(), String>)> {
        let mut tried: Vec<(LeaderTransfer, Result<(), String>)> = Vec::new();
        let refused = |tried: &[(LeaderTransfer, Result<(), String>)]| tried.iter().any(|(_, result)| result.is_err());
        while !self.host.is_draining() && !refused(&tried) {
            let view = self.view(None);
            let Some(transfer) = next_transfer(&view) else { break };
            tried.push((
                transfer,
                self.execute(transfer, deadline.min(Instant::now() + self.timing.election_max)).await,
            ));
        }
        tried
    }

    /// Balances a new cluster until the deadline. The background task corrects any remaining imbalance.
    pub(crate) async fn balance_new_cluster(&self, deadline: Instant) {
        while self.balance_every.is_some() && Instant::now() < deadline {
            if next_transfer(&self.view(None).with_all_voters_eligible()).is_none() {
                return;
            }
            if self.balance(deadline).await.iter().any(|(_, result)| result.is_err()) {
                return;
            }
            // The followers have not replied yet.
            sleep(BOOTSTRAP_POLL).await;
        }
    }

    /// Transfers one group's leadership at an operator's request.
    pub(crate) async fn transfer<S: Replicated>(
        &self,
        hosted: &Hosted<S>,
        to: RaftNodeId,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        if self.host.draining_peers().contains(&to) {
            return Err(refusals::not_ready(format!("node {to} is draining and accepts no leadership"), IDLE_INTERVAL));
        }
        let Ok(_guard) = timeout_at(deadline, self.transfer_lock.lock()).await else {
            return Err(refusals::not_ready("another leadership transfer is in progress", refusals::RETRY));
        };
        let led = hosted.group.leads().is_some();
        let result = hosted.transfer_to(to, deadline).await;
        if led {
            record_transfer(&result, LeaderTransfer { group: hosted.id(), to }, Reason::Operator);
        }
        result.map_err(|error| match error {
            RaftError::NotLeader { leader } => refusals::not_leader(hosted.id(), leader),
            RaftError::Membership { why } => Refusal::malformed("to", "a voter of the group", why),
            RaftError::ShuttingDown => refusals::not_ready("this node is shutting down", IDLE_INTERVAL),
            error => refusals::indeterminate(error.to_string()),
        })
    }

    /// Starts or continues a drain. Returns the leaderships that could not be transferred by the deadline.
    pub(crate) async fn drain(&self, deadline: Instant) -> Vec<FailedTransfer> {
        self.change_causes(|causes| causes.is_requested = true);
        self.transfer_all(deadline).await
    }

    /// Ends the requested drain, so that this node accepts leaderships again unless it is deaf or impaired.
    pub(crate) fn undo_drain(&self) {
        self.change_causes(|causes| causes.is_requested = false);
    }

    /// Starts or ends the drain of a node that hears fewer data nodes than a peer.
    pub(crate) async fn set_deaf(&self, is_deaf: bool) {
        self.change_causes(|causes| causes.is_deaf = is_deaf);
        if is_deaf {
            // `run` retries the transfers that fail here.
            self.transfer_all(Instant::now() + self.timing.election_max).await;
        }
    }

    /// Starts or ends the drain of a node whose machine has a fault.
    pub(crate) async fn set_impaired(&self, is_impaired: bool) {
        self.change_causes(|causes| causes.is_impaired = is_impaired);
        if is_impaired {
            self.transfer_all(Instant::now() + self.timing.election_max).await;
        }
    }

    fn change_causes(&self, change: impl FnOnce(&mut DrainCauses)) {
        let mut causes = self.causes.lock();
        change(&mut causes);
        let is_draining = causes.is_requested || causes.is_deaf || causes.is_impaired;
        self.host.set_draining(is_draining);
        self.allow_campaigns(!is_draining);
    }

    fn allow_campaigns(&self, allow: bool) {
        for leadership in all(&self.groups) {
            leadership.allow_campaign(allow);
        }
    }

    /// Lets a draining node campaign for leaderless groups, because all remaining voters may be draining too.
    fn campaign_if_leaderless(&self) {
        for leadership in all(&self.groups) {
            leadership.allow_campaign(leadership.silence() >= 2 * self.timing.election_max);
        }
    }

    /// Transfers all leaderships concurrently and returns the failures.
    async fn transfer_all(&self, deadline: Instant) -> Vec<FailedTransfer> {
        let busy = "another leadership transfer is in progress";
        let Ok(_guard) = timeout_at(deadline, self.transfer_lock.lock()).await else {
            let led = all(&self.groups).filter(|leadership| leadership.status().role == Role::Leader);
            return led
                .map(|leadership| FailedTransfer { group: leadership.status().group, why: busy.to_owned() })
                .collect();
        };
        join_all(all(&self.groups).map(|leadership| self.transfer_away(leadership, deadline)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Transfers one leadership, if held, to the most up-to-date voter.
    ///
    /// Each responsive, non-draining voter gets one attempt of at most an election timeout. Waiting longer would only
    /// delay the shutdown when all nodes stop together.
    async fn transfer_away(&self, leadership: &dyn Leadership, deadline: Instant) -> Option<FailedTransfer> {
        let timing = self.timing;
        let mut tried = BTreeSet::new();
        let mut why = "no other voter can take over: all are unreachable, lagging or draining".to_owned();
        loop {
            let status = leadership.status();
            if status.role != Role::Leader {
                return None;
            }
            let draining = self.host.draining_peers();
            let transfer_targets = leadership.transfer_targets(timing);
            let eligible =
                transfer_targets.iter().filter(|(node, _)| !tried.contains(*node) && !draining.contains(*node));
            let target = eligible.max_by_key(|(node, matched)| (**matched, **node)).map(|(node, _)| *node);
            let to = match target {
                Some(to) if Instant::now() < deadline => to,
                _ => return Some(FailedTransfer { group: status.group, why }),
            };
            let result = leadership.transfer_to(to, deadline.min(Instant::now() + timing.election_max)).await;
            record_transfer(&result, LeaderTransfer { group: status.group, to }, Reason::Drain);
            if let Err(error) = result {
                why = format!("transfer to node {to} failed: {error}");
            }
            tried.insert(to);
        }
    }
}

/// The number of groups that this node leads.
pub(crate) fn count_led(groups: &Groups) -> usize {
    all(groups).filter(|group| group.status().role == Role::Leader).count()
}

/// The leaderships of all groups, the directory's first.
fn all(groups: &Groups) -> impl Iterator<Item = &dyn Leadership> + Send {
    let shards = groups.shards.iter().map(|shard| &*shard.hosted as &dyn Leadership);
    std::iter::once(&*groups.directory as &dyn Leadership).chain(shards)
}

fn record_transfer(result: &Result<(), RaftError>, transfer: LeaderTransfer, reason: Reason) {
    let LeaderTransfer { group, to } = transfer;
    let reason_name = reason.name();
    match result {
        Ok(()) => {
            metrics::leader_moved(reason);
            tracing::info!(%group, %to, reason = reason_name, "leadership transferred");
        }
        Err(error) => {
            tracing::warn!(%group, %to, reason = reason_name, %error, "leadership transfer failed");
        }
    }
}
