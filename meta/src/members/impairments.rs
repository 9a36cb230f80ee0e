//! Watches for faults of this node's machine that Raft does not notice, and gives up the leaderships while one lasts.
//!
//! A node with a wrong clock, a hanging disk or a port that accepts no connection still answers its peers on their open
//! links, so no election would replace it. A full disk is only reported: followers write as much as leaders.

use crate::{
    config::MetaConfig,
    groups::Groups,
    members::{
        health::Health,
        leadership::Leaderships,
        silences::{Peers, REPLY_TIMEOUT},
    },
    metrics,
};
use futures::future::join_all;
use quarry_raft::{DiskLevel, DiskSpace, Host, RaftNodeId};
use quarry_trust::{DialError, Expect};
use quarry_wire::ids::NodeId;
use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const PERIOD: Duration = Duration::from_secs(2);
/// A tenth of the time by which a version may be ahead.
const CLOCK_TOLERANCE_MS: i64 = 60_000;
/// Followers commit without the leader's disk, so only a long wait is worth a transfer.
const DISK_WAIT_MAX: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SPACE_REMEDY: &str = "enlarge the disk, remove other files from it, or delete values";

/// A fault of this node's machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Impairment {
    /// The clock differs from most of those that were read. Unless it `is_outvoted`, too few were read to blame it.
    Clock {
        ahead_ms: i64,
        is_outvoted: bool,
    },
    Disk {
        wait: Duration,
    },
    Connections {
        why: String,
    },
    /// The disk is so full that the leaders refuse growth.
    Space(DiskSpace),
}

impl Impairment {
    /// The values of the metric's label.
    pub(crate) const CAUSES: [&str; 4] = ["clock", "disk", "connections", "space"];

    pub(crate) const fn cause(&self) -> &'static str {
        match self {
            Self::Clock { .. } => "clock",
            Self::Disk { .. } => "disk",
            Self::Connections { .. } => "connections",
            Self::Space(_) => "space",
        }
    }

    const fn forbids_leading(&self) -> bool {
        !matches!(self, Self::Clock { is_outvoted: false, .. } | Self::Space(_))
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clock { ahead_ms, is_outvoted } => {
                let seconds = (ahead_ms.unsigned_abs() + 500) / 1000;
                let side = if *ahead_ms > 0 { "ahead of" } else { "behind" };
                let remedy = if *is_outvoted { "synchronize it" } else { "synchronize the one that is wrong" };
                write!(f, "its clock is {seconds} s {side} those of the other meta nodes that answer; {remedy}")
            }
            Self::Disk { wait } => write!(f, "its log has waited {} s for the disk; check that disk", wait.as_secs()),
            Self::Connections { why } => write!(
                f,
                "it accepts no new connection ({why}); check its limit of open files, and what floods or blocks its port"
            ),
            Self::Space(space) => write!(
                f,
                "its disk is almost full, so writes are refused: {} MiB are free, and it needs {} MiB; {SPACE_REMEDY}",
                space.free_bytes >> 20,
                space.reserve_bytes.div_ceil(1 << 20)
            ),
        }
    }
}

/// The warning that precedes [`Impairment::Space`].
pub(crate) fn disk_warning(node: NodeId, space: DiskSpace) -> Option<String> {
    if space.level != DiskLevel::Low {
        return None;
    }
    Some(format!(
        "the disk of meta node {} has only {} MiB free, and writes will be refused below {} MiB: {SPACE_REMEDY}",
        node.0,
        space.free_bytes >> 20,
        space.reserve_bytes >> 20
    ))
}

/// Judges this node's clock by how far it is ahead of each peer that has answered.
fn judge_clock(mut ahead_ms: Vec<i64>, voters: usize) -> Option<Impairment> {
    ahead_ms.sort_unstable();
    let median = *ahead_ms.get(ahead_ms.len() / 2)?;
    let differs = |ahead: &&i64| ahead.saturating_mul(median.signum()) > CLOCK_TOLERANCE_MS;
    let differing = ahead_ms.iter().filter(differs).count();
    let is_outvoted = 2 * differing > voters;
    (2 * differing > ahead_ms.len()).then_some(Impairment::Clock { ahead_ms: median, is_outvoted })
}

/// The task that examines this node.
pub(crate) struct Examiner {
    pub(crate) config: Arc<MetaConfig>,
    pub(crate) host: Host,
    pub(crate) groups: Arc<Groups>,
    pub(crate) leaderships: Arc<Leaderships>,
    pub(crate) health: Arc<Health>,
    pub(crate) listens_at: SocketAddr,
}

