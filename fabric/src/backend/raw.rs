//! Owned handles for libfabric objects, and one wrapper for each libfabric call.
//!
//! This module sets flags and attributes. It does not track operations, deadlines or polling. Objects are opened with
//! `FI_THREAD_SAFE`, so handles are `Send` and `Sync`. They must close in this order: endpoint, queue, address vector,
//! registrations, domain, fabric, `fi_info`. Field order ensures that within a struct, and `Arc`s between structs.
//!
//! Despite `FI_THREAD_SAFE`, [`Domain::calls`] serialises calls that change registrations or drive endpoints. `net` in
//! libfabric 1.17 modifies its key tree and reads queue state without a lock, which caused crashes and hangs (fixed
//! upstream in 2023: <https://github.com/ofiwg/libfabric/issues/9148>). The lock costs little, because the provider
//! already serialises posting and progress within a domain. Registrations on a card do not take it: they last
//! milliseconds, and would stall the poller.
//!
//! *Region* and *descriptor* have libfabric's meanings here: any registered memory, and its handle for local
//! operations. An *address vector* is an endpoint's table of peers.

use crate::{
    FabricAddress, FabricError, OperationError, PIECES_MAX,
    address::ADDRESS_BYTES_MAX,
    backend::{
        cards::{self, ProviderVersion},
        library::{library, loaded},
    },
    error::{errno_hint, errno_name},
    memory::locked,
};
use libfabric_sys as ffi;
use parking_lot::{Mutex, MutexGuard};
use std::{
    ffi::{CStr, CString, c_char, c_void},
    net::IpAddr,
    os::fd::RawFd,
    ptr::{self, NonNull},
    sync::Arc,
};

/// The libfabric API version that this crate targets.
const API: u32 = (1 << 16) | 17;
/// Size of a completion queue. Exceeds the maximum operations in flight on one endpoint.
const QUEUE_ENTRIES: usize = 1024;
/// Completions read in one call.
const BATCH: usize = 32;

/// The local address of an endpoint.
pub(crate) struct BindAddress {
    pub(crate) ip: IpAddr,
    pub(crate) port: Option<u16>,
}

/// Objects that begin with a `struct fid`, by which libfabric closes them.
pub(crate) trait Fid {}
impl Fid for ffi::fid_fabric {}
impl Fid for ffi::fid_domain {}
impl Fid for ffi::fid_av {}
impl Fid for ffi::fid_cq {}
impl Fid for ffi::fid_ep {}
impl Fid for ffi::fid_mr {}

/// An open libfabric object, closed on drop.
pub(crate) struct Handle<T: Fid> {
    object: NonNull<T>,
}

// SAFETY: objects are opened with FI_THREAD_SAFE, so any thread may use them.
unsafe impl<T: Fid> Send for Handle<T> {}
// SAFETY: as above.
unsafe impl<T: Fid> Sync for Handle<T> {}

impl<T: Fid> Handle<T> {
    /// Calls a libfabric constructor and takes ownership of the object.
    fn open(call: &'static str, make: impl FnOnce(*mut *mut T) -> i32) -> Result<Self, FabricError> {
        let mut object = ptr::null_mut();
        check(call, make(&raw mut object))?;
        let object = NonNull::new(object).ok_or_else(|| library_error(call, libc::EIO))?;
        Ok(Self { object })
    }

    fn raw(&self) -> *mut T {
        self.object.as_ptr()
    }

    fn fid(&self) -> *mut ffi::fid {
        self.raw().cast()
    }

    /// Closes the object and returns the result of `fi_close`.
    fn close(self) -> i32 {
        let fid = self.fid();
        std::mem::forget(self);
        // SAFETY: the object is open, and this is its only handle.
        unsafe { ffi::fi_close(fid) }
    }
}

impl<T: Fid> Drop for Handle<T> {
    fn drop(&mut self) {
        // SAFETY: the object is open, and this is its only handle.
        let rc = unsafe { ffi::fi_close(self.fid()) };
        if rc != 0 {
            let kind = std::any::type_name::<T>();
            tracing::error!(kind, error = %library_error("fi_close", -rc), "a libfabric object leaks");
        }
    }
}

