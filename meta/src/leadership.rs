//! Offices: the leaderships that this node holds, and how it gives them to others: one by one so that all lead equally many, one that an
//! administrator names, all at once when the node drains.
//!
//! `leader_balance.rs` decides what moves to even out; here it is seen, waited for and done. A node that drains says so with each of its answers to
//! others, does not stand for election while others could, and hands back what it is given all the same. That it drains lives in memory
//! alone: a node that was started again takes part again.
//! Keeps: of one node, one hand over (or one drain) at a time; the log has the leader's last stamp before another leads.

use crate::{
    config::MetaConfig,
    groups::Groups,
    hosted::Hosted,
    leader_balance::{GroupLeader, LeaderTransfer, Reason, Settling, View, next_move},
    machine::Replicated,
    metrics, rpc,
};
use futures::future::{BoxFuture, join_all};
use quarry_meta_state::Directory;
use quarry_proto::refusal::Refusal;
use quarry_raft::{GroupId, GroupStatus, Host, RaftError, RaftNodeId, Role, Timing};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// How far behind in the log a voter may be and still be given the leadership: what it lacks, it gets before it stands.
const LAG_MAX: u64 = 2_000;
/// Between two looks of a node that evens nothing out: whether it drains.
const IDLE: Duration = Duration::from_secs(1);
/// Between two looks at a new cluster whose followers have not answered yet.
const SPREAD_PAUSE: Duration = Duration::from_millis(20);

/// One group's leadership, whatever the group replicates.
pub(crate) trait Leadership: Send + Sync {
    fn status(&self) -> GroupStatus;
    /// While this node leads: the other voters that answered lately and hold the log but for its end, and how far each is.
    fn transfer_targets(&self, timing: Timing) -> BTreeMap<RaftNodeId, u64>;
    /// Hands over and returns when `to` leads.
    fn transfer_to(&self, to: RaftNodeId, deadline: Instant) -> BoxFuture<'_, Result<(), RaftError>>;
    fn stand_for_election(&self, stand: bool);
    /// For how long no leader has spoken here.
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
        let (answering, last) = (self.group.answering(timing.election_min), status.last_log.map_or(0, |index| index.0));
        let fit = |(node, matched): (&RaftNodeId, &Option<quarry_raft::LogIndex>)| {
            let matched = matched.as_ref()?.0;
            let voter = status.members.get(node).is_some_and(|member| member.voter);
            (voter && answering.contains(node) && matched + LAG_MAX >= last).then_some((*node, matched))
        };
        status.matched.iter().filter_map(fit).collect()
    }

    fn transfer_to(&self, to: RaftNodeId, deadline: Instant) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            self.stamp_before_leaving(deadline).await;
            self.group.transfer_leader(to, deadline).await
        })
    }

    fn stand_for_election(&self, stand: bool) {
        self.group.stand_for_election(stand);
    }

    fn silence(&self) -> Duration {
        self.group.silence()
    }
}

/// A leadership that this node could not give away, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailedTransfer {
    pub(crate) group: GroupId,
    pub(crate) why: String,
}

/// Transfers this node's Raft leaderships to other nodes.
pub(crate) struct Leaderships {
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    /// Held during a transfer: concurrent transfers would make their targets campaign against each other.
    transfer_lock: tokio::sync::Mutex<()>,
}

impl Leaderships {
    pub(crate) fn new(config: Arc<MetaConfig>, host: Host, groups: Arc<Groups>) -> Self {
        Self { config, host, groups, transfer_lock: tokio::sync::Mutex::new(()) }
    }

    /// Whether this node is draining and so accepts no leadership.
    pub(crate) fn is_draining(&self) -> bool {
        self.host.is_draining()
    }

    /// Looks after this node's offices until it is dropped: gives away what is more than its share, or all while it drains.
    pub(crate) async fn keep(self: Arc<Self>) {
        let timing = self.config.timing;
        let mut settling = Settling::default();
        loop {
            sleep(self.config.balance_every.unwrap_or(IDLE)).await;
            if self.host.is_draining() {
                self.campaign_if_leaderless();
                for failed in self.transfer_all(Instant::now() + timing.election_max).await {
                    tracing::debug!(group = %failed.group, why = failed.why, "this node drains and still leads");
                }
                continue;
            }
            // A turn of before may have said otherwise just after the drain was undone.
            self.stand(true);
            if self.config.balance_every.is_some() && !self.members_change() {
                // Whoever won an election, or came back, keeps still for as long as another election could take.
                let view = self.look(Some((&mut settling, 2 * timing.election_max)));
                if let Some(it) = next_move(&view) {
                    // It told how it went; what did not happen is looked at again.
                    drop(self.make(it, Instant::now() + timing.election_max).await);
                }
            }
        }
    }

