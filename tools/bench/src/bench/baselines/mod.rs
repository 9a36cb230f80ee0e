//! What the benchmarks compare Quarry with: the raw fabric and other stores.

mod child;
pub(super) mod etcd;
pub(super) mod mooncake;
pub(super) mod raw;
pub(super) mod redis;
