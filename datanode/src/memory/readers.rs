//! Readers: the endpoints through which peers read a region during one epoch.
//!
//! Ending an epoch closes its endpoints as well as its key. Closing only the registration would refuse new reads, but a
//! read in flight would continue and return newer contents (*Epochs are monotonic*).

use crate::memory::lanes;
use quarry_fabric::{Access, Endpoint, EndpointConfig, FabricAddress, FabricError, Memory, Registration};
use std::sync::Arc;

/// An open reader. Each of its domains holds only read keys and is not shared with any lane.
pub(crate) struct Reader {
    /// The region record names the first. The others open on request, with the same key.
    stripes: Vec<(Endpoint, Registration)>,
    /// The node's staging area, on the first stripe.
    staging: Option<Registration>,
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
    pub(crate) fn open(
        endpoints: &EndpointConfig,
        memory: &Arc<Memory>,
        previous: &Previous,
    ) -> Result<Self, FabricError> {
        let Previous { ports, keys } = previous;
        let endpoint = open_endpoint(endpoints, 0, ports)?;
        let readable = lanes::register(&endpoint, memory, 0..memory.len(), Access::RemoteRead)?;
        // A card chooses its own keys, and may reuse one that was just released.
        if keys.contains(&readable.key()) {
            return Err(FabricError::KeyInUse { key: readable.key() });
        }
        let mut reader = Self { stripes: vec![(endpoint, readable)], staging: None, previous_keys: keys.clone() };
        reader.open_stripes(endpoints, memory, ports.len(), ports);
        Ok(reader)
    }

    /// Opens stripes until there are `wanted`, or as many as the provider benefits from.
    pub(crate) fn open_stripes(
        &mut self,
        endpoints: &EndpointConfig,
        memory: &Arc<Memory>,
        wanted: usize,
        ports: &[u16],
    ) {
        for stripe in self.stripes.len()..wanted.min(endpoints.provider.stripes()) {
            let opened = open_endpoint(endpoints, stripe, ports).and_then(|endpoint| {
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
    pub(crate) fn endpoint(&self) -> Endpoint {
        self.stripes[0].0.clone()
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
    pub(crate) fn close(&self) -> Previous {
        self.stripes.iter().for_each(|(endpoint, _)| endpoint.close());
        let keys = self.staging.iter().map(Registration::key).chain([self.key()]).collect();
        Previous { ports: self.addresses().filter_map(|address| address.port()).collect(), keys }
    }
}

fn open_endpoint(endpoints: &EndpointConfig, stripe: usize, ports: &[u16]) -> Result<Endpoint, FabricError> {
    let open = |port| Endpoint::open_stripe(EndpointConfig { port, ..endpoints.clone() }, stripe);
    match ports.get(stripe) {
        Some(port) => open(Some(*port)).or_else(|_| open(None)),
        None => open(None),
    }
}