/// An owned `fi_info`: a provider's attributes.
pub(crate) struct Info {
    info: NonNull<ffi::fi_info>,
    library: &'static ffi::Library,
}

// SAFETY: the structure is immutable after construction.
unsafe impl Send for Info {}
// SAFETY: as above.
unsafe impl Sync for Info {}

impl Info {
    fn new(library: &'static ffi::Library, info: *mut ffi::fi_info, call: &'static str) -> Result<Self, FabricError> {
        NonNull::new(info).map(|info| Self { info, library }).ok_or_else(|| library_error(call, libc::ENOMEM))
    }

    fn raw(&self) -> *mut ffi::fi_info {
        self.info.as_ptr()
    }

    // Fields are read through pointers, because the library's structures may be shorter than those in the headers (see
    // `libfabric_sys::Library`).

    fn fabric_attr(&self) -> *mut ffi::fi_fabric_attr {
        // SAFETY: libfabric allocated the `fi_info`, and it lives as long as `self`.
        unsafe { (*self.raw()).fabric_attr }
    }

    fn ep_attr(&self) -> *mut ffi::fi_ep_attr {
        // SAFETY: as above.
        unsafe { (*self.raw()).ep_attr }
    }

    fn tx_attr(&self) -> *mut ffi::fi_tx_attr {
        // SAFETY: as above.
        unsafe { (*self.raw()).tx_attr }
    }

    fn domain_attr(&self) -> *mut ffi::fi_domain_attr {
        // SAFETY: as above.
        unsafe { (*self.raw()).domain_attr }
    }

    fn provider_name(&self) -> String {
        // SAFETY: libfabric always fills in this attribute.
        let name = unsafe { (*self.fabric_attr()).prov_name };
        self.text(name)
    }

    /// The name of the network interface or RDMA card.
    pub(crate) fn domain_name(&self) -> String {
        // SAFETY: libfabric always fills in this attribute.
        let name = unsafe { (*self.domain_attr()).name };
        self.text(name)
    }

    /// The local IP address, if the provider names one.
    pub(crate) fn source_ip(&self) -> Option<IpAddr> {
        // SAFETY: libfabric allocated the `fi_info`, and it lives as long as `self`.
        let start = NonNull::new(unsafe { (*self.raw()).src_addr })?;
        // SAFETY: as above.
        let length = unsafe { (*self.raw()).src_addrlen };
        // SAFETY: the address has this length and lives as long as the `fi_info`.
        let bytes = unsafe { std::slice::from_raw_parts(start.as_ptr().cast(), length) };
        FabricAddress::from_bytes(bytes).ok()?.ip()
    }

    /// Copies `name`, which is a string of this `fi_info`.
    fn text(&self, name: *const c_char) -> String {
        if name.is_null() {
            return String::new();
        }
        // SAFETY: the string is NUL-terminated and lives as long as the `fi_info`.
        unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned()
    }

    pub(crate) fn provider_version(&self) -> ProviderVersion {
        // SAFETY: libfabric always fills in this attribute.
        ProviderVersion::new(unsafe { (*self.fabric_attr()).prov_version })
    }

    /// The size of the provider's transmit queue.
    pub(crate) fn transmit_depth(&self) -> usize {
        // SAFETY: libfabric always fills in this attribute.
        unsafe { (*self.tx_attr()).size }
    }

    /// Maximum number of local pieces per operation.
    pub(crate) fn pieces_max(&self) -> usize {
        // SAFETY: libfabric always fills in this attribute.
        let limit = unsafe { (*self.tx_attr()).iov_limit };
        limit.clamp(1, PIECES_MAX)
    }

    /// Whether peers address memory by virtual address rather than by offset.
    pub(crate) fn virtual_addresses(&self) -> bool {
        // SAFETY: libfabric always fills in this attribute.
        let mode = unsafe { (*self.domain_attr()).mr_mode };
        mode & ffi::mr_mode::VIRT_ADDR != 0
    }
}

