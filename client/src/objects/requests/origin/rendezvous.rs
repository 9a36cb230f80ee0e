//! Chooses the data node that reads an object or page from the origin.
//!
//! All clients compute the same order, so one node fetches and caches each item. The hash must therefore stay the same
//! across releases.

use crate::checksum;
use quarry_wire::ids::{NamespaceId, NodeId};
use std::cmp::Reverse;

/// Identifies the metadata of `key`, or one of its pages.
pub(crate) fn item(namespace: NamespaceId, key: &[u8], page: Option<u32>) -> u64 {
    let object = mix(u64::from(namespace.0) << 32 | u64::from(checksum::of(key)));
    page.map_or(object, |page| mix(object ^ u64::from(page)))
}

/// Sorts `nodes` in the order in which to ask them for `item`.
pub(crate) fn rank(item: u64, nodes: &mut [NodeId]) {
    nodes.sort_by_key(|node| Reverse(mix(item ^ mix(node.0))));
}

/// One step of SplitMix64.
const fn mix(bits: u64) -> u64 {
    let bits = bits.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ bits >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(page: u32, nodes: &[u64]) -> Vec<u64> {
        let mut nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
        rank(item(NamespaceId(1), b"model", Some(page)), &mut nodes);
        nodes.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn pages_spread_evenly_and_a_lost_node_moves_only_its_own() {
        let mut shares = [0; 4];
        for page in 0..4000 {
            let mut all = order(page, &[0, 1, 2, 3]);
            shares[usize::try_from(all[0]).unwrap()] += 1;
            all.retain(|node| *node != 2);
            assert_eq!(order(page, &[3, 1, 0]), all);
        }
        assert!(shares.iter().all(|share| (900..1100).contains(share)), "{shares:?}");
    }

    #[test]
    fn the_mixer_matches_its_reference() {
        assert_eq!(mix(0), 0xe220_a839_7b1d_cdaf);
    }
}
