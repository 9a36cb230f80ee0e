//! Readers: the keys with which peers read the regions, and the endpoints that all regions share.
//!
//! Ending an epoch closes its endpoints as well as its key. Closing only the registration would refuse new reads, but a
//! read in flight would continue and return newer contents (*Epochs are monotonic*). The epochs of all regions on those
//! endpoints therefore end together. In return, a peer needs connections per node and not per region.

use crate::memory::{lanes, ports::Ports};
use parking_lot::Mutex;
use quarry_fabric::{Access, Endpoint, FabricAddress, FabricError, Memory, Registration};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// On a card, the readers move to another port after this many keys were issued on one.
const KEYS_PER_PORT_MAX: usize = 4096;

/// Opens the readers of one node.
pub(crate) struct Readers {
    ports: Arc<Ports>,
    /// The newest gate, which may be closed. Locked while the next one opens.
    gate: Mutex<Option<Arc<Gate>>>,
}

/// The endpoints of the readers, one per stripe. Their domains hold only read keys, and are not shared with any lane.
struct Gate {
    ports: Arc<Ports>,
    /// The region records name this one.
    first: Arc<Endpoint>,
    /// The other stripes, which open on request. Locked while the gate closes.
    further: Mutex<Vec<Arc<Endpoint>>>,
    /// The keys that a card has issued on the first port: through earlier gates, and through this one.
    previous_keys: BTreeSet<u64>,
    keys: Mutex<BTreeSet<u64>>,
    /// Whether the card has given out one of `previous_keys` again.
    has_repeated: AtomicBool,
}

/// The read key of one region during one epoch.
pub(crate) struct Reader {
    gate: Arc<Gate>,
    /// The region on each stripe, under the same key.
    stripes: Vec<Registration>,
    /// The node's staging area, on the first stripe.
    staging: Option<Registration>,
}

/// How peers read the staging area during one epoch.
pub(crate) struct StagingAccess {
    pub(crate) provider: String,
    pub(crate) address: FabricAddress,
    /// The remote address of offset 0.
    pub(crate) base: u64,
    pub(crate) key: u64,
}

impl Readers {
    pub(crate) fn new(ports: Arc<Ports>) -> Self {
        Self { ports, gate: Mutex::default() }
    }

    /// Opens a reader over all of `memory`, with another key than `old_key`. Blocks. May end the epochs of the others.
    pub(crate) fn open(&self, memory: &Arc<Memory>, old_key: Option<u64>) -> Result<Reader, FabricError> {
        // A card gives a freed key out again, so a rejected registration stays until the next one exists.
        let mut rejected = Vec::new();
        loop {
            let gate = self.open_gate()?;
            let readable = match lanes::register(&gate.first, memory, 0..memory.len(), Access::RemoteRead) {
                Err(_) if gate.first.is_closed() => continue,
                readable => readable?,
            };
            if !gate.admits(readable.key()) {
                gate.has_repeated.store(true, Ordering::Release);
                gate.close();
            } else if Some(readable.key()) != old_key {
                let stripes = 1 + gate.further.lock().len();
                let mut reader = Reader { gate, stripes: vec![readable], staging: None };
                reader.open_stripes(stripes);
                return Ok(reader);
            }
            rejected.push(readable);
        }
    }

    fn open_gate(&self) -> Result<Arc<Gate>, FabricError> {
        let mut newest = self.gate.lock();
        let gate = match newest.as_ref() {
            Some(open) if !open.first.is_closed() => Arc::clone(open),
            closed => Arc::new(Gate::open(&self.ports, closed.map(Arc::as_ref))?),
        };
        *newest = Some(Arc::clone(&gate));
        Ok(gate)
    }
}

impl Gate {
    /// Opens as many stripes as `previous` had. Uses their ports if they are free, so that a read with a previous key
    /// is refused at once.
    fn open(ports: &Arc<Ports>, previous: Option<&Self>) -> Result<Self, FabricError> {
        // This waits until the previous gate has closed completely.
        let stripes = previous.map(|it| it.further.lock().clone()).unwrap_or_default();
        let keys = previous.map(|it| &it.previous_keys | &*it.keys.lock()).unwrap_or_default();
        let stays = |it: &&Self| keys.len() < KEYS_PER_PORT_MAX && !it.has_repeated.load(Ordering::Acquire);
        let first = open_endpoint(ports, 0, previous.filter(stays).map(|it| &*it.first))?;
        let has_moved = previous.is_none_or(|it| it.first.address().port() != first.address().port());
        let further = (1..).zip(stripes).map_while(|(stripe, old)| open_endpoint(ports, stripe, Some(&old)).ok());
        Ok(Self {
            ports: Arc::clone(ports),
            first,
            further: Mutex::new(further.collect()),
            previous_keys: if has_moved { BTreeSet::new() } else { keys },
            keys: Mutex::default(),
            has_repeated: AtomicBool::new(false),
        })
    }

