//! Lanes: the endpoints through which writers reach this node's memory.
//!
//! This module enforces the decisions of [`crate::claims`]. Closing a write region does not stop a write in flight;
//! only closing the endpoint does (*Fenced writers*). Each lane has its own libfabric domain, because a key is valid on
//! every endpoint of its domain.

use crate::{
    claims::{Closing, LaneId},
    entropy,
};
use quarry_fabric::{Access, Endpoint, EndpointConfig, FabricError, Memory, Registration};
use quarry_wire::ids::GrantId;
use std::{collections::BTreeMap, ops::Range, sync::Arc};

/// Maximum attempts to draw an unused key. Even one collision of 64-bit keys is unlikely.
const KEY_DRAWS: usize = 4;

/// The parameters that a writer needs to reach its slab.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct WriteRegion {
    /// Address of the lane's endpoint.
    pub(crate) address: Vec<u8>,
    /// The memory key that every write must carry.
    pub(crate) key: u64,
    /// Remote address of slot 0.
    pub(crate) base: u64,
}

/// The open lanes.
pub(crate) struct Lanes {
    config: EndpointConfig,
    open: BTreeMap<LaneId, Lane>,
}

struct Lane {
    endpoint: Endpoint,
    writes: BTreeMap<GrantId, Registration>,
}

impl Lanes {
    pub(crate) fn new(config: EndpointConfig) -> Self {
        Self { config, open: BTreeMap::new() }
    }

    /// Closes the given lanes and write regions. On return, no write can land through a closed lane.
    pub(crate) fn apply(&mut self, closing: &Closing) {
        for id in &closing.lanes {
            if let Some(lane) = self.open.remove(id) {
                lane.endpoint.close();
                tracing::debug!(lane = id.0, "lane closed");
            }
        }
        for (lane, grant) in &closing.claims {
            if let Some(registration) = self.open.get_mut(lane).and_then(|lane| lane.writes.remove(grant)) {
                registration.close();
            }
        }
    }

    pub(crate) fn open(&mut self, lane: LaneId) -> Result<(), FabricError> {
        let endpoint = Endpoint::open(self.config.clone())?;
        tracing::debug!(lane = lane.0, address = %endpoint.address(), "lane opened");
        self.open.insert(lane, Lane { endpoint, writes: BTreeMap::new() });
        Ok(())
    }

    /// Opens a write region over `span` of `memory` on an open lane, under a random key.
    pub(crate) fn open_write_region(
        &mut self,
        lane: LaneId,
        grant: GrantId,
        memory: &Arc<Memory>,
        span: Range<usize>,
    ) -> Result<WriteRegion, FabricError> {
        let on = self.open.get_mut(&lane).ok_or(FabricError::Closed { what: "lane" })?;
        let registration = register(&on.endpoint, memory, span, Access::RemoteWrite)?;
        let region = describe(&on.endpoint, &registration);
        on.writes.insert(grant, registration);
        Ok(region)
    }

    /// Bytes of all write regions.
    pub(crate) fn registered_bytes(&self) -> u64 {
        self.open.values().flat_map(|lane| lane.writes.values()).map(|write| write.len() as u64).sum()
    }

    /// The write region that was opened for `grant`.
    pub(crate) fn write_region(&self, lane: LaneId, grant: GrantId) -> Option<WriteRegion> {
        let on = self.open.get(&lane)?;
        Some(describe(&on.endpoint, on.writes.get(&grant)?))
    }
}

fn describe(endpoint: &Endpoint, registration: &Registration) -> WriteRegion {
    WriteRegion { address: endpoint.address().as_bytes().to_vec(), key: registration.key(), base: registration.base() }
}

/// Registers memory for remote access under a random key.
pub(crate) fn register(
    endpoint: &Endpoint,
    memory: &Arc<Memory>,
    range: Range<usize>,
    access: Access,
) -> Result<Registration, FabricError> {
    let mut last = None;
    for _ in 0..KEY_DRAWS {
        match endpoint.register(memory, range.clone(), access, Some(entropy::key())) {
            Err(error @ FabricError::KeyInUse { .. }) => last = Some(error),
            other => return other,
        }
    }
    Err(last.expect("the loop repeats only after an error"))
}
