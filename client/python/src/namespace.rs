//! The native class behind Python's namespace of values. `quarry_store` calls its operations in their batch forms.
//!
//! Each operation returns a `Call`, which Python waits for. `ProcessLocal::get` fails in a forked child, where
//! `inherited` still reads plain fields.

use crate::{
    arguments,
    call::Call,
    connection::Connection,
    failure::{Exception, items},
    loans::Loans,
    memory::Exported,
    pin::{Pin, RenewedPin},
    process::ProcessLocal,
    value::Value,
};
use pyo3::prelude::*;
use quarry_client::{Availability, Class, PutItem, PutMode, PutOptions, Status};

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Namespace(ProcessLocal<(quarry_client::Namespace, Connection)>);

impl Namespace {
    pub(crate) fn new(namespace: quarry_client::Namespace, connection: Connection) -> Self {
        Self(ProcessLocal::new((namespace, connection)))
    }

    fn handle(&self) -> Result<quarry_client::Namespace, Exception> {
        let (namespace, _) = self.0.get()?;
        Ok(namespace.clone())
    }

    fn reader(&self, fresh: Option<bool>) -> Result<quarry_client::Namespace, Exception> {
        self.handle().map(|namespace| match fresh {
            Some(true) => namespace.fresh(),
            Some(false) => namespace.cached(),
            None => namespace,
        })
    }
}

#[pymethods]
impl Namespace {
    #[getter]
    fn name(&self) -> &str {
        &self.0.inherited().0.info().name
    }

    #[getter]
    fn durable(&self) -> bool {
        self.0.inherited().0.info().class == Class::Durable
    }

    #[getter]
    fn copies(&self) -> u8 {
        self.0.inherited().0.info().copies
    }

    fn put(
        &self,
        keys: Vec<Bound<'_, PyAny>>,
        values: Vec<Bound<'_, PyAny>>,
        terms: Terms,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let namespace = self.handle()?.with_put_options(terms.options()?);
        let mode = terms.mode()?;
        let loans = Loans::default();
        let item = |(key, value)| {
            Ok(PutItem { key: arguments::key(key)?, bytes: loans.source(Exported::readable(value)?), mode })
        };
        let batch = keys.iter().zip(&values).map(item).collect::<PyResult<_>>()?;
        Call::lending(loans, timeout, async move { Ok(items(namespace.put_many(batch).await, |it| it.to_string())) })
    }

    fn get(&self, keys: Vec<Bound<'_, PyAny>>, fresh: Option<bool>, timeout: Option<f64>) -> PyResult<Call> {
        let namespace = self.reader(fresh)?;
        let keys = arguments::keys(&keys)?;
        Call::new(timeout, async move { Ok(items(namespace.get_many(&keys).await, |it| it.map(Value::new))) })
    }

    fn get_into(
        &self,
        keys: Vec<Bound<'_, PyAny>>,
        buffers: Vec<Bound<'_, PyAny>>,
        fresh: Option<bool>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let namespace = self.reader(fresh)?;
        let read = move |batch| async move { namespace.get_into_many(batch).await };
        let (_, connection) = self.0.get()?;
        connection.get_into(arguments::keys(&keys)?, &buffers, timeout, read)
    }

    fn exists(&self, key: &Bound<'_, PyAny>, timeout: Option<f64>) -> PyResult<Call> {
        let namespace = self.handle()?;
        let key = arguments::key(key)?;
        Call::new(timeout, async move { Ok(items([namespace.exists(key).await], |exists| exists)) })
    }

    fn stat(&self, keys: Vec<Bound<'_, PyAny>>, timeout: Option<f64>) -> PyResult<Call> {
        let namespace = self.handle()?;
        let keys = arguments::keys(&keys)?;
        Call::new(timeout, async move { Ok(items(namespace.status_many(&keys).await, |it| it.map(Stat::from))) })
    }

    /// One page of keys, and the `after` of the next page.
    fn list(&self, prefix: &Bound<'_, PyAny>, after: Option<Bound<'_, PyAny>>, timeout: Option<f64>) -> PyResult<Call> {
        let namespace = self.handle()?;
        let prefix = arguments::with_key_bytes(prefix, <[u8]>::to_vec)?;
        let after = after.as_ref().map(arguments::key).transpose()?;
        Call::new(timeout, async move {
            let page = namespace.list(prefix, after.as_ref(), usize::MAX).await?;
            let keys = Vec::from_iter(page.entries.iter().map(|entry| entry.key.as_bytes().to_vec()));
            Ok((keys, page.after.map(|key| key.as_bytes().to_vec())))
        })
    }

    fn delete(&self, key: &Bound<'_, PyAny>, if_version: Option<&str>, timeout: Option<f64>) -> PyResult<Call> {
        let namespace = self.handle()?;
        let key = arguments::key(key)?;
        let expected = if_version.map(arguments::version).transpose()?;
        Call::new(timeout, async move { Ok(items([namespace.delete_with(key, expected).await], |it| it.is_some())) })
    }

    fn delete_many(&self, keys: Vec<Bound<'_, PyAny>>, timeout: Option<f64>) -> PyResult<Call> {
        let namespace = self.handle()?;
        let keys = arguments::keys(&keys)?;
        Call::new(timeout, async move { Ok(items(namespace.delete_many(&keys).await, |it| it.is_some())) })
    }

    fn pin(&self, keys: Vec<Bound<'_, PyAny>>, ttl: f64, timeout: Option<f64>) -> PyResult<Call> {
        let (namespace, connection) = self.0.get()?.clone();
        let keys = arguments::keys(&keys)?;
        let ttl = arguments::seconds("ttl", ttl)?;
        Call::new(timeout, async move { Ok(Pin::new(RenewedPin::new(&namespace, &keys, ttl).await?, connection)) })
    }
}

/// The options of a put, from a dictionary.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Terms {
    replace: bool,
    if_version: Option<String>,
    copies: Option<i128>,
    ttl: Option<f64>,
    bulk: bool,
}

impl Terms {
    fn mode(&self) -> Result<PutMode, Exception> {
        Ok(match &self.if_version {
            Some(version) => PutMode::Compare(Some(arguments::version(version)?)),
            None if self.replace => PutMode::Replace,
            None => PutMode::Create,
        })
    }

    fn options(&self) -> Result<PutOptions, Exception> {
        let mut options = PutOptions::new().bulk(self.bulk);
        if let Some(copies) = self.copies {
            options = options.copies(arguments::number("copies", copies)?);
        }
        if let Some(ttl) = self.ttl {
            options = options.ttl(arguments::seconds("ttl", ttl)?);
        }
        Ok(options)
    }
}

/// The fields of `quarry_store.Stat`, as a dictionary.
#[derive(IntoPyObject)]
struct Stat {
    size: u64,
    version: String,
    crc32c: u32,
    state: &'static str,
    resident: Vec<u64>,
    journaled: Vec<u64>,
    ttl: Option<f64>,
}

impl From<Status> for Stat {
    fn from(status: Status) -> Self {
        Self {
            size: status.payload_bytes,
            version: status.version.to_string(),
            crc32c: status.payload_crc,
            state: match status.availability {
                Availability::Present => "present",
                Availability::Loading => "loading",
                Availability::Lost => "lost",
                _ => "waiting",
            },
            resident: status.resident.iter().map(|node| node.0).collect(),
            journaled: status.journaled.iter().map(|copy| copy.node.0).collect(),
            ttl: status.hold_left.map(|left| left.as_secs_f64()),
        }
    }
}
