//! Python's buffer protocol in both directions: `Exported` lets Rust use the bytes of a Python object, and the function
//! `export` lets Python use the bytes at an address. Neither copies them.
//!
//! An *export* is the protocol's loan of an object's memory. While it lasts, the object neither frees nor moves that
//! memory.
//!
//! As with `socket.recv_into`, the Python caller must not touch a buffer until the call that uses it has ended.

use crate::{failure::Exception, process::ProcessLocal};
use parking_lot::Mutex;
use pyo3::{
    buffer::PyUntypedBuffer,
    exceptions::PyOSError,
    ffi, intern,
    prelude::*,
    types::{PyBytes, PyMemoryView},
};
use quarry_fabric::{Pool, Span};
use std::{
    ffi::c_int,
    ops::Range,
    ptr::{self, NonNull},
    sync::{Arc, Weak},
};

/// Contiguous bytes of a Python object, of any item type. The export keeps the object alive.
#[derive(Clone)]
pub(crate) struct Exported {
    addresses: Range<usize>,
    is_writable: bool,
    /// A private memoryview holds the export. Unlike a `PyBuffer`, it can be dropped without the GIL.
    _view: Arc<Py<PyMemoryView>>,
}

impl Exported {
    pub(crate) fn readable(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let mut view = PyMemoryView::from(object)?;
        // PyO3 refuses buffers without a shape, such as numpy's scalars.
        if !view.getattr(intern!(object.py(), "ndim"))?.is_truthy()? {
            view = view.call_method1("cast", ("B",))?.cast_into()?;
        }
        let buffer = PyUntypedBuffer::get(&view)?;
        if !buffer.is_c_contiguous() {
            return Err(Exception::invalid("the buffer must be C-contiguous").into());
        }
        let start = buffer.buf_ptr().expose_provenance();
        let addresses = start..start + buffer.len_bytes();
        Ok(Self { addresses, is_writable: !buffer.readonly(), _view: Arc::new(view.unbind()) })
    }

    pub(crate) fn writable(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let exported = Self::readable(object)?;
        if !exported.is_writable {
            return Err(Exception::invalid("the buffer is read-only: use a bytearray, an array or a tensor").into());
        }
        Ok(exported)
    }

    /// A new `bytes` object of zeros, and its memory as a target. The kernel supplies the pages of a large one on first
    /// use, which happens without the GIL.
    pub(crate) fn new_bytes(py: Python<'_>, length: usize) -> PyResult<(Bound<'_, PyAny>, Self)> {
        // `bytes` are immutable, so Rust may fill only an object that no one else has. `bytes(length)` creates a new
        // one, except for length 0: CPython shares that object, but it has no byte to overwrite.
        let bytes = py.get_type::<PyBytes>().call1((length,))?;
        let target = Self { is_writable: true, ..Self::readable(&bytes)? };
        Ok((bytes, target))
    }

    /// At most the first `length` bytes.
    pub(crate) fn truncated(mut self, length: usize) -> Self {
        self.addresses.end = self.addresses.start + length.min(self.len());
        self
    }

    /// The bytes as a target of copies; empty if they are read-only.
    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        if !self.is_writable {
            return &mut [];
        }
        // SAFETY: `self` keeps the writable export alive, and the Python caller leaves lent bytes alone.
        self.bytes().map_or(&mut [], |mut bytes| unsafe { bytes.as_mut() })
    }

    pub(crate) fn addresses(&self) -> Range<usize> {
        self.addresses.clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Consecutive parts of at most `bytes`.
    pub(crate) fn chunks(&self, bytes: usize) -> impl Iterator<Item = Self> {
        let chunk = move |start: usize| start..self.addresses.end.min(start + bytes);
        self.addresses().step_by(bytes).map(move |start| Self { addresses: chunk(start), ..self.clone() })
    }

    /// The bytes as a target of reads; `None` if they are empty or read-only.
    pub(crate) fn into_pool(self) -> Option<Arc<Pool>> {
        if !self.is_writable {
            return None;
        }
        let bytes = self.bytes()?;
        // SAFETY: `self` keeps the writable export alive, and the Python caller leaves lent bytes alone.
        Some(unsafe { Pool::borrow(bytes, self) })
    }

    /// The pool of the [`SharedMemory`] in which the bytes lie, if any.
    pub(crate) fn shared_pool(&self, _gil: Python<'_>) -> Option<Arc<Pool>> {
        SHARED_POOLS
            .lock()
            .iter()
            .filter_map(|pool| pool.get().ok()?.upgrade())
            .find(|pool| pool.contains(self.as_ref()))
    }

    fn bytes(&self) -> Option<NonNull<[u8]>> {
        let start = NonNull::new(ptr::with_exposed_provenance_mut(self.addresses.start))?;
        if self.len() > 0 { Some(NonNull::slice_from_raw_parts(start, self.len())) } else { None }
    }
}

