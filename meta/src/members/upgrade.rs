//! Decides when a cluster enters a [`StateVersion`] above the baseline, to which each leader raises its group unasked.
//!
//! A new cluster enters the newest version at its bootstrap. An updated one keeps its version, and can be rolled back,
//! until an administrator finishes the upgrade. Once every member has reported that it reads the version, the directory
//! enters it, and then each shard on a command of its leader.
//!
//! A node that learns of an upgrade excludes older builds: its links refuse them, and they cannot open its folder.

use crate::{
    calls::refusals,
    config::MetaConfig,
    folder::disk,
    groups::Groups,
    members::peers::{fetch_status, peer_deadline},
    replica::hosted::PROPOSAL_TIMEOUT,
};
use futures::future::join_all;
use quarry_meta_state::{
    StateVersion,
    directory::{DirectoryCommand, MemberChange},
    shard::ShardCommand,
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, node_refused::Reason},
};
use quarry_raft::{Host, Span, StateVersions};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::OnceCell,
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep},
};

/// The versions that a node announces on its links. A peer must read the baseline, but may still propose less.
pub(crate) const INITIAL_VERSIONS: StateVersions = StateVersions {
    reads: Span { since: StateVersion::OLDEST.number() as u32, until: StateVersion::NEWEST.number() as u32 + 1 },
    proposes: StateVersion::BASELINE.number() as u32,
};
/// Retry delay while a member does not reply. Each attempt makes all other members collect their status.
const SILENT_RETRY: Duration = Duration::from_secs(1);

/// Decides when the groups may enter the newest state version.
pub(crate) struct Upgrader {
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    /// Set once this process has marked the folder for the newest version.
    marked: OnceCell<()>,
}

impl Upgrader {
    /// Spawns its tasks. Call it before the node serves, so that an upgraded node never admits an older build.
    pub(crate) fn start(
        config: Arc<MetaConfig>,
        host: Host,
        groups: Arc<Groups>,
        tasks: &mut JoinSet<()>,
    ) -> Arc<Self> {
        host.raise_proposed_version(in_use(&groups).number().into());
        let upgrader = Arc::new(Self { config, host, groups, marked: OnceCell::new() });
        for index in 0..upgrader.groups.shards.len() {
            tasks.spawn(Arc::clone(&upgrader).follow_directory(index));
        }
        upgrader
    }

    /// Raises the directory to the newest state version, which ends rollback. The shards' leaders follow.
    pub(crate) async fn finish(&self, deadline: Instant) -> Result<(), Refusal> {
        self.groups.directory.leads()?;
        if !self.groups.directory.read(|state| state.has_entered(StateVersion::NEWEST)) {
            self.check_members(deadline).await?;
            self.exclude_older_builds().await;
            self.groups.directory.propose(DirectoryCommand::ENTER_NEWEST, deadline).await?;
        }
        Ok(())
    }

    /// Waits until the local replicas of all shards have the newest state version.
    pub(crate) async fn wait_until_finished(&self, deadline: Instant) -> Result<(), Refusal> {
        for shard in self.groups.shards.iter() {
            if !shard.hosted.wait_for(deadline, |state| state.has_entered(StateVersion::NEWEST)).await {
                let why = format!("{} has not entered state version {} yet", shard.id, StateVersion::NEWEST.number());
                return Err(refusals::not_ready(why, refusals::RETRY));
            }
        }
        Ok(())
    }

    /// Checks that every voter, learner and joining node reads the newest version.
    async fn check_members(&self, deadline: Instant) -> Result<(), Refusal> {
        let deadline = peer_deadline(deadline);
        let others = members(&self.groups).into_iter().filter(|(node, _)| *node != self.config.node);
        let queries = others.map(|(node, address)| async move {
            let status = fetch_status(&self.config.trust, node, &address, deadline).await;
            Member { node, address, reads: status.ok().map(|status| status.state_version_read) }
        });
        check_builds(StateVersion::NEWEST, &join_all(queries).await)
    }

