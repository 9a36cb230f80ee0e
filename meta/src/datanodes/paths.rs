//! The failed paths to data nodes, as clients and other data nodes report them. Each meta node keeps them in memory.
//!
//! A client's report only informs health and a metric, so a client cannot take a node out of service. A data node's
//! report also keeps the two nodes out of one grant, because they could not commit it.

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

/// A report outlasts two lost repetitions.
const REPORT_TTL: Duration = PATH_REPORT_PERIOD.saturating_mul(3);
/// The reports of further clients are ignored.
const CLIENTS_MAX: usize = 4_096;
/// How many addresses of reporting clients a status names.
const HOSTS_MAX: usize = 4;

/// The latest report of each client and data node that has failed paths.
pub(crate) struct PathReports {
    clients: Mutex<BTreeMap<WriterId, ClientReport>>,
    /// When each data node last reported the peers that it cannot reach.
    peers: Mutex<BTreeMap<NodeId, (Instant, BTreeSet<NodeId>)>>,
    started: Instant,
}

struct ClientReport {
    at: Instant,
    host: Option<IpAddr>,
    faults: BTreeMap<NodeId, PathFault>,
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
            self.peers.lock().insert(node, (now, others));
        }
    }

    /// Drops the reports about a node that registers again: they concern the time in which it was down.
    pub(crate) fn forget(&self, node: NodeId) {
        for report in self.clients.lock().values_mut() {
            report.faults.remove(&node);
        }
        for (_, unreachable) in self.peers.lock().values_mut() {
            unreachable.remove(&node);
        }
    }

    /// One entry per node and fault.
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
                let is_named = |host: &&String| status.hosts.len() < HOSTS_MAX && !status.hosts.contains(*host);
                let host = host.as_ref().filter(is_named).cloned();
                status.hosts.extend(host);
            }
        }
        drop(clients);
        for (from, to) in self.cuts(now) {
            all.entry((to, PathFault::NoReply)).or_insert_with(|| blank(to, PathFault::NoReply)).peers.push(from.0);
        }
        all.into_values().collect()
    }

    /// The pairs in which the first node cannot reach the second.
    fn cuts(&self, now: Instant) -> Vec<(NodeId, NodeId)> {
        let peers = self.peers.lock();
        let current = peers.iter().filter(|(_, (at, _))| now - *at < REPORT_TTL);
        current.flat_map(|(from, (_, unreachable))| unreachable.iter().map(|to| (*from, *to))).collect()
    }

    /// The nodes that a grant of `copies` copies avoids, so that all its holders reach each other. Returns none if too
    /// few of the `usable` nodes would remain.
    ///
    /// The two sides of a cut take turns each second. Both thus stay in use, and concurrent grants share a planner.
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
        cuts.retain(|(from, to)| usable.contains(from) && usable.contains(to));
        let avoided = cover(&cuts, (now - self.started).as_secs().is_multiple_of(2));
        if usable.len() - avoided.len() >= copies { avoided } else { BTreeSet::new() }
    }
}

/// A small set that has a node of each pair. It takes the node with the most pairs first.
fn cover(pairs: &[(NodeId, NodeId)], prefers_low: bool) -> BTreeSet<NodeId> {
    let mut partners: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for (one, other) in pairs.iter().flat_map(|&(from, to)| [(from, to), (to, from)]) {
        partners.entry(one).or_default().insert(other);
    }
    let rank = |node: NodeId| if prefers_low { !node.0 } else { node.0 };
    let mut cover = BTreeSet::new();
    while let Some((&node, _)) = partners.iter().max_by_key(|(node, others)| (others.len(), rank(**node))) {
        cover.insert(node);
        partners.retain(|one, others| {
            others.remove(&node);
            *one != node && !others.is_empty()
        });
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
