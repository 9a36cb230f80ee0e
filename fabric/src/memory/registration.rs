//! Memory registrations. Peers refer to them by key, and local operations by descriptor.
//!
//! Closing or dropping a registration stops only *new* operations; the fence is closing the endpoint. A registration
//! keeps its memory mapped, and for remotely accessible memory so does the endpoint.

use crate::{
    FabricError, Memory, Pool, Span,
    backend::{Domain, Region, raw},
    local_path::windows::Window,
    memory::pieces::Pieces,
};
use libfabric_sys::flags;
use parking_lot::Mutex;
use std::{
    any::Any,
    fmt,
    ops::Range,
    sync::{Arc, Weak},
};

/// The access that a registration allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Access {
    /// Peers may read.
    RemoteRead,
    /// Peers may write.
    RemoteWrite,
    /// Peers may read and write.
    RemoteReadWrite,
    /// Local operations may use the memory as a buffer. Peers have no access.
    Local,
}

impl Access {
    pub(crate) fn flags(self) -> u64 {
        match self {
            Self::RemoteRead => flags::REMOTE_READ,
            Self::RemoteWrite => flags::REMOTE_WRITE,
            Self::RemoteReadWrite => flags::REMOTE_READ | flags::REMOTE_WRITE,
            Self::Local => flags::READ | flags::WRITE,
        }
    }
}

/// A registered range. Closed when dropped.
pub struct Registration {
    // Declared first, so that it closes before the memory and the domain are dropped.
    region: Mutex<Option<Region>>,
    /// The same access for the local path. `None` once closed, and for [`Access::Local`].
    window: Mutex<Option<Arc<Window>>>,
    /// The descriptor for local operations. Valid while the region is open.
    descriptor: usize,
    memory: Arc<Memory>,
    domain: Arc<Domain>,
    range: Range<usize>,
    access: Access,
    key: u64,
    base: u64,
}

impl Registration {
    pub(crate) fn new(
        domain: &Arc<Domain>,
        memory: &Arc<Memory>,
        range: Range<usize>,
        access: Access,
        key: u64,
    ) -> Result<Self, FabricError> {
        let length = memory.len();
        if range.start > range.end || range.end > length {
            return Err(FabricError::OutOfRange { start: range.start, end: range.end, length });
        }
        if range.is_empty() {
            return Err(FabricError::Empty { what: "a registration" });
        }
        let start = memory.start().wrapping_add(range.start);
        let region = domain.register(start, range.len(), access, key)?;
        let base = if domain.virtual_addresses() { start.addr() as u64 } else { 0 };
        let window = || Arc::new(Window { memory: Arc::clone(memory), range: range.clone(), base, access });
        Ok(Self {
            window: Mutex::new(if access == Access::Local { None } else { Some(window()) }),
            key: region.key(),
            descriptor: region.descriptor(),
            region: Mutex::new(Some(region)),
            memory: Arc::clone(memory),
            domain: Arc::clone(domain),
            range,
            access,
            base,
        })
    }

    /// The remote access key. `net` and `tcp` use the requested key; other providers may choose their own.
    #[must_use]
    pub fn key(&self) -> u64 {
        self.key
    }

    /// The [`RemoteSpan::address`] of the first byte: 0 or a virtual address, depending on the provider.
    #[must_use]
    pub fn base(&self) -> u64 {
        self.base
    }

    /// Length of the range in bytes.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// The allowed access.
    #[must_use]
    pub fn access(&self) -> Access {
        self.access
    }

    /// The underlying memory.
    #[must_use]
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// The span with which peers access `range`, relative to the start of the registration.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`].
    pub fn remote_span(&self, range: Range<usize>) -> Result<RemoteSpan, FabricError> {
        self.check(&range)?;
        Ok(RemoteSpan { address: self.base + range.start as u64, key: self.key, len: range.len() as u64 })
    }

    /// Refuses new remote operations with this key. Operations in flight continue until the endpoint is closed.
    ///
    /// Does nothing for [`Access::Local`], because local operations may be using the registration. It closes on drop.
    pub fn close(&self) {
        if self.access != Access::Local {
            self.window.lock().take();
            self.region.lock().take();
        }
    }

