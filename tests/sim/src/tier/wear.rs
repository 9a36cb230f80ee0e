//! Checks *Writes are bounded*, from the frames alone. All frames of the scenario have one size.

use quarry_meta_state::shard::tier::SpilledFrame;
use quarry_wire::version::Version;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Wear {
    /// The values whose copy a shard has recorded. Writing any other value counts as new.
    recorded: BTreeSet<Version>,
    /// Counts the faults that have emptied a disk or damaged it.
    faults: u64,
    new: u64,
    again: u64,
}

impl Wear {
    /// Counts written frames, and returns how many of them were written before.
    pub(super) fn count(&mut self, frames: &[SpilledFrame]) -> Result<u64, String> {
        let again = frames.iter().filter(|frame| self.recorded.contains(&frame.header.version)).count() as u64;
        self.again += again;
        self.new += frames.len() as u64 - again;
        if self.again > self.new {
            return Err(format!(
                "Writes are bounded: {} frames were written again, for {} new ones",
                self.again, self.new
            ));
        }
        Ok(again)
    }

    pub(super) const fn faults(&self) -> u64 {
        self.faults
    }

    /// Notes that a shard has recorded `frames`, which were written after `faults` faults.
    pub(super) fn record(&mut self, frames: &[SpilledFrame], faults: u64) {
        if faults == self.faults {
            self.recorded.extend(frames.iter().map(|frame| frame.header.version));
        }
    }

    /// A value that has lost its disk is new to the next one.
    pub(super) fn record_fault(&mut self) {
        self.recorded.clear();
        self.faults += 1;
    }
}
