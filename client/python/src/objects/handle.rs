//! The native class behind Python's handle to a namespace of objects. `quarry_store` calls it.
//!
//! Each operation converts its arguments and returns a `Call`, which Python then waits for.

use super::{Reader, Stat, Writer, terms::Terms};
use crate::{
    arguments::{self, with_key_bytes},
    call::Call,
    connection::Connection,
    failure::{Exception, items},
    loans::Loans,
    memory::Exported,
    process::ProcessLocal,
};
use futures::FutureExt as _;
use pyo3::{prelude::*, types::PyBytes};
use quarry_client::{Deletion, ObjectKey, UploadMode};
use std::{
    fs::File,
    os::fd::{BorrowedFd, RawFd},
};

/// Entries per page of a listing.
pub(super) const LIST_LIMIT: usize = 1000;
/// An object of up to this length is read by the call that opens it.
const FETCHED_BYTES_MAX: u64 = 64 << 10;

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Objects {
    pub(super) handle: ProcessLocal<quarry_client::Objects>,
    connection: ProcessLocal<Connection>,
}

impl Objects {
    pub(crate) fn new(objects: quarry_client::Objects, connection: Connection) -> Self {
        Self { handle: ProcessLocal::new(objects), connection: ProcessLocal::new(connection) }
    }

    pub(super) fn with_key(&self, key: &Bound<'_, PyAny>) -> PyResult<(quarry_client::Objects, ObjectKey)> {
        Ok((self.handle.get()?.clone(), object_key(key)?))
    }
}

#[pymethods]
impl Objects {
    #[getter]
    fn name(&self) -> &str {
        &self.handle.inherited().info().name
    }

    fn check_settings(&self, spec: super::Spec, named: Vec<String>) -> PyResult<()> {
        Ok(spec.check(&named, self.handle.inherited())?)
    }

    #[getter]
    fn copies(&self) -> u8 {
        self.handle.inherited().info().copies
    }

    #[getter]
    fn origin(&self) -> Option<String> {
        self.handle.inherited().policy().origin.as_ref().map(ToString::to_string)
    }

    #[getter]
    fn overwrite(&self) -> bool {
        self.handle.inherited().overwrites()
    }

    /// Whether a put without the option `upload` starts its upload at once.
    #[getter]
    fn uploads_at_once(&self) -> bool {
        self.handle.inherited().policy().upload == UploadMode::Auto
    }

    fn with_options(&self, terms: Terms) -> PyResult<Self> {
        Ok(Self::new(self.handle.get()?.with_options(terms.try_into()?), self.connection.get()?.clone()))
    }

    fn put(&self, key: &Bound<'_, PyAny>, data: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        let loans = Loans::default();
        let bytes = loans.source(Exported::readable(data)?);
        Call::lending(loans, None, async move { Ok(Stat::from(objects.put(key, bytes).await?)) }.boxed())
    }

    fn put_file(&self, key: &Bound<'_, PyAny>, fd: RawFd, start: u64, end: u64) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        // SAFETY: the Python caller has checked that the descriptor is open, and keeps it open during this method.
        let file = File::from(unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned()?);
        Call::new(None, async move { Ok(Stat::from(objects.put_file(key, &file, start..end).await?)) }.boxed())
    }

    fn create(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        Call::new(None, async move { Ok(Writer::new(objects.create(key).await?)) }.boxed())
    }

    /// `to_read` means that the caller reads at once.
    fn open(&self, key: &Bound<'_, PyAny>, to_read: bool) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        let connection = self.connection.get()?.clone();
        let open = async move {
            let object = if to_read { objects.open_to_read(key).await } else { objects.open(key).await };
            Ok(object?.map(|it| Reader::new(it, connection)))
        };
        Call::new(None, open.boxed())
    }

    /// Like `open`, but returns the bytes of a small object, which spares Python a second call.
    fn fetch(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        let connection = self.connection.get()?.clone();
        let fetch = async move {
            Ok(match objects.open_to_read(key).await? {
                Some(object) if object.stat().length <= FETCHED_BYTES_MAX => {
                    Some(Fetched::Small(Contents(object.read(0..u64::MAX).await?)))
                }
                opened => opened.map(|object| Fetched::Large(Reader::new(object, connection))),
            })
        };
        Call::new(None, fetch.boxed())
    }

    fn stat(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        Call::new(None, async move { Ok(objects.stat(key).await?.map(Stat::from)) }.boxed())
    }

    fn named_by(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        let text = |(key, version): (ObjectKey, quarry_client::Version)| (key.to_string(), version.to_string());
        let named = async move { Ok(objects.named_by(key).await?.map(|it| Vec::from_iter(it.into_iter().map(text)))) };
        Call::new(None, named.boxed())
    }