impl Drop for Info {
    fn drop(&mut self) {
        // SAFETY: made by fi_getinfo or fi_dupinfo, freed once.
        unsafe { (self.library.fi_freeinfo)(self.raw()) };
    }
}

/// Queries libfabric for `provider` with RMA support, optionally at a given local address.
pub(crate) fn discover(provider: &str, source: Option<&BindAddress>) -> Result<Info, FabricError> {
    let bad_name = |_| FabricError::BadProviderName { name: provider.to_owned() };
    let name = CString::new(provider).map_err(bad_name)?;
    let library = library()?;
    // SAFETY: fi_dupinfo accepts null and returns empty hints.
    let hints = Info::new(library, unsafe { (library.fi_dupinfo)(ptr::null()) }, "fi_dupinfo")?;
    let root = hints.raw();
    let domain = hints.domain_attr();
    let endpoint = hints.ep_attr();
    let fabric = hints.fabric_attr();
    // Omit FI_MR_ENDPOINT: with it, closing an endpoint (the fence) would have to wait for its registrations.
    let mr_mode = ffi::mr_mode::LOCAL | ffi::mr_mode::VIRT_ADDR | ffi::mr_mode::ALLOCATED | ffi::mr_mode::PROV_KEY;
    // SAFETY: `name` is NUL-terminated; fi_freeinfo frees the copy.
    let copy = unsafe { libc::strdup(name.as_ptr()) };
    #[expect(clippy::multiple_unsafe_ops_per_block, reason = "all write into the hints")]
    // SAFETY: the hints are not shared, and fi_dupinfo allocates every attribute.
    unsafe {
        (*root).caps =
            ffi::flags::RMA | ffi::flags::READ | ffi::flags::WRITE | ffi::flags::REMOTE_READ | ffi::flags::REMOTE_WRITE;
        (*root).mode = ffi::flags::CONTEXT | ffi::flags::CONTEXT2;
        (*endpoint).type_ = ffi::FI_EP_RDM;
        (*domain).mr_mode = mr_mode;
        (*domain).threading = ffi::FI_THREAD_SAFE;
        (*fabric).prov_name = copy;
    }
    let text = |number: &dyn ToString| CString::new(number.to_string()).map_err(bad_name);
    let node = source.map(|source| text(&source.ip)).transpose()?;
    let service = source.and_then(|source| source.port).map(|port| text(&port)).transpose()?;
    let pointer = |text: &Option<CString>| text.as_ref().map_or(ptr::null(), |text| text.as_ptr());
    let flags = if source.is_some() { ffi::flags::SOURCE } else { 0 };
    let mut found = ptr::null_mut();
    // SAFETY: the strings and hints live across the call.
    let rc =
        unsafe { (library.fi_getinfo)(API, pointer(&node), pointer(&service), flags, hints.raw(), &raw mut found) };
    let missing = |found: String| {
        let (major, minor) = version();
        FabricError::NoProvider { asked: provider.to_owned(), found, version: format!("{major}.{minor}") }
    };
    if rc == -libc::ENODATA {
        return Err(missing("none".to_owned()));
    }
    check("fi_getinfo", rc)?;
    let info = Info::new(library, found, "fi_getinfo")?;
    let name = info.provider_name();
    if name == provider { Ok(info) } else { Err(missing(name)) }
}

/// Major and minor version of the library; zeros if there is none.
pub(crate) fn version() -> (u32, u32) {
    let Ok(library) = library() else { return (0, 0) };
    // SAFETY: no arguments, no state.
    let version = unsafe { (library.fi_version)() };
    (version >> 16, version & 0xffff)
}

/// A fabric and its domain, the scope in which memory keys are valid. Fields close in declaration order.
pub(crate) struct Domain {
    domain: Handle<ffi::fid_domain>,
    fabric: Handle<ffi::fid_fabric>,
    pub(crate) info: Arc<Info>,
    is_card: bool,
    /// Held while registering or deregistering memory, adding or removing peers, posting, polling and in `fi_trywait`.
    calls: Mutex<()>,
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

/// The direction of an operation, from the initiator's side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Write,
    Read,
}

