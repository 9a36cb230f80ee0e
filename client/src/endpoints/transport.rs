//! Chooses the way that the bytes of a region take to this client.

use super::{Endpoints, ServedRegion, Source, local::Candidate};
use quarry_fabric::{FabricError, MappedSpan};
use quarry_wire::{
    ids::{NamespaceId, RegionEpoch},
    region::RegionRecord,
};

/// How one region is read.
pub(crate) enum Transport {
    /// One-sided, with the region's read key.
    Fabric(Source),
    /// From the memory of a data node on this host.
    Local(LocalSource),
    /// By calls to its data node, because the client gets no read keys. It has the epoch of the region's record.
    Served(ServedRegion, RegionEpoch),
}

/// A region on this host.
#[derive(Debug)]
pub(crate) struct LocalSource {
    path: Candidate,
    /// The local path uses the fabric's addresses and keys, and a read that fails on it is repeated there.
    pub(crate) fabric: Source,
}

impl Transport {
    /// The one-sided way to the region, if there is one.
    pub(crate) fn fabric_mut(&mut self) -> Option<&mut Source> {
        match self {
            Self::Fabric(fabric) | Self::Local(LocalSource { fabric, .. }) => Some(fabric),
            Self::Served(..) => None,
        }
    }

    /// The number of rails.
    pub(crate) fn width(&self) -> usize {
        match self {
            Self::Fabric(fabric) | Self::Local(LocalSource { fabric, .. }) => fabric.width,
            Self::Served(..) => 1,
        }
    }

    /// The rail that a read by `worker` begins on.
    pub(crate) fn rail(&self, worker: usize) -> u32 {
        match self {
            Self::Fabric(fabric) | Self::Local(LocalSource { fabric, .. }) => fabric.rail(worker),
            Self::Served(..) => 0,
        }
    }

    pub(crate) fn epoch(&self) -> RegionEpoch {
        match self {
            Self::Fabric(fabric) | Self::Local(LocalSource { fabric, .. }) => fabric.epoch,
            Self::Served(_, epoch) => *epoch,
        }
    }
}

impl Endpoints {
    /// The way for `bytes` of the values of `namespace` in the region of `record`. Locks the view.
    pub(crate) fn transport(
        &self,
        namespace: NamespaceId,
        record: &RegionRecord,
        bytes: u64,
    ) -> Result<Transport, FabricError> {
        if self.session.is_served() {
            let region = ServedRegion { namespace, region: record.region, incarnation: record.incarnation };
            return Ok(Transport::Served(region, record.epoch));
        }
        match self.local_source(record, bytes) {
            Some(local) => Ok(Transport::Local(local)),
            None => self.source(record, bytes).map(Transport::Fabric),
        }
    }

    /// The region of `record`, if a read of `bytes` would try the local path. Opens no endpoint to another host.
    pub(crate) fn local_source(&self, record: &RegionRecord, bytes: u64) -> Option<LocalSource> {
        Some(LocalSource { path: self.local_path_to(record, bytes)?, fabric: self.source(record, bytes).ok()? })
    }

    /// Whether a read of `bytes` from any live data node would try the local path.
    pub(crate) fn has_local_node(&self, bytes: usize) -> bool {
        let view = self.session.control.view();
        let nodes = if self.session.is_served() { Vec::new() } else { view.read().live_nodes() };
        nodes.into_iter().any(|node| {
            let record = view.read().first_record(node).cloned();
            record.is_some_and(|record| self.local_path_to(&record, bytes as u64).is_some())
        })
    }

    /// The `bytes` at `offset`, for the caller to copy by itself. Returns `None` if they need a [read](Self::read).
    pub(crate) async fn map(&self, source: &LocalSource, offset: u64, bytes: u64) -> Option<MappedSpan> {
        let (node, address, remote) = source.fabric.locate(offset, bytes);
        self.map_locally(&source.path, node, address, remote).await
    }
}
