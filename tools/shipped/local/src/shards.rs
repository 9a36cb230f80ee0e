//! The default shard count of a new cluster. It is conservative because only a restore changes it, and a batch costs a
//! grant, a commit and a log entry in every shard that it touches.

use quarry_meta::SHARDS_MAX;
use std::{env, thread::available_parallelism};

/// Meta node cores per shard. On two cores, one shard won every benchmark. Larger machines were not measured, so they
/// get more shards only where one leader would leave most cores idle.
const CORES_PER_SHARD: usize = 32;
/// Upper bound of the default. With more shards, a small batch has only a value or two in each.
const DEFAULT_SHARDS_MAX: u32 = 8;
/// Overrides the shard count of all processes of a local cluster, which inherit the environment.
const VARIABLE: &str = "QUARRY_RAFT__SHARDS";

/// The default shard count for meta nodes with `cores` processor cores.
#[must_use]
pub fn shards_for(cores: usize) -> u32 {
    u32::try_from(cores / CORES_PER_SHARD).unwrap_or(DEFAULT_SHARDS_MAX).clamp(1, DEFAULT_SHARDS_MAX)
}

/// The shard count for a new local cluster. The environment takes precedence because the meta nodes read it too.
pub(super) fn shards_here() -> u32 {
    let configured = env::var(VARIABLE).ok().and_then(|text| text.trim().parse().ok());
    configured
        .filter(|shards| (1..=SHARDS_MAX).contains(shards))
        .unwrap_or_else(|| shards_for(available_parallelism().map_or(1, usize::from)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_machines_get_one_shard_and_none_gets_many() {
        let chosen = [0, 1, 2, 16, 63, 64, 128, 256, 4096].map(shards_for);
        assert_eq!(chosen, [1, 1, 1, 1, 1, 2, 4, 8, 8]);
    }
}
