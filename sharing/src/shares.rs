//! Gives the namespaces that use one bottleneck equal shares of it.
//!
//! A link is divided among connections, so a namespace with many ranks would take most of it. It is therefore *held* to
//! as many connections as a rival has. Two exceptions keep the bottleneck busy:
//!
//! - A rival that is far slower per connection has a bottleneck of its own, and holds no one.
//! - If the total rate falls, the held namespace could have used more without harm. No one is held for a while.

use super::Rate;
use quarry_wire::ids::NamespaceId;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

const WINDOW_MS: u64 = 2000;
/// A namespace is not held at first, so that the peak shows what all can move together.
const GRACE: Duration = Duration::from_millis(WINDOW_MS);
/// A rival does not count as slow during this time.
const NEW_FOR: Duration = Duration::from_secs(5);
/// A namespace that was held this recently holds no other, or both would sink to one connection.
const HELD_FOR: Duration = Duration::from_secs(1);
/// A namespace that has neither asked nor moved bytes for this long is forgotten.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// A namespace keeps as many connections as still get this multiple of the rate of a rival's.
const SLOWER_FACTOR: f64 = 4.0;
/// Capacity counts as unused below this part of the peak, less [`NOISE_BYTES_PER_SECOND`].
const BUSY_PERCENT: u64 = 80;
/// A few pages that end together change the total by this much.
const NOISE_BYTES_PER_SECOND: u64 = 8 << 20;
/// Pages that share a sync end together, so a shorter dip means nothing.
const UNUSED_MIN: Duration = Duration::from_secs(2);
/// How long no one is held after that.
const PAUSE: Duration = Duration::from_secs(20);

/// The rates of the namespaces at one bottleneck.
#[derive(Default, Debug)]
pub struct Shares {
    namespaces: BTreeMap<NamespaceId, Share>,
    total: Rate<WINDOW_MS>,
    /// The highest total since a namespace last began, or since the last pause.
    peak: u64,
    /// When the total was last near the peak.
    busy_at: Option<Instant>,
    has_unused_capacity: bool,
    paused_until: Option<Instant>,
}

#[derive(Debug)]
struct Share {
    rate: Rate<WINDOW_MS>,
    began: Instant,
    active_at: Instant,
    held_at: Option<Instant>,
}

impl Share {
    fn is_active(&self, now: Instant) -> bool {
        now - self.active_at < IDLE_MAX
    }
}

impl Shares {
    /// Records a transfer that has ended.
    pub fn record(&mut self, now: Instant, namespace: NamespaceId, bytes: u64, took: Duration) {
        self.enter(now, namespace).rate.add_transfer(bytes, took, now);
        self.total.add_transfer(bytes, took, now);
        let total = self.total.per_second(now);
        self.peak = self.peak.max(total);
        if total + NOISE_BYTES_PER_SECOND >= self.peak / 100 * BUSY_PERCENT {
            self.busy_at = Some(now);
        }
        self.has_unused_capacity = self.busy_at.is_some_and(|at| now - at >= UNUSED_MIN);
    }

    /// Records that `namespace` wants a further connection. If it has reached its limit, it counts as held, or else a
    /// pause begins because capacity is unused. `connections` counts those that a namespace does use.
    pub fn record_demand(&mut self, now: Instant, namespace: NamespaceId, connections: impl Fn(NamespaceId) -> usize) {
        self.enter(now, namespace);
        let limit = self.connections_max(now, namespace, &connections);
        if limit == usize::MAX || connections(namespace) < limit {
            return;
        }
        if self.has_unused_capacity {
            self.forget_peak(now);
            self.paused_until = Some(now + PAUSE);
        } else {
            self.enter(now, namespace).held_at = Some(now);
        }
    }

    /// The most connections that `namespace` may use now. `connections` counts those that a namespace does use.
    #[must_use]
    pub fn connections_max(
        &self,
        now: Instant,
        namespace: NamespaceId,
        connections: impl Fn(NamespaceId) -> usize,
    ) -> usize {
        let Some(own) = self.namespaces.get(&namespace).filter(|it| it.is_active(now)) else { return usize::MAX };
        if now - own.began < GRACE || self.paused_until.is_some_and(|until| now < until) {
            return usize::MAX;
        }
        let is_rival = |share: &Share| share.is_active(now) && share.held_at.is_none_or(|at| now - at >= HELD_FOR);
        let rivals = self.namespaces.iter().filter(|(other, share)| **other != namespace && is_rival(share));
        let limits = rivals.map(|(other, rival)| {
            let lead = (own.rate.per_second(now) + 1) as f64 / (rival.rate.per_second(now) + 1) as f64;
            let rival_connections = connections(*other);
            // The rate of a new rival is low because its first pages wait behind the others.
            let is_new = now - rival.began < NEW_FOR && rival_connections > 0;
            beside(if is_new { lead.min(1.0) } else { lead }, rival_connections)
        });
        limits.min().unwrap_or(usize::MAX)
    }

