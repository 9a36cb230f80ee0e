//! Copies that the node makes or checks at the request of a shard's leader or a reader.

pub(crate) mod damage;
pub(crate) mod moves;
pub(crate) mod own_slab;
pub(crate) mod replenish;
