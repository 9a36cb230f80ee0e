//! The failed paths to data nodes, as clients and other data nodes report them. Each meta node keeps them in memory.
//!
//! A client's report only informs health and a metric, so a client cannot take a node out of service. A data node's
//! report also keeps the two nodes out of one grant, because they could not commit it.
//!
//! The handlers of `ReportPaths` and `Heartbeat` record the reports. The status and the handler of `GrantWith` read them.

use parking_lot::Mutex;
use quarry_proto::v1::{self, PathFault};
use quarry_wire::{
    ids::{NodeId, WriterId},
    limits::{PATH_REPORT_PERIOD, PATHS_PER_REPORT_MAX},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};
use tokio::time::Instant;

/// How long a report counts. Its sender repeats it, and two repetitions in a row may be lost.
const REPORT_TTL: Duration = PATH_REPORT_PERIOD.saturating_mul(3);
/// How many clients can have a report at once. The reports of further clients are ignored.
pub(super) const CLIENTS_MAX: usize = 4_096;
/// How many addresses of reporting clients a status names.
const HOSTS_MAX: usize = 4;

/// The latest report of each client and data node that has failed paths.
pub(crate) struct PathReports {
    clients: Mutex<BTreeMap<WriterId, ClientReport>>,
    peers: Mutex<BTreeMap<NodeId, PeerReport>>,
    /// The time from which [`Self::keep_apart`] counts its seconds.
    started: Instant,
}

struct ClientReport {
    at: Instant,
    host: Option<IpAddr>,
    faults: BTreeMap<NodeId, PathFault>,
}

/// A data node's report of the other data nodes that it cannot reach.
struct PeerReport {
    at: Instant,
    unreachable: BTreeSet<NodeId>,
}

/// A failed path between two data nodes: `from` has reported that it cannot reach `to`.
#[derive(Clone, Copy)]
struct Cut {
    from: NodeId,
    to: NodeId,
}

impl PathReports {
    pub(crate) fn new(now: Instant) -> Self {
        Self { clients: Mutex::default(), peers: Mutex::default(), started: now }
    }

    /// Replaces the report of a client that connects from `host`.
    pub(crate) fn record_client(
        &self,
        writer: WriterId,
        host: Option<IpAddr>,
        faults: BTreeMap<NodeId, PathFault>,
        now: Instant,
    ) {
        let mut clients = self.clients.lock();
        clients.remove(&writer);
        if clients.len() >= CLIENTS_MAX {
            clients.retain(|_, report| now - report.at < REPORT_TTL);
        }
        if !faults.is_empty() && clients.len() < CLIENTS_MAX {
            clients.insert(writer, ClientReport { at: now, host, faults });
        }
    }

    /// Replaces the report of a registered data node.
    pub(crate) fn record_peers(&self, node: NodeId, unreachable: &[u64], now: Instant) {
        let others = unreachable.iter().copied().map(NodeId).filter(|peer| *peer != node);
        let others: BTreeSet<NodeId> = others.take(PATHS_PER_REPORT_MAX).collect();
        if others.is_empty() {
            self.peers.lock().remove(&node);
        } else {
            self.peers.lock().insert(node, PeerReport { at: now, unreachable: others });
        }
    }

    /// Drops the reports about a node that registers again: they concern the time in which it was down.
    pub(crate) fn forget(&self, node: NodeId) {
        for report in self.clients.lock().values_mut() {
            report.faults.remove(&node);
        }
        for report in self.peers.lock().values_mut() {
            report.unreachable.remove(&node);
        }
    }

    /// Summarizes the current reports, with one entry per data node and fault. It also drops the expired reports of
    /// clients.
    pub(crate) fn status(&self, now: Instant) -> Vec<v1::FailedPathStatus> {
        let mut all = BTreeMap::new();
        let blank = |node: NodeId, fault: PathFault| v1::FailedPathStatus {
            node: node.0,
            fault: fault.into(),
            ..Default::default()
        };
        let mut clients = self.clients.lock();
        clients.retain(|_, report| now - report.at < REPORT_TTL);
        for report in clients.values() {
            let host = report.host.map(|host| host.to_string());
            for (&node, &fault) in &report.faults {
                let status = all.entry((node, fault)).or_insert_with(|| blank(node, fault));
                status.clients += 1;
                if let Some(host) = &host
                    && status.hosts.len() < HOSTS_MAX
                    && !status.hosts.contains(host)
                {
                    status.hosts.push(host.clone());
                }
            }
        }
        drop(clients);
        for Cut { from, to } in self.cuts(now) {
            all.entry((to, PathFault::NoReply)).or_insert_with(|| blank(to, PathFault::NoReply)).peers.push(from.0);
        }
        all.into_values().collect()
    }

    /// The cuts of all reports that have not expired.
    fn cuts(&self, now: Instant) -> Vec<Cut> {
        let mut cuts = Vec::new();
        for (&from, report) in self.peers.lock().iter() {
            if now - report.at < REPORT_TTL {
                cuts.extend(report.unreachable.iter().map(|&to| Cut { from, to }));
            }
        }
        cuts
    }

