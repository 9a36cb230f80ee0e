//! Finds the client hosts that their own link limits, so that the health check can name them.
//!
//! A late transfer alone proves nothing, because the node may be the slow one. It is *outrun* if another client was far
//! faster with each of its nodes at the same time. A host is slow after several such transfers, and some seconds
//! without a quick one.

use super::Host;
use quarry_wire::ids::NodeId;
use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

/// A transfer at this rate is quick.
const QUICK_BYTES_PER_SECOND: f64 = 2_097_152.0;
/// A slower one is late if it takes this long. Otherwise its time may be all latency.
const LATE: Duration = Duration::from_secs(1);
/// A shorter transfer may only have filled a socket's buffer.
const QUICK_BYTES_MIN: u64 = 1 << 20;
/// One client must have been this much faster than the whole host. A full node gives each client the same.
const OUTRUN_FACTOR: f64 = 4.0;
const OUTRUN_TRANSFERS_MIN: u32 = 4;
/// On a full link, TCP stalls the connections of any host for a few seconds.
const SLOW_FOR_MIN: Duration = Duration::from_secs(5);
/// How long a slower transfer does not replace the record of a node.
const RECORD_TTL: Duration = Duration::from_secs(1);
/// How long a verdict outlasts the host's last late transfer.
const VERDICT_TTL: Duration = Duration::from_secs(30);

/// One transfer of pages.
#[derive(Clone, Copy, Debug)]
pub struct Transfer<'a> {
    /// The client's host.
    pub host: Host,
    /// The nodes that it has waited for.
    pub nodes: &'a [NodeId],
    /// Its time.
    pub took: Duration,
    /// The bytes that it has moved.
    pub bytes: u64,
    /// The transfers that its client had in flight, including this one.
    pub of_client: usize,
    /// Those that its host had in flight.
    pub of_host: usize,
}

/// The evidence about all hosts.
#[derive(Default, Debug)]
pub struct SlowHosts {
    /// For each node, the bytes per second of a client with a recent quick transfer, and the end of that.
    records: BTreeMap<NodeId, (f64, Instant)>,
    suspects: BTreeMap<IpAddr, Suspect>,
}

/// The late transfers of a host since its last quick one.
#[derive(Debug)]
struct Suspect {
    outrun: u32,
    /// When the first that was outrun ended.
    first_at: Instant,
    last_at: Instant,
}

impl SlowHosts {
    /// Records a transfer that has just ended. One that is still running counts as if it ended now.
    pub fn record(&mut self, now: Instant, Transfer { host, nodes, took, bytes, of_client, of_host }: Transfer<'_>) {
        let Some(host) = host else { return };
        let rate = bytes as f64 / took.as_secs_f64();
        if rate >= QUICK_BYTES_PER_SECOND && bytes >= QUICK_BYTES_MIN {
            self.suspects.remove(&host);
            let client_rate = rate * of_client as f64;
            for node in nodes {
                let (record, at) = self.records.entry(*node).or_insert((client_rate, now));
                if client_rate >= *record || now - *at >= RECORD_TTL {
                    (*record, *at) = (client_rate, now);
                }
            }
            return;
        }
        if took < LATE {
            return;
        }

        let needed = OUTRUN_FACTOR * rate * of_host as f64;
        let was_faster = |node| self.records.get(node).is_some_and(|(rate, at)| *rate >= needed && now - *at < took);
        let is_outrun = nodes.iter().all(was_faster);
        self.suspects.retain(|_, it| now - it.last_at < VERDICT_TTL);
        if is_outrun {
            let suspect = self.suspects.entry(host).or_insert(Suspect { outrun: 0, first_at: now, last_at: now });
            suspect.outrun += 1;
            suspect.last_at = now;
        } else if let Some(suspect) = self.suspects.get_mut(&host).filter(|it| it.outrun >= OUTRUN_TRANSFERS_MIN) {
            suspect.last_at = now;
        }
    }

    /// The hosts that are slow now.
    pub fn list(&self, now: Instant) -> impl Iterator<Item = IpAddr> {
        let is_slow = move |it: &Suspect| {
            it.outrun >= OUTRUN_TRANSFERS_MIN && now - it.first_at >= SLOW_FOR_MIN && now - it.last_at < VERDICT_TTL
        };
        self.suspects.iter().filter(move |(_, suspect)| is_slow(suspect)).map(|(host, _)| *host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rate::tests::start;

    const SECOND: Duration = Duration::from_secs(1);
    const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

    fn page(host: u8, nodes: &[NodeId], took: Duration, concurrent: usize) -> Transfer<'_> {
        Transfer { host: Some([10, 0, 0, host].into()), nodes, took, bytes: 4 << 20, of_client: 1, of_host: concurrent }
    }

    /// Host 1 ends four pages of 10 s on both nodes, and host 2 has ended one of 0.1 s on `quick_nodes` meanwhile.
    fn after_late_pages(now: Instant, quick_nodes: &[NodeId], concurrent: usize) -> SlowHosts {
        let mut hosts = SlowHosts::default();
        hosts.record(now, page(2, quick_nodes, SECOND / 10, 1));
        (0..4).for_each(|_| hosts.record(now + SECOND, page(1, &NODES, 10 * SECOND, concurrent)));
        hosts
    }

    #[test]
    fn a_host_is_slow_only_if_neither_a_node_nor_its_own_load_explains_its_pages() {
        let now = start();
        let slow =
            |quick_nodes, concurrent| after_late_pages(now, quick_nodes, concurrent).list(now + 10 * SECOND).count();
        assert_eq!([slow(&NODES, 8), slow(&NODES[..1], 8), slow(&NODES, 64)], [1, 0, 0]);
    }

    #[test]
    fn a_host_with_more_of_a_full_nodes_turns_makes_no_other_slow() {
        let (mut hosts, now) = (SlowHosts::default(), start());
        hosts.record(now, page(2, &NODES, 2 * SECOND, 12));
        (0..4).for_each(|_| hosts.record(now + SECOND, page(1, &NODES, 4 * SECOND, 1)));
        assert_eq!(hosts.list(now + 10 * SECOND).count(), 0);
    }

    #[test]
    fn the_verdict_ends_with_a_quick_transfer_or_with_time() {
        let now = start();
        let mut hosts = after_late_pages(now, &NODES, 1);
        assert_eq!([3 * SECOND, VERDICT_TTL, 2 * VERDICT_TTL].map(|later| hosts.list(now + later).count()), [0, 1, 0]);
        hosts.record(now + SECOND, page(1, &NODES, SECOND, 1));
        assert_eq!(hosts.list(now + 10 * SECOND).count(), 0);
    }
}
