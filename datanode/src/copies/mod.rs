//! Copies that the node makes or checks at the request of a shard's leader or a reader.
//!
//! `loads` copies pages from the journal into memory, and `reads` streams them to readers and to other nodes.

pub(crate) mod damage;
pub(crate) mod loads;
pub(crate) mod moves;
pub(crate) mod own_slab;
pub(crate) mod reads;
pub(crate) mod replenish;
pub(crate) mod served;
