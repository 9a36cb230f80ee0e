//! The endpoints and keys through which peers read the regions. `Store` opens them when an epoch begins.
//!
//! A *reader* is one region's read key on one rail during one epoch. A *gate* is the set of endpoints, one per stripe,
//! that all readers of a rail share. An RDMA card chooses keys itself and may repeat one, which would make an ended
//! epoch's key valid again. A gate therefore remembers the keys of its port, and changes the port on a repeat.
//!
//! Ending an epoch closes its endpoints as well as its key. Closing only the registration would refuse new reads, but a
//! read in flight would continue and return newer contents (*Epochs are monotonic*). The epochs of all regions on those
//! endpoints therefore end together. In return, a peer needs connections per node and not per region.

use crate::memory::{claims::RailId, lanes, ports::Ports};
use parking_lot::Mutex;
use quarry_fabric::{Access, Endpoint, FabricAddress, FabricError, Memory, Registration};
use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

/// On a card, the readers move to another port after this many keys were issued on one.
const KEYS_PER_PORT_MAX: usize = 4096;

/// Opens the readers of one rail.
pub(crate) struct Readers {
    ports: Arc<Ports>,
    /// The newest gate, which may be closed. Locked while the next one opens.
    gate: Mutex<Option<Arc<Gate>>>,
}

/// The endpoints of the readers, one per stripe. Their domains hold only read keys, and are not shared with any lane.
struct Gate {
    ports: Arc<Ports>,
    /// Region records and the lists of rails name this one.
    first: Arc<Endpoint>,
    /// The other stripes, which open on request. Locked while the gate closes.
    further: Mutex<Vec<Arc<Endpoint>>>,
    /// The keys that a card has issued on the first port: through earlier gates, and through this one.
    previous_keys: BTreeSet<u64>,
    keys: Mutex<BTreeSet<u64>>,
    /// Whether the card has given out one of `previous_keys` again.
    has_repeated: AtomicBool,
}

/// The read key of one region on one rail during one epoch.
pub(crate) struct Reader {
    gate: Arc<Gate>,
    readable: Registration,
    /// The region on each further stripe, under the same key. Locked while one opens.
    further: Mutex<Vec<Registration>>,
    /// The node's staging area, on the first stripe.
    staging: OnceLock<Registration>,
    /// The area on each further stripe, under the same key.
    further_staging: Mutex<Vec<(FabricAddress, Registration)>>,
}

/// How peers read the staging area during one epoch.
#[derive(Clone)]
pub(crate) struct StagingAccess {
    pub(crate) rail: RailId,
    pub(crate) stripe: u32,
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
                let (further, further_staging) = Default::default();
                let reader = Reader { gate, readable, further, staging: OnceLock::new(), further_staging };
                reader.open_stripes(stripes);
                return Ok(reader);
            }
            rejected.push(readable);
        }
    }

    /// Closes all readers, so that the next opens a new endpoint. Blocks.
    pub(crate) fn close(&self) {
        self.gate.lock().iter().for_each(|gate| gate.close());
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
    /// is refused at once. The first stripe takes a new port if its old one has had too many keys, or a repeated one.
    fn open(ports: &Arc<Ports>, previous: Option<&Self>) -> Result<Self, FabricError> {
        // This waits until the previous gate has closed completely.
        let stripes = previous.map(|it| it.further.lock().clone()).unwrap_or_default();
        let keys = previous.map(|it| &it.previous_keys | &*it.keys.lock()).unwrap_or_default();
        let keeps_port = |it: &&Self| keys.len() < KEYS_PER_PORT_MAX && !it.has_repeated.load(Ordering::Acquire);
        let first = open_endpoint(ports, 0, previous.filter(keeps_port).map(|it| &*it.first))?;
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
    /// Opens stripes until there are `wanted`, or as many as the provider benefits from. Returns the addresses of all
    /// but the first. Blocks.
    pub(crate) fn open_stripes(&self, wanted: usize) -> Vec<FabricAddress> {
        let memory = self.readable.memory();
        let mut further = self.further.lock();
        for stripe in 1 + further.len()..wanted.min(self.gate.ports.provider().stripes()) {
            let endpoint = self.gate.stripe(stripe);
            match endpoint.and_then(|it| it.register(memory, 0..memory.len(), Access::RemoteRead, Some(self.key()))) {
                Ok(readable) => further.push(readable),
                Err(_) if self.is_closed() => break,
                Err(error) => {
                    tracing::warn!(%error, stripe, "a region is read through fewer stripes");
                    break;
                }
            }
        }
        self.gate.further.lock().iter().take(further.len()).map(|endpoint| endpoint.address()).collect()
    }

    /// Registers the staging area until the epoch ends. Does nothing if it has ended. Blocks.
    pub(crate) fn register_staging(&self, memory: &Arc<Memory>) -> Result<(), FabricError> {
        let staging = lanes::register(&self.gate.first, memory, 0..memory.len(), Access::RemoteRead);
        if self.is_closed() {
            return Ok(());
        }
        let staging = staging?;
        if !self.gate.admits(staging.key()) {
            return Err(FabricError::KeyInUse { key: staging.key() });
        }
        self.staging.get_or_init(|| staging);
        Ok(())
    }

    /// Registers the area, which the first stripe has, on all further ones. Blocks, and must not run twice at once.
    pub(crate) fn stripe_staging(&self) -> Result<(), FabricError> {
        let Some(staging) = self.staging.get() else { return Ok(()) };
        let memory = staging.memory();
        let registered = self.further_staging.lock().len();
        for stripe in 1 + registered..self.gate.ports.provider().stripes() {
            let register = |endpoint: Arc<Endpoint>| {
                let further = endpoint.register(memory, 0..memory.len(), Access::RemoteRead, Some(staging.key()))?;
                Ok((endpoint.address(), further))
            };
            match self.gate.stripe(stripe).and_then(register) {
                Ok(further) => self.further_staging.lock().push(further),
                Err(_) if self.is_closed() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// `None` unless the area is registered on `stripe`, which counts modulo the stripes of the provider.
    pub(crate) fn staging_access(&self, rail: RailId, stripe: usize) -> Option<StagingAccess> {
        let (base, key) = self.staging.get().map(|staging| (staging.base(), staging.key()))?;
        let stripe = stripe % self.gate.ports.provider().stripes();
        let address = match stripe.checked_sub(1) {
            Some(further) => self.further_staging.lock().get(further)?.0.clone(),
            None => self.address(),
        };
        let stripe = u32::try_from(stripe).expect("a provider has few stripes");
        Some(StagingAccess { rail, stripe, provider: self.provider().to_owned(), address, base, key })
    }

    pub(crate) fn provider(&self) -> &str {
        self.gate.ports.provider().name()
    }

    pub(crate) fn address(&self) -> FabricAddress {
        self.gate.first.address()
    }

    /// The remote address of offset 0.
    pub(crate) fn base(&self) -> u64 {
        self.readable.base()
    }

    pub(crate) fn key(&self) -> u64 {
        self.readable.key()
    }

    /// The number of readable bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.readable.len() + self.staging.get().map_or(0, Registration::len)) as u64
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