impl AsMut<[u8]> for Exported {
    fn as_mut(&mut self) -> &mut [u8] {
        self.as_mut_slice()
    }
}

impl AsRef<[u8]> for Exported {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `self` keeps the export alive, and the Python caller does not change lent bytes.
        self.bytes().map_or(&[], |bytes| unsafe { bytes.as_ref() })
    }
}

/// A writable buffer at an address, for tensors and engine pools, which lack the buffer protocol.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct RawMemory {
    address: usize,
    size: usize,
    _owner: Py<PyAny>,
}

#[pymethods]
impl RawMemory {
    #[new]
    fn new(address: usize, size: usize, owner: Py<PyAny>) -> Self {
        Self { address, size, _owner: owner }
    }

    unsafe fn __getbuffer__(this: Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let Self { address, size, .. } = *this.get();
        let bytes = ptr::slice_from_raw_parts_mut(ptr::with_exposed_provenance_mut(address), size);
        // SAFETY: Python passes a valid view. The creator of `this` guarantees that its owner keeps the bytes alive.
        unsafe { export(this.as_any(), bytes, true, view, flags) }
    }
}

/// The pools of all [`SharedMemory`]. The GIL keeps a fork from copying the lock while it is held.
static SHARED_POOLS: Mutex<Vec<ProcessLocal<Weak<Pool>>>> = Mutex::new(Vec::new());

/// A writable buffer of zeros. Once it is registered, a data node on this host reads puts from it in place.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct SharedMemory {
    pool: ProcessLocal<Arc<Pool>>,
    size: usize,
}

#[pymethods]
impl SharedMemory {
    #[new]
    fn new(py: Python<'_>, size: usize) -> PyResult<Self> {
        let pool = Pool::shared(size).map_err(|error| PyOSError::new_err(error.to_string()))?;
        py.detach(|| pool.take_range(0..size).iter().for_each(Span::prepare));
        let mut pools = SHARED_POOLS.lock();
        pools.retain(|pool| pool.get().is_ok_and(|pool| pool.strong_count() > 0));
        pools.push(ProcessLocal::new(Arc::downgrade(&pool)));
        Ok(Self { pool: ProcessLocal::new(pool), size })
    }

    unsafe fn __getbuffer__(this: Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let Self { pool, size } = this.get();
        let bytes = ptr::slice_from_raw_parts_mut(pool.get()?.as_ptr().cast(), *size);
        // SAFETY: Python passes a valid view. `this` keeps the pool alive, which has at least `size` bytes.
        unsafe { export(this.as_any(), bytes, true, view, flags) }
    }
}

/// Fills `view` with `bytes` and a reference to `owner`.
///
/// # Safety
/// `view` is the argument of `__getbuffer__`, and `bytes` stays valid as long as `owner`.
pub(crate) unsafe fn export(
    owner: &Bound<'_, PyAny>,
    bytes: *mut [u8],
    is_writable: bool,
    view: *mut ffi::Py_buffer,
    flags: c_int,
) -> PyResult<()> {
    let length = bytes.len().try_into()?;
    let readonly = c_int::from(!is_writable);
    // SAFETY: the caller guarantees both pointers.
    match unsafe { ffi::PyBuffer_FillInfo(view, owner.as_ptr(), bytes.cast(), length, readonly, flags) } {
        0 => Ok(()),
        _ => Err(PyErr::fetch(owner.py())),
    }
}
