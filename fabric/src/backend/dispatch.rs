//! Dispatches between the two backends: libfabric and the in-memory fake. Endpoints and registrations call these types,
//! so they need not know which backend is in use.
//!
//! *Region* and *descriptor* have libfabric's meanings here: any registered memory, and its handle for local
//! operations.

#[cfg(feature = "fake")]
use super::fake;
use super::raw::{self, BindAddress, Completion, Piece, PostRequest, WaitObject};
use crate::{Access, FabricAddress, FabricError, Provider, SharedDomains, memory::locked};
use std::{os::fd::RawFd, sync::Arc};

/// A protection domain: the scope in which memory keys are valid.
pub(crate) enum Domain {
    Library {
        domain: Arc<raw::Domain>,
        /// Writers read back their last byte, so write access must include read access.
        reads_back: bool,
    },
    #[cfg(feature = "fake")]
    Fake(fake::Domain),
}

impl Domain {
    /// Registers `length` bytes at `start`. The caller must keep them mapped until the registration *and* every
    /// endpoint of this domain are closed.
    pub(crate) fn register(
        &self,
        start: *mut u8,
        length: usize,
        access: Access,
        key: u64,
    ) -> Result<Region, FabricError> {
        match self {
            Self::Library { domain, reads_back } => {
                let also = if *reads_back && access == Access::RemoteWrite { Access::RemoteRead.flags() } else { 0 };
                domain.register(start, length, access.flags() | also, key).map(Region::Library)
            }
            #[cfg(feature = "fake")]
            Self::Fake(domain) => domain.register(start, length, access, key).map(Region::Fake),
        }
    }

    /// The size of the provider's transmit queue.
    pub(crate) fn transmit_depth(&self) -> usize {
        match self {
            Self::Library { domain, .. } => domain.info.transmit_depth(),
            #[cfg(feature = "fake")]
            Self::Fake(_) => fake::DEPTH,
        }
    }

    /// Maximum number of local pieces per operation.
    pub(crate) fn pieces_max(&self) -> usize {
        match self {
            Self::Library { domain, .. } => domain.info.pieces_max(),
            #[cfg(feature = "fake")]
            Self::Fake(_) => crate::PIECES_MAX,
        }
    }

    /// Whether peers address memory by virtual address rather than by offset.
    pub(crate) fn virtual_addresses(&self) -> bool {
        match self {
            Self::Library { domain, .. } => domain.info.virtual_addresses(),
            #[cfg(feature = "fake")]
            Self::Fake(domain) => domain.virtual_addresses(),
        }
    }
}

/// A memory region registered with a domain. Closed on drop.
pub(crate) enum Region {
    Library(raw::Region),
    #[cfg(feature = "fake")]
    Fake(fake::Region),
}

impl Region {
    /// The remote access key.
    pub(crate) fn key(&self) -> u64 {
        match self {
            Self::Library(region) => region.key(),
            #[cfg(feature = "fake")]
            Self::Fake(region) => region.key(),
        }
    }

    /// The descriptor for local operations. Valid while the region is open.
    pub(crate) fn descriptor(&self) -> usize {
        match self {
            Self::Library(region) => region.descriptor(),
            #[cfg(feature = "fake")]
            Self::Fake(_) => 0,
        }
    }
}

/// An enabled endpoint with its queue.
pub(crate) enum RawEndpoint {
    Library(raw::RawEndpoint),
    #[cfg(feature = "fake")]
    Fake(fake::RawEndpoint),
}

