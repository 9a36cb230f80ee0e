//! Removal of damaged copies. After a reader's report, the holder checks its copy and sends the header that it found.
//!
//! Only the shard knows the committed frame, so it compares the two and drops the copy only if they differ. The slot is
//! quarantined and no longer granted, which invalidates the holder's earlier attestations for it, including those in
//! flight (*No partial copies*). Dropping the last copy removes a `cache` value.
//!
//! A pinned value keeps its copies, because readers still hold their addresses (*Leases hold*). A later reader reports
//! the damage again.

use crate::shard::{
    CheckedCopy, CopyRefusal, DroppedCopy, Shard, ValueKey,
    writes::grants::{Slot, SlotRelease},
};
use quarry_wire::frame::FrameHeader;

impl Shard {
    /// Checks that the report describes a damaged copy of the key's current version.
    ///
    /// # Errors
    /// [`CopyRefusal`] if no copy should be dropped.
    pub fn check_copy(&self, report: &CheckedCopy) -> Result<(), CopyRefusal> {
        self.damaged(report).map(drop)
    }

    /// The reported value, and the index of the damaged copy's holder in its grant.
    fn damaged(&self, report: &CheckedCopy) -> Result<(crate::shard::ValueRef, usize), CopyRefusal> {
        let value =
            self.values.get(&ValueKey::new(report.namespace, report.key.clone())).ok_or(CopyRefusal::NotCurrent)?;
        let slab = &self.slabs[&value.grant()];
        let record = &slab.records[&value.slot];
        if record.version != report.version {
            return Err(CopyRefusal::NotCurrent);
        }
        let holder_index = slab.grant.holders.iter().position(|holder| {
            holder.region == report.region
                && holder.incarnation == report.incarnation
                && slab.grant.offset(holder, value.slot) == Some(report.offset)
        });
        let is_committed =
            |holder_index: &usize| matches!(slab.slot(*holder_index, value.slot), Some(Slot::Committed { .. }));
        let holder_index = holder_index.filter(is_committed).ok_or(CopyRefusal::NotThere)?;
        let committed = FrameHeader {
            namespace: report.namespace,
            key: record.key.clone(),
            version: record.version,
            kind: record.kind,
            payload_bytes: record.payload_bytes,
            payload_crc: record.payload_crc,
        };
        let is_intact = report.found.as_ref() == Some(&committed);
        match (is_intact, self.pins.holds(*value)) {
            (true, _) => Err(CopyRefusal::Intact),
            (false, true) => Err(CopyRefusal::Pinned),
            (false, false) => Ok((*value, holder_index)),
        }
    }

    pub(in crate::shard) fn drop_copy(&mut self, report: &CheckedCopy) -> Result<DroppedCopy, CopyRefusal> {
        let (value, holder_index) = self.damaged(report)?;
        let until = self.quarantine_until(&self.slabs[&value.grant()]);
        self.release_slot(value.grant(), holder_index, value.slot, SlotRelease::Quarantine(until));
        let left = self.slabs[&value.grant()].copies(value.slot);
        self.drop_value_without_copy(value.grant(), value.slot);
        self.settle(value.grant());
        self.note_short_values(value.grant());
        Ok(DroppedCopy { left: u8::try_from(left).unwrap_or(u8::MAX) })
    }
}
