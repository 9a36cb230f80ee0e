//! Reads from a region or a staging area, over its rails and stripes.
//!
//! The read path builds a [`Source`], and then calls [`Endpoints::read`] for each operation. A read whose rail fails
//! continues on another. Any other remote failure is recorded against the node's path.

use super::{Direction, EndpointId, Endpoints, rails::RailKey};
use crate::session::paths::Traffic;
use quarry_fabric::{
    ClientEndpoint, FabricAddress, FabricError, LocalBuffer, OperationError, Pieces, RemoteSpan, Wait,
};
use quarry_proto::v1;
use quarry_wire::{
    ids::{Incarnation, NodeId, RegionEpoch, RegionId},
    region::RegionRecord,
};
use std::{pin::pin, sync::Arc};
use tokio::time::Instant;

/// A region to read from.
#[derive(Debug)]
pub(crate) struct Source {
    node: NodeId,
    /// `None` for a staged page, which is on one rail only.
    region: Option<(RegionId, Incarnation)>,
    /// The epoch of the region record that supplied the address and key.
    pub(crate) epoch: RegionEpoch,
    /// The first stripe of every rail, then the second of every rail, and so on.
    paths: Vec<ReadPath>,
    /// The number of rails.
    pub(crate) width: usize,
}

impl Source {
    /// The rail that a read by `worker` begins on.
    pub(super) fn rail(&self, worker: usize) -> u32 {
        self.paths[worker % self.paths.len()].id.rail
    }

    /// The node, and the endpoint and place there of the `bytes` at `offset`.
    pub(super) fn locate(&self, offset: u64, bytes: u64) -> (NodeId, &FabricAddress, RemoteSpan) {
        let path = &self.paths[0];
        (self.node, &path.address, RemoteSpan { address: path.base + offset, key: path.key, len: bytes })
    }
}

/// One stripe of one rail: the local endpoint, and the remote address and read key there.
#[derive(Clone, Debug)]
struct ReadPath {
    id: EndpointId,
    endpoint: Arc<ClientEndpoint>,
    address: FabricAddress,
    /// Remote address of the first byte.
    base: u64,
    key: u64,
}

impl Endpoints {
    /// Prepares to read `bytes` of the region that `record` describes.
    pub(crate) fn source(&self, record: &RegionRecord, bytes: u64) -> Result<Source, FabricError> {
        let node = record.region.node;
        let keys = self.rails.for_read(record, bytes);
        let on_rail = |it: &RailKey| self.read_path(node, it.rail, &it.provider, &it.address, (it.base, it.key));
        let paths = match keys[..] {
            [] => vec![self.read_path(
                node,
                0,
                &record.provider,
                record.address.as_bytes(),
                (record.base, record.read_key),
            )?],
            _ => keys.iter().map(on_rail).collect::<Result<_, _>>()?,
        };
        let region = Some((record.region, record.incarnation));
        Ok(Source { node, region, epoch: record.epoch, width: paths.len(), paths })
    }

    /// Counts a valid copy of mapped bytes as a read.
    pub(crate) fn record_mapped_read(&self, source: &Source, bytes: u64) {
        self.record_local(source.paths[0].id, bytes);
        self.record_read(source.node, bytes);
    }

    /// Adds the further stripes that `find` knows, given a rail, the key there, and how many stripes are wanted.
    pub(crate) fn add_stripes(
        &self,
        source: &mut Source,
        find: impl Fn(u32, u64, usize) -> Vec<FabricAddress>,
    ) -> Result<(), FabricError> {
        for first in source.paths.clone() {
            let provider = first.endpoint.provider().name();
            let wanted = self.stripes(provider).div_ceil(source.width);
            let further = if wanted > 1 { find(first.id.rail, first.key, wanted) } else { Vec::new() };
            for (stripe, address) in (1..).zip(further) {
                let id = EndpointId { stripe, ..first.id };
                source.paths.push(ReadPath { id, endpoint: self.endpoint(id, &address, provider)?, address, ..first });
            }
        }
        source.paths.sort_by_key(|path| path.id.stripe);
        Ok(())
    }

