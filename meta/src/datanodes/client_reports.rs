//! What clients report together with their paths to data nodes: the meta nodes that they cannot reach, and that their
//! credentials expire soon. Each meta node keeps this in bounded memory, and only for health and a metric.

use super::paths::{CLIENTS_MAX, PathReports};
use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::{ids::WriterId, limits::EXPIRY_REPORT_PERIOD};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};
use tokio::time::Instant;

/// How long a reported expiry counts. Two repetitions in a row may be lost.
const EXPIRY_TTL: Duration = EXPIRY_REPORT_PERIOD.saturating_mul(3);
/// How many names of clients a status lists.
const NAMES_MAX: usize = 64;
/// How long clients may take to notice that this node is back, and to withdraw their reports about it.
const START_GRACE: Duration = Duration::from_secs(5);

pub(crate) struct ClientReports {
    pub(crate) meta_paths: PathReports,
    /// Kept apart from the paths, so that a fleet with short-lived certificates does not crowd those out.
    expiries: Mutex<BTreeMap<WriterId, Expiry>>,
    started: Instant,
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
        Self { meta_paths: PathReports::new(now), expiries: Mutex::default(), started: now }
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

    pub(crate) fn status(&self, now: Instant) -> v1::ClientReports {
        v1::ClientReports {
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
