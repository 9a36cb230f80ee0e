//! Multipart uploads. A handle is only a key and a version, so `quarry_store` makes one for each call.

use super::{LIST_LIMIT, Objects, Stat, object_key};
use crate::{
    arguments::{self, number, with_key_bytes},
    call::Call,
    failure::Exception,
    loans::Loans,
    memory::Exported,
    process::ProcessLocal,
};
use futures::FutureExt as _;
use pyo3::prelude::*;
use quarry_client::{Digests, MultipartStat, Part, PartChoice};
use std::time::SystemTime;

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Multipart(ProcessLocal<quarry_client::Multipart>);

#[pymethods]
impl Multipart {
    #[new]
    fn new(objects: &Objects, key: &Bound<'_, PyAny>, version: &str) -> PyResult<Self> {
        let (objects, key) = objects.with_key(key)?;
        let upload = objects.multipart(key, arguments::version(version)?).map_err(Exception::from)?;
        Ok(Self(ProcessLocal::new(upload)))
    }

    /// The key and the version of a new upload.
    #[staticmethod]
    fn begin(objects: &Objects, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (objects, key) = objects.with_key(key)?;
        let begin = async move {
            let upload = objects.begin_multipart(key).await?;
            Ok((upload.key().to_string(), upload.version().to_string()))
        };
        Call::new(None, begin.boxed())
    }

    /// One page of open uploads, and whether more follow.
    #[staticmethod]
    fn list(objects: &Objects, prefix: &Bound<'_, PyAny>, after: Option<(Bound<'_, PyAny>, String)>) -> PyResult<Call> {
        let objects = objects.handle.get()?.clone();
        let prefix = with_key_bytes(prefix, <[u8]>::to_vec)?;
        let after = match after {
            Some((key, version)) => Some((object_key(&key)?, arguments::version(&version)?)),
            None => None,
        };
        let list = async move {
            let after = after.as_ref().map(|(key, version)| (key, Some(*version)));
            let page = objects.list_multiparts(prefix, after, LIST_LIMIT).await?;
            Ok((Vec::from_iter(page.entries.iter().map(upload_fields)), page.more))
        };
        Call::new(None, list.boxed())
    }

    fn put_part(&self, part: i128, data: &Bound<'_, PyAny>) -> PyResult<Call> {
        let upload = self.0.get()?.clone();
        let loans = Loans::default();
        let part = number("the part's number", part)?;
        let bytes = loans.source(Exported::readable(data)?);
        Call::lending(loans, None, async move { Ok(part_fields(upload.put_part(part, bytes).await?)) }.boxed())
    }

    fn parts(&self) -> PyResult<Call> {
        let upload = self.0.get()?.clone();
        Call::new(None, async move { Ok(Vec::from_iter(upload.parts().await?.into_iter().map(part_fields))) }.boxed())
    }

    fn complete(&self, parts: Vec<(u32, u32, Option<u32>)>) -> PyResult<Call> {
        let upload = self.0.get()?.clone();
        let parts =
            Vec::from_iter(parts.into_iter().map(|(number, crc, attempt)| PartChoice::new(number, crc, attempt)));
        Call::new(None, async move { Ok(Stat::from(upload.complete_with(&parts, Digests::new()).await?)) }.boxed())
    }

    fn abort(&self) -> PyResult<Call> {
        let upload = self.0.get()?.clone();
        Call::new(None, async move { Ok(upload.abort().await?) }.boxed())
    }
}

/// The fields of `quarry_store.Part`.
const fn part_fields(part: Part) -> (u32, u64, u32, Option<u32>) {
    (part.number, part.length, part.checksum, part.attempt)
}

/// The fields of `quarry_store.MultipartStat`, with times in seconds.
fn upload_fields(it: &MultipartStat) -> (String, String, f64, u32, u64, f64) {
    let began = it.began.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    (it.key.to_string(), it.version.to_string(), began, it.parts, it.length, it.expires_in.as_secs_f64())
}