    /// Prepares to read the bytes that `node` has staged. They begin at offset 0, and belong to no region record.
    pub(crate) fn staged_source(&self, node: NodeId, staged: &v1::StagedPage) -> Result<Source, FabricError> {
        // The node may have more stripes than this client. Their connections then share an endpoint.
        let stripe = staged.stripe as usize % self.stripes(&staged.provider);
        let id = EndpointId { node, direction: Direction::Read, rail: staged.rail, stripe };
        let address = FabricAddress::from_bytes(&staged.address)?;
        let endpoint = self.endpoint(id, &address, &staged.provider)?;
        let path = ReadPath { id, endpoint, address, base: staged.start, key: staged.read_key };
        Ok(Source { node, region: None, epoch: RegionEpoch(0), paths: vec![path], width: 1 })
    }

    fn read_path(
        &self,
        node: NodeId,
        rail: u32,
        provider: &str,
        address: &[u8],
        (base, key): (u64, u64),
    ) -> Result<ReadPath, FabricError> {
        let id = EndpointId { node, direction: Direction::Read, rail, stripe: 0 };
        let address = FabricAddress::from_bytes(address)?;
        Ok(ReadPath { id, endpoint: self.endpoint(id, &address, provider)?, address, base, key })
    }

    /// Reads `bytes` bytes at `offset` into `local`, which must have that length. The data is not verified.
    /// Workers with consecutive numbers use different rails or stripes.
    pub(crate) async fn read(
        &self,
        source: &Source,
        worker: usize,
        offset: u64,
        bytes: u64,
        local: Pieces<LocalBuffer>,
        mut wait: Wait,
    ) -> Result<(), OperationError> {
        let began = Instant::now();
        let mut other: Option<Box<ReadPath>> = None;
        let error = loop {
            let path = other.as_deref().unwrap_or(&source.paths[worker % source.paths.len()]);
            let remote = RemoteSpan { address: path.base + offset, key: path.key, len: bytes };
            let aborts = *self.aborts.lock();
            if let Some(candidate) = self.local_path(source.node, &path.address, bytes)
                && Box::pin(self.read_locally(&candidate, (path.id, &path.address), local.clone(), remote)).await
            {
                self.record_read(source.node, bytes);
                return Ok(());
            }
            let outcome = {
                let read = pin!(path.endpoint.read(&path.address, local.clone(), remote, wait));
                self.supervise(path.id, &path.endpoint, read).await
            };
            let Err(error) = outcome else {
                self.record_read(source.node, bytes);
                return Ok(());
            };
            if *self.aborts.lock() != aborts {
                // This client has aborted the endpoint to end another read, so the node is not at fault.
                continue;
            }
            if !self.is_rail_at_fault(source.node, path.id.rail, &error, wait).await {
                break error;
            }
            // The read has ended with its endpoint, so nothing from the failed rail can reach `local` any more.
            let Some(next) = self.other_path(source, bytes) else {
                self.counters.failures.add(1);
                return Err(error);
            };
            other = Some(Box::new(next));
            wait = wait.restarted();
        };
        self.record_failed_read(source.node, began, &error);
        Err(error)
    }

    /// A way to read the region on a rail that has not failed. There is none for a staged page, or if the region has
    /// lost its contents since.
    fn other_path(&self, source: &Source, bytes: u64) -> Option<ReadPath> {
        let (region, incarnation) = source.region?;
        let record = self.session.control.view().read().record(region, incarnation).cloned()?;
        let path = self.source(&record, bytes).ok()?.paths.into_iter().next()?;
        (self.rails.has_failed(source.node, path.id.rail) != Some(true)).then_some(path)
    }

    fn record_read(&self, node: NodeId, bytes: u64) {
        self.paths().record_success(node, Direction::Read);
        self.counters.reads.add(1);
        self.counters.read_bytes.add(bytes);
    }

    fn record_failed_read(&self, node: NodeId, began: Instant, error: &OperationError) {
        self.counters.failures.add(1);
        if error.local_cause().is_some() || self.paths().skips(node, Traffic::Transfer(Direction::Read)) {
            return;
        }
        let is_timeout = matches!(error, OperationError::Deadline | OperationError::NotStarted);
        if (is_timeout || *error == OperationError::Closed) && self.is_working(node, Direction::Read) {
            return;
        }
        self.settings.forget(node);
        if is_timeout {
            self.paths().record_read_timeout(node, began);
        } else {
            self.paths().record_refused_read(node);
        }
    }
}
