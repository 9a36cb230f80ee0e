//! Converts the arguments of Python's `set_namespace` for the Rust client.

use crate::{
    arguments::{number, seconds},
    objects::upload_mode,
};
use pyo3::{exceptions::PyTypeError, prelude::*, types::PyDict};
use quarry_client::NamespaceChange;
use std::time::Duration;

/// Converts keyword arguments. `None` removes a limit.
pub(crate) fn parse(settings: &Bound<'_, PyDict>) -> PyResult<NamespaceChange> {
    let mut change = NamespaceChange::new();
    for (name, value) in settings {
        let name: String = name.extract()?;
        let limit = || -> PyResult<Option<u64>> {
            Ok(value.extract::<Option<i128>>()?.map(|it| number(&name, it)).transpose()?)
        };
        change = match name.as_str() {
            "quota_bytes" => change.quota_bytes(limit()?),
            "upload" => change.upload(upload_mode(&value.extract::<String>()?)?),
            "ttl" => change.ttl(value.extract::<Option<f64>>()?.map(|ttl| seconds("ttl", ttl)).transpose()?),
            "upload_rate" => change.upload_rate(limit()?),
            "overwrite" => change.overwrite(value.extract()?),
            "upload_parts" => change.upload_parts(number(&name, value.extract()?)?),
            "revalidate_after" => change.revalidate_after(match value.extract::<f64>()? {
                0.0 => Duration::ZERO,
                period => seconds(&name, period)?,
            }),
            _ => return Err(PyTypeError::new_err(format!("set_namespace() got an unexpected setting {name:?}"))),
        };
    }
    Ok(change)
}