/// Local bytes of an operation.
#[derive(Clone, Copy)]
pub(crate) struct Piece {
    pub(crate) start: *mut u8,
    pub(crate) length: usize,
    /// The descriptor of the open region that contains the bytes.
    pub(crate) descriptor: usize,
}

/// The arguments of a post, except for the local pieces.
pub(crate) struct PostRequest {
    pub(crate) direction: Direction,
    pub(crate) peer: u64,
    pub(crate) remote_address: u64,
    pub(crate) remote_key: u64,
    /// Identifies the operation. Points to 64 bytes that libfabric may use until the completion.
    pub(crate) context: *mut c_void,
}

/// The context and result of a finished operation.
pub(crate) struct Completion {
    pub(crate) context: usize,
    pub(crate) outcome: Result<(), CompletionError>,
}

/// The result of one poll: a batch of successful completions, or one failure.
pub(crate) struct Completions {
    entries: std::iter::Take<std::array::IntoIter<ffi::fi_cq_entry, BATCH>>,
    failure: Option<Completion>,
}

impl Iterator for Completions {
    type Item = Completion;

    fn next(&mut self) -> Option<Completion> {
        let entry = self.entries.next().map(|entry| Completion { context: entry.op_context.addr(), outcome: Ok(()) });
        entry.or_else(|| self.failure.take())
    }
}

/// The provider's error for a failed operation.
#[derive(Debug)]
pub(crate) struct CompletionError {
    pub(crate) errno: i32,
    pub(crate) provider_errno: i32,
    pub(crate) text: String,
}

impl CompletionError {
    pub(crate) fn into_error(self) -> OperationError {
        let Self { errno, provider_errno, text } = self;
        OperationError::Failed { errno, provider_errno, text }
    }
}

/// An enabled endpoint with its queue and address vector. Field order is closing order.
pub(crate) struct RawEndpoint {
    endpoint: Handle<ffi::fid_ep>,
    resources: Queue,
}

/// The resources that must close after the endpoint.
struct Queue {
    queue: Handle<ffi::fid_cq>,
    addresses: Handle<ffi::fid_av>,
    descriptor: RawFd,
    domain: Arc<Domain>,
}

/// The wait object of a completion queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitObject {
    /// A file descriptor.
    Descriptor,
    /// No wait object: the caller busy-polls.
    None,
}

impl RawEndpoint {
    pub(crate) fn open(domain: Arc<Domain>, source: &BindAddress, wait: WaitObject) -> Result<Self, FabricError> {
        let info = Arc::clone(&domain.info);
        Self::open_at(domain, &info, source, wait)
    }

