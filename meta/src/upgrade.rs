//! The step from state version 6 to 7, which adds durable values.
//!
//! A cluster stays at version 6, and can be rolled back, until it needs durable values. It is *upgraded* once the
//! directory has a durable namespace or a shard has applied a durable command. Either is proposed only after every
//! member has reported that it reads version 7, so an upgraded cluster never queries its members again.
//!
//! A node that learns of the upgrade excludes older builds: its links refuse them, and they cannot open its folder.

use crate::{
    config::MetaConfig,
    disk,
    groups::Groups,
    hosted::PROPOSAL_TIMEOUT,
    peers::{fetch_status, peer_deadline},
    rpc,
    shard::HostedShard,
};
use futures::future::join_all;
use quarry_meta_state::{
    Directory, SNAPSHOT_BASE, SNAPSHOT_VERSION, Shard,
    directory::MemberChange,
    shard::{ShardCommand, durable::DurableCommand},
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, node_refused::Reason},
};
use quarry_raft::{Host, Span, StateVersions};
use quarry_wire::{grant::Class, ids::NodeId};
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    sync::OnceCell,
    task::JoinSet,
    time::{Instant, sleep},
};

/// The versions that a node announces before the upgrade. It also reads older snapshots from its own disk, but the
/// builds that wrote them apply some commands differently.
pub(crate) const INITIAL_VERSIONS: StateVersions = StateVersions {
    reads: Span { since: SNAPSHOT_BASE as u32, until: SNAPSHOT_VERSION as u32 + 1 },
    proposes: SNAPSHOT_BASE as u32,
};
/// Retry delay while a member does not reply. Each attempt makes all other members collect their status.
const SILENT_RETRY: Duration = Duration::from_secs(1);

/// Decides when the shards may enter state version 7.
pub(crate) struct Upgrader {
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    folder_upgraded: OnceCell<()>,
}

impl Upgrader {
    /// Spawns one task per shard. Call it before the node serves, so that an upgraded node never admits an older build.
    pub(crate) fn start(
        config: Arc<MetaConfig>,
        host: Host,
        groups: Arc<Groups>,
        tasks: &mut JoinSet<()>,
    ) -> Arc<Self> {
        if is_upgraded(&groups) {
            host.raise_proposed_version(SNAPSHOT_VERSION.into());
        }
        let upgrader = Arc::new(Self { config, host, groups, folder_upgraded: OnceCell::new() });
        for index in 0..upgrader.groups.shards.len() {
            tasks.spawn(Arc::clone(&upgrader).follow(index));
        }
        upgrader
    }

    /// Checks that every voter, learner and joining node reads version 7. Sends nothing in an upgraded cluster.
    pub(crate) async fn check_members(&self, deadline: Instant) -> Result<(), Refusal> {
        if is_upgraded(&self.groups) {
            return Ok(());
        }
        let deadline = peer_deadline(deadline);
        let others = members(&self.groups).into_iter().filter(|(node, _)| *node != self.config.node);
        let queries = others.map(|(node, address)| async move {
            let status = fetch_status(&self.config.trust, node, &address, deadline).await;
            Member { node, address, build: status.as_ref().map_or(Build::Unknown, Build::of) }
        });
        check_builds(&join_all(queries).await)
    }

    /// Raises `shard` to version 7, unless it has that version. Raising it requires its leadership.
    pub(crate) async fn ensure_enabled(&self, shard: &HostedShard, deadline: Instant) -> Result<(), Refusal> {
        if is_enabled(shard) {
            return Ok(());
        }
        shard.hosted.leads()?;
        // Boxed, because this rare step would otherwise enlarge the future of every caller.
        Box::pin(self.enable(shard, deadline)).await
    }

    async fn enable(&self, shard: &HostedShard, deadline: Instant) -> Result<(), Refusal> {
        self.check_members(deadline).await?;
        self.exclude_older_builds().await;
        match shard.hosted.propose(ShardCommand::Durable(DurableCommand::Enable), deadline).await {
            // The caller's own command has not been proposed, so its request is safe to repeat.
            Err(Refusal::Indeterminate(unknown)) => Err(rpc::not_ready(unknown.why, rpc::RETRY)),
            result => result.map(drop),
        }
    }

