//! Commands that share one variant of [`super::ShardCommand`] only because state version 9 added them together.
//!
//! Their nesting is part of the log's format, so they cannot join the commands of their subjects.

use super::{
    ColdVictim, SealRefusal, Shard, ShardOutcome,
    durable::{DurableOutcome, MovedPages},
    writes::grants::SlotRelease,
};
use quarry_wire::{
    grant::Class,
    ids::{GrantId, SlotIndex},
    units::SlotCount,
};
use serde::{Deserialize, Serialize};

/// A command of state version 9. Any of them raises the shard to that version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Version9Command {
    /// Only raises the version.
    Enable,
    /// Like [`crate::shard::ShardCommand::Evict`], with a quarantine per slab.
    ///
    /// The leader must propose it in the term in which it read the lease ends, and lease no victim meanwhile.
    Evict {
        /// The slabs, each evicted or refused on its own.
        victims: Vec<ColdVictim>,
    },
    /// Like [`crate::shard::ShardCommand::Seal`], and gives up slots below the fill level, so that the grant can close.
    Seal {
        /// The grant.
        grant: GrantId,
        /// The fill level.
        fill: SlotCount,
        /// The slots that the writer will never commit. Ignored for a durable grant.
        abandoned: Vec<SlotIndex>,
    },
    /// Lists offered pages in place of copies on other nodes.
    MovePages(MovedPages),
}

impl Shard {
    pub(super) fn apply_version_9(&mut self, command: Version9Command) -> ShardOutcome {
        self.enter_version_9();
        match command {
            Version9Command::Enable => ShardOutcome::Enabled,
            Version9Command::Evict { victims } => ShardOutcome::Evict(self.evict_cold(&victims)),
            Version9Command::Seal { grant, fill, abandoned } => {
                ShardOutcome::Seal(self.abandon(grant, fill, &abandoned))
            }
            Version9Command::MovePages(moved) => {
                self.move_pages(&moved);
                ShardOutcome::Durable(DurableOutcome::Done)
            }
        }
    }

    /// Seals a grant, and releases those of `slots` that have no commit.
    fn abandon(&mut self, grant: GrantId, fill: SlotCount, slots: &[SlotIndex]) -> Result<SlotCount, SealRefusal> {
        let fill = self.seal(grant, fill)?;
        let id = grant.sequence;
        if self.slabs[&id].grant.class != Class::Cache {
            return Ok(fill);
        }
        // As at an expiry, these slots were never readable but may have a write in flight.
        let release = SlotRelease::Quarantine(self.now.after(self.settings.quarantine));
        for slot in slots.iter().filter(|slot| slot.0 < fill.0) {
            if self.slabs[&id].records.get(slot).is_none() {
                for holder in 0..self.slabs[&id].grant.holders.len() {
                    self.release_slot(id, holder, *slot, release);
                }
            }
        }
        self.close_if_done(id);
        Ok(fill)
    }
}