    /// Whether [`close`](Self::close) was called.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.region.lock().is_none()
    }

    pub(crate) fn window(&self) -> Weak<Window> {
        self.window.lock().as_ref().map_or_else(Weak::new, Arc::downgrade)
    }

    pub(crate) fn belongs_to(&self, domain: &Arc<Domain>) -> bool {
        Arc::ptr_eq(&self.domain, domain)
    }

    fn check(&self, range: &Range<usize>) -> Result<(), FabricError> {
        if range.start > range.end || range.end > self.range.len() {
            let start = range.start;
            let end = range.end;
            return Err(FabricError::OutOfRange { start, end, length: self.range.len() });
        }
        Ok(())
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the key, which is secret.
        f.debug_struct("Registration").field("range", &self.range).field("access", &self.access).finish_non_exhaustive()
    }
}

/// A pool's local registration with one endpoint, usable only through spans. Closed on drop.
#[derive(Debug, Clone)]
pub struct PoolRegistration {
    // Must stay private: it would give operations access to bytes that are borrowed elsewhere.
    registration: Arc<Registration>,
    pool: Arc<Pool>,
}

impl PoolRegistration {
    pub(crate) fn new(domain: &Arc<Domain>, pool: &Arc<Pool>, key: u64) -> Result<Self, FabricError> {
        let memory = pool.memory();
        let registration = Registration::new(domain, memory, 0..memory.len(), Access::Local, key)?;
        Ok(Self { registration: Arc::new(registration), pool: Arc::clone(pool) })
    }

    /// A buffer for `range` of `span`. The operation holds the span until it completes or its endpoint is closed.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`], [`FabricError::WrongPool`].
    pub fn local_span(&self, span: &Arc<Span>, range: Range<usize>) -> Result<LocalSpan, FabricError> {
        if !Arc::ptr_eq(&self.pool, span.pool()) {
            return Err(FabricError::WrongPool);
        }
        let range = span.place(&range)?;
        Ok(LocalSpan {
            registration: Arc::clone(&self.registration),
            range,
            _span: Some(Arc::clone(span)),
            _guard: None,
        })
    }
}

/// Local bytes of an operation: a part of a registration with [`Access::Local`], or of a pool's span.
///
/// The operation holds it until it completes or its endpoint is closed, even if its future is dropped.
#[derive(Clone)]
pub struct LocalSpan {
    pub(crate) registration: Arc<Registration>,
    pub(crate) range: Range<usize>,
    /// Prevents other access to the span's bytes.
    _span: Option<Arc<Span>>,
    /// Dropped when the buffer is released.
    _guard: Option<Arc<dyn Any + Send + Sync>>,
}

impl LocalSpan {
    /// The bytes `range`, counted from the start of the registration.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`], [`FabricError::NotLocal`].
    pub fn new(registration: &Arc<Registration>, range: Range<usize>) -> Result<Self, FabricError> {
        registration.check(&range)?;
        if registration.access != Access::Local {
            return Err(FabricError::NotLocal { found: registration.access });
        }
        Ok(Self { registration: Arc::clone(registration), range, _span: None, _guard: None })
    }

    /// Attaches `guard`, which is dropped when the buffer is released.
    #[must_use]
    pub fn guarded_by(self, guard: Arc<dyn Any + Send + Sync>) -> Self {
        Self { _guard: Some(guard), ..self }
    }

    pub(crate) fn held(
        registration: &Arc<Registration>,
        range: Range<usize>,
        span: Option<Arc<Span>>,
    ) -> Result<Self, FabricError> {
        Ok(Self { _span: span, ..Self::new(registration, range)? })
    }

    pub(crate) fn piece(&self) -> raw::Piece {
        let start = self.registration.memory.start().wrapping_add(self.registration.range.start + self.range.start);
        // A local registration is not closed before it is dropped.
        raw::Piece { start, length: self.range.len(), descriptor: self.registration.descriptor }
    }
}

impl Pieces<LocalSpan> {
    pub(crate) fn bytes(&self) -> u64 {
        self.iter().map(|piece| piece.range.len() as u64).sum()
    }
}

impl fmt::Debug for LocalSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalSpan").field("range", &self.range).finish_non_exhaustive()
    }
}

/// A range of a peer's registered memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteSpan {
    /// The owner's base plus an offset.
    pub address: u64,
    /// The key of the registration.
    pub key: u64,
    /// Bytes to move; the same as the local span's length.
    pub len: u64,
}
