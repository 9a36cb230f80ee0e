//! Lanes: the endpoints through which writers reach this node's memory.
//!
//! A *write region* is one grant's slab, registered on a lane under a write key of its own.
//!
//! This module enforces the decisions of [`crate::memory::claims`]. Closing a write region does not stop a write in
//! flight; only closing the endpoint does (*Fenced writers*). Each lane has its own libfabric domain, because a key is
//! valid on every endpoint of its domain.
//!
//! An RDMA card takes milliseconds to open an endpoint or to register a slab, so an [`Opening`] does both without the
//! store's lock. A fence does not wait for it: its key is issued only if the write region is still listed afterwards.

use crate::{
    entropy,
    memory::{
        claims::{Closing, LaneId, RailId},
        ports::Ports,
        rails::Rails,
        released::Released,
        zeroing::Zeroing,
    },
};
use quarry_fabric::{Access, Endpoint, FabricError, Memory, Registration};
use quarry_wire::ids::GrantId;
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, OnceLock},
};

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
    pub(crate) rail: RailId,
    pub(crate) provider: String,
}

/// The open lanes.
pub(crate) struct Lanes {
    rails: Arc<Rails>,
    released: Arc<Released>,
    open: BTreeMap<LaneId, Lane>,
}

struct Lane {
    endpoint: Arc<LaneEndpoint>,
    writes: BTreeMap<GrantId, Arc<Slab>>,
    /// Whether a write region was closed whose writer may still use its key.
    is_spent: bool,
}

impl Lane {
    /// Closes the write region of `grant`. Returns whether it was registered, so that a writer may have its key.
    fn close_write_region(&mut self, grant: GrantId, released: &Released) -> bool {
        let Some(slab) = self.writes.remove(&grant) else { return false };
        let had_key = slab.registration().is_some();
        released.defer(move || slab.registration().into_iter().for_each(Registration::close));
        had_key
    }
}

/// A lane's endpoint, which the first [`Opening`] opens.
struct LaneEndpoint {
    rail: RailId,
    ports: Arc<Ports>,
    /// The stripe whose thread serves the lane.
    poller: usize,
    opened: OnceLock<Result<Arc<Endpoint>, FabricError>>,
}

/// The memory of a write region, which the first [`Opening`] registers.
struct Slab {
    memory: Arc<Memory>,
    span: Range<usize>,
    registered: OnceLock<Result<Registration, FabricError>>,
}

impl Slab {
    fn registration(&self) -> Option<&Registration> {
        self.registered.get()?.as_ref().ok()
    }
}

/// A write region that may still have to be opened.
pub(crate) struct Opening {
    pub(crate) lane: LaneId,
    pub(crate) grant: GrantId,
    endpoint: Arc<LaneEndpoint>,
    slab: Arc<Slab>,
    /// Set until a limited writer has its key.
    pub(crate) zeroing: Option<Arc<Zeroing>>,
}

impl Opening {
    /// Whether [`open`](Self::open) must zero or allocate the slab, which can take milliseconds.
    pub(crate) fn touches_memory(&self) -> bool {
        self.zeroing.is_some() || !self.slab.memory.is_prepared(self.slab.span.clone())
    }

    /// Opens the lane and registers the slab under a random key, or waits for the call that does.
    pub(crate) fn open(&self) -> Result<WriteRegion, FabricError> {
        // A write would otherwise fault small pages into shared memory that was not populated.
        self.slab.memory.prepare(self.slab.span.clone());
        // This precedes the registration, because a card may repeat a key that the writer already has.
        if let Some(zeroing) = &self.zeroing {
            zeroing.run()?;
        }
        let LaneEndpoint { rail, ports, poller, opened } = &*self.endpoint;
        let Slab { memory, span, registered } = &*self.slab;
        let endpoint = opened.get_or_init(|| {
            let endpoint = ports.open(*poller)?;
            tracing::debug!(lane = self.lane.0, address = %endpoint.address(), poller, "lane opened");
            Ok(endpoint)
        });
        let endpoint = endpoint.as_ref().map_err(Clone::clone)?;
        let registration = registered.get_or_init(|| register(endpoint, memory, span.clone(), Access::RemoteWrite));
        let registration = registration.as_ref().map_err(Clone::clone)?;
        let address = endpoint.address().as_bytes().to_vec();
        Ok(WriteRegion {
            address,
            key: registration.key(),
            base: registration.base(),
            rail: *rail,
            provider: ports.provider().name().to_owned(),
        })
    }
}