    /// Like [`open`](Self::open), at the address in `info`, which may differ from the domain's on the same card.
    pub(crate) fn open_at(
        domain: Arc<Domain>,
        info: &Info,
        source: &BindAddress,
        wait: WaitObject,
    ) -> Result<Self, FabricError> {
        let mut attributes = ffi::fi_av_attr { type_: ffi::FI_AV_TABLE, count: 64, ..Default::default() };
        let addresses = Handle::open("fi_av_open", |out| {
            // SAFETY: the domain is open, the attributes live across the call.
            unsafe { ffi::fi_av_open(domain.domain.raw(), &raw mut attributes, out, ptr::null_mut()) }
        })?;
        let mut attributes = ffi::fi_cq_attr {
            size: QUEUE_ENTRIES,
            format: ffi::FI_CQ_FORMAT_CONTEXT,
            wait_obj: match wait {
                WaitObject::Descriptor => ffi::FI_WAIT_FD,
                WaitObject::None => ffi::FI_WAIT_NONE,
            },
            ..Default::default()
        };
        let queue = Handle::open("fi_cq_open", |out| {
            // SAFETY: the domain is open, the attributes live across the call.
            unsafe { ffi::fi_cq_open(domain.domain.raw(), &raw mut attributes, out, ptr::null_mut()) }
        })?;
        let name_address = |error: FabricError| match error {
            FabricError::Library { errno: libc::EADDRINUSE, .. } => {
                FabricError::AddressInUse { ip: source.ip, port: source.port.unwrap_or(0) }
            }
            FabricError::Library { errno: libc::EADDRNOTAVAIL, .. } => {
                FabricError::AddressNotAvailable { ip: source.ip }
            }
            other => other,
        };
        let endpoint = Handle::open("fi_endpoint", |out| {
            // SAFETY: the domain is open and `info` is valid.
            unsafe { ffi::fi_endpoint(domain.domain.raw(), info.raw(), out, ptr::null_mut()) }
        })
        .map_err(name_address)?;
        // From here on an early return must close the endpoint before the rest, as dropping `RawEndpoint` does.
        let resources = Queue { queue, addresses, descriptor: -1, domain };
        let mut raw_endpoint = Self { endpoint, resources };
        // SAFETY: both are open and of one domain.
        let rc = unsafe { ffi::fi_ep_bind(raw_endpoint.endpoint.raw(), raw_endpoint.resources.addresses.fid(), 0) };
        check("fi_ep_bind (addresses)", rc)?;
        let flags = ffi::flags::TRANSMIT | ffi::flags::RECV;
        // SAFETY: both are open and of one domain.
        let rc = unsafe { ffi::fi_ep_bind(raw_endpoint.endpoint.raw(), raw_endpoint.resources.queue.fid(), flags) };
        check("fi_ep_bind (queue)", rc)?;
        // SAFETY: the endpoint is open and bound.
        let rc = unsafe { ffi::fi_enable(raw_endpoint.endpoint.raw()) };
        if let Err(error) = check("fi_enable", rc) {
            // Leak the endpoint to avoid a double free: rxm frees its receive context when it cannot post buffers or
            // listen, and again on close. EINVAL (queues too long) occurs before the first free, so closing is safe.
            if raw_endpoint.resources.domain.is_card && rc != -libc::EINVAL {
                std::mem::forget(raw_endpoint);
            }
            return Err(name_address(error));
        }
        if wait == WaitObject::None {
            return Ok(raw_endpoint);
        }
        let mut descriptor: RawFd = -1;
        // SAFETY: FI_GETWAIT of a queue with FI_WAIT_FD writes one int.
        let rc = unsafe {
            ffi::fi_control(
                raw_endpoint.resources.queue.fid(),
                i32::try_from(ffi::FI_GETWAIT).expect("a small enumeration"),
                (&raw mut descriptor).cast(),
            )
        };
        check("fi_control(FI_GETWAIT)", rc)?;
        raw_endpoint.resources.descriptor = descriptor;
        Ok(raw_endpoint)
    }

    /// The file descriptor that signals pending work. Call [`may_sleep`](Self::may_sleep) before waiting on it.
    pub(crate) fn descriptor(&self) -> RawFd {
        self.resources.descriptor
    }

    pub(crate) fn address(&self) -> Result<FabricAddress, FabricError> {
        let mut bytes = [0u8; ADDRESS_BYTES_MAX];
        let mut length = bytes.len();
        // SAFETY: the buffer has `length` bytes.
        let rc = unsafe { ffi::fi_getname(self.endpoint.fid(), bytes.as_mut_ptr().cast(), &raw mut length) };
        check("fi_getname", rc)?;
        FabricAddress::from_bytes(&bytes[..length.min(ADDRESS_BYTES_MAX)])
    }

    /// Adds a peer to the address vector. The caller has checked the kind of `address`.
    pub(crate) fn insert(&self, address: &FabricAddress) -> Result<u64, FabricError> {
        let mut bytes = [0u8; ADDRESS_BYTES_MAX];
        bytes[..address.as_bytes().len()].copy_from_slice(address.as_bytes());
        let mut peer = ffi::ADDR_UNSPEC;
        let _guard = self.resources.domain.calls.lock();
        // SAFETY: `bytes` is longer than any address.
        let inserted = unsafe {
            ffi::fi_av_insert(
                self.resources.addresses.raw(),
                bytes.as_ptr().cast(),
                1,
                &raw mut peer,
                0,
                ptr::null_mut::<c_void>(),
            )
        };
        match inserted {
            1 => Ok(peer),
            0 => Err(library_error("fi_av_insert", libc::EINVAL)),
            rc => Err(library_error("fi_av_insert", -rc)),
        }
    }