impl RawEndpoint {
    /// Opens an endpoint in a new domain, or in one of `shared`.
    pub(crate) fn open(
        provider: &Provider,
        source: &BindAddress,
        shared: Option<&SharedDomains>,
    ) -> Result<(Self, Arc<Domain>), FabricError> {
        #[cfg(feature = "fake")]
        if let Some(network) = provider.network() {
            let domain = network.open_domain();
            return Ok((Self::Fake(domain.open_endpoint(source)?), Arc::new(Domain::Fake(domain))));
        }
        // Check the limit first: an endpoint that fails to lock its buffers cannot be closed, and would leak.
        if provider.is_card()
            && let Some(shortage) = locked::shortage(provider.endpoint_locked_bytes())
        {
            return Err(shortage);
        }
        let info = Arc::new(provider.discover_at(source)?);
        let reads_back = provider.reads_back();
        let domain = match shared {
            Some(shared) => shared.domain(&info, reads_back)?,
            None => Arc::new(Domain::Library { domain: Arc::new(raw::Domain::open(Arc::clone(&info))?), reads_back }),
        };
        let opened = match &*domain {
            Domain::Library { domain, .. } => {
                raw::RawEndpoint::open_at(Arc::clone(domain), &info, source, WaitObject::Descriptor)
            }
            #[cfg(feature = "fake")]
            Domain::Fake(_) => unreachable!("libfabric opened the domain"),
        };
        Ok((Self::Library(opened.map_err(|error| provider.explain(error))?), domain))
    }

    /// The file descriptor that signals pending work. Call [`may_sleep`](Self::may_sleep) before waiting on it.
    pub(crate) fn descriptor(&self) -> RawFd {
        match self {
            Self::Library(raw_endpoint) => raw_endpoint.descriptor(),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => raw_endpoint.descriptor(),
        }
    }

    pub(crate) fn address(&self) -> Result<FabricAddress, FabricError> {
        match self {
            Self::Library(raw_endpoint) => raw_endpoint.address(),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => Ok(raw_endpoint.address()),
        }
    }

    /// Adds a peer to the address vector. The caller has checked the kind of `address`.
    pub(crate) fn insert(&self, address: &FabricAddress) -> Result<u64, FabricError> {
        match self {
            Self::Library(raw_endpoint) => raw_endpoint.insert(address),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => Ok(raw_endpoint.insert(address)),
        }
    }

    pub(crate) fn remove(&self, peer: u64) {
        match self {
            Self::Library(raw_endpoint) => raw_endpoint.remove(peer),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => raw_endpoint.remove(peer),
        }
    }

    /// Posts an operation. Returns 0, or a negative error number if the operation did not start.
    ///
    /// The caller must keep the local memory, its regions and the context alive until the operation completes or the
    /// endpoint is closed.
    pub(crate) fn post(&self, request: &PostRequest, pieces: impl Iterator<Item = Piece>) -> i32 {
        match self {
            Self::Library(raw_endpoint) => raw_endpoint.post(request, pieces),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => raw_endpoint.post(request, pieces),
        }
    }

    /// Makes progress and takes a batch of completions.
    pub(crate) fn progress(&self) -> Completions {
        match self {
            Self::Library(raw_endpoint) => Completions::Library(raw_endpoint.progress()),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => Completions::Fake(raw_endpoint.progress().into_iter()),
        }
    }

    /// Whether it is safe to block on the descriptor. False if work is already pending.
    pub(crate) fn may_sleep(&self) -> bool {
        match self {
            Self::Library(raw_endpoint) => raw_endpoint.may_sleep(),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => raw_endpoint.may_sleep(),
        }
    }

    /// Closes the endpoint and discards its unread completions. On error the endpoint stays open.
    pub(crate) fn close(self) -> Result<(), FabricError> {
        match self {
            Self::Library(raw_endpoint) => raw_endpoint.close(),
            #[cfg(feature = "fake")]
            Self::Fake(raw_endpoint) => {
                drop(raw_endpoint);
                Ok(())
            }
        }
    }
}

/// The result of one poll of a completion queue.
#[cfg_attr(
    feature = "fake",
    expect(clippy::large_enum_variant, reason = "production uses the large variant, and values are short-lived")
)]
pub(crate) enum Completions {
    Library(raw::Completions),
    #[cfg(feature = "fake")]
    Fake(std::vec::IntoIter<Completion>),
}

impl Iterator for Completions {
    type Item = Completion;

    fn next(&mut self) -> Option<Completion> {
        match self {
            Self::Library(completions) => completions.next(),
            #[cfg(feature = "fake")]
            Self::Fake(completions) => completions.next(),
        }
    }
}