impl Lanes {
    pub(crate) fn new(rails: Arc<Rails>, released: Arc<Released>) -> Self {
        Self { rails, released, open: BTreeMap::new() }
    }

    /// Closes the given lanes and write regions. On return, no write can land through a closed lane. One that is still
    /// opening has issued no key, and closes with its last [`Opening`].
    pub(crate) fn apply(&mut self, closing: &Closing) {
        for id in &closing.lanes {
            let Some(lane) = self.open.remove(id) else { continue };
            if let Some(Ok(endpoint)) = lane.endpoint.opened.get() {
                if lane.is_spent || lane.writes.values().any(|slab| slab.registration().is_some()) {
                    lane.endpoint.ports.close_spent(endpoint);
                } else {
                    endpoint.close();
                }
                tracing::debug!(lane = id.0, "lane closed");
            }
            self.released.defer(move || drop(lane));
        }
        for (lane, grant) in &closing.claims {
            if let Some(lane) = self.open.get_mut(lane) {
                lane.is_spent |= lane.close_write_region(*grant, &self.released);
            }
        }
    }

    /// Closes the write regions of drained claims. Their writers no longer use the keys, so unlike `apply`, this does
    /// not make the lanes' ports spent.
    pub(crate) fn drain(&mut self, claims: &[(LaneId, GrantId)]) {
        for (lane, grant) in claims {
            if let Some(lane) = self.open.get_mut(lane) {
                lane.close_write_region(*grant, &self.released);
            }
        }
    }

    /// Adds a lane, served by the thread that has the fewest.
    pub(crate) fn add(&mut self, lane: LaneId, rail: RailId) {
        let ports = Arc::clone(&self.rails.get(rail).expect("lanes are chosen among the node's rails").ports);
        let served = |poller: &usize| {
            self.open.values().filter(|lane| (lane.endpoint.rail, lane.endpoint.poller) == (rail, *poller)).count()
        };
        let poller = (0..ports.provider().pollers()).min_by_key(served).unwrap_or(0);
        let endpoint = Arc::new(LaneEndpoint { rail, ports, poller, opened: OnceLock::new() });
        self.open.insert(lane, Lane { endpoint, writes: BTreeMap::new(), is_spent: false });
    }

    /// Adds a write region over `span` of `memory` to a lane.
    pub(crate) fn add_write_region(&mut self, lane: LaneId, grant: GrantId, memory: &Arc<Memory>, span: Range<usize>) {
        if let Some(on) = self.open.get_mut(&lane) {
            on.writes.insert(grant, Arc::new(Slab { memory: Arc::clone(memory), span, registered: OnceLock::new() }));
        }
    }

    /// Bytes of all write regions.
    pub(crate) fn registered_bytes(&self) -> u64 {
        self.open.values().flat_map(|lane| lane.writes.values()).map(|slab| slab.span.len() as u64).sum()
    }

    /// The write region of `grant`, unless it or its lane is closed.
    pub(crate) fn opening(&self, lane: LaneId, grant: GrantId) -> Option<Opening> {
        let on = self.open.get(&lane)?;
        let slab = Arc::clone(on.writes.get(&grant)?);
        Some(Opening { lane, grant, endpoint: Arc::clone(&on.endpoint), slab, zeroing: None })
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::rails::Rail;
    use quarry_fabric::{EndpointConfig, FakeNetwork, Provider};
    use std::{net::Ipv4Addr, time::Duration};

    #[test]
    fn a_new_lane_goes_to_the_poller_with_the_fewest() {
        let provider = Provider::fake(&FakeNetwork::new(1).unwrap());
        let pollers = provider.pollers();
        let config = EndpointConfig { provider, bind: Ipv4Addr::LOCALHOST.into(), port: None, spin: Duration::ZERO };
        let mut lanes = Lanes::new(
            Arc::new(Rails::new(vec![Rail::new(Ports::new(config, None, 0), None)])),
            Arc::new(Released::new(false)),
        );
        let last = LaneId(2 * pollers as u64 - 1);
        (0..=last.0).for_each(|lane| lanes.add(LaneId(lane), RailId::FIRST));
        lanes.apply(&Closing { claims: Vec::new(), lanes: vec![last] });
        lanes.add(LaneId(100), RailId::FIRST);
        let found: Vec<usize> = lanes.open.values().map(|lane| lane.endpoint.poller).collect();
        assert_eq!(found, (0..pollers).chain(0..pollers).collect::<Vec<_>>());
    }
}
