//! Finds the data nodes whose paths are much slower than the others, so that new slabs go elsewhere for a while.
//!
//! A slow node has not failed: its writes finish, and readers still use it. But a dealt write waits for its slowest
//! share. Congestion slows all paths alike and singles out no node.
//!
//! `open.rs` asks before a grant, and `post.rs` after a late write. See `docs/internals/slow-nodes.md` for all rules
//! about slow and failed nodes.

use crate::{
    endpoints::{Direction, Endpoints, flow::Pace},
    session::Session,
};
use quarry_wire::ids::NodeId;
use std::{cmp::Reverse, time::Duration};

/// How long a node is avoided after its last late write. It then gets another slab, which measures it again.
const AVOIDED_FOR: Duration = Duration::from_secs(10);
/// A slow node takes this many times as long as the median one.
const SLOWER_BY: u32 = 4;
/// At most 1/N of the nodes are avoided, which leaves enough for all copies.
const NODES_DIVISOR: usize = 4;

/// The nodes that new slabs should avoid. The last node of a zone is not among them.
pub(super) fn nodes(session: &Session, endpoints: &Endpoints) -> Vec<NodeId> {
    let mut paces = endpoints.paces(Direction::Write);
    if !paces.iter().any(|(_, pace)| is_late(pace)) {
        return Vec::new();
    }
    let view = session.control.view().read();
    let live = view.live_nodes();
    paces.retain(|(node, _)| live.contains(node));
    let slow = outliers(paces);
    let has_substitute =
        |node: &NodeId| live.iter().any(|other| !slow.contains(other) && view.zone(*other) == view.zone(*node));
    slow.iter().copied().filter(has_substitute).collect()
}

fn is_late(pace: &Pace) -> bool {
    pace.late_at.is_some_and(|at| at.elapsed() < AVOIDED_FOR)
}

fn outliers(mut paces: Vec<(NodeId, Pace)>) -> Vec<NodeId> {
    paces.sort_unstable_by_key(|(_, pace)| Reverse(pace.per_mib));
    let median = paces.get(paces.len() / 2).map_or(Duration::ZERO, |(_, pace)| pace.per_mib);
    let slow = paces.iter().filter(|(_, pace)| is_late(pace) && pace.per_mib > median * SLOWER_BY);
    slow.take(paces.len() / NODES_DIVISOR).map(|(node, _)| *node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, advance};

    /// Nodes 0, 1, .. whose last writes were late just now.
    fn late(ms_per_mib: &[u64]) -> Vec<(NodeId, Pace)> {
        let pace = |ms: &u64| Pace { per_mib: Duration::from_millis(*ms), late_at: Some(Instant::now()) };
        (0..).map(NodeId).zip(ms_per_mib.iter().map(pace)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_few_nodes_that_are_far_behind_the_others_are_avoided_and_only_for_a_while() {
        assert_eq!(outliers(late(&[900, 3000, 800, 1000])), [], "all paths are congested");
        assert_eq!(outliers(late(&[300, 3000, 300])), [], "three copies need all three nodes");
        assert_eq!(outliers(late(&[300, 3000, 300, 4000, 300])), [NodeId(3)]);
        let earlier = late(&[300, 3000, 200, 400]);
        assert_eq!(outliers(earlier.clone()), [NodeId(1)]);
        advance(AVOIDED_FOR).await;
        assert_eq!(outliers(earlier), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_slow_beyond_four_times_the_median_until_ten_seconds_have_passed() {
        assert_eq!(outliers(late(&[100, 400, 100, 100])), []);
        let paces = late(&[100, 401, 100, 100]);
        advance(Duration::from_millis(9_999)).await;
        assert_eq!(outliers(paces.clone()), [NodeId(1)]);
        advance(Duration::from_millis(1)).await;
        assert_eq!(outliers(paces), []);
    }
}
