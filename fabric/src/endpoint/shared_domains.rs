//! Domains that the endpoints of one client share, so that an RDMA card pins each of its buffers once.
//!
//! Only endpoints that serve no peer may share a domain, because a key is valid on every endpoint of its domain. Socket
//! providers share none: they pin nothing, and serialise all transfers of a domain.

use crate::{
    Access, FabricError, Memory, Registration,
    backend::{
        Domain,
        raw::{self, Info},
    },
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Weak},
};

/// One domain per RDMA card, for [`ClientEndpoint::sharing`](crate::ClientEndpoint::sharing). A domain closes with its
/// last endpoint and registration.
#[derive(Default)]
pub struct SharedDomains {
    /// By the card's name.
    domains: Mutex<HashMap<String, Weak<Domain>>>,
    /// Locked while memory is registered, so that concurrent first operations pin it once.
    registrations: Mutex<Vec<Weak<Registration>>>,
}

impl SharedDomains {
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
        let mut registrations = self.registrations.lock();
        registrations.retain(|registration| registration.strong_count() > 0);
        let mut open = registrations.iter().filter_map(Weak::upgrade);
        if let Some(found) = open.find(|it| it.belongs_to(domain) && Arc::ptr_eq(it.memory(), memory)) {
            return Ok(found);
        }
        // A card chooses its own keys.
        let registration = Arc::new(Registration::new(domain, memory, 0..memory.len(), Access::Local, 0)?);
        registrations.push(Arc::downgrade(&registration));
        Ok(registration)
    }
}

impl fmt::Debug for SharedDomains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedDomains").finish_non_exhaustive()
    }
}
