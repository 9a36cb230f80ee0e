//! Which bytes of a region are confirmed frames, and of which namespace. Keeps *Namespaces stay apart* for the reads
//! that this node serves.
//!
//! The namespace comes from the leader's grant, never from the memory, which writers control. A slab as a whole would
//! be too coarse: its unused slots, and the ends of the others, may still hold the bytes of an earlier slab.
//!
//! A frame stays listed until a grant claims its slot again. Claims end much sooner, so they cannot answer this.

use quarry_wire::{
    grant::Grant,
    ids::{GrantId, NamespaceId},
};
use std::{collections::BTreeMap, ops::Range};

/// The frames of one incarnation of a region.
#[derive(Default)]
pub(crate) struct ConfirmedFrames {
    /// By the offset of the first slot. Invariant: none is empty, and no two overlap.
    slots: BTreeMap<u64, Slots>,
}

/// Adjacent slots of one grant.
struct Slots {
    grant: GrantId,
    namespace: NamespaceId,
    slot_bytes: u64,
    /// The length of the frame in each slot, or 0 if none is confirmed.
    frame_bytes: Vec<u32>,
}

/// Bytes of one frame. They do not change for as long as they are listed with this grant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct FrameBytes {
    pub(crate) start: u64,
    pub(crate) end: u64,
    grant: GrantId,
}

impl ConfirmedFrames {
    /// Gives the slab at `span` to `grant`, and forgets the frames in all slots that it touches.
    pub(crate) fn arm(&mut self, grant: &Grant, span: &Range<u64>) {
        let starts: Vec<u64> = self.near(span).map(|(start, _)| start).collect();
        for start in starts {
            let mut older = self.slots.remove(&start).expect("the key was just listed");
            let touched = older.touched(start, span);
            let after = Slots { frame_bytes: older.frame_bytes.split_off(touched.end), ..older };
            older.frame_bytes.truncate(touched.start);
            older.frame_bytes.shrink_to_fit();
            self.insert(start + touched.end as u64 * older.slot_bytes, after);
            self.insert(start, older);
        }
        let frame_bytes = vec![0; grant.slots.0 as usize];
        let slot_bytes = grant.slot_size.0.into();
        self.insert(span.start, Slots { grant: grant.id, namespace: grant.namespace, slot_bytes, frame_bytes });
    }

    /// Lists the frame of `bytes` in the slot at `offset`, unless `grant` has lost that slot.
    pub(crate) fn confirm(&mut self, grant: GrantId, offset: u64, bytes: u32) {
        let Some((start, slots)) = self.slots.range_mut(..=offset).next_back() else { return };
        let slot = slots.index_of(offset - start);
        if slots.grant == grant
            && let Some(confirmed) = slots.frame_bytes.get_mut(slot)
        {
            *confirmed = bytes.max(*confirmed);
        }
    }

    /// The parts of `range` that are frames of `namespace`, in order.
    pub(crate) fn within(&self, namespace: NamespaceId, range: &Range<u64>) -> Vec<FrameBytes> {
        let mut found = Vec::new();
        for (first, slots) in self.near(range).filter(|(_, slots)| slots.namespace == namespace) {
            for slot in slots.touched(first, range) {
                let offset = first + slot as u64 * slots.slot_bytes;
                let start = offset.max(range.start);
                let end = (offset + u64::from(slots.frame_bytes[slot])).min(range.end);
                if start < end {
                    found.push(FrameBytes { start, end, grant: slots.grant });
                }
            }
        }
        found
    }

    /// The entries that overlap `range`, and possibly the one before them.
    fn near(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, &Slots)> {
        let first = self.slots.range(..=range.start).next_back().map_or(range.start, |(start, _)| *start);
        self.slots.range(first..range.end).map(|(start, slots)| (*start, slots))
    }

    fn insert(&mut self, start: u64, slots: Slots) {
        if !slots.frame_bytes.is_empty() {
            self.slots.insert(start, slots);
        }
    }
}

impl Slots {
    /// The slots that overlap `range`, given that they begin at `start`, which is before its end.
    fn touched(&self, start: u64, range: &Range<u64>) -> Range<usize> {
        let first = self.index_of(range.start.saturating_sub(start));
        first..self.index_of((range.end - start).next_multiple_of(self.slot_bytes))
    }

