//! Applies a membership change of the meta nodes to all Raft groups.
//!
//! The directory records the goal ([`MemberChange`]), and each group's Raft membership records its progress. Every node
//! derives the [`next_step`] of the groups that it leads from these two, so no coordination is needed and a new leader
//! resumes where the last one stopped.
//!
//! `service/admin/members.rs` decides whether a change may begin. A node leaves the directory's group last, so that it
//! can follow the change for as long as possible.

use crate::{
    calls::refusals::{RETRY, not_ready},
    config::MetaConfig,
    groups::Groups,
    members::peers::collect_statuses,
    replica::{
        hosted::{Hosted, PROPOSAL_TIMEOUT},
        machine::Replicated,
    },
};
use futures::future::join_all;
use quarry_meta_state::{
    Directory,
    directory::{DirectoryCommand, DirectoryOutcome, MemberChange, NumberedChange},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_raft::{GroupStatus, LogIndex, Member, RaftNodeId, Role};
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Maximum lag, in entries, at which a learner may be promoted.
pub(crate) const LAG_MAX: u64 = 1_000;
/// Poll interval during a change.
const PAUSE: Duration = Duration::from_millis(50);
/// A peer that takes longer to reply counts as unresponsive.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The next step of a membership change in one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// The change is complete in this group.
    Done,
    /// Start replicating to this node.
    AddLearner {
        node: RaftNodeId,
        address: String,
    },
    /// Transfer the leadership, because the leader is leaving.
    TransferLeadership,
    /// Make these nodes the voters and remove all other voters.
    SetVoters(BTreeSet<RaftNodeId>),
    RemoveLearner(RaftNodeId),
    Wait(Wait),
}

/// Why a group cannot take its next step yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wait {
    /// The previous step is not known to be committed.
    Commit,
    /// The node is `lag` entries behind; `None` if it has not replied yet.
    Behind { node: RaftNodeId, lag: Option<u64> },
    /// The node is not a member of the group.
    NotAMember(RaftNodeId),
    /// The directory changes only after all shards.
    Shards,
    /// The leaving node is the only voter.
    LastVoter,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done => f.write_str("done"),
            Self::AddLearner { node, .. } => write!(f, "add node {node} as a learner"),
            Self::TransferLeadership => f.write_str("transfer the leadership"),
            Self::SetVoters(voters) => {
                let voters: Vec<String> = voters.iter().map(ToString::to_string).collect();
                write!(f, "make {} the voters", voters.join(", "))
            }
            Self::RemoveLearner(node) => write!(f, "remove learner {node}"),
            Self::Wait(Wait::Commit) => f.write_str("wait until the last step is committed"),
            Self::Wait(Wait::Behind { node, lag: Some(lag) }) => {
                write!(f, "wait for node {node}, which lacks {lag} entries")
            }
            Self::Wait(Wait::Behind { node, lag: None }) => write!(f, "wait for node {node} to catch up"),
            Self::Wait(Wait::NotAMember(node)) => write!(f, "wait: node {node} is not a member"),
            Self::Wait(Wait::Shards) => f.write_str("wait for the shards"),
            Self::Wait(Wait::LastVoter) => f.write_str("wait: there is no other voter"),
        }
    }
}

/// The local view of one group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub(crate) members: &'a BTreeMap<RaftNodeId, Member>,
    /// Whether the last change of `members` is known to be committed.
    pub(crate) settled: bool,
    pub(crate) leader: Option<RaftNodeId>,
    /// The lag of the joining node in entries. Known only on the leader, after the node has replied.
    pub(crate) lag: Option<u64>,
    /// False for the directory until all shards are done.
    pub(crate) may_leave: bool,
}

