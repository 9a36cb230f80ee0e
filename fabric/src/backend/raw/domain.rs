//! Opens a provider's domain, and registers memory with it.
//!
//! Despite `FI_THREAD_SAFE`, [`Domain::calls`] serialises calls that change registrations or drive endpoints. `net` in
//! libfabric 1.17 modifies its key tree and reads queue state without a lock, which caused crashes and hangs (fixed
//! upstream in 2023: <https://github.com/ofiwg/libfabric/issues/9148>). The lock costs little, because the provider
//! already serialises posting and progress within a domain. Registrations on a card do not take it: they last
//! milliseconds, and would stall the poller.

use super::{handle::Handle, info::Info};
use crate::{FabricError, backend::cards, memory::locked};
use libfabric_sys as ffi;
use parking_lot::{Mutex, MutexGuard};
use std::{ffi::c_void, ptr, sync::Arc};

/// A fabric and its domain, the scope in which memory keys are valid. Fields close in declaration order.
pub(crate) struct Domain {
    pub(super) domain: Handle<ffi::fid_domain>,
    pub(super) fabric: Handle<ffi::fid_fabric>,
    pub(crate) info: Arc<Info>,
    pub(super) is_card: bool,
    /// Held while registering or deregistering memory, adding or removing peers, posting, polling and in `fi_trywait`.
    pub(super) calls: Mutex<()>,
}

impl Domain {
    pub(crate) fn open(info: impl Into<Arc<Info>>) -> Result<Self, FabricError> {
        let info: Arc<Info> = info.into();
        let attributes = info.fabric_attr();
        let fabric = Handle::open("fi_fabric", |out| {
            // SAFETY: the attributes live as long as `info`.
            unsafe { (info.library.fi_fabric)(attributes, out, ptr::null_mut()) }
        })?;
        let domain = Handle::open("fi_domain", |out| {
            // SAFETY: the fabric is open and `info` is valid.
            unsafe { ffi::fi_domain(fabric.raw(), info.raw(), out, ptr::null_mut()) }
        })?;
        let is_card = cards::traits(&info.provider_name())?.is_card;
        Ok(Self { domain, fabric, info, is_card, calls: Mutex::new(()) })
    }

    fn lock_registrations(&self) -> Option<MutexGuard<'_, ()>> {
        if self.is_card {
            return None;
        }
        Some(self.calls.lock())
    }

    /// Registers `length` bytes at `start`. The caller must keep them mapped until the registration *and* every
    /// endpoint of this domain are closed.
    pub(crate) fn register(
        self: &Arc<Self>,
        start: *mut u8,
        length: usize,
        access: u64,
        key: u64,
    ) -> Result<Region, FabricError> {
        let _guard = self.lock_registrations();
        let region = Handle::open("fi_mr_reg", |out| {
            // SAFETY: the domain is open; the caller keeps the memory.
            unsafe {
                ffi::fi_mr_reg(
                    self.domain.raw(),
                    start.cast(),
                    length,
                    access,
                    0,
                    key,
                    0,
                    out,
                    ptr::null_mut::<c_void>(),
                )
            }
        })
        .map_err(|error| match error {
            FabricError::Library { errno: ffi::errno::ENOKEY, .. } => FabricError::KeyInUse { key },
            other if self.is_card => locked::shortage(length as u64).unwrap_or(other),
            other => other,
        })?;
        // SAFETY: the region is open.
        let key = unsafe { ffi::fi_mr_key(region.raw()) };
        // SAFETY: as above.
        let descriptor = unsafe { ffi::fi_mr_desc(region.raw()) }.expose_provenance();
        Ok(Region { region: Some(region), key, descriptor, domain: Arc::clone(self) })
    }
}

/// A memory region registered with a domain.
pub(crate) struct Region {
    /// `None` only during drop.
    region: Option<Handle<ffi::fid_mr>>,
    key: u64,
    descriptor: usize,
    domain: Arc<Domain>,
}

impl Region {
    /// The remote access key.
    pub(crate) fn key(&self) -> u64 {
        self.key
    }

    /// The address of the descriptor for local operations. Valid while the region is open.
    pub(crate) fn descriptor(&self) -> usize {
        self.descriptor
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        let _guard = self.domain.lock_registrations();
        drop(self.region.take());
    }
}
