//! An endpoint with its completion queue and its address vector: posts reads and writes, and reads their completions.

use super::{
    domain::Domain,
    handle::{Handle, check, library_error, strerror},
    info::{BindAddress, Info},
};
use crate::{FabricAddress, FabricError, OperationError, PIECES_MAX, address::ADDRESS_BYTES_MAX, error::errno_name};
use libfabric_sys as ffi;
use std::{
    ffi::{CStr, c_void},
    os::fd::RawFd,
    ptr,
    sync::Arc,
};

/// Size of a completion queue. Exceeds the maximum operations in flight on one endpoint.
const QUEUE_ENTRIES: usize = 1024;
/// Completions read in one call.
const BATCH: usize = 32;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Access, Memory, Provider, backend::raw::discover};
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
