//! The result of a get, in the form in which Python receives it.

use crate::{memory, process::ProcessLocal};
use pyo3::{IntoPyObjectExt as _, ffi, prelude::*, types::PyBytes};
use std::{ffi::c_int, ptr};

/// Verified, read-only bytes. `memoryview` shares them, also with numpy; `bytes` copies them.
#[pyclass(frozen, module = "quarry_store")]
pub(crate) struct Value(ProcessLocal<quarry_client::Value>);

impl Value {
    pub(crate) fn new(value: quarry_client::Value) -> Self {
        Self(ProcessLocal::new(value))
    }

    fn bytes(&self) -> &[u8] {
        &self.0.inherited().bytes
    }
}

#[pymethods]
impl Value {
    /// The version that the put returned.
    #[getter]
    fn version(&self) -> String {
        self.0.inherited().version.to_string()
    }

    fn __len__(&self) -> usize {
        self.bytes().len()
    }

    fn __bytes__<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, self.bytes())
    }

    /// A value is pickled as `bytes`, so that a worker process can return it.
    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        (py.get_type::<PyBytes>(), (self.__bytes__(py),)).into_bound_py_any(py)
    }

    fn __eq__(&self, other: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        match memory::Exported::readable(other) {
            Ok(bytes) => (bytes.as_ref() == self.bytes()).into_py_any(other.py()),
            Err(_) => Ok(other.py().NotImplemented()),
        }
    }

    fn __repr__(&self) -> String {
        let bytes = self.bytes();
        let (head, rest) = bytes.split_at(bytes.len().min(32));
        format!("<Value b'{}'{}, {} bytes>", head.escape_ascii(), if rest.is_empty() { "" } else { "..." }, bytes.len())
    }

    unsafe fn __getbuffer__(this: Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let bytes = ptr::from_ref(this.get().bytes()).cast_mut();
        // SAFETY: Python passes a valid view. `this` owns the bytes, and the export is read-only.
        unsafe { memory::export(this.as_any(), bytes, false, view, flags) }
    }
}