/// The next step of a group. Any prefix of the steps may already have been executed, by any leader.
pub(crate) fn next_step(change: &MemberChange, view: View<'_>) -> Step {
    match change {
        MemberChange::Add { node, address } => {
            let node = RaftNodeId(node.0);
            if !view.members.contains_key(&node) {
                return Step::AddLearner { node, address: address.clone() };
            }
            if view.settled { Step::Done } else { Step::Wait(Wait::Commit) }
        }
        MemberChange::Promote { node } => {
            let node = RaftNodeId(node.0);
            match view.members.get(&node) {
                None => Step::Wait(Wait::NotAMember(node)),
                Some(member) if member.voter && view.settled => Step::Done,
                Some(member) => promotion_step(node, member.voter, voters_with(view.members, Some(node), None), view),
            }
        }
        MemberChange::Remove { node } => removal_step(RaftNodeId(node.0), view),
        MemberChange::Replace { old, new, address } => {
            let old = RaftNodeId(old.0);
            let new = RaftNodeId(new.0);
            let votes = |node| view.members.get(&node).map(|member| member.voter);
            // `None` is no member, `Some(false)` a learner, and `Some(true)` a voter.
            match (votes(new), votes(old)) {
                (None, _) => Step::AddLearner { node: new, address: address.clone() },
                (Some(true), None) if view.settled => Step::Done,
                (Some(true), Some(false)) if view.settled => removal_step(old, view),
                // The only voter needs a successor before it can transfer the leadership.
                (Some(false), _) if voters_with(view.members, None, Some(old)).is_empty() => {
                    promotion_step(new, false, [old, new].into(), view)
                }
                (Some(_), _) if view.leader == Some(old) => Step::TransferLeadership,
                (Some(_), _) if !view.may_leave => Step::Wait(Wait::Shards),
                (Some(voter), _) => promotion_step(new, voter, voters_with(view.members, Some(new), Some(old)), view),
            }
        }
    }
}

/// Promotes a learner once it has caught up, or resumes an interrupted promotion.
fn promotion_step(node: RaftNodeId, is_voter: bool, voters: BTreeSet<RaftNodeId>, view: View<'_>) -> Step {
    match view.lag {
        _ if is_voter => Step::SetVoters(voters),
        Some(lag) if lag <= LAG_MAX => Step::SetVoters(voters),
        lag => Step::Wait(Wait::Behind { node, lag }),
    }
}

fn removal_step(node: RaftNodeId, view: View<'_>) -> Step {
    let rest = voters_with(view.members, None, Some(node));
    match view.members.get(&node) {
        None if view.settled => Step::Done,
        None => Step::Wait(Wait::Commit),
        Some(_) if rest.is_empty() => Step::Wait(Wait::LastVoter),
        // The directory transfers early too: a node that has left the shards cannot observe their progress.
        Some(_) if view.leader == Some(node) => Step::TransferLeadership,
        Some(_) if !view.may_leave => Step::Wait(Wait::Shards),
        Some(member) if !member.voter => Step::RemoveLearner(node),
        Some(_) => Step::SetVoters(rest),
    }
}

/// The next step to remove retired members while no change is in progress. A leader with a stale directory replica may
/// have added them again.
fn retired_member_step(retired: &BTreeSet<RaftNodeId>, view: View<'_>) -> Step {
    let strays = view.members.keys().filter(|node| retired.contains(node));
    strays.map(|node| removal_step(*node, view)).find(|step| !matches!(step, Step::Wait(_))).unwrap_or(Step::Done)
}

/// The current voters plus `added`, minus `removed`.
pub(crate) fn voters_with(
    members: &BTreeMap<RaftNodeId, Member>,
    added: Option<RaftNodeId>,
    removed: Option<RaftNodeId>,
) -> BTreeSet<RaftNodeId> {
    let voters = members.iter().filter(|(_, member)| member.voter).map(|(node, _)| *node);
    voters.chain(added).filter(|node| Some(*node) != removed).collect()
}

fn step(change: &MemberChange, status: &GroupStatus, may_leave: bool) -> Step {
    next_step(change, view(status, change.joining_node().map(|node| RaftNodeId(node.0)), may_leave))
}

fn view(status: &GroupStatus, joining: Option<RaftNodeId>, may_leave: bool) -> View<'_> {
    let matched = joining.and_then(|node| status.matched.get(&node).copied().flatten());
    let last = status.last_log.map_or(0, |index| index.0);
    View {
        members: &status.members,
        settled: status.settled,
        leader: status.leader.as_ref().map(|(node, _)| *node),
        lag: matched.map(|matched| last.saturating_sub(matched.0)),
        may_leave,
    }
}

