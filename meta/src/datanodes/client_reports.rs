//! What clients report together with their paths to data nodes: the meta nodes that they cannot reach, and that their
//! credentials expire soon. Data nodes add what they have seen of their readers. Each meta node keeps this in bounded
//! memory.

use super::paths::{CLIENTS_MAX, PathReports};
use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::{
    ids::{NodeId, WriterId},
    limits::{EXPIRY_REPORT_PERIOD, SLOW_HOSTS_MAX},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};
use tokio::time::Instant;

/// How long a reported expiry counts. Two repetitions in a row may be lost.
const EXPIRY_TTL: Duration = EXPIRY_REPORT_PERIOD.saturating_mul(3);
/// How many names of clients a status lists.
const NAMES_MAX: usize = 64;
/// How long clients may take to notice that this node is back, and to withdraw their reports about it.
const START_GRACE: Duration = Duration::from_secs(5);
/// How long a heartbeat's news of readers counts.
const READERS_TTL: Duration = Duration::from_secs(5);

pub(crate) struct ClientReports {
    pub(crate) meta_paths: PathReports,
    /// Kept apart from the paths, so that a fleet with short-lived certificates does not crowd those out.
    expiries: Mutex<BTreeMap<WriterId, Expiry>>,
    /// The data nodes that have news of their readers.
    readers: Mutex<BTreeMap<NodeId, ReaderNews>>,
    started: Instant,
}

struct ReaderNews {
    slow_hosts: Vec<IpAddr>,
    is_yielding: bool,
    at: Instant,
}

/// One client's report that its certificate expires soon.
pub(crate) struct Expiry {
    /// The name in its certificate.
    pub(crate) name: String,
    pub(crate) host: Option<IpAddr>,
    pub(crate) expires_at_ms: u64,
    pub(crate) reported: Instant,
}

impl ClientReports {
    pub(crate) fn new(now: Instant) -> Self {
        Self { meta_paths: PathReports::new(now), expiries: Mutex::default(), readers: Mutex::default(), started: now }
    }

    /// Records what the heartbeat of a registered data node says of its readers.
    pub(crate) fn record_readers(&self, node: NodeId, slow_hosts: &[String], is_yielding: bool, now: Instant) {
        let slow_hosts: Vec<_> = slow_hosts.iter().take(SLOW_HOSTS_MAX).filter_map(|it| it.parse().ok()).collect();
        let mut readers = self.readers.lock();
        readers.retain(|other, news| *other != node && now - news.at < READERS_TTL);
        if is_yielding || !slow_hosts.is_empty() {
            readers.insert(node, ReaderNews { slow_hosts, is_yielding, at: now });
        }
    }

    /// Whether reads with a deadline leave some data node room for only a few readers of pages.
    pub(crate) fn is_any_node_yielding(&self, now: Instant) -> bool {
        self.readers.lock().values().any(|news| news.is_yielding && now - news.at < READERS_TTL)
    }

    /// Replaces or withdraws the report of a client.
    pub(crate) fn record_expiry(&self, writer: WriterId, expiry: Option<Expiry>) {
        let mut expiries = self.expiries.lock();
        expiries.remove(&writer);
        let Some(expiry) = expiry else { return };
        if expiries.len() >= CLIENTS_MAX {
            expiries.retain(|_, other| expiry.reported - other.reported < EXPIRY_TTL);
        }
        if expiries.len() < CLIENTS_MAX {
            expiries.insert(writer, expiry);
        }
    }

    /// `slow_writers` are the hosts that the shards' queues have found.
    pub(crate) fn status(&self, now: Instant, slow_writers: impl Iterator<Item = IpAddr>) -> v1::ClientReports {
        let mut slow_hosts: BTreeSet<IpAddr> = slow_writers.collect();
        for news in self.readers.lock().values().filter(|news| now - news.at < READERS_TTL) {
            slow_hosts.extend(&news.slow_hosts);
        }
        v1::ClientReports {
            slow_hosts: slow_hosts.iter().take(SLOW_HOSTS_MAX).map(ToString::to_string).collect(),
            unreachable_metas: self.meta_paths.status(now),
            expiring: self.expiring(now),
            has_just_started: now - self.started < START_GRACE,
        }
    }

    /// One entry per name, the earliest expiry first. It also drops the reports that were not repeated.
    fn expiring(&self, now: Instant) -> Vec<v1::ExpiringClients> {
        let mut expiries = self.expiries.lock();
        expiries.retain(|_, expiry| now - expiry.reported < EXPIRY_TTL);
        let mut earliest_first: Vec<&Expiry> = expiries.values().collect();
        earliest_first.sort_by_key(|expiry| expiry.expires_at_ms);

        let mut listed: Vec<v1::ExpiringClients> = Vec::new();
        for expiry in earliest_first {
            if let Some(entry) = listed.iter_mut().find(|entry| entry.name == expiry.name) {
                entry.clients += 1;
            } else if listed.len() < NAMES_MAX {
                listed.push(v1::ExpiringClients {
                    name: expiry.name.clone(),
                    clients: 1,
                    expires_at_ms: expiry.expires_at_ms,
                    host: expiry.host.map(|host| host.to_string()).unwrap_or_default(),
                });
            }
        }
        listed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiries_are_bounded_and_listed_by_name_until_their_clients_fall_silent() {
        let now = Instant::now();
        let reports = ClientReports::new(now);
        for client in 0..CLIENTS_MAX as u64 + 10 {
            let name = format!("team-{}", client / 2);
            let expiry = Expiry { name, host: None, expires_at_ms: 1_000 + client, reported: now };
            reports.record_expiry(WriterId(u128::from(client).to_le_bytes()), Some(expiry));
        }
        assert_eq!(reports.expiries.lock().len(), CLIENTS_MAX);

        let listed = reports.expiring(now);
        assert_eq!(listed.len(), NAMES_MAX);
        assert_eq!((listed[1].name.as_str(), listed[1].clients, listed[1].expires_at_ms), ("team-1", 2, 1_002));
        assert!(reports.expiring(now + EXPIRY_TTL).is_empty());
    }
}
