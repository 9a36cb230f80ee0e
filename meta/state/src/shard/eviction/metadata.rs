//! Chooses the slabs that a namespace gives up for the metadata budget, in the same order as for a quota.

use super::{
    ages::{Ages, Depth, Scope},
    candidates::SlabUse,
    headroom::REACTION,
};
use crate::shard::Shard;
use quarry_wire::{
    ids::{GrantId, NamespaceId, Ordinal},
    units::LogTime,
};
use std::collections::BTreeMap;

/// The most victims of one namespace in one round.
const SLABS_MAX: usize = 256;
/// A round frees about this much of one namespace at most, so that its command applies within a few milliseconds.
const BYTES_MAX: u64 = 4 << 20;

impl Shard {
    /// The least recently used slabs of `namespace` that have `bytes` of metadata.
    pub fn metadata_victims(
        &self,
        namespace: NamespaceId,
        bytes: u64,
        now: LogTime,
        ages: &mut Ages,
        uses: impl Fn(Ordinal) -> SlabUse,
    ) -> Vec<GrantId> {
        let view = self.slab_view();
        let scope = Scope::Namespace(namespace);
        // A namespace keeps its queue between its rounds, because a new queue costs a visit of all slabs.
        ages.follow(&view, &self.namespaces.keys().copied().filter(|id| !self.is_deleted(*id)).collect());
        ages.fill(&view, [scope].into_iter(), now, &uses);
        let window = ages.window(&view, scope, Depth { slabs: SLABS_MAX, ..Depth::default() }, now, &uses);

        let mut left = BYTES_MAX.min(bytes);
        let mut victims = Vec::new();
        for candidate in view.candidates_by_wait(&BTreeMap::from([(scope, window)]), now, REACTION, &uses) {
            if left == 0 || victims.len() == SLABS_MAX {
                break;
            }
            victims.push(candidate.slab.grant.id);
            left = left.saturating_sub(candidate.slab.usage().cached);
        }
        victims
    }
}