    /// While members change, whoever leaves gives his offices away: nothing else moves meanwhile.
    fn members_change(&self) -> bool {
        self.groups.directory.read(|directory| directory.change_under_way().is_some())
    }

    /// What this node sees; with `settling`, only what has been so for a while is fit to move.
    fn look(&self, mut settling: Option<(&mut Settling, Duration)>) -> View {
        let (timing, now, mut draining) = (self.config.timing, Instant::now(), self.host.draining_peers());
        // A member that is about to leave has just handed its offices on.
        let leaves = |directory: &Directory| directory.change_under_way()?.change.leaves();
        draining.extend(self.groups.directory.read(leaves).map(|node| RaftNodeId(node.0)));
        let seat = |leadership: &dyn Leadership| {
            let status = leadership.status();
            let voters: BTreeSet<_> =
                status.members.iter().filter(|(_, member)| member.voter).map(|(node, _)| *node).collect();
            // A leader that has just begun has nothing to give yet.
            let leads = status.leader_since.map(|_| status.term);
            let mut transfer_targets: BTreeSet<_> =
                leads.map(|_| leadership.transfer_targets(timing).into_keys().collect()).unwrap_or_default();
            if let Some((settling, quiet)) = &mut settling {
                transfer_targets = settling.observe(now, status.group, leads, &transfer_targets, *quiet);
            }
            let leader = status.leader.map(|(node, _)| node);
            (!voters.is_empty()).then_some(GroupLeader { group: status.group, leader, voters, transfer_targets })
        };
        let groups = all(&self.groups).filter_map(seat).collect();
        View { me: RaftNodeId(self.config.node.0), groups, draining }
    }

    /// Makes one move; whether it happened.
    async fn make(&self, it: LeaderTransfer, deadline: Instant) -> Result<(), String> {
        let Ok(_turn) = timeout_at(deadline, self.transfer_lock.lock()).await else {
            return Err("this node is handing over others".to_owned());
        };
        let leadership = all(&self.groups)
            .find(|leadership| leadership.status().group == it.group)
            .ok_or("there is no such group")?;
        let result = leadership.transfer_to(it.to, deadline).await;
        tell(&result, it, Reason::Balance);
        result.map_err(|error| error.to_string())
    }

    /// Gives away all that is more than this node's share, one after the other without a pause, until the deadline. Says what was tried.
    pub(crate) async fn spread(&self, deadline: Instant) -> Vec<(LeaderTransfer, Result<(), String>)> {
        let mut tried: Vec<(LeaderTransfer, Result<(), String>)> = Vec::new();
        let refused = |tried: &[(LeaderTransfer, Result<(), String>)]| tried.iter().any(|(_, result)| result.is_err());
        while !self.host.is_draining() && !refused(&tried) {
            let view = self.look(None);
            let Some(it) = next_move(&view) else { break };
            tried.push((it, self.make(it, deadline.min(Instant::now() + self.config.timing.election_max)).await));
        }
        tried
    }

    /// Spreads the leaderships of a cluster that was just made, as far as its nodes take them by the deadline: what is left over moves later.
    pub(crate) async fn spread_anew(&self, deadline: Instant) {
        while self.config.balance_every.is_some() && Instant::now() < deadline {
            if next_move(&self.look(None).if_all_could()).is_none() {
                return;
            }
            if self.spread(deadline).await.iter().any(|(_, result)| result.is_err()) {
                return;
            }
            // The followers have not answered yet.
            sleep(SPREAD_PAUSE).await;
        }
    }