    pub(crate) fn remove(&self, mut peer: u64) {
        let _guard = self.resources.domain.calls.lock();
        // SAFETY: the address vector is open and knows this peer.
        let rc = unsafe { ffi::fi_av_remove(self.resources.addresses.raw(), &raw mut peer, 1, 0) };
        if rc != 0 {
            tracing::debug!(error = %library_error("fi_av_remove", -rc), "failed to remove a peer from the address vector");
        }
    }

    /// Posts an operation whose pieces fit the provider's limit. Returns 0, or a negative error number if the operation
    /// did not start.
    ///
    /// The caller must keep the local memory, its regions and the context alive until the operation completes or the
    /// endpoint is closed.
    pub(crate) fn post(&self, request: &PostRequest, pieces: impl Iterator<Item = Piece>) -> i32 {
        let mut local = [libc::iovec { iov_base: ptr::null_mut(), iov_len: 0 }; PIECES_MAX];
        let mut descriptors = [ptr::null_mut::<c_void>(); PIECES_MAX];
        let mut count = 0;
        let mut length = 0;
        for (piece, (local, descriptor)) in pieces.zip(local.iter_mut().zip(&mut descriptors)) {
            *local = libc::iovec { iov_base: piece.start.cast(), iov_len: piece.length };
            *descriptor = ptr::with_exposed_provenance_mut(piece.descriptor);
            count += 1;
            length += piece.length;
        }
        let remote = ffi::fi_rma_iov { addr: request.remote_address, len: length, key: request.remote_key };
        let message = ffi::fi_msg_rma {
            msg_iov: local.as_ptr(),
            desc: descriptors.as_mut_ptr(),
            iov_count: count,
            addr: request.peer,
            rma_iov: &raw const remote,
            rma_iov_count: 1,
            context: request.context,
            data: 0,
        };
        let _guard = self.resources.domain.calls.lock();
        let rc = match request.direction {
            Direction::Write => {
                let flags = ffi::flags::COMPLETION | ffi::flags::DELIVERY_COMPLETE;
                // SAFETY: the message outlives the call, and the caller keeps the memory that it points to alive.
                unsafe { ffi::fi_writemsg(self.endpoint.raw(), &raw const message, flags) }
            }
            // SAFETY: as above.
            Direction::Read => unsafe {
                ffi::fi_readmsg(self.endpoint.raw(), &raw const message, ffi::flags::COMPLETION)
            },
        };
        i32::try_from(rc).unwrap_or(-libc::EIO)
    }

    /// Drives the provider and takes a batch of completions.
    pub(crate) fn progress(&self) -> Completions {
        self.resources.progress()
    }

    /// Whether it is safe to block on the descriptor. False if work is already pending.
    pub(crate) fn may_sleep(&self) -> bool {
        let mut fid = self.resources.queue.fid();
        let _guard = self.resources.domain.calls.lock();
        // SAFETY: fabric and queue are open.
        unsafe { ffi::fi_trywait(self.resources.domain.fabric.raw(), &raw mut fid, 1) == 0 }
    }

    /// Closes the endpoint and its connections, and then the other resources. On error the endpoint stays open.
    ///
    /// The queue must not be polled afterwards, so unread completions are lost. `net` keeps the sockets of unfinished
    /// handshakes, and a poll would continue them on the freed endpoint.
    pub(crate) fn close(self) -> Result<(), FabricError> {
        let Self { endpoint, resources } = self;
        let _guard = resources.domain.calls.lock();
        check("fi_close (endpoint)", endpoint.close())
    }
}

