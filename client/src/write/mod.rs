//! The write path.
//!
//! Values with the same namespace, shard, slot size and options share a slab pool (`slab_pool.rs`, `slab.rs`).
//! `pipeline.rs` writes and commits each such group, and `session/retry.rs` interprets the outcomes. A large
//! group is dealt over slabs on several nodes (`deal.rs`, `links.rs`).
//! Puts enter through `writer.rs`, and the pages of objects through `page.rs`. Under overload they wait in `throttle.rs`.

mod commit;
mod commit_queue;
mod deal;
mod frames;
mod journal_room;
mod links;
mod open;
pub(crate) mod page;
mod pending;
mod pipeline;
pub(crate) mod pool_key;
mod post;
pub(crate) mod progress;
pub(crate) mod put_options;
mod slab;
mod slab_pool;
mod slots;
mod slow;
mod throttle;
mod versions;
mod writer;

pub(crate) use deal::PATHS_MAX;
pub(crate) use writer::{Put, Writer};
