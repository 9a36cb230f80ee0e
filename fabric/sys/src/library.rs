//! Loads the shared library on demand. Loading initialises every provider, which takes 0.2 s with Debian's build, so
//! programs that transfer no data skip it.
//!
//! libfabric adds a symbol version whenever a structure grows. This module always binds the symbol versions of 1.17,
//! the oldest supported release. Structures grow only at the end, and Quarry uses no newer field.

use crate::{fi_fabric_attr, fi_info, fid_fabric};
use libc::{c_char, c_int, c_void};
use std::{
    ffi::{CStr, CString},
    fmt,
};

/// The host library's file name for the dynamic linker.
pub const FILE: &CStr = c"libfabric.so.1";

/// The exported libfabric functions that Quarry uses; the rest are inline. The library is never unloaded.
#[derive(Clone, Copy, Debug)]
pub struct Library {
    pub fi_getinfo:
        unsafe extern "C" fn(u32, *const c_char, *const c_char, u64, *const fi_info, *mut *mut fi_info) -> c_int,
    pub fi_freeinfo: unsafe extern "C" fn(*mut fi_info),
    pub fi_dupinfo: unsafe extern "C" fn(*const fi_info) -> *mut fi_info,
    pub fi_fabric: unsafe extern "C" fn(*mut fi_fabric_attr, *mut *mut fid_fabric, *mut c_void) -> c_int,
    pub fi_version: unsafe extern "C" fn() -> u32,
    pub fi_strerror: unsafe extern "C" fn(c_int) -> *const c_char,
}

/// Answers a library's lookup of an environment variable, like `getenv`.
pub type Lookup = unsafe extern "C" fn(*const c_char) -> *const c_char;

/// The dynamic linker's error message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenError(pub String);

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for OpenError {}

impl Library {
    /// Loads the library, if the process has not loaded it yet, and finds its functions.
    ///
    /// # Errors
    /// [`OpenError`] if the library or one of its functions is missing.
    ///
    /// # Safety
    /// `file` must be libfabric, because this runs its initialisers and those of its dependencies.
    pub unsafe fn open(file: &CStr) -> Result<Self, OpenError> {
        // SAFETY: the caller guarantees that the file is libfabric.
        unsafe { Self::of(load(file)?) }
    }

    /// Like [`open`](Self::open), for a library that `fabric/bundle/build` made. It reads its settings from `lookup`.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    ///
    /// # Safety
    /// `file` must be such a library, and not in use yet. The strings of `lookup` must stay valid.
    pub unsafe fn open_bundled(file: &CStr, lookup: Lookup) -> Result<Self, OpenError> {
        // SAFETY: the caller guarantees the file, and the function's type matches `fabric/bundle/settings.c`.
        unsafe {
            let handle = load(file)?;
            let use_settings: unsafe extern "C" fn(Lookup) =
                std::mem::transmute(find(handle, c"quarry_use_settings", c"QUARRY_1")?);
            use_settings(lookup);
            Self::of(handle)
        }
    }

    /// # Safety
    /// `handle` must be an open libfabric.
    unsafe fn of(handle: *mut c_void) -> Result<Self, OpenError> {
        // SAFETY: the function types match the headers and are the same in all versions since 1.17.
        unsafe {
            Ok(Self {
                fi_getinfo: std::mem::transmute(find(handle, c"fi_getinfo", c"FABRIC_1.3")?),
                fi_freeinfo: std::mem::transmute(find(handle, c"fi_freeinfo", c"FABRIC_1.3")?),
                fi_dupinfo: std::mem::transmute(find(handle, c"fi_dupinfo", c"FABRIC_1.3")?),
                fi_fabric: std::mem::transmute(find(handle, c"fi_fabric", c"FABRIC_1.1")?),
                fi_version: std::mem::transmute(find(handle, c"fi_version", c"FABRIC_1.0")?),
                fi_strerror: std::mem::transmute(find(handle, c"fi_strerror", c"FABRIC_1.0")?),
            })
        }
    }
}

/// # Safety
/// `file` must be safe to load.
unsafe fn load(file: &CStr) -> Result<*mut c_void, OpenError> {
    // Resolve all symbols now, so that a missing function fails here rather than during an operation.
    // SAFETY: the name is NUL-terminated, and the caller guarantees that the file is safe to load.
    let handle = unsafe { libc::dlopen(file.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL | libc::RTLD_NODELETE) };
    if handle.is_null() {
        return Err(last_error(&format!("{} cannot be loaded", file.to_string_lossy())));
    }
    Ok(handle)
}

/// # Safety
/// `handle` must come from `dlopen`.
unsafe fn find(handle: *mut c_void, name: &CStr, version: &CStr) -> Result<*mut c_void, OpenError> {
    // SAFETY: the handle is open, the names are NUL-terminated.
    let found = unsafe { libc::dlvsym(handle, name.as_ptr(), version.as_ptr()) };
    if found.is_null() {
        return Err(last_error(&format!("no {} of version {}", name.to_string_lossy(), version.to_string_lossy())));
    }
    Ok(found)
}

/// The dynamic linker's last error on this thread, or `otherwise`.
fn last_error(otherwise: &str) -> OpenError {
    // SAFETY: `dlerror` has no preconditions.
    let text = unsafe { libc::dlerror() };
    if text.is_null() {
        return OpenError(otherwise.to_owned());
    }
    // SAFETY: `text` is a non-null C string, valid until this thread's next call to the dynamic linker.
    let text: CString = unsafe { CStr::from_ptr(text) }.to_owned();
    OpenError(text.to_string_lossy().into_owned())
}
