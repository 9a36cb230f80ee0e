//! [`JournalView`]: a shard's durable values, with everything that decides whether a copy in a journal counts.
//!
//! The planners in `repair.rs`, `balance.rs` and `loads.rs` read it. Apply uses it too, so both follow the same rules.
//! `holders.rs` has its queries about nodes, and `writes.rs` those about open grants.

use super::Durable;
use crate::{
    cow_arc::CowArc,
    ordered::Map,
    shard::{Shard, memory::holdings::Memory, writes::grants::Slab},
};
use quarry_wire::ids::{Ordinal, ShardId};

/// References to parts of a [`Shard`], whose fields and methods of the same names describe them.
pub(super) struct JournalView<'a> {
    pub(super) id: ShardId,
    pub(super) durable: &'a Durable,
    pub(super) memory: &'a Memory,
    pub(super) slabs: &'a Map<Ordinal, CowArc<Slab>>,
    pub(super) has_lost_history: bool,
}

impl Shard {
    pub(super) fn journal_view(&self) -> JournalView<'_> {
        JournalView {
            id: self.id,
            durable: &self.durable,
            memory: &self.memory,
            slabs: &self.slabs,
            has_lost_history: self.has_lost_history(),
        }
    }
}