/// The next step of every group according to the local replicas, in group order.
pub(crate) fn steps(groups: &Groups, change: &MemberChange) -> Vec<Step> {
    let shards: Vec<Step> =
        groups.shards.iter().map(|shard| step(change, &shard.hosted.group.status(), true)).collect();
    let may_leave = shards.iter().all(|step| *step == Step::Done);
    std::iter::once(step(change, &groups.directory.group.status(), may_leave)).chain(shards).collect()
}

/// Drives membership changes until the directory stops.
pub(crate) async fn run(config: Arc<MetaConfig>, groups: Arc<Groups>) {
    let mut watch = groups.directory.watch();
    loop {
        watch.mark_unchanged();
        let under_way = groups.directory.read(|directory| directory.change_under_way().cloned());
        let Some(change) = under_way else {
            if remove_retired_members(&groups).await {
                sleep(PAUSE).await;
            } else if watch.changed().await.is_err() {
                return;
            }
            continue;
        };
        let steps = steps(&groups, &change.change);
        if steps.iter().all(|step| *step == Step::Done) {
            finish_change(&config, &groups, &change).await;
        } else {
            let (first, rest) = steps.split_first().expect("there is a directory");
            let shards = groups.shards.iter().zip(rest).map(|(shard, step)| execute(&shard.hosted, step));
            tokio::join!(execute(&groups.directory, first), join_all(shards));
        }
        if groups.directory.group.status().role == Role::Stopped {
            return;
        }
        sleep(PAUSE).await;
    }
}

/// Removes retired nodes from the groups that this node leads. Returns false if there are none.
async fn remove_retired_members(groups: &Groups) -> bool {
    let retired: BTreeSet<RaftNodeId> =
        groups.directory.read(|directory| directory.retired().map(|node| RaftNodeId(node.0)).collect());
    if retired.is_empty() {
        return false;
    }
    let next = |status: GroupStatus| {
        let leads = status.role == Role::Leader;
        if leads { retired_member_step(&retired, view(&status, None, true)) } else { Step::Done }
    };
    let first = next(groups.directory.group.status());
    let rest: Vec<Step> = groups.shards.iter().map(|shard| next(shard.hosted.group.status())).collect();
    if first == Step::Done && rest.iter().all(|step| *step == Step::Done) {
        return false;
    }
    let shards = groups.shards.iter().zip(&rest).map(|(shard, step)| execute(&shard.hosted, step));
    tokio::join!(execute(&groups.directory, &first), join_all(shards));
    true
}

/// Executes the step if this node leads the group. The next round retries a failure, on the leader at that time.
async fn execute<S: Replicated>(hosted: &Hosted<S>, step: &Step) {
    if hosted.leads().is_err() {
        return;
    }
    let group = &hosted.group;
    let deadline = Instant::now() + PROPOSAL_TIMEOUT;
    let taken = match step {
        Step::Done | Step::Wait(_) => return,
        Step::AddLearner { node, address } => group.add_learner(*node, address.clone(), deadline).await,
        Step::SetVoters(voters) => group.change_members(voters.clone(), deadline).await,
        Step::RemoveLearner(node) => group.remove_learner(*node, deadline).await,
        Step::TransferLeadership => {
            let status = group.status();
            let answering = group.answering(PEER_TIMEOUT);
            let eligible =
                |node: &RaftNodeId| status.members.get(node).is_some_and(|it| it.voter) && answering.contains(node);
            let targets = status.matched.iter().filter(|(node, _)| eligible(node));
            let Some((to, _)) = targets.max_by_key(|(node, matched)| (**matched, **node)) else { return };
            hosted.stamp_before_transfer(deadline).await;
            group.transfer_leader(*to, deadline).await
        }
    };
    match taken {
        Ok(()) => tracing::info!(group = %hosted.id(), %step, "membership step completed"),
        Err(error) => {
            tracing::debug!(group = %hosted.id(), %step, %error, "membership step failed")
        }
    }
}