    /// One page of objects, the names and reasons of those left out, and the `after` of the next page.
    fn list(&self, prefix: &Bound<'_, PyAny>, after: Option<Bound<'_, PyAny>>) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let prefix = with_key_bytes(prefix, <[u8]>::to_vec)?;
        let after = after.as_ref().map(object_key).transpose()?;
        let list = async move {
            let page = objects.list(prefix, after.as_ref(), LIST_LIMIT).await?;
            let entries = Vec::from_iter(page.entries.into_iter().map(Stat::from));
            let left_out = Vec::from_iter(page.left_out.into_iter().map(|it| (it.name, it.why)));
            Ok((entries, left_out, page.after.map(|key| key.to_string())))
        };
        Call::new(None, list.boxed())
    }

    /// Like `list`, with the page's folders after its objects.
    fn list_folder(&self, prefix: &Bound<'_, PyAny>, after: Option<Bound<'_, PyAny>>) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let prefix = with_key_bytes(prefix, <[u8]>::to_vec)?;
        let after = after.as_ref().map(object_key).transpose()?;
        let list = async move {
            let page = objects.list_folder(prefix, after.as_ref(), LIST_LIMIT).await?;
            let entries = Vec::from_iter(page.entries.into_iter().map(Stat::from));
            let left_out = Vec::from_iter(page.left_out.into_iter().map(|it| (it.name, it.why)));
            Ok((entries, page.folders, left_out, page.after.map(|key| key.to_string())))
        };
        Call::new(None, list.boxed())
    }

    fn persist(&self, keys: Vec<Bound<'_, PyAny>>, timeout: f64) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let timeout = arguments::seconds("timeout", timeout)?;
        let keys = keys.iter().map(object_key).collect::<PyResult<Vec<_>>>()?;
        Call::new(None, async move { Ok(items(objects.persist(&keys, timeout).await, Stat::from)) }.boxed())
    }

    fn delete(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (objects, key) = self.with_key(key)?;
        Call::new(None, async move { Ok(deletion_name(objects.delete(key).await?)) }.boxed())
    }

    fn put_many(&self, keys: Vec<Bound<'_, PyAny>>, data: Vec<Bound<'_, PyAny>>) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let keys = key_bytes(&keys)?;
        let loans = Loans::default();
        let sources = data.iter().map(|data| Ok(loans.source(Exported::readable(data)?)));
        let pairs: Vec<_> = keys.into_iter().zip(sources.collect::<PyResult<Vec<_>>>()?).collect();
        Call::lending(loans, None, async move { Ok(items(objects.put_many(pairs).await, Stat::from)) }.boxed())
    }

    fn get_many(&self, keys: Vec<Bound<'_, PyAny>>) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let keys = key_bytes(&keys)?;
        Call::new(None, async move { Ok(items(objects.get_many(keys).await, |it| it.map(Contents))) }.boxed())
    }

    fn stat_many(&self, keys: Vec<Bound<'_, PyAny>>) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let keys = key_bytes(&keys)?;
        Call::new(None, async move { Ok(items(objects.stat_many(keys).await, |it| it.map(Stat::from))) }.boxed())
    }

    fn delete_many(&self, keys: Vec<Bound<'_, PyAny>>) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let keys = key_bytes(&keys)?;
        Call::new(None, async move { Ok(items(objects.delete_many(keys).await, deletion_name)) }.boxed())
    }

    fn delete_folders(&self, prefix: String) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        Call::new(None, async move { Ok(objects.delete_folders(prefix).await?) }.boxed())
    }

    /// The listed keys, the result for each, the names and reasons of the objects left out, and the number spared.
    fn delete_prefix(&self, prefix: &Bound<'_, PyAny>) -> PyResult<Call> {
        let objects = self.handle.get()?.clone();
        let prefix = with_key_bytes(prefix, <[u8]>::to_vec)?;
        let delete = async move {
            let deleted = objects.delete_prefix(prefix).await?;
            let (keys, results): (Vec<_>, Vec<_>) =
                deleted.results.into_iter().map(|(key, result)| (key.to_string(), result)).unzip();
            let left_out = Vec::from_iter(deleted.left_out.into_iter().map(|it| (it.name, it.why)));
            Ok((keys, items(results, deletion_name), left_out, deleted.spared.len()))
        };
        Call::new(None, delete.boxed())
    }
}

const fn deletion_name(deletion: Deletion) -> Option<&'static str> {
    match deletion {
        Deletion::Done => Some("done"),
        Deletion::Pending => Some("pending"),
        Deletion::NotFound => None,
    }
}

/// The client applies the stricter rules for writing.
pub(super) fn object_key(key: &Bound<'_, PyAny>) -> PyResult<ObjectKey> {
    with_key_bytes(key, |bytes| ObjectKey::for_reading(bytes))?.map_err(|error| Exception::invalid(error).about(key))
}

/// The client validates these keys, so that an invalid one fails alone.
fn key_bytes(keys: &[Bound<'_, PyAny>]) -> PyResult<Vec<Vec<u8>>> {
    keys.iter().map(|key| with_key_bytes(key, <[u8]>::to_vec)).collect()
}

#[derive(IntoPyObject)]
enum Fetched {
    Small(Contents),
    Large(Reader),
}

/// An object's contents, which Python receives as `bytes`.
struct Contents(bytes::Bytes);

impl<'py> IntoPyObject<'py> for Contents {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = std::convert::Infallible;

    fn into_pyobject(self, py: Python<'py>) -> Result<Self::Output, Self::Error> {
        Ok(PyBytes::new(py, &self.0))
    }
}
