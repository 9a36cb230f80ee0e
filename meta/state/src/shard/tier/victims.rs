//! Chooses the disk entries that a namespace gives up for the metadata budget.

use super::{Place, TierCommand, is_marker};
use crate::shard::{Shard, metadata::sizes};
use quarry_wire::{ids::NamespaceId, limits::COMMAND_BYTES_MAX};

const POSITIONS_MAX: usize = 2048;
// A position encodes to at most 10 bytes.
const _: () = assert!(POSITIONS_MAX * 10 + 256 <= COMMAND_BYTES_MAX);

impl Shard {
    /// Commands that free up to about `bytes` of metadata. Each disk loses the oldest values of `namespace` that are in
    /// no memory. May visit all entries.
    #[must_use]
    pub fn disk_victims(&self, namespace: NamespaceId, bytes: u64) -> Vec<TierCommand> {
        let mut commands = Vec::new();
        if self.tier.ledger.of(namespace).cached == 0 {
            return commands;
        }
        for node in self.tier.usage.keys().copied() {
            let mut left = bytes.div_ceil(self.tier.usage.len() as u64);
            let mut positions = Vec::new();
            for (place, key) in self.tier.places.range(Place { node, position: 0 }..=Place { node, position: u64::MAX })
            {
                if left == 0 {
                    break;
                }
                if key.namespace == namespace && !is_marker(&key.key) && !self.values.contains_key(key) {
                    positions.push(place.position);
                    left = left.saturating_sub(sizes::disk_entry(&key.key).cached);
                }
            }
            commands.extend(
                positions.chunks(POSITIONS_MAX).map(|part| TierCommand::Lost { node, positions: part.to_vec() }),
            );
        }
        commands
    }
}