    /// Waits for the directory to enter the newest version and then raises one shard, if this node leads it. Returns
    /// when the shard has that version or a group stops.
    async fn follow_directory(self: Arc<Self>, index: usize) {
        let shard = &self.groups.shards[index];
        let mut status = self.groups.directory.watch();
        while !self.groups.directory.read(|state| state.has_entered(StateVersion::NEWEST)) {
            if status.changed().await.is_err() {
                return;
            }
        }
        self.exclude_older_builds().await;
        let mut status = shard.hosted.watch();
        while !shard.hosted.read(|state| state.has_entered(StateVersion::NEWEST)) {
            if shard.hosted.leads().is_err() {
                if status.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            if let Err(refusal) = shard.hosted.propose(ShardCommand::ENTER_NEWEST, deadline).await {
                tracing::debug!(shard = shard.id.0, %refusal, "state version not raised");
                sleep(refusals::RETRY).await;
            }
        }
    }

    async fn exclude_older_builds(&self) {
        self.host.raise_proposed_version(StateVersion::NEWEST.number().into());
        let config = Arc::clone(&self.config);
        let mark = move || {
            // The next start tries again. Until then, an older build stops at the first entry that it cannot read.
            if let Err(error) = disk::upgrade(&config.data_dir, config.cluster, config.node, StateVersion::NEWEST) {
                tracing::warn!(%error, "state version not recorded in the data folder");
            }
        };
        // The task is cancelled only when the runtime shuts down.
        self.marked.get_or_init(|| async { spawn_blocking(mark).await.unwrap_or_default() }).await;
    }
}

/// Refuses a joining node that cannot read the cluster's states.
pub(crate) fn check_joining(groups: &Groups, address: &str, status: &v1::StatusReply) -> Result<(), Refusal> {
    let node = NodeId(status.node);
    let reads = Some(status.state_version_read);
    check_builds(in_use(groups), &[Member { node, address: address.to_owned(), reads }])
}

/// The version that every member must read: the newest once a local replica has it, and else the baseline.
pub(crate) fn in_use(groups: &Groups) -> StateVersion {
    if have_newest(groups).any(|has| has) { StateVersion::NEWEST } else { StateVersion::BASELINE }
}

/// Whether every local replica has the newest state version.
pub(crate) fn is_finished(groups: &Groups) -> bool {
    have_newest(groups).all(|has| has)
}

/// For each local replica, whether it has the newest state version.
fn have_newest(groups: &Groups) -> impl Iterator<Item = bool> {
    let shards = groups.shards.iter().map(|shard| shard.hosted.read(|state| state.has_entered(StateVersion::NEWEST)));
    shards.chain([groups.directory.read(|state| state.has_entered(StateVersion::NEWEST))])
}

/// The addresses of the members of all groups, and of the node that a membership change is adding.
fn members(groups: &Groups) -> BTreeMap<NodeId, String> {
    let joining = groups.directory.read(|directory| match &directory.change_under_way()?.change {
        MemberChange::Add { node, address } | MemberChange::Replace { new: node, address, .. } => {
            Some((*node, address.clone()))
        }
        MemberChange::Promote { .. } | MemberChange::Remove { .. } => None,
    });
    let shards = groups.shards.iter().map(|shard| shard.hosted.group.status());
    let members = std::iter::once(groups.directory.group.status()).chain(shards).flat_map(|status| status.members);
    members.map(|(node, member)| (NodeId(node.0), member.addr)).chain(joining).collect()
}

struct Member {
    node: NodeId,
    address: String,
    /// The newest state version that it reads; `None` if it did not reply.
    reads: Option<u32>,
}

/// An older build needs an operator, so its refusal is final. A silent member may only be restarting.
fn check_builds(version: StateVersion, members: &[Member]) -> Result<(), Refusal> {
    let number = u32::from(version.number());
    let advice: Vec<String> = (members.iter())
        .filter_map(|Member { node, address, reads }| match reads {
            Some(reads) if *reads >= number => None,
            Some(_) => Some(format!("update {node} at {address}")),
            None => Some(format!("start or remove {node} at {address}, which does not answer")),
        })
        .collect();
    if advice.is_empty() {
        return Ok(());
    }
    let why = format!("{} need state version {number} on every meta node: {}", version.adds(), advice.join("; "));
    Err(match members.iter().find(|member| member.reads.is_some_and(|reads| reads < number)) {
        // No `Reason` fits. `Behind` would make the admin tool wait for the node to catch up.
        Some(older) => Refusal::node_refused(Reason::Unspecified, older.node.0, why),
        None => refusals::not_ready(why, SILENT_RETRY),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks nodes 1, 2, .. that report these versions, or do not reply, for version 12.
    fn check(versions: &[Option<u32>]) -> Result<(), Refusal> {
        let member = |(node, &reads)| Member { node: NodeId(node), address: format!("host-{node}:7001"), reads };
        check_builds(StateVersion::V12, &(1..).zip(versions).map(member).collect::<Vec<_>>())
    }

    #[test]
    fn every_member_must_read_the_version() {
        assert_eq!(check(&[]), Ok(()));
        assert_eq!(check(&[Some(12), Some(13)]), Ok(()));
        let refusal = check(&[Some(12), Some(11)]).unwrap_err().to_string();
        assert!(refusal.contains("need state version 12 on every meta node: update node-2"), "{refusal}");
    }

    #[test]
    fn the_refusal_names_every_older_or_silent_member() {
        let Err(Refusal::NodeRefused(refused)) = check(&[None, Some(0), Some(12), Some(11)]) else {
            panic!("not final")
        };
        assert_eq!(refused.node, 2);
        let named = ["host-1", "host-2", "host-3", "host-4"].map(|host| refused.why.contains(host));
        assert_eq!(named, [true, true, false, true], "{}", refused.why);
    }

    #[test]
    fn a_silent_member_delays_the_upgrade() {
        assert!(matches!(check(&[Some(12), None]), Err(Refusal::NotReady(_))));
    }
}