    /// The number of namespaces that share the bottleneck now.
    #[must_use]
    pub fn namespaces(&self, now: Instant) -> usize {
        self.namespaces.values().filter(|it| it.is_active(now)).count()
    }

    fn forget_peak(&mut self, now: Instant) {
        self.peak = self.total.per_second(now);
        self.has_unused_capacity = false;
    }

    fn enter(&mut self, now: Instant, namespace: NamespaceId) -> &mut Share {
        self.namespaces.retain(|_, it| it.is_active(now));
        if !self.namespaces.contains_key(&namespace) {
            self.forget_peak(now);
        }
        let new = Share { rate: Rate::default(), began: now, active_at: now, held_at: None };
        let share = self.namespaces.entry(namespace).or_insert(new);
        share.active_at = now;
        share
    }
}

/// The connections that a namespace may use beside one rival, if its rate is `lead` times the rival's.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
fn beside(lead: f64, rival_connections: usize) -> usize {
    // A namespace that lags gets more, steeply, because its connections may be slower than the rival's.
    let factor = lead.powi(-2).max(lead / SLOWER_FACTOR).max(1.0);
    (factor * rival_connections.max(1) as f64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rate::tests::start;

    const MANY: NamespaceId = NamespaceId(1);
    const ONE: NamespaceId = NamespaceId(2);
    const STEP: Duration = Duration::from_millis(50);

    fn ask(shares: &mut Shares, now: Instant, namespace: NamespaceId, used: impl Fn(NamespaceId) -> usize) -> usize {
        shares.record_demand(now, namespace, &used);
        shares.connections_max(now, namespace, used)
    }

    /// The MiB/s of 64 ranks and of a single one, on a link of 1,000 MiB/s. No connection exceeds its own limit.
    fn rates(own_limits: [u64; 2]) -> [u64; 2] {
        let (mut shares, mut now, mut moved) = (Shares::default(), start(), [0; 2]);
        let mut many = 0;
        for _ in 0..1200 {
            many = ask(&mut shares, now, MANY, |it| if it == MANY { many } else { 1 }).min(64);
            let count = many as u64;
            let one = own_limits[1].min((1000 / (count + 1)).max(1000_u64.saturating_sub(count * own_limits[0])));
            let rates = [(count * own_limits[0]).min(1000 - one), one];
            now += STEP;
            for (index, namespace) in [MANY, ONE].into_iter().enumerate() {
                shares.record(now, namespace, (rates[index] << 20) / 20, STEP);
                moved[index] += rates[index];
            }
        }
        moved.map(|sum| sum / 1200)
    }

    #[test]
    fn one_rank_gets_as_much_of_a_full_link_as_many() {
        let [many, one] = rates([1000, 1000]);
        assert!(many + one >= 990 && one >= 440, "{many} and {one}");
    }

    #[test]
    fn capacity_that_one_namespace_cannot_use_goes_to_the_other() {
        let [beside_slow, _] = rates([100, 5]);
        let [both_slow, _] = rates([10, 10]);
        let [slow_beside_fast, _] = rates([2, 1000]);
        assert!(
            beside_slow >= 950 && both_slow >= 540 && slow_beside_fast >= 100,
            "{beside_slow}, {both_slow}, {slow_beside_fast}"
        );
    }

    #[test]
    fn two_namespaces_never_hold_each_other() {
        let (mut shares, start) = (Shares::default(), start());
        let limits = [(start, MANY), (start, ONE), (start + GRACE, MANY), (start + GRACE, ONE)]
            .map(|(now, namespace)| ask(&mut shares, now, namespace, |_| 4));
        assert_eq!(limits[2..], [4, usize::MAX]);
    }

    #[test]
    fn a_peak_from_before_a_rival_began_pauses_nothing() {
        let (mut shares, start) = (Shares::default(), start());
        let now = start + 2 * UNUSED_MIN;
        shares.record(start, MANY, 1 << 30, STEP);
        shares.record(now, MANY, 1 << 20, STEP);
        shares.record_demand(now, ONE, |_| 1);
        assert_eq!(ask(&mut shares, now, MANY, |_| 1), 1);
    }

    #[test]
    fn a_silent_namespace_stops_counting() {
        let (mut shares, start) = (Shares::default(), start());
        let limit_after = |shares: &mut Shares, seconds| {
            let now = start + Duration::from_secs(seconds);
            shares.record(now, MANY, 1 << 20, STEP);
            ask(shares, now, MANY, |_| 1)
        };
        shares.record(start, ONE, 2 << 20, STEP);
        assert_eq!([0, 2, 5].map(|seconds| limit_after(&mut shares, seconds)), [usize::MAX, 1, usize::MAX]);
    }
}
