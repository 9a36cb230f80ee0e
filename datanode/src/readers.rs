//! Readers: the endpoint through which peers read a region, one for each epoch.
//!
//! Ending an epoch closes its endpoint as well as its key. Closing only the registration would refuse new reads, but a
//! read in flight would continue and return newer contents (*Epochs are monotonic*).

use crate::lanes;
use quarry_fabric::{Access, Endpoint, EndpointConfig, FabricAddress, FabricError, Memory, Registration};
use std::sync::Arc;

/// An open reader. Its domain holds only the read key and is not shared with any lane.
pub(crate) struct Reader {
    endpoint: Endpoint,
    readable: Registration,
}

impl Reader {
    /// Opens a reader over all of `memory` with a random key. Uses `port` if it is free, so that the address stays the
    /// same across epochs.
    pub(crate) fn open(
        endpoints: &EndpointConfig,
        memory: &Arc<Memory>,
        port: Option<u16>,
    ) -> Result<Self, FabricError> {
        let open = |port| Endpoint::open(EndpointConfig { port, ..endpoints.clone() });
        let endpoint = match port {
            Some(_) => open(port).or_else(|_| open(None)),
            None => open(None),
        }?;
        let readable = lanes::register(&endpoint, memory, 0..memory.len(), Access::RemoteRead)?;
        Ok(Self { endpoint, readable })
    }

    pub(crate) fn address(&self) -> FabricAddress {
        self.endpoint.address()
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
        self.readable.len() as u64
    }

    /// How often the node's CPU has served this reader.
    pub(crate) fn wake_ups(&self) -> u64 {
        self.endpoint.times_polled()
    }

    /// Ends the epoch. On return, reads in flight have stopped and the key is invalid.
    pub(crate) fn close(self) {
        self.readable.close();
        self.endpoint.close();
    }
}
