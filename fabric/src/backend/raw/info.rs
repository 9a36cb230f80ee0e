//! Asks libfabric for a provider with the capabilities that this crate needs, and reads its attributes.

use super::handle::{check, library_error};
use crate::{
    FabricAddress, FabricError, PIECES_MAX,
    backend::{cards::ProviderVersion, library::library},
};
use libfabric_sys as ffi;
use std::{
    ffi::{CStr, CString, c_char},
    net::IpAddr,
    ptr::{self, NonNull},
};

/// The libfabric API version that this crate targets.
const API: u32 = (1 << 16) | 17;

/// The local address of an endpoint.
pub(crate) struct BindAddress {
    pub(crate) ip: IpAddr,
    pub(crate) port: Option<u16>,
}

/// An owned `fi_info`: a provider's attributes.
pub(crate) struct Info {
    info: NonNull<ffi::fi_info>,
    pub(super) library: &'static ffi::Library,
}

// SAFETY: the structure is immutable after construction.
unsafe impl Send for Info {}
// SAFETY: as above.
unsafe impl Sync for Info {}

impl Info {
    fn new(library: &'static ffi::Library, info: *mut ffi::fi_info, call: &'static str) -> Result<Self, FabricError> {
        NonNull::new(info).map(|info| Self { info, library }).ok_or_else(|| library_error(call, libc::ENOMEM))
    }

    pub(super) fn raw(&self) -> *mut ffi::fi_info {
        self.info.as_ptr()
    }

    // Fields are read through pointers, because the library's structures may be shorter than those in the headers (see
    // `libfabric_sys::Library`).

    pub(super) fn fabric_attr(&self) -> *mut ffi::fi_fabric_attr {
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

    pub(super) fn provider_name(&self) -> String {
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
