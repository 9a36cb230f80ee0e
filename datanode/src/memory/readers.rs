//! Readers: the endpoints through which peers read a region during one epoch.
//!
//! Ending an epoch closes its endpoints as well as its key. Closing only the registration would refuse new reads, but a
//! read in flight would continue and return newer contents (*Epochs are monotonic*).

use crate::memory::{lanes, ports::Ports};
use quarry_fabric::{Access, Endpoint, FabricAddress, FabricError, Memory, Registration};
use std::sync::Arc;

/// On a card, a reader moves to another port after it has issued this many keys on one.
const KEYS_PER_PORT_MAX: usize = 64;

/// An open reader. Each of its domains holds only read keys and is not shared with any lane.
pub(crate) struct Reader {
    /// The region record names the first. The others open on request, with the same key.
    stripes: Vec<(Arc<Endpoint>, Registration)>,
    /// The node's staging area, on the first stripe.
    staging: Option<Registration>,
    /// The keys that a card has issued on this port in earlier epochs.
    previous_keys: Vec<u64>,
}

/// How peers read the staging area during one epoch.
pub(crate) struct StagingAccess {
    pub(crate) provider: String,
    pub(crate) address: FabricAddress,
    /// The remote address of offset 0.
    pub(crate) base: u64,
    pub(crate) key: u64,
}

/// What a reader needs to know of the one before it.
#[derive(Clone, Default)]
pub(crate) struct Previous {
    ports: Vec<u16>,
    keys: Vec<u64>,
}

impl Reader {
    /// Opens a reader over all of `memory` with a new key, and as many stripes as the `previous` one had. Uses their
    /// ports if they are free, so that a read with the previous key is refused at once.
    pub(crate) fn open(ports: &Ports, memory: &Arc<Memory>, previous: &Previous) -> Result<Self, FabricError> {
        let open = |port: Option<&u16>| {
            let endpoint = open_endpoint(ports, 0, port)?;
            let readable = lanes::register(&endpoint, memory, 0..memory.len(), Access::RemoteRead)?;
            Ok::<_, FabricError>((endpoint, readable))
        };
        let mut first = open(previous.ports.first().filter(|_| previous.keys.len() < KEYS_PER_PORT_MAX))?;
        if previous.keys.contains(&first.1.key()) {
            // A card has given a freed key out again. It stays registered meanwhile, so that the next one differs.
            first.0.close();
            first = open(None)?;
        }
        let has_moved = first.0.address().port() != previous.ports.first().copied();
        let previous_keys = if has_moved { Vec::new() } else { previous.keys.clone() };
        let mut reader = Self { stripes: vec![first], staging: None, previous_keys };
        reader.open_stripes(ports, memory, previous.ports.len(), &previous.ports);
        Ok(reader)
    }

    /// Opens stripes until there are `wanted`, or as many as the provider benefits from.
    pub(crate) fn open_stripes(&mut self, ports: &Ports, memory: &Arc<Memory>, wanted: usize, preferred: &[u16]) {
        for stripe in self.stripes.len()..wanted.min(ports.provider().stripes()) {
            let opened = open_endpoint(ports, stripe, preferred.get(stripe)).and_then(|endpoint| {
                let readable = endpoint.register(memory, 0..memory.len(), Access::RemoteRead, Some(self.key()))?;
                Ok((endpoint, readable))
            });
            match opened {
                Ok(opened) => self.stripes.push(opened),
                Err(error) => return tracing::warn!(%error, stripe, "a region is read through fewer stripes"),
            }
        }
    }

    /// The endpoint on which to register the staging area.
    pub(crate) fn endpoint(&self) -> Arc<Endpoint> {
        Arc::clone(&self.stripes[0].0)
    }

    /// Keeps a registration of the staging area on [`Self::endpoint`] until the epoch ends.
    pub(crate) fn set_staging(&mut self, staging: Registration) -> Result<(), FabricError> {
        if self.previous_keys.contains(&staging.key()) {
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
        self.stripes[0].0.address()
    }

    /// The address of each stripe.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = FabricAddress> {
        self.stripes.iter().map(|(endpoint, _)| endpoint.address())
    }

    /// The remote address of offset 0.
    pub(crate) fn base(&self) -> u64 {
        self.stripes[0].1.base()
    }

    pub(crate) fn key(&self) -> u64 {
        self.stripes[0].1.key()
    }

    /// The number of readable bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.stripes[0].1.len() + self.staging.as_ref().map_or(0, Registration::len)) as u64
    }

    /// How often the node's CPU has served this reader.
    pub(crate) fn wake_ups(&self) -> u64 {
        self.stripes.iter().map(|(endpoint, _)| endpoint.times_polled()).sum()
    }

    /// Ends the epoch. On return, reads in flight have stopped and no endpoint accepts the key. The memory stays
    /// registered until the reader is dropped.
    pub(crate) fn close(&self, ports: &Ports) -> Previous {
        self.stripes.iter().for_each(|(endpoint, _)| ports.close_spent(endpoint));
        let mut keys = if ports.provider().chooses_keys() { self.previous_keys.clone() } else { Vec::new() };
        keys.extend(self.staging.iter().map(Registration::key).chain([self.key()]));
        Previous { ports: self.addresses().filter_map(|address| address.port()).collect(), keys }
    }
}

fn open_endpoint(ports: &Ports, stripe: usize, preferred: Option<&u16>) -> Result<Arc<Endpoint>, FabricError> {
    match preferred {
        Some(port) => ports.open_at(Some(*port), stripe).or_else(|_| ports.open(stripe)),
        None => ports.open(stripe),
    }
}
