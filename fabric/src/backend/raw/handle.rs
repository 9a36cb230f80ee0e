//! Owns an open libfabric object, and turns the results of libfabric's calls into errors.

use crate::{
    FabricError,
    backend::library::loaded,
    error::{errno_hint, errno_name},
};
use libfabric_sys as ffi;
use std::{
    ffi::CStr,
    ptr::{self, NonNull},
};

/// Objects that begin with a `struct fid`, by which libfabric closes them.
pub(super) trait Fid {}
impl Fid for ffi::fid_fabric {}
impl Fid for ffi::fid_domain {}
impl Fid for ffi::fid_av {}
impl Fid for ffi::fid_cq {}
impl Fid for ffi::fid_ep {}
impl Fid for ffi::fid_mr {}

/// An open libfabric object, closed on drop.
pub(super) struct Handle<T: Fid> {
    object: NonNull<T>,
}

// SAFETY: objects are opened with FI_THREAD_SAFE, so any thread may use them.
unsafe impl<T: Fid> Send for Handle<T> {}
// SAFETY: as above.
unsafe impl<T: Fid> Sync for Handle<T> {}

impl<T: Fid> Handle<T> {
    /// Calls a libfabric constructor and takes ownership of the object.
    pub(super) fn open(call: &'static str, make: impl FnOnce(*mut *mut T) -> i32) -> Result<Self, FabricError> {
        let mut object = ptr::null_mut();
        check(call, make(&raw mut object))?;
        let object = NonNull::new(object).ok_or_else(|| library_error(call, libc::EIO))?;
        Ok(Self { object })
    }

    pub(super) fn raw(&self) -> *mut T {
        self.object.as_ptr()
    }

    pub(super) fn fid(&self) -> *mut ffi::fid {
        self.raw().cast()
    }

    /// Closes the object and returns the result of `fi_close`.
    pub(super) fn close(self) -> i32 {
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

pub(super) fn check(call: &'static str, rc: i32) -> Result<(), FabricError> {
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
