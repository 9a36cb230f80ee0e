//! Decides when a cluster enters a newer [`StateVersion`].
//!
//! A cluster keeps its version, and can be rolled back, until it needs a newer one. It *uses* a version once the
//! directory has a namespace for it or a shard has applied one of its commands. Either is proposed only after every
//! member has reported that it reads the version, so the cluster never queries its members for it again.
//!
//! No namespace triggers version 9 or later. A new cluster enters the newest at bootstrap, and an existing one on an
//! administrator's command.
//!
//! A node that learns of an upgrade excludes older builds: its links refuse them, and they cannot open its folder.

use crate::{
    calls::refusals,
    config::MetaConfig,
    folder::disk,
    groups::Groups,
    members::peers::{fetch_status, peer_deadline},
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
    shard::HostedShard,
};
use futures::future::join_all;
use quarry_meta_state::{
    Directory, Shard, StateVersion,
    directory::{DirectoryCommand, MemberChange},
    shard::{ShardCommand, Version9Command, durable::DurableCommand, objects::ObjectCommand},
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, node_refused::Reason},
};
use quarry_raft::{Host, Span, StateVersions};
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, NodeId},
};
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep},
};

/// The versions that a node announces before the upgrade. It also reads older snapshots from its own disk, but the
/// builds that wrote them apply some commands differently.
pub(crate) const INITIAL_VERSIONS: StateVersions = StateVersions {
    reads: Span { since: StateVersion::OLDEST.number() as u32, until: StateVersion::NEWEST.number() as u32 + 1 },
    proposes: StateVersion::OLDEST.number() as u32,
};
/// Retry delay while a member does not reply. Each attempt makes all other members collect their status.
const SILENT_RETRY: Duration = Duration::from_secs(1);

/// A state version that the directory enters first, and then each shard on a command of its leader.
struct Step {
    version: StateVersion,
    enable: fn() -> ShardCommand,
}

/// Oldest first. An earlier build may have raised the directory to version 9, and stopped before the shards followed.
const STEPS: [Step; 4] = [
    Step { version: StateVersion::V9, enable: || ShardCommand::Version9(Version9Command::Enable) },
    Step { version: StateVersion::V10, enable: || ShardCommand::EnableVersion10 },
    Step { version: StateVersion::V11, enable: || ShardCommand::EnableVersion11 },
    Step { version: StateVersion::V12, enable: || ShardCommand::EnableVersion12 },
];

/// Decides when the groups may enter a newer state version.
pub(crate) struct Upgrader {
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    /// The newest version for which this process has marked the folder.
    folder: Mutex<Option<StateVersion>>,
}

impl Upgrader {
    /// Spawns its tasks. Call it before the node serves, so that an upgraded node never admits an older build.
    pub(crate) fn start(
        config: Arc<MetaConfig>,
        host: Host,
        groups: Arc<Groups>,
        tasks: &mut JoinSet<()>,
    ) -> Arc<Self> {
        if let Some(version) = in_use(&groups) {
            host.raise_proposed_version(version.number().into());
        }
        let upgrader = Arc::new(Self { config, host, groups, folder: Mutex::default() });
        for index in 0..upgrader.groups.shards.len() {
            tasks.spawn(Arc::clone(&upgrader).follow_durable(index));
            for step in STEPS {
                tasks.spawn(Arc::clone(&upgrader).follow_step(index, step));
            }
        }
        tasks.spawn(Arc::clone(&upgrader).follow_objects());
        upgrader
    }

    /// Checks that every voter, learner and joining node supports `version`. Sends nothing once it is in use.
    pub(crate) async fn check_members(&self, version: StateVersion, deadline: Instant) -> Result<(), Refusal> {
        if in_use(&self.groups) >= Some(version) {
            return Ok(());
        }
        let deadline = peer_deadline(deadline);
        let others = members(&self.groups).into_iter().filter(|(node, _)| *node != self.config.node);
        let queries = others.map(|(node, address)| async move {
            let status = fetch_status(&self.config.trust, node, &address, deadline).await;
            Member { node, address, reads: status.ok().map(|status| status.state_version_read) }
        });
        check_builds(version, &join_all(queries).await)
    }

    /// Prepares this node to propose the commands of `version`.
    pub(crate) async fn enter(&self, version: StateVersion, deadline: Instant) -> Result<(), Refusal> {
        self.check_members(version, deadline).await?;
        self.exclude_older_builds(version).await;
        Ok(())
    }