impl Examiner {
    /// Runs until dropped.
    pub(crate) async fn run(self) {
        let peers = Peers::new(self.config.trust.clone());
        // A host whose firewall never lets a process reach its own port has no fault.
        let mut has_connected = false;
        loop {
            let (clock, connections) = tokio::join!(self.check_clock(&peers), self.check_connections());
            has_connected |= connections.is_none();
            let wait = self.host.disk_wait();
            let mut found = Vec::from_iter(clock);
            if wait >= DISK_WAIT_MAX {
                found.push(Impairment::Disk { wait });
            }
            let space = self.host.disk_space();
            if space.level == DiskLevel::Full {
                found.push(Impairment::Space(space));
            }
            if has_connected {
                found.extend(connections);
            }
            self.publish(found).await;
            sleep(PERIOD).await;
        }
    }

    async fn publish(&self, found: Vec<Impairment>) {
        let before = self.health.replace_impairments(found.clone());
        let of = |all: &[Impairment], cause| all.iter().find(|it| it.cause() == cause).cloned();
        for cause in Impairment::CAUSES {
            let now = of(&found, cause);
            metrics::impaired(cause, now.is_some());
            match (of(&before, cause), now) {
                (None, Some(fault)) => tracing::warn!(cause, %fault, "this meta node is impaired"),
                (Some(_), None) => tracing::info!(cause, "this meta node is no longer impaired"),
                _ => {}
            }
        }
        let [was_unfit, is_unfit] = [&before, &found].map(|all| all.iter().any(Impairment::forbids_leading));
        if is_unfit != was_unfit {
            self.leaderships.set_impaired(is_unfit).await;
        }
    }

    async fn check_clock(&self, peers: &Peers) -> Option<Impairment> {
        let wall = &self.config.wall;
        let mut status = self.groups.directory.group.status();
        status.members.retain(|_, member| member.voter);
        let voters = status.members.len();
        // A learner or a removed node leads nothing.
        status.members.remove(&status.node)?;
        wall.retain_peers(|peer| status.members.contains_key(&RaftNodeId(peer.0)));
        let readings = status.members.into_iter().map(|(peer, member)| async move {
            let peer = NodeId(peer.0);
            let asked = Instant::now();
            let wall_ms = peers.silences(peer, member.addr).await?.wall_ms;
            // A late reading is useless, because this process may have been paused.
            if asked.elapsed() >= REPLY_TIMEOUT {
                return None;
            }
            Some(wall.record_peer(peer, wall_ms))
        });
        judge_clock(join_all(readings).await.into_iter().flatten().collect(), voters)
    }

    /// Connects to this node's own port. It tries twice, because a pause of the process can fail one attempt.
    async fn check_connections(&self) -> Option<Impairment> {
        let mut address = self.listens_at;
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        let address = address.to_string();
        let connector = self.config.trust.connector(Expect::ANY);
        let attempt = async || match timeout(CONNECT_TIMEOUT, connector.connect(&address)).await {
            // `credentials.rs` acts on a bad certificate.
            Ok(Ok(_) | Err(DialError::Untrusted(_))) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(DialError::Late(CONNECT_TIMEOUT).to_string()),
        };
        // An attempt yields its error, so a success returns `None` here.
        attempt().await?;
        attempt().await.map(|why| Impairment::Connections { why })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: i64 = 1_800_000;

    #[test]
    fn only_a_majority_of_the_voters_blames_a_clock() {
        let blamed = |ahead_ms, is_outvoted| Some(Impairment::Clock { ahead_ms, is_outvoted });
        for (ahead_ms, voters, expected) in [
            (vec![-FAR, -FAR], 3, blamed(-FAR, true)),
            (vec![FAR, 5], 3, None),
            (vec![-FAR, 5], 3, None),
            (vec![-FAR, FAR], 3, None),
            (vec![59_000, 59_000], 3, None),
            (vec![FAR], 3, blamed(FAR, false)),
            (vec![FAR, FAR, FAR, 0], 5, blamed(FAR, true)),
            (vec![FAR, FAR, 0, 0], 5, None),
            (vec![], 1, None),
        ] {
            assert_eq!(judge_clock(ahead_ms.clone(), voters), expected, "{ahead_ms:?} of {voters}");
        }
    }
}
