//! Deliberate bugs, which prove that the simulation detects them. Requires the `sim` feature.

use std::cell::Cell;

thread_local! {
    static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// A bug in the journal's core, or in the ring of the disk tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Mutant {
    /// Replay skips damaged records without reporting them.
    ReplayPastDamage,
    /// A checkpoint claims to cover the unwritten rest of the newest segment.
    CheckpointAhead,
    /// Appends may take the segments that cleaning needs.
    NoReserve,
    /// Rewriting under a new key may not use the reserve.
    RewriteWithoutReserve,
    /// The ring returns any frame that has the wanted checksum.
    RingIgnoresHeader,
    /// The ring returns any frame that has the wanted header.
    RingIgnoresChecksum,
    /// The ring returns a frame that may have been overwritten during the read.
    RingIgnoresTail,
    /// The ring writes its last segment again after a start.
    RingReusesSegment,
}

impl Mutant {
    /// Sets the bug of all journals and rings that the calling thread drives.
    pub fn inject(mutant: Option<Self>) {
        ACTIVE.set(mutant);
    }

    pub(crate) fn is_active(self) -> bool {
        ACTIVE.get() == Some(self)
    }
}