    /// Waits for a durable namespace and then enables one shard, if this node leads it. Returns when the shard is
    /// enabled or a group stops.
    async fn follow(self: Arc<Self>, index: usize) {
        let shard = &self.groups.shards[index];
        let (mut directory_status, mut shard_status) = (self.groups.directory.watch(), shard.hosted.watch());
        while !is_enabled(shard) {
            if self.groups.directory.read(has_durable_namespace) {
                self.exclude_older_builds().await;
                if let Err(refusal) = self.ensure_enabled(shard, Instant::now() + PROPOSAL_TIMEOUT).await {
                    tracing::debug!(shard = shard.id.0, %refusal, "durable values not enabled");
                    sleep(rpc::RETRY).await;
                }
                continue;
            }
            // The pause keeps a busy shard from waking this task with every entry.
            let shard_changed = async {
                sleep(rpc::RETRY).await;
                shard_status.changed().await
            };
            tokio::select! {
                changed = directory_status.changed() => if changed.is_err() { return },
                changed = shard_changed => if changed.is_err() { return },
            }
        }
        self.exclude_older_builds().await;
    }

    async fn exclude_older_builds(&self) {
        self.host.raise_proposed_version(SNAPSHOT_VERSION.into());
        let upgrade_folder = || async {
            let config = Arc::clone(&self.config);
            let written =
                tokio::task::spawn_blocking(move || disk::upgrade(&config.data_dir, config.cluster, config.node));
            match written.await.map_err(io::Error::from).flatten() {
                Ok(()) => tracing::info!(version = SNAPSHOT_VERSION, "state version raised: older builds are refused"),
                // The next start tries again. Until then, an older build stops at the first entry of version 7.
                Err(error) => tracing::warn!(%error, "state version not recorded in the data folder"),
            }
        };
        self.folder_upgraded.get_or_init(upgrade_folder).await;
    }
}

/// Refuses a joining node that cannot read the states of an upgraded cluster.
pub(crate) fn check_joining(groups: &Groups, address: &str, status: &v1::StatusReply) -> Result<(), Refusal> {
    if !is_upgraded(groups) {
        return Ok(());
    }
    check_builds(&[Member { node: NodeId(status.node), address: address.to_owned(), build: Build::of(status) }])
}

fn is_upgraded(groups: &Groups) -> bool {
    groups.shards.iter().any(is_enabled) || groups.directory.read(has_durable_namespace)
}

fn is_enabled(shard: &HostedShard) -> bool {
    shard.hosted.read(Shard::is_durable_enabled)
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
    build: Build,
}

/// Whether a member reads version 7.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Build {
    Current,
    Older,
    /// The member did not reply.
    Unknown,
}

impl Build {
    fn of(status: &v1::StatusReply) -> Self {
        if status.state_version_read >= SNAPSHOT_VERSION.into() { Self::Current } else { Self::Older }
    }
}

/// An older build needs an operator, so its refusal is final. A silent member may only be restarting.
fn check_builds(members: &[Member]) -> Result<(), Refusal> {
    let advice: Vec<String> = (members.iter())
        .filter_map(|Member { node, address, build }| match build {
            Build::Current => None,
            Build::Older => Some(format!("update {node} at {address}")),
            Build::Unknown => Some(format!("start or remove {node} at {address}, which does not answer")),
        })
        .collect();
    if advice.is_empty() {
        return Ok(());
    }
    let why = format!("durable values need state version {SNAPSHOT_VERSION} on every meta node: {}", advice.join("; "));
    Err(match members.iter().find(|member| member.build == Build::Older) {
        // No released reason fits. `Behind` would make the admin tool wait for the node to catch up.
        Some(older) => Refusal::node_refused(Reason::Unspecified, older.node.0, why),
        None => rpc::not_ready(why, SILENT_RETRY),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks nodes 1, 2, .. that report these versions, or do not reply.
    fn check(versions: &[Option<u32>]) -> Result<(), Refusal> {
        let build = |state_version_read| Build::of(&v1::StatusReply { state_version_read, ..Default::default() });
        let members = (1..).zip(versions).map(|(node, version)| Member {
            node: NodeId(node),
            address: format!("host-{node}:7001"),
            build: version.map_or(Build::Unknown, build),
        });
        check_builds(&members.collect::<Vec<_>>())
    }

    #[test]
    fn members_that_read_version_7_or_later_allow_the_upgrade() {
        assert_eq!(check(&[]), Ok(()));
        assert_eq!(check(&[Some(7), Some(8)]), Ok(()));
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
