//! Domains that the endpoints of one client share, so that an RDMA card pins each of its buffers once.
//!
//! Only endpoints that serve no peer may share a domain, because a key is valid on every endpoint of its domain. Socket
//! providers share none: they pin nothing, and serialise all transfers of a domain.
//!
//! To *pin* here is to register memory with a card, which locks it in RAM.

use crate::{
    Access, FabricError, Memory, Pool, Provider, Registration,
    backend::{
        Domain,
        raw::{self, BindAddress, Info},
    },
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fmt,
    net::IpAddr,
    sync::{Arc, Weak},
};

/// One domain per RDMA card, for [`ClientEndpoint::sharing`](crate::ClientEndpoint::sharing). A domain closes with its
/// last endpoint and registration.
#[derive(Default)]
pub struct SharedDomains {
    /// By the card's name.
    domains: Mutex<HashMap<String, Weak<Domain>>>,
    /// By the addresses of the domain and the memory, which a live registration keeps from being reused.
    registrations: Mutex<HashMap<(usize, usize), Entry>>,
}

/// Locked while its memory is registered, so that concurrent first operations pin it once and others do not wait.
type Entry = Arc<Mutex<Weak<Registration>>>;

impl SharedDomains {
    /// Pins `pool` on the card that has the address `ip`, for all endpoints that share these domains, until the result
    /// is dropped. Blocks for about 80 ms per GB.
    ///
    /// # Errors
    /// [`FabricError::NotACardAddress`], [`FabricError::LockLimit`], [`FabricError::Library`].
    pub fn pin(&self, provider: &Provider, ip: IpAddr, pool: &Pool) -> Result<Pinned, FabricError> {
        let info = Arc::new(provider.discover_at(&BindAddress { ip, port: None })?);
        Ok(Pinned { _registration: self.register(&self.domain(&info, provider.reads_back())?, pool.memory())? })
    }

    /// Returns the domain of the card that `info` describes.
    pub(crate) fn domain(&self, info: &Arc<Info>, reads_back: bool) -> Result<Arc<Domain>, FabricError> {
        let mut domains = self.domains.lock();
        let known = domains.entry(info.domain_name()).or_default();
        if let Some(domain) = known.upgrade() {
            return Ok(domain);
        }
        let domain = Arc::new(raw::Domain::open(Arc::clone(info))?);
        let domain = Arc::new(Domain::Library { domain, reads_back });
        *known = Arc::downgrade(&domain);
        Ok(domain)
    }

    /// Returns a local registration of all of `memory` in `domain`.
    pub(crate) fn register(
        &self,
        domain: &Arc<Domain>,
        memory: &Arc<Memory>,
    ) -> Result<Arc<Registration>, FabricError> {
        let entry = {
            let mut entries = self.registrations.lock();
            // Drop the entries that no thread is using and whose registration has closed.
            entries.retain(|_, entry| Arc::strong_count(entry) > 1 || entry.lock().strong_count() > 0);
            Arc::clone(entries.entry((Arc::as_ptr(domain).addr(), Arc::as_ptr(memory).addr())).or_default())
        };
        let mut entry = entry.lock();
        if let Some(found) = entry.upgrade() {
            return Ok(found);
        }
        // A card chooses its own keys.
        let registration = Arc::new(Registration::new(domain, memory, 0..memory.len(), Access::Local, 0)?);
        *entry = Arc::downgrade(&registration);
        Ok(registration)
    }
}

/// Keeps a pool pinned on one card.
#[derive(Debug)]
pub struct Pinned {
    // Must stay private: it would give operations access to bytes that are borrowed elsewhere.
    _registration: Arc<Registration>,
}

impl fmt::Debug for SharedDomains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedDomains").finish_non_exhaustive()
    }
}