    /// The nodes that a grant of `copies` copies avoids, so that all its holders reach each other. Returns none if too
    /// few of the `usable` nodes would remain.
    ///
    /// The avoided side of a cut alternates each second. Both sides thus stay in use, while concurrent grants avoid
    /// the same nodes and can share a planner.
    pub(crate) fn keep_apart(
        &self,
        copies: usize,
        usable: impl FnOnce() -> BTreeSet<NodeId>,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        let mut cuts = if copies > 1 { self.cuts(now) } else { Vec::new() };
        if cuts.is_empty() {
            return BTreeSet::new();
        }
        let usable = usable();
        cuts.retain(|Cut { from, to }| usable.contains(from) && usable.contains(to));
        let prefers_low = (now - self.started).as_secs().is_multiple_of(2);
        let avoided = vertex_cover(&cuts, prefers_low);
        if usable.len() - avoided.len() >= copies { avoided } else { BTreeSet::new() }
    }
}

/// Chooses a small set of nodes that contains one end of every cut. It repeatedly takes the node with the most
/// remaining cuts. In a tie, it takes the lowest ID if `prefers_low`, and otherwise the highest.
fn vertex_cover(cuts: &[Cut], prefers_low: bool) -> BTreeSet<NodeId> {
    let mut partners: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for &Cut { from, to } in cuts {
        partners.entry(from).or_default().insert(to);
        partners.entry(to).or_default().insert(from);
    }
    let rank = |node: NodeId| if prefers_low { u64::MAX - node.0 } else { node.0 };
    let mut cover = BTreeSet::new();
    while let Some((&node, _)) = partners.iter().max_by_key(|(node, others)| (others.len(), rank(**node))) {
        cover.insert(node);
        partners.remove(&node);
        for others in partners.values_mut() {
            others.remove(&node);
        }
        partners.retain(|_, others| !others.is_empty());
    }
    cover
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const SECOND: Duration = Duration::from_secs(1);

    fn report(reports: &PathReports, client: u16, faults: &[(NodeId, PathFault)], now: Instant) {
        let host = IpAddr::from([10, 0, 0, client.to_le_bytes()[0]]);
        let writer = WriterId(u128::from(client).to_le_bytes());
        reports.record_client(writer, Some(host), faults.iter().copied().collect(), now);
    }

    fn apart(reports: &PathReports, copies: usize, nodes: u64, now: Instant) -> Vec<u64> {
        reports.keep_apart(copies, || (1..=nodes).map(NodeId).collect(), now).iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_report_ends_when_it_is_withdrawn_or_expires_or_its_node_registers() {
        let now = Instant::now();
        let reports = PathReports::new(now);
        let clients = |at| reports.status(at).iter().map(|it| it.clients).collect::<Vec<_>>();
        (1..=3).for_each(|client| report(&reports, client, &[(NODE, PathFault::NoData)], now));
        assert_eq!(reports.status(now)[0].hosts, ["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
        report(&reports, 1, &[], now);
        report(&reports, 2, &[(NODE, PathFault::NoData)], now + SECOND);
        assert_eq!([clients(now + SECOND), clients(now + REPORT_TTL)], [[2], [1]]);
        reports.record_peers(NodeId(2), &[NODE.0], now + SECOND);
        reports.forget(NODE);
        assert!(reports.status(now + REPORT_TTL).is_empty());
    }

    #[test]
    fn clients_neither_fill_the_memory_nor_change_a_grant() {
        let now = Instant::now();
        let reports = PathReports::new(now);
        (0..5_000).for_each(|client| report(&reports, client, &[(NODE, PathFault::NoReply)], now));
        let status = reports.status(now).remove(0);
        assert_eq!((status.clients as usize, status.hosts.len()), (CLIENTS_MAX, HOSTS_MAX));
        assert!(apart(&reports, 2, 8, now).is_empty());
        report(&reports, 5_000, &[(NODE, PathFault::Slow)], now + REPORT_TTL);
        assert_eq!(reports.clients.lock().len(), 1, "expired reports make room");
    }

    #[test]
    fn the_nodes_of_a_cut_take_turns_while_enough_others_remain() {
        let now = Instant::now();
        let reports = PathReports::new(now);
        reports.record_peers(NODE, &[2, 99], now);
        assert_eq!([apart(&reports, 2, 3, now), apart(&reports, 2, 3, now + SECOND)], [[1], [2]]);
        assert!(apart(&reports, 1, 3, now).is_empty() && apart(&reports, 3, 3, now).is_empty());
        assert!(apart(&reports, 2, 3, now + REPORT_TTL).is_empty());
        assert_eq!((reports.status(now)[0].node, &reports.status(now)[0].peers[..]), (2, &[1][..]));
        reports.record_peers(NODE, &[], now);
        assert!(apart(&reports, 2, 3, now).is_empty());
    }

    #[test]
    fn an_isolated_node_excludes_only_itself_and_a_partition_one_side() {
        let now = Instant::now();
        let reports = PathReports::new(now);
        reports.record_peers(NodeId(3), &[1, 2, 4], now);
        assert_eq!([apart(&reports, 2, 4, now), apart(&reports, 2, 4, now + SECOND)], [[3], [3]]);
        [3, 4].into_iter().for_each(|node| reports.record_peers(NodeId(node), &[1, 2], now));
        assert_eq!([apart(&reports, 2, 4, now), apart(&reports, 2, 4, now + SECOND)], [[1, 2], [3, 4]]);
    }
}