    /// Notes that `key` is valid here. Returns false if a peer may have it from an earlier epoch on this port.
    fn admits(&self, key: u64) -> bool {
        if self.ports.provider().chooses_keys() {
            self.keys.lock().insert(key);
        }
        !self.previous_keys.contains(&key)
    }

    /// The endpoint of `stripe`, which is at least 1. Opens it if it is the next one.
    fn stripe(&self, stripe: usize) -> Result<Arc<Endpoint>, FabricError> {
        let mut further = self.further.lock();
        if self.first.is_closed() {
            return Err(FabricError::Closed { what: "endpoint" });
        }
        if further.len() < stripe {
            further.push(self.ports.open(stripe)?);
        }
        Ok(Arc::clone(&further[stripe - 1]))
    }

    /// Does nothing the second time, when the ports may belong to the next gate.
    fn close(&self) {
        let further = self.further.lock();
        if !self.first.is_closed() {
            further.iter().chain([&self.first]).for_each(|endpoint| self.ports.close_spent(endpoint));
        }
    }
}

impl Reader {
    /// Opens stripes until there are `wanted`, or as many as the provider benefits from.
    pub(crate) fn open_stripes(&mut self, wanted: usize) {
        let memory = Arc::clone(self.stripes[0].memory());
        for stripe in self.stripes.len()..wanted.min(self.gate.ports.provider().stripes()) {
            let endpoint = self.gate.stripe(stripe);
            match endpoint.and_then(|it| it.register(&memory, 0..memory.len(), Access::RemoteRead, Some(self.key()))) {
                Ok(readable) => self.stripes.push(readable),
                Err(_) if self.is_closed() => return,
                Err(error) => return tracing::warn!(%error, stripe, "a region is read through fewer stripes"),
            }
        }
    }

    /// The endpoint on which to register the staging area.
    pub(crate) fn endpoint(&self) -> Arc<Endpoint> {
        Arc::clone(&self.gate.first)
    }

    /// Keeps a registration of the staging area on [`Self::endpoint`] until the epoch ends.
    pub(crate) fn set_staging(&mut self, staging: Registration) -> Result<(), FabricError> {
        if !self.gate.admits(staging.key()) {
            return Err(FabricError::KeyInUse { key: staging.key() });
        }
        self.staging = Some(staging);
        Ok(())
    }

    pub(crate) fn staging_access(&self, provider: &str) -> Option<StagingAccess> {
        let (base, key) = self.staging.as_ref().map(|staging| (staging.base(), staging.key()))?;
        Some(StagingAccess { provider: provider.to_owned(), address: self.address(), base, key })
    }

    pub(crate) fn address(&self) -> FabricAddress {
        self.gate.first.address()
    }

    /// The address of each stripe besides the first.
    pub(crate) fn further_addresses(&self) -> Vec<FabricAddress> {
        self.gate.further.lock().iter().take(self.stripes.len() - 1).map(|endpoint| endpoint.address()).collect()
    }

    /// The remote address of offset 0.
    pub(crate) fn base(&self) -> u64 {
        self.stripes[0].base()
    }

    pub(crate) fn key(&self) -> u64 {
        self.stripes[0].key()
    }

    /// The number of readable bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.stripes[0].len() + self.staging.as_ref().map_or(0, Registration::len)) as u64
    }

    /// How often the node's CPU has served the readers on these endpoints.
    pub(crate) fn wake_ups(&self) -> u64 {
        self.gate.further.lock().iter().chain([&self.gate.first]).map(|endpoint| endpoint.times_polled()).sum()
    }

    /// Whether the epoch has ended, possibly together with that of another region.
    pub(crate) fn is_closed(&self) -> bool {
        self.gate.first.is_closed()
    }

    /// Ends the epoch of every reader on these endpoints. On return, reads in flight have stopped and no endpoint
    /// accepts their keys. The memory stays registered until its reader is dropped.
    pub(crate) fn close(&self) {
        self.gate.close();
    }
}

/// Opens an endpoint on the port of `previous` if that is free.
fn open_endpoint(ports: &Ports, stripe: usize, previous: Option<&Endpoint>) -> Result<Arc<Endpoint>, FabricError> {
    match previous.and_then(|endpoint| endpoint.address().port()) {
        Some(port) => ports.open_at(Some(port), stripe).or_else(|_| ports.open(stripe)),
        None => ports.open(stripe),
    }
}
