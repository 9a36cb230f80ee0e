//! Exposes the disk tier's ring to the simulator, which runs it on a simulated disk. Requires the `sim` feature.
//!
//! A *record* is a frame as the ring stores it, which is encrypted if the ring has a data key.

use super::{
    label::Owner,
    ring::{Ring, Wanted},
};
use crate::journal::SimDisk;
use bytes::Bytes;
use quarry_encryption::DataKey;
use quarry_wire::{
    frame::FrameHeader,
    ids::{ClusterUuid, NodeId},
};
use std::{io, ops::Range, sync::Arc};

/// The production ring on a simulated disk.
pub struct SimRing(Ring);

impl SimRing {
    /// Opens the ring of `node`, or creates it on an empty disk.
    ///
    /// # Errors
    /// If the disk fails or is foreign.
    pub fn open(disk: &SimDisk, node: NodeId, size_bytes: u64, key: Option<Arc<DataKey>>) -> io::Result<Self> {
        let ring = Ring::open(Arc::new(disk.clone()), Owner { cluster: ClusterUuid([0; 16]), node }, size_bytes, key);
        ring.map(Self).map_err(io::Error::other)
    }

    /// The disk ID. It is not drawn from the simulation's seed, so it differs when a simulation is replayed.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.0.id
    }

    /// The positions that may hold records.
    #[must_use]
    pub fn span(&self) -> Range<u64> {
        self.0.span()
    }

    /// Checks that the disk still holds this ring.
    ///
    /// # Errors
    /// If the ring's label, the file that names its owner and disk ID, is gone or damaged.
    pub fn check_folder(&self) -> io::Result<()> {
        self.0.check_folder()
    }

    /// Appends one frame for each of `headers`. `fill(index, buffer)` copies that frame into the buffer, and returns
    /// whether it could.
    ///
    /// Returns each frame's ring position, or `None` if it is too large, was not copied, or does not match its header.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn append(
        &self,
        headers: &[FrameHeader],
        fill: impl Fn(usize, &mut [u8]) -> bool,
    ) -> io::Result<Vec<Option<u64>>> {
        Ok(self.0.append(headers, fill)?.positions)
    }

    /// Returns the frame at each position, if it is intact and has this header.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read(&self, wanted: &[(u64, FrameHeader)]) -> io::Result<Vec<Option<Bytes>>> {
        let wanted: Vec<Wanted> =
            wanted.iter().map(|(position, header)| Wanted { position: *position, header: header.clone() }).collect();
        // A run is a range of `wanted` whose records lie so close together that one read of the disk covers them.
        let runs = self.0.runs(&wanted).into_iter().map(|run| self.0.read(&wanted[run]));
        Ok(runs.collect::<io::Result<Vec<_>>>()?.concat())
    }
}
