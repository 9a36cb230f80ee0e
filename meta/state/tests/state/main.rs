//! Tests of the state machines' public API: scenarios and random histories, checked after every command.
#![expect(clippy::unwrap_used, reason = "clippy allows unwrap in #[test] functions but not in their helpers")]

mod bench;
mod cold;
mod commits;
mod damage;
mod directory;
mod drain;
mod durable;
mod earlier_versions;
mod evict;
mod feed;
mod grants;
mod heads;
mod lending;
mod members;
mod metadata;
mod moves;
mod objects;
mod pin_runs;
mod pins;
mod random_cluster;
mod random_shard;
mod re_sign;
mod replenish;
mod restores;
mod snapshots;
mod tier;
mod versions;
