//! What a writer knows of its links: how many there are, and the smallest share that is worth a commit.
//!
//! Slab pools use both numbers to deal a large write over several slabs. A *share* is the part that goes to one slab.
//!
//! A *link* is one rail of one host with data nodes. A share should take at least as long to write as to commit.

use crate::{endpoints::rails::Rails, session::Session, write::deal::PATHS_MAX};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    num::NonZeroU64,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

/// Bounds of the smallest share.
pub(crate) const SHARE_BYTES_MIN: u64 = 1 << 20;
const SHARE_BYTES_MIN_MAX: u64 = 16 << 20;
/// Each sample worsens the best values by 1/N, so that they follow a slower network.
const FADE_DIVISOR: u32 = 64;

/// The links of one client. Calls read it without a lock.
#[derive(Debug, Default)]
pub(crate) struct Links {
    paths: AtomicU32,
    /// What a link moves in the time of a commit.
    commit_bytes: AtomicU64,
    /// Zero unless the shares are [capped](Self::cap_shares).
    share_cap: AtomicU64,
    best: Mutex<Option<Sample>>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    bytes_per_ms: u64,
    commit: Duration,
}

impl Links {
    /// The number of paths at the last [`Self::count_paths`].
    pub(crate) fn paths(&self) -> u32 {
        self.paths.load(Ordering::Relaxed)
    }

    /// Estimates the number of links: the hosts of the live data nodes, times the most rails in use on the first few.
    pub(crate) fn count_paths(&self, session: &Session, rails: &Rails) {
        let view = session.control.view().read();
        let paths = distinct_addresses(view.live_nodes().into_iter().filter_map(|node| view.node(node)));
        let width = view.live_nodes().into_iter().take(PATHS_MAX as usize).map(|node| rails.width(node)).max();
        let width = width.and_then(|width| u32::try_from(width).ok()).unwrap_or(1);
        self.paths.store(PATHS_MAX.min(paths * width), Ordering::Relaxed);
    }

    pub(crate) fn share_bytes_min(&self) -> u64 {
        let measured = self.commit_bytes.load(Ordering::Relaxed).clamp(SHARE_BYTES_MIN, SHARE_BYTES_MIN_MAX);
        let cap = NonZeroU64::new(self.share_cap.load(Ordering::Relaxed));
        cap.map_or(measured, |cap| measured.min(cap.get()))
    }

    /// Lowers the smallest share to `bytes`, until this is called with `None`. A writer that must keep less than a share
    /// per link in flight would otherwise use only one link.
    pub(crate) fn cap_shares(&self, bytes: Option<usize>) {
        self.share_cap.store(bytes.unwrap_or(0) as u64, Ordering::Relaxed);
    }

    /// Records how long the write and the commit of one share took. Only the best times count, because the others
    /// include queues, and a congested cluster must not get fewer shares.
    pub(crate) fn record(&self, bytes: u64, write: Duration, commit: Duration) {
        let micros = |span: Duration| u64::try_from(span.as_micros()).unwrap_or(u64::MAX).max(1);
        let mut sample = Sample { bytes_per_ms: bytes * 1000 / micros(write), commit };
        let mut best = self.best.lock();
        if let Some(Sample { bytes_per_ms, commit }) = *best {
            sample.bytes_per_ms = sample.bytes_per_ms.max(bytes_per_ms - bytes_per_ms / u64::from(FADE_DIVISOR));
            sample.commit = sample.commit.min(commit + commit / FADE_DIVISOR);
        }
        *best = Some(sample);
        self.commit_bytes.store(sample.bytes_per_ms.saturating_mul(micros(sample.commit)) / 1000, Ordering::Relaxed);
    }
}

/// Counts up to [`PATHS_MAX`] distinct hosts in `host:port` addresses.
fn distinct_addresses<'a>(addresses: impl Iterator<Item = &'a str>) -> u32 {
    let hosts: BTreeSet<&str> = addresses.map(|it| it.rsplit_once(':').map_or(it, |(host, _)| host)).collect();
    u32::try_from(hosts.len()).unwrap_or(u32::MAX).min(PATHS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_on_one_address_count_once() {
        assert_eq!(distinct_addresses(["127.0.0.1:1", "127.0.0.1:2"].into_iter()), 1);
        assert_eq!(distinct_addresses(["[fd09::1]:1", "[fd09::1]:2", "[fd09::2]:1", "host:1"].into_iter()), 3);
    }

    #[test]
    fn a_share_is_what_an_idle_link_moves_during_a_commit() {
        let (links, ms) = (Links::default(), Duration::from_millis);
        assert_eq!(links.share_bytes_min(), SHARE_BYTES_MIN);
        links.record(4 << 20, ms(1), ms(2));
        assert_eq!(links.share_bytes_min(), 8 << 20);
        links.record(4 << 20, ms(8), ms(100));
        assert!((8_000_000..8_500_000).contains(&links.share_bytes_min()), "queues do not count");
        (0..1_000).for_each(|_| links.record(1 << 20, ms(40), ms(2)));
        assert_eq!(links.share_bytes_min(), SHARE_BYTES_MIN, "the network has become slower");
    }

    #[test]
    fn a_cap_only_lowers_the_share_and_only_until_it_is_lifted() {
        let links = Links::default();
        let share_kib = |cap| {
            links.cap_shares(cap);
            links.share_bytes_min() >> 10
        };
        assert_eq!([Some(256 << 10), Some(2 << 20), None].map(share_kib), [256, 1_024, 1_024]);
    }
}