/// Records the end of the change if this node leads the directory.
async fn finish_change(config: &MetaConfig, groups: &Groups, change: &NumberedChange) {
    if groups.directory.leads().is_err() {
        return;
    }
    // A node's absence proves nothing on a lagging replica, which may not have seen it join yet.
    if change.change.leaving_node().is_some() && !has_caught_up(config, groups).await {
        return;
    }
    if !steps(groups, &change.change).iter().all(|step| *step == Step::Done) {
        return;
    }
    let command = DirectoryCommand::EndChange { number: change.number, cancelled: false };
    match groups.directory.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await.map(|done| done.outcome) {
        Ok(DirectoryOutcome::Member(Ok(number))) => {
            tracing::info!(%number, what = %change.change, "membership change completed")
        }
        Ok(other) => tracing::debug!(outcome = ?other, "end of membership change not applied"),
        Err(refusal) => tracing::debug!(%refusal, "end of membership change not applied"),
    }
}

/// Waits until the local commit index of every group reaches the last log index reported by a quorum of the directory's
/// voters, which covers all earlier commits. Returns false without a quorum or on timeout.
async fn has_caught_up(config: &MetaConfig, groups: &Groups) -> bool {
    let status = groups.directory.group.status();
    let voters: Vec<_> = status.members.iter().filter(|(_, member)| member.voter).collect();
    let own = RaftNodeId(config.node.0);
    let others = voters.iter().filter(|(node, _)| **node != own);
    let others: Vec<_> = others.map(|(node, member)| (NodeId(node.0), member.addr.clone())).collect();
    let needed = (voters.len() / 2 + 1).saturating_sub(voters.len() - others.len());
    let replies = collect_statuses(&config.trust, &others, needed, Instant::now() + PEER_TIMEOUT).await;
    if replies.len() < needed {
        return false;
    }
    let is_caught_up = |group: GroupStatus| {
        let last = |reply: &v1::StatusReply| {
            reply.groups.iter().find(|it| it.group == group.group.0).map_or(0, |it| it.last_log)
        };
        replies.iter().map(last).max().unwrap_or(0) <= group.committed.map_or(0, |LogIndex(index)| index)
    };
    let deadline = Instant::now() + PROPOSAL_TIMEOUT;
    loop {
        let shards = groups.shards.iter().map(|shard| shard.hosted.group.status());
        if std::iter::once(groups.directory.group.status()).chain(shards).all(is_caught_up) {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        sleep(PAUSE).await;
    }
}

/// Waits until the local replicas have applied all earlier commits and every shard has caught up with the feed.
pub(crate) async fn wait_until_applied(config: &MetaConfig, groups: &Groups, deadline: Instant) -> Result<(), Refusal> {
    let behind = |what: &str| not_ready(format!("this node has not caught up with {what}: try again"), RETRY);
    if !has_caught_up(config, groups).await {
        return Err(behind("the committed log"));
    }
    let seen = groups.directory.read(Directory::feed_position).into();
    for shard in groups.shards.iter() {
        shard.catch_up(Some(seen), deadline).await?;
        let committed = shard.hosted.group.status().committed;
        while shard.hosted.group.status().applied < committed {
            if Instant::now() >= deadline {
                return Err(behind("the state of every shard"));
            }
            sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// Whether a meta node may open Raft links. A node whose removal is complete may not.
pub(crate) fn may_connect(directory: &Directory, node: NodeId) -> bool {
    let leaving = directory.change_under_way().and_then(|held| held.change.leaving_node()) == Some(node);
    leaving || !directory.is_retired(node)
}

/// The wire form of a change, with the progress of each group while it runs.
pub(crate) fn message(change: &NumberedChange, steps: &[Step]) -> v1::MemberChange {
    let progress =
        |(group, step): (u32, &Step)| v1::MemberProgress { group, done: *step == Step::Done, next: step.to_string() };
    v1::MemberChange {
        number: Some(change.number.into()),
        what: change.change.to_string(),
        comes: change.change.joining_node().map_or(0, |node| node.0),
        leaves: change.change.leaving_node().map_or(0, |node| node.0),
        groups: (0..).zip(steps).map(progress).collect(),
    }
}

/// The refusal sent to a removed node.
pub(crate) fn removed(node: NodeId) -> Refusal {
    let why = format!("{node} was removed from the cluster: stop it, its number is never used again");
    Refusal::node_refused(v1::node_refused::Reason::Retired, node.0, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A model of a group that applies membership steps as openraft does.
    #[derive(Clone)]
    struct Group {
        members: BTreeMap<RaftNodeId, Member>,
        settled: bool,
        leader: u64,
        /// The target voters of an interrupted joint-consensus change.
        joint: Option<BTreeSet<RaftNodeId>>,
    }

    impl Group {
        fn of(voters: &[u64], learners: &[u64]) -> Self {
            let member = |id: &u64, voter| (RaftNodeId(*id), Member { addr: format!("h:{id}"), voter });
            let members = voters.iter().map(|id| member(id, true)).chain(learners.iter().map(|id| member(id, false)));
            Self { members: members.collect(), settled: true, leader: voters[0], joint: None }
        }
        fn next(&self, change: &MemberChange, lag: Option<u64>, may_leave: bool) -> Step {
            let leader = Some(RaftNodeId(self.leader));
            next_step(change, View { members: &self.members, settled: self.settled, leader, lag, may_leave })
        }
        fn voters(&self) -> Vec<u64> {
            voters_with(&self.members, None, None).into_iter().map(|node| node.0).collect()
        }
        /// Executes the step. With `half`, stops in joint consensus as after a crash.
        fn execute(&mut self, step: &Step, half: bool) {
            match step {
                Step::AddLearner { node, address } => {
                    self.members.insert(*node, Member { addr: address.clone(), voter: false });
                }
                Step::RemoveLearner(node) => {
                    assert!(!self.members[node].voter);
                    self.members.remove(node);
                }
                Step::SetVoters(voters) => {
                    assert!(voters.iter().all(|node| self.members.contains_key(node)) && !voters.is_empty());
                    for node in voters {
                        self.members.get_mut(node).unwrap().voter = true;
                    }
                    self.joint = Some(voters.clone());
                    self.settled = false;
                    if !half {
                        self.members.retain(|node, member| !member.voter || voters.contains(node));
                        (self.joint, self.settled) = (None, true);
                    }
                }
                Step::TransferLeadership => {
                    let other = self.voters().into_iter().find(|id| *id != self.leader);
                    self.leader = other.expect("another voter");
                }
                Step::Done | Step::Wait(_) => {}
            }
        }
    }

    fn add(node: u64) -> MemberChange {
        MemberChange::Add { node: NodeId(node), address: format!("h:{node}") }
    }
    const fn promote(node: u64) -> MemberChange {
        MemberChange::Promote { node: NodeId(node) }
    }
    const fn remove(node: u64) -> MemberChange {
        MemberChange::Remove { node: NodeId(node) }
    }
    fn replace(old: u64, new: u64) -> MemberChange {
        MemberChange::Replace { old: NodeId(old), new: NodeId(new), address: format!("h:{new}") }
    }

    #[test]
    fn a_learner_that_lags_is_not_promoted() {
        let group = Group::of(&[1, 2, 3], &[4]);
        let behind = |lag| Step::Wait(Wait::Behind { node: RaftNodeId(4), lag });
        assert_eq!(group.next(&promote(4), None, true), behind(None));
        assert_eq!(group.next(&promote(4), Some(LAG_MAX + 1), true), behind(Some(LAG_MAX + 1)));
        assert!(matches!(group.next(&promote(4), Some(LAG_MAX), true), Step::SetVoters(voters) if voters.len() == 4));
        assert_eq!(group.next(&promote(5), Some(0), true), Step::Wait(Wait::NotAMember(RaftNodeId(5))));
    }

    #[test]
    fn a_leaving_leader_transfers_first_and_the_last_voter_stays() {
        let mut group = Group::of(&[1, 2, 3], &[]);
        assert_eq!(group.next(&remove(1), None, true), Step::TransferLeadership);
        group.execute(&Step::TransferLeadership, false);
        assert!(matches!(group.next(&remove(1), None, true), Step::SetVoters(voters) if voters.len() == 2));
        assert_eq!(group.next(&remove(1), None, false), Step::Wait(Wait::Shards));
        assert_eq!(Group::of(&[1], &[2]).next(&remove(1), None, true), Step::Wait(Wait::LastVoter));
        assert_eq!(Group::of(&[1], &[2]).next(&remove(2), None, true), Step::RemoveLearner(RaftNodeId(2)));
    }

    #[test]
    fn the_only_voter_promotes_its_successor_and_leaves_the_directory_last() {
        let (mut group, change) = (Group::of(&[1], &[2]), replace(1, 2));
        assert_eq!(group.next(&change, None, true), Step::Wait(Wait::Behind { node: RaftNodeId(2), lag: None }));
        for (may_leave, step) in [
            (false, Step::SetVoters([RaftNodeId(1), RaftNodeId(2)].into())),
            (false, Step::TransferLeadership),
            (false, Step::Wait(Wait::Shards)),
            (true, Step::SetVoters([RaftNodeId(2)].into())),
            (true, Step::Done),
        ] {
            assert_eq!(group.next(&change, Some(0), may_leave), step);
            group.execute(&step, false);
        }
    }

    #[test]
    fn retired_members_are_removed_except_the_last_voter() {
        let stray = |group: &Group| {
            let leader = Some(RaftNodeId(group.leader));
            let view = View { members: &group.members, settled: group.settled, leader, lag: None, may_leave: true };
            retired_member_step(&[RaftNodeId(3), RaftNodeId(4)].into(), view)
        };
        let mut group = Group::of(&[1, 2, 3], &[4, 5]);
        let mut taken = Vec::new();
        while stray(&group) != Step::Done {
            taken.push(stray(&group));
            group.execute(&taken[taken.len() - 1], false);
            assert!(taken.len() < 5, "{taken:?}");
        }
        let rest = [RaftNodeId(1), RaftNodeId(2)].into();
        assert_eq!(taken, [Step::SetVoters(rest), Step::RemoveLearner(RaftNodeId(4))]);
        assert_eq!(group.members.len(), 3, "5 is not retired");
        let mut led = Group::of(&[1, 3], &[]);
        led.leader = 3;
        assert_eq!(stray(&led), Step::TransferLeadership);
        assert_eq!(stray(&Group::of(&[3], &[])), Step::Done);
    }

    proptest! {
        /// A change completes from any initial state and despite crashes, and the group always has a voter.
        #[test]
        fn an_interrupted_change_always_completes(
            halves in proptest::collection::vec(any::<bool>(), 12),
            kind in 0..5,
            leader in 0..3_usize,
            begun in 0..3,
        ) {
            let mut group = Group::of(&[1, 2, 3], if kind == 1 || begun == 1 { &[4] } else { &[] });
            group.leader = [1, 2, 3][leader];
            if kind == 4 {
                group = Group::of(&[1], if begun == 1 { &[4] } else { &[] });
            }
            let (change, expected): (_, &[u64]) = match kind {
                0 => (add(4), &[1, 2, 3]),
                1 => (promote(4), &[1, 2, 3, 4]),
                2 => (remove(2), &[1, 3]),
                3 => (replace(2, 4), &[1, 3, 4]),
                _ => (replace(1, 4), &[4]),
            };
            let mut taken = 0;
            loop {
                let step = group.next(&change, Some(0), true);
                if step == Step::Done { break; }
                prop_assert!(!matches!(step, Step::Wait(_)), "{step:?}");
                let half = halves.get(taken).copied().unwrap_or(false);
                group.execute(&step, half);
                prop_assert!(!group.voters().is_empty());
                taken += 1;
                prop_assert!(taken < 20, "the change does not terminate");
            }
            prop_assert_eq!(group.voters(), expected);
            prop_assert!(group.joint.is_none());
        }
    }
}
