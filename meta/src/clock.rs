//! The node's only source of wall-clock time, used to reject versions from the future. No state machine or deadline
//! depends on it.
//!
//! The node also follows the clocks of the other voters, so that its own cannot make it refuse what they would accept.

use parking_lot::Mutex;
use quarry_wire::{ids::NodeId, units::millis};
use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};
use tokio::time::Instant;

/// A source of milliseconds since the Unix epoch. Clones share the source.
#[derive(Clone)]
pub struct WallClock {
    read: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The last reading of each other voter's clock, and when it arrived.
    peers: Arc<Mutex<BTreeMap<NodeId, (u64, Instant)>>>,
}

impl WallClock {
    /// The clock of the operating system.
    #[must_use]
    pub fn system() -> Self {
        Self::new(|| {
            #[expect(clippy::disallowed_methods, reason = "the only place that reads the wall clock")]
            let now = SystemTime::now();
            // A clock before 1970 reads as 0. The comparison with the other voters reports it.
            let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        })
    }

    /// A clock backed by `read`.
    #[must_use]
    pub fn new(read: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self { read: Arc::new(read), peers: Arc::default() }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        (self.read)()
    }

    /// The median of all voters' clocks, or this node's own if that is later. Of two middle values, the later counts.
    pub(crate) fn agreed_ms(&self) -> u64 {
        let own = self.now_ms();
        let peers = self.peers.lock();
        let mut all: Vec<u64> = peers.values().map(|(ms, at)| ms.saturating_add(millis(at.elapsed()))).collect();
        all.push(own);
        all.sort_unstable();
        own.max(all[all.len() / 2])
    }

    /// Notes that the clock of `peer` shows `wall_ms` now. Returns how far this node's is ahead of it.
    pub(crate) fn record_peer(&self, peer: NodeId, wall_ms: u64) -> i64 {
        self.peers.lock().insert(peer, (wall_ms, Instant::now()));
        self.now_ms().wrapping_sub(wall_ms).cast_signed()
    }

    pub(crate) fn retain_peers(&self, is_voter: impl Fn(NodeId) -> bool) {
        self.peers.lock().retain(|peer, _| is_voter(*peer));
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WallClock({} ms)", self.now_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_wrong_clock_makes_no_node_stricter_and_only_its_own_laxer() {
        let agreed = |own: u64, peers: &[u64]| {
            let clock = WallClock::new(move || own);
            for (peer, wall_ms) in (1..).zip(peers) {
                clock.record_peer(NodeId(peer), *wall_ms);
            }
            clock.agreed_ms()
        };
        assert_eq!([agreed(1, &[50, 50]), agreed(50, &[1, 50]), agreed(50, &[99, 50])], [50; 3]);
        assert_eq!([agreed(1, &[50]), agreed(99, &[50, 50]), agreed(1, &[])], [50, 99, 1]);
    }
}
