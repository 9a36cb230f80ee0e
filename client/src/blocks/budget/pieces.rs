//! Cuts the keys of a large job into *pieces*. Each has its own budget, so size alone fails no lookup.
//!
//! The work of a lookup grows with its values, which are the heads and the parts of its blocks.

use crate::Key;
use std::collections::HashMap;

/// The most blocks in a piece. If each has up to three parts, a single call still finds all their values.
pub(crate) const PIECE_BLOCKS: usize = quarry_wire::limits::KEYS_PER_CALL_MAX / 2;
/// The most values in a piece.
pub(crate) const PIECE_VALUES: usize = quarry_wire::runs::POSITIONS_MAX;
// The largest block must fit a piece, or its job would never advance.
const _: () = assert!(PIECE_VALUES > quarry_wire::manifest::PARTS_MAX as usize);

/// The number of leading blocks that form a piece, given the number of `values` of each.
pub(crate) fn piece_length(values: impl IntoIterator<Item = usize>) -> usize {
    let mut length = 0;
    let mut total = 0;
    for values in values.into_iter().take(PIECE_BLOCKS) {
        total += values;
        if total > PIECE_VALUES {
            break;
        }
        length += 1;
    }
    length
}

/// The keys of a job without repetitions.
pub(crate) struct Distinct {
    /// In the order of their first occurrence.
    pub(crate) keys: Vec<Key>,
    /// How often the job names each of `keys`.
    pub(crate) counts: Vec<usize>,
    /// For each key of the job, its index in `keys`.
    pub(crate) indices: Vec<usize>,
}

impl Distinct {
    pub(crate) fn of(all: &[Key]) -> Self {
        let mut distinct = Self { keys: Vec::new(), counts: Vec::new(), indices: Vec::with_capacity(all.len()) };
        let mut seen = HashMap::with_capacity(all.len().min(PIECE_BLOCKS));
        for key in all {
            let index = *seen.entry(key).or_insert(distinct.keys.len());
            if index == distinct.keys.len() {
                distinct.keys.push(key.clone());
                distinct.counts.push(0);
            }
            distinct.counts[index] += 1;
            distinct.indices.push(index);
        }
        distinct
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_has_at_most_2048_blocks_or_8192_values() {
        let lengths = [vec![], vec![1; 5_000], vec![64; 5_000], vec![4_097; 2]].map(piece_length);
        assert_eq!(lengths, [0, 2_048, 128, 1]);
    }
}
