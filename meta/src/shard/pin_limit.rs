//! Limits new pins by key while another namespace lacks capacity (decision 0008).
//!
//! A namespace *lacks room* if one of its puts or loads has lately found no memory, or if its values were evicted to free
//! some. Only the leader knows that, so it decides before it proposes a pin. A new leader learns it from the next
//! eviction. Renewals are never limited.

use parking_lot::Mutex;
use quarry_meta_state::{
    Shard,
    shard::{PinRequest, PinShare},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{ids::NamespaceId, limits::PIN_MAX, units::millis};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// A shortage counts for as long as the longest pin, so that the pins which caused it are not replaced by new ones.
const SHORTAGE_TTL: Duration = PIN_MAX;
/// Most pins are released long before they expire, so their ends do not tell when to retry.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The leader's input to the limit in one shard.
#[derive(Default)]
pub(crate) struct PinLimit {
    /// When each namespace last lacked room.
    shortages: Mutex<BTreeMap<NamespaceId, Instant>>,
    /// The memory of the pins that are admitted but not applied. A client sends all calls of a large pin at once.
    admitted_bytes: AtomicU64,
}

/// Counts a pin against the limit until it is dropped. The state counts it from then on.
pub(crate) struct AdmittedPin<'a> {
    limit: &'a PinLimit,
    bytes: u64,
}

impl PinLimit {
    /// Records that `namespace` lacks room.
    pub(crate) fn record_shortage(&self, namespace: NamespaceId) {
        let mut shortages = self.shortages.lock();
        if shortages.insert(namespace, Instant::now()).is_none() {
            shortages.retain(|_, at| at.elapsed() < SHORTAGE_TTL);
        }
    }

    /// Admits `pin`, unless it would take memory beyond the limit while another namespace lacks capacity.
    pub(crate) fn admit(&self, state: &Shard, pin: &PinRequest) -> Result<AdmittedPin<'_>, Refusal> {
        let is_neighbour = |other| other != pin.namespace && !state.is_deleted(other);
        // A repeated request must get its first outcome.
        if !self.any_lacks_room(is_neighbour) || state.has_outcome(pin.request) {
            return Ok(AdmittedPin { limit: self, bytes: 0 });
        }
        self.reserve(state.bytes_to_pin(pin.namespace, &pin.keys), state.pin_share(pin.namespace))
    }

    fn any_lacks_room(&self, counts: impl Fn(NamespaceId) -> bool) -> bool {
        self.shortages.lock().iter().any(|(namespace, at)| counts(*namespace) && at.elapsed() < SHORTAGE_TTL)
    }

    fn reserve(&self, bytes: u64, share: PinShare) -> Result<AdmittedPin<'_>, Refusal> {
        let with_others = self.admitted_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let admitted = AdmittedPin { limit: self, bytes };
        if bytes == 0 || with_others <= share.left_bytes() {
            return Ok(admitted);
        }
        // The text names no neighbour, because the caller may be limited to its own namespaces.
        Err(Refusal::TooManyRequests(v1::TooManyRequests {
            resource: "the bytes that pins hold in a shard while another namespace lacks capacity".to_owned(),
            limit: share.limit_bytes,
            found: share.held_bytes + with_others,
            retry_after_ms: millis(RETRY_AFTER),
        }))
    }
}

impl Drop for AdmittedPin<'_> {
    fn drop(&mut self) {
        self.limit.admitted_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_pins_share_the_rest_of_the_limit() {
        let limit = PinLimit::default();
        let share = PinShare { limit_bytes: 75, held_bytes: 50 };
        let first = limit.reserve(20, share).unwrap();
        assert!(limit.reserve(20, share).is_err());
        assert!(limit.reserve(0, PinShare { held_bytes: 99, ..share }).is_ok(), "its slabs have pins already");
        drop(first);
        assert!(limit.reserve(25, share).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_shortage_ends_and_is_forgotten() {
        let limit = PinLimit::default();
        limit.record_shortage(NamespaceId(1));
        assert!(limit.any_lacks_room(|_| true));
        tokio::time::advance(SHORTAGE_TTL).await;
        assert!(!limit.any_lacks_room(|_| true));
        limit.record_shortage(NamespaceId(2));
        assert_eq!(limit.shortages.lock().len(), 1);
    }
}