    /// Hands the leadership of one group to the node that was named.
    pub(crate) async fn transfer<S: Replicated>(
        &self,
        hosted: &Hosted<S>,
        to: RaftNodeId,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        if self.host.draining_peers().contains(&to) {
            return Err(rpc::not_ready(format!("node {to} drains: it takes no leadership"), IDLE));
        }
        let Ok(_turn) = timeout_at(deadline, self.transfer_lock.lock()).await else {
            return Err(rpc::not_ready("this node is handing over other leaderships", rpc::RETRY));
        };
        let led = hosted.group.leads().is_some();
        let result = hosted.transfer_to(to, deadline).await;
        if led {
            tell(&result, LeaderTransfer { group: hosted.id(), to }, Reason::Operator);
        }
        result.map_err(|error| match error {
            RaftError::NotLeader { leader } => rpc::not_leader(hosted.id(), leader),
            RaftError::Membership { why } => Refusal::malformed("to", "a voter of the group", why),
            RaftError::ShuttingDown => rpc::not_ready("this node is shutting down", IDLE),
            error => rpc::indeterminate(error.to_string()),
        })
    }

    /// Begins to drain, or goes on: gives all leaderships away and wants none. Says what this node still leads at the deadline.
    pub(crate) async fn drain(&self, deadline: Instant) -> Vec<FailedTransfer> {
        self.host.set_draining(true);
        self.stand(false);
        self.transfer_all(deadline).await
    }

    /// Takes part again.
    pub(crate) fn undo_drain(&self) {
        self.host.set_draining(false);
        self.stand(true);
    }

    fn stand(&self, stand: bool) {
        for leadership in all(&self.groups) {
            leadership.stand_for_election(stand);
        }
    }

    /// While this node drains, others lead; but a group must not stay without a leader because all that are left drain.
    fn campaign_if_leaderless(&self) {
        for leadership in all(&self.groups) {
            leadership.stand_for_election(leadership.silence() >= 2 * self.config.timing.election_max);
        }
    }

    /// Gives all leaderships away, all groups at once. Says what this node still leads.
    async fn transfer_all(&self, deadline: Instant) -> Vec<FailedTransfer> {
        let busy = "this node was handing over other leaderships";
        let Ok(_turn) = timeout_at(deadline, self.transfer_lock.lock()).await else {
            let led = all(&self.groups).filter(|leadership| leadership.status().role == Role::Leader);
            return led
                .map(|leadership| FailedTransfer { group: leadership.status().group, why: busy.to_owned() })
                .collect();
        };
        join_all(all(&self.groups).map(|leadership| self.leave(leadership, deadline)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Hands one leadership to the voter that holds most of the log, if this node leads. Only those that answered lately and do not drain
    /// themselves are tried, each for no longer than an election takes: when the others leave at the same time, nobody is left to lead, and
    /// nothing is gained by waiting.
    async fn leave(&self, leadership: &dyn Leadership, deadline: Instant) -> Option<FailedTransfer> {
        let timing = self.config.timing;
        let mut tried = BTreeSet::new();
        let mut why = "no other voter answers, holds the log and does not drain".to_owned();
        loop {
            let status = leadership.status();
            if status.role != Role::Leader {
                return None;
            }
            let draining = self.host.draining_peers();
            let transfer_targets = leadership.transfer_targets(timing);
            let fit = transfer_targets.iter().filter(|(node, _)| !tried.contains(*node) && !draining.contains(*node));
            let target = fit.max_by_key(|(node, matched)| (**matched, **node)).map(|(node, _)| *node);
            let Some(to) = target.filter(|_| Instant::now() < deadline) else {
                return Some(FailedTransfer { group: status.group, why });
            };
            let result = leadership.transfer_to(to, deadline.min(Instant::now() + timing.election_max)).await;
            tell(&result, LeaderTransfer { group: status.group, to }, Reason::Drain);
            if let Err(error) = result {
                why = format!("node {to} did not take it: {error}");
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

fn tell(result: &Result<(), RaftError>, it: LeaderTransfer, reason: Reason) {
    let (LeaderTransfer { group, to }, reason_name) = (it, reason.name());
    match result {
        Ok(()) => {
            metrics::leader_moved(reason);
            tracing::info!(%group, %to, reason = reason_name, "the leadership was handed over");
        }
        Err(error) => {
            tracing::warn!(%group, %to, reason = reason_name, %error, "the leadership was not handed over");
        }
    }
}