impl Queue {
    fn progress(&self) -> Completions {
        let mut entries = [ffi::fi_cq_entry::default(); BATCH];
        let _guard = self.domain.calls.lock();
        // SAFETY: there is room for BATCH entries of the format that the queue was opened with.
        let read = unsafe { ffi::fi_cq_read(self.queue.raw(), entries.as_mut_ptr().cast(), BATCH) };
        let failed = read == -isize::try_from(ffi::errno::EAVAIL).expect("a small number");
        let failure = if failed { self.read_failure() } else { None };
        Completions { entries: entries.into_iter().take(usize::try_from(read).unwrap_or(0)), failure }
    }

    fn read_failure(&self) -> Option<Completion> {
        let mut entry = ffi::fi_cq_err_entry::default();
        // SAFETY: `entry` is zeroed: it asks for no provider data.
        let read = unsafe { ffi::fi_cq_readerr(self.queue.raw(), &raw mut entry, 0) };
        if read != 1 {
            return None;
        }
        let mut detail = [0; 128];
        // SAFETY: the buffer is `detail.len()` bytes; the error data is valid until the queue is read again.
        let text = unsafe {
            ffi::fi_cq_strerror(self.queue.raw(), entry.prov_errno, entry.err_data, detail.as_mut_ptr(), detail.len())
        };
        let detail = if text.is_null() {
            String::new()
        } else {
            // SAFETY: a NUL-terminated string, static or in `detail`.
            unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
        };
        let failure = CompletionError {
            errno: entry.err,
            provider_errno: entry.prov_errno,
            text: format!("{} ({}; {detail})", strerror(entry.err), errno_name(entry.err)),
        };
        Some(Completion { context: entry.op_context.addr(), outcome: Err(failure) })
    }
}

fn check(call: &'static str, rc: i32) -> Result<(), FabricError> {
    if rc == 0 { Ok(()) } else { Err(library_error(call, -rc)) }
}

/// Builds the error for a call that failed with the positive `errno`.
pub(crate) fn library_error(call: &'static str, errno: i32) -> FabricError {
    FabricError::Library { call, errno, name: errno_name(errno), text: strerror(errno), hint: errno_hint(errno) }
}

/// libfabric's message for an error number, or the system's if the library is not loaded.
pub(crate) fn strerror(errno: i32) -> String {
    let Some(library) = loaded() else { return std::io::Error::from_raw_os_error(errno).to_string() };
    // SAFETY: fi_strerror accepts any number and returns a static string.
    let text = unsafe { (library.fi_strerror)(errno) };
    // SAFETY: NUL-terminated and static.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Access, Memory, Provider};
    use std::net::Ipv4Addr;

    /// No poller drives these endpoints, so the test decides how far each handshake gets.
    #[test]
    fn an_endpoint_closes_at_every_step_of_a_peers_handshake() {
        let source = BindAddress { ip: Ipv4Addr::LOCALHOST.into(), port: None };
        let (provider, memory) = (Provider::detect().unwrap(), Memory::allocate(1).unwrap());
        let open = || {
            let domain = Arc::new(Domain::open(discover(provider.name(), Some(&source)).unwrap()).unwrap());
            (RawEndpoint::open(Arc::clone(&domain), &source, WaitObject::Descriptor).unwrap(), domain)
        };
        for polls in (0..4).cycle().take(20) {
            let ((target, _), (peer, domain)) = (open(), open());
            let region = domain.register(memory.start(), 1, Access::Local.flags(), 1).unwrap();
            let mut context = ffi::fi_context2::default();
            let request = PostRequest {
                direction: Direction::Read,
                peer: peer.insert(&target.address().unwrap()).unwrap(),
                remote_address: 0,
                remote_key: 0,
                context: (&raw mut context).cast(),
            };
            let piece = Piece { start: memory.start(), length: 1, descriptor: region.descriptor() };
            assert_eq!(peer.post(&request, std::iter::once(piece)), -libc::EAGAIN, "the post only starts to connect");
            assert_eq!(peer.progress().count(), 0);
            (0..polls).for_each(|_| assert_eq!(target.progress().count(), 0));
            target.close().unwrap();
            peer.close().unwrap();
        }
    }
}
