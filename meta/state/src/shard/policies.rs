//! The questions that planners may ask about namespaces and quotas.
//!
//! The answers depend on purges, durable values and objects. Planners take this trait, and so see none of those.

use super::{Shard, Shortage};
use crate::directory::Namespace;
use quarry_wire::ids::NamespaceId;

/// The namespaces of a shard, and their quotas.
pub(super) trait Policies {
    /// The namespace with this ID, unless it is deleted.
    fn namespace(&self, id: NamespaceId) -> Option<&Namespace>;

    /// See [`Shard::lacks_quota`].
    fn lacks_quota(&self, shortage: Shortage) -> Option<u64>;

    /// The remaining quota of a `cache` namespace that has one. `watermark` is in thousandths of the quota.
    fn quota_left(&self, namespace: NamespaceId, watermark: u16) -> Option<QuotaLeft>;
}

/// A namespace's remaining quota in one shard.
pub(super) struct QuotaLeft {
    pub(super) bytes: u64,
    /// The bytes that the watermark keeps available.
    pub(super) headroom: u64,
}

/// Maximum quota headroom in bytes, so that a large namespace does not give up an eighth of its values.
const QUOTA_HEADROOM_MAX: u64 = 1 << 30;

impl Shard {
    /// Whether the namespace has the class `memory`, whose values are never evicted.
    #[must_use]
    pub fn is_memory(&self, namespace: NamespaceId) -> bool {
        self.namespaces.get(&namespace).is_some_and(|known| known.policy.is_memory())
    }
}

impl Policies for Shard {
    fn namespace(&self, id: NamespaceId) -> Option<&Namespace> {
        Self::namespace(self, id)
    }

    fn lacks_quota(&self, shortage: Shortage) -> Option<u64> {
        Self::lacks_quota(self, shortage)
    }

    fn quota_left(&self, namespace: NamespaceId, watermark: u16) -> Option<QuotaLeft> {
        let (limit, _) = self.quota_of(namespace)?;
        // Eviction frees no quota of any other class.
        if self.is_durable(namespace) || self.is_memory(namespace) {
            return None;
        }
        let used = self.used.get(&namespace).copied().unwrap_or(0);
        let share = u128::from(limit) * u128::from(watermark) / 1000;
        Some(QuotaLeft {
            bytes: limit.saturating_sub(used),
            headroom: u64::try_from(share).unwrap_or(u64::MAX).min(QUOTA_HEADROOM_MAX),
        })
    }
}