    /// The slot at `distance` from the first, or the number of slots if that lies beyond them.
    fn index_of(&self, distance: u64) -> usize {
        usize::try_from(distance / self.slot_bytes).unwrap_or(usize::MAX).min(self.frame_bytes.len())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;
    use quarry_wire::{
        grant::{Class, Purpose},
        ids::{Generation, NodeId, Ordinal, ShardId, WriterId},
        units::{SlotCount, SlotSize},
    };
    use std::time::Duration;

    pub(crate) fn grant(number: usize, namespace: u32, slot_bytes: u32, slots: u32) -> Grant {
        Grant {
            id: GrantId { shard: ShardId(1), sequence: Ordinal { generation: Generation(1), number: number as u64 } },
            meta: NodeId(1),
            purpose: Purpose::Write,
            writer: WriterId([1; 16]),
            namespace: NamespaceId(namespace),
            class: Class::Cache,
            least: 1,
            slot_size: SlotSize(slot_bytes),
            slots: SlotCount(slots),
            ttl: Duration::from_secs(30),
            holders: Vec::new(),
        }
    }

    #[test]
    fn a_namespace_gets_its_confirmed_frames_but_not_the_rest_of_its_slab() {
        let mut frames = ConfirmedFrames::default();
        let (theirs, ours) = (grant(1, 1, 100, 10), grant(2, 2, 50, 4));
        frames.arm(&theirs, &(0..1000));
        (0..10).for_each(|slot| frames.confirm(theirs.id, slot * 100, 100));
        frames.arm(&ours, &(250..450));
        frames.confirm(ours.id, 300, 20);
        frames.confirm(theirs.id, 400, 100);
        let listed = |namespace, range| {
            frames.within(NamespaceId(namespace), &range).iter().map(|it| (it.start, it.end)).collect::<Vec<_>>()
        };
        assert_eq!(listed(2, 0..1000), [(300, 320)]);
        assert_eq!(listed(1, 150..550), [(150, 200), (500, 550)]);
    }

    proptest! {
        /// Each step arms a slab, and then confirms one slot of any slab so far.
        #[test]
        fn exactly_the_frames_whose_slots_were_not_granted_again_are_listed(
            steps in prop::collection::vec((0u64..200, 1u32..3, 1u32..20, 1u32..6, any::<[u8; 3]>()), 1..30),
            (from, length) in (0u64..300, 0u64..300),
        ) {
            let mut frames = ConfirmedFrames::default();
            let mut slabs: Vec<(Grant, Range<u64>)> = Vec::new();
            let mut confirmed = Vec::new();
            for (start, namespace, slot_bytes, slots, [slab, slot, bytes]) in steps {
                let span = start..start + u64::from(slot_bytes * slots);
                slabs.push((grant(slabs.len(), namespace, slot_bytes, slots), span.clone()));
                frames.arm(&slabs[slabs.len() - 1].0, &span);

                let slab = usize::from(slab) % slabs.len();
                let (of, span) = &slabs[slab];
                let offset = span.start + u64::from(u32::from(slot) % of.slots.0 * of.slot_size.0);
                let bytes = u32::from(bytes) % of.slot_size.0 + 1;
                frames.confirm(of.id, offset, bytes);
                confirmed.push((slab, offset, u64::from(bytes)));
            }
            let expected = |byte: &u64| confirmed.iter().any(|&(slab, offset, bytes)| {
                let slot_end = offset + u64::from(slabs[slab].0.slot_size.0);
                let is_lost = slabs[slab + 1..].iter().any(|(_, later)| later.start < slot_end && offset < later.end);
                slabs[slab].0.namespace == NamespaceId(1) && !is_lost && (offset..offset + bytes).contains(byte)
            });
            let range = from..from + length;
            let listed: Vec<u64> = frames.within(NamespaceId(1), &range).iter().flat_map(|it| it.start..it.end).collect();
            prop_assert_eq!(listed, range.filter(expected).collect::<Vec<_>>());
        }
    }
}