    /// Raises the directory to the newest state version, which ends rollback. The shards' leaders follow.
    pub(crate) async fn finish(&self, deadline: Instant) -> Result<(), Refusal> {
        self.groups.directory.leads()?;
        if !self.groups.directory.read(|state| state.has_entered(StateVersion::NEWEST)) {
            self.enter(StateVersion::NEWEST, deadline).await?;
            self.groups.directory.propose(DirectoryCommand::EnableVersion12, deadline).await?;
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

    /// Waits for the directory to take `step` and then raises one shard, if this node leads it. Returns when the
    /// shard has that version or the directory stops.
    async fn follow_step(self: Arc<Self>, index: usize, step: Step) {
        let shard = &self.groups.shards[index];
        let mut status = self.groups.directory.watch();
        while !self.groups.directory.read(|state| state.has_entered(step.version)) {
            if status.changed().await.is_err() {
                return;
            }
        }
        self.exclude_older_builds(step.version).await;
        let mut status = shard.hosted.watch();
        while !shard.hosted.read(|state| state.has_entered(step.version)) {
            if shard.hosted.leads().is_err() {
                if status.changed().await.is_err() {
                    return;
                }
                continue;
            }
            if let Err(refusal) = shard.hosted.propose((step.enable)(), Instant::now() + PROPOSAL_TIMEOUT).await {
                tracing::debug!(shard = shard.id.0, %refusal, "state version not raised");
                sleep(refusals::RETRY).await;
            }
        }
    }

    /// Raises `shard` to version 7, unless it has that version. Raising it requires its leadership.
    pub(crate) async fn ensure_durable(&self, replica: &Hosted<Shard>, deadline: Instant) -> Result<(), Refusal> {
        if is_durable_enabled(replica) {
            return Ok(());
        }
        replica.leads()?;
        // Boxed, because this rare step would otherwise enlarge the future of every caller.
        Box::pin(self.enable_durable(replica, deadline)).await
    }

    async fn enable_durable(&self, replica: &Hosted<Shard>, deadline: Instant) -> Result<(), Refusal> {
        self.enter(StateVersion::V7, deadline).await?;
        let command = ShardCommand::Durable(DurableCommand::Enable);
        replica.propose(command, deadline).await.map(drop).map_err(refusals::not_proposed)
    }

    /// Tells `shard` that `namespace` holds objects, unless it knows. The directory must have the namespace's policy.
    pub(crate) async fn ensure_objects(
        &self,
        shard: &HostedShard,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        if shard.hosted.read(|state| state.holds_objects(namespace)) {
            return Ok(());
        }
        let enable = async {
            shard.catch_up(Some(self.groups.directory.read(Directory::feed_position).into()), deadline).await?;
            self.enter(StateVersion::V8, deadline).await?;
            let done = shard.propose_object(ObjectCommand::Enable { namespace }, deadline).await;
            let outcome = done.map_err(refusals::not_proposed)?.outcome;
            outcome.map(drop).map_err(|refusal| refusals::not_ready(refusal.to_string(), refusals::RETRY))
        };
        Box::pin(enable).await
    }

    /// Waits for a namespace of objects. Returns when older builds are excluded or the directory stops.
    async fn follow_objects(self: Arc<Self>) {
        let mut status = self.groups.directory.watch();
        while !self.groups.directory.read(Directory::is_objects_enabled) {
            if status.changed().await.is_err() {
                return;
            }
        }
        self.exclude_older_builds(StateVersion::V8).await;
    }

    /// Waits for a durable namespace and then enables one shard, if this node leads it. Returns when the shard is
    /// enabled or a group stops.
    async fn follow_durable(self: Arc<Self>, index: usize) {
        let shard = &self.groups.shards[index];
        let mut directory_status = self.groups.directory.watch();
        let mut shard_status = shard.hosted.watch();
        while !is_durable_enabled(&shard.hosted) {
            if self.groups.directory.read(has_durable_namespace) {
                self.exclude_older_builds(StateVersion::V7).await;
                if let Err(refusal) = self.ensure_durable(&shard.hosted, Instant::now() + PROPOSAL_TIMEOUT).await {
                    tracing::debug!(shard = shard.id.0, %refusal, "durable values not enabled");
                    sleep(refusals::RETRY).await;
                }
                continue;
            }
            // The pause keeps a busy shard from waking this task with every entry.
            let shard_changed = async {
                sleep(refusals::RETRY).await;
                shard_status.changed().await
            };
            tokio::select! {
                changed = directory_status.changed() => if changed.is_err() { return },
                changed = shard_changed => if changed.is_err() { return },
            }
        }
        self.exclude_older_builds(StateVersion::V7).await;
    }

    async fn exclude_older_builds(&self, version: StateVersion) {
        self.host.raise_proposed_version(version.number().into());
        let mut folder = self.folder.lock().await;
        if *folder >= Some(version) {
            return;
        }
        let config = Arc::clone(&self.config);
        let record = move || disk::upgrade(&config.data_dir, config.cluster, config.node, version.storage_version());
        match tokio::task::spawn_blocking(record).await.map_err(io::Error::from).flatten() {
            Ok(true) => tracing::info!(version = version.number(), "state version raised: older builds are refused"),
            Ok(false) => {}
            // The next start tries again. Until then, an older build stops at the first entry that it cannot read.
            Err(error) => tracing::warn!(%error, "state version not recorded in the data folder"),
        }
        *folder = Some(version);
    }
}

/// Refuses a joining node that cannot read the cluster's states.
pub(crate) fn check_joining(groups: &Groups, address: &str, status: &v1::StatusReply) -> Result<(), Refusal> {
    let Some(version) = in_use(groups) else { return Ok(()) };
    let node = NodeId(status.node);
    let reads = Some(status.state_version_read);
    check_builds(version, &[Member { node, address: address.to_owned(), reads }])
}

/// The newest version that the cluster uses, unless it still has the oldest.
fn in_use(groups: &Groups) -> Option<StateVersion> {
    let is_taken = |step: &&Step| {
        groups.directory.read(|state| state.has_entered(step.version))
            || groups.shards.iter().any(|shard| shard.hosted.read(|state| state.has_entered(step.version)))
    };
    if let Some(step) = STEPS.iter().rfind(is_taken) {
        return Some(step.version);
    }
    let has_objects = |shard: &HostedShard| shard.hosted.read(Shard::is_objects_enabled);
    if groups.directory.read(Directory::is_objects_enabled) || groups.shards.iter().any(has_objects) {
        return Some(StateVersion::V8);
    }
    let has_durable = groups.shards.iter().any(|shard| is_durable_enabled(&shard.hosted))
        || groups.directory.read(has_durable_namespace);
    has_durable.then_some(StateVersion::V7)
}

/// The newest state version that a local replica has.
pub(crate) fn entered_version(groups: &Groups) -> u32 {
    in_use(groups).unwrap_or(StateVersion::OLDEST).number().into()
}

/// Whether every local replica has the newest state version.
pub(crate) fn is_finished(groups: &Groups) -> bool {
    groups.directory.read(|state| state.has_entered(StateVersion::NEWEST))
        && groups.shards.iter().all(|shard| shard.hosted.read(|state| state.has_entered(StateVersion::NEWEST)))
}

fn is_durable_enabled(replica: &Hosted<Shard>) -> bool {
    replica.read(Shard::is_durable_enabled)
}

fn has_durable_namespace(directory: &Directory) -> bool {
    directory.namespaces().any(|namespace| namespace.policy.class == Class::Durable)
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
        // No `Reason` that released builds know fits. `Behind` would make the admin tool wait for the node to catch up.
        Some(older) => Refusal::node_refused(Reason::Unspecified, older.node.0, why),
        None => refusals::not_ready(why, SILENT_RETRY),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks nodes 1, 2, .. that report these versions, or do not reply.
    fn check_for(version: StateVersion, versions: &[Option<u32>]) -> Result<(), Refusal> {
        let member = |(node, &reads)| Member { node: NodeId(node), address: format!("host-{node}:7001"), reads };
        check_builds(version, &(1..).zip(versions).map(member).collect::<Vec<_>>())
    }

    fn check(versions: &[Option<u32>]) -> Result<(), Refusal> {
        check_for(StateVersion::V7, versions)
    }

    #[test]
    fn durable_values_need_version_7_and_objects_version_8() {
        assert_eq!(check(&[]), Ok(()));
        assert_eq!(check(&[Some(7), Some(8)]), Ok(()));
        assert_eq!(check_for(StateVersion::V8, &[Some(8), Some(9)]), Ok(()));
        let refusal = check_for(StateVersion::V8, &[Some(8), Some(7)]).unwrap_err().to_string();
        assert!(refusal.contains("objects need state version 8 on every meta node: update node-2"), "{refusal}");
    }

    #[test]
    fn the_refusal_names_every_older_or_silent_member() {
        let Err(Refusal::NodeRefused(refused)) = check(&[None, Some(0), Some(7), Some(6)]) else { panic!("not final") };
        assert_eq!(refused.node, 2);
        let named = ["host-1", "host-2", "host-3", "host-4"].map(|host| refused.why.contains(host));
        assert_eq!(named, [true, true, false, true], "{}", refused.why);
    }

    #[test]
    fn a_silent_member_delays_the_upgrade() {
        assert!(matches!(check(&[Some(7), None]), Err(Refusal::NotReady(_))));
    }
}
