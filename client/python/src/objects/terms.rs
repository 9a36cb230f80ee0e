//! Converts Python's settings of a namespace of objects, and the options of its calls, for the Rust client.

use crate::{
    arguments::{number, seconds, version},
    failure::Exception,
};
use pyo3::prelude::*;
use quarry_client::{Metadata, ObjectKey, ObjectOptions, ObjectsSpec, UploadMode, Version};
use std::collections::BTreeMap;

/// The attributes of `quarry_store._objects.options.Spec`.
#[derive(FromPyObject)]
pub(crate) struct Spec {
    name: String,
    origin: Option<String>,
    is_origin_default: bool,
    copies: i128,
    min_copies: Option<i128>,
    quota_bytes: Option<i128>,
    upload: Option<String>,
    ttl: Option<f64>,
    upload_rate: Option<i128>,
    upload_parts: Option<i128>,
    revalidate_after: Option<f64>,
    overwrite: bool,
}

impl TryFrom<Spec> for ObjectsSpec {
    type Error = Exception;

    fn try_from(from: Spec) -> Result<Self, Exception> {
        let mut spec = Self::new(from.name).copies(number("copies", from.copies)?).overwrite(from.overwrite);
        if let Some(origin) = from.origin {
            let origin = origin.parse().map_err(Exception::invalid)?;
            spec = if from.is_origin_default { spec.default_origin(origin) } else { spec.origin(origin) };
        }
        if let Some(copies) = from.min_copies {
            spec = spec.min_copies(number("min_copies", copies)?);
        }
        if let Some(bytes) = from.quota_bytes {
            spec = spec.quota_bytes(number("quota_bytes", bytes)?);
        }
        if let Some(upload) = from.upload {
            spec = spec.upload(upload_mode(&upload)?);
        }
        if let Some(ttl) = from.ttl {
            spec = spec.ttl(seconds("ttl", ttl)?);
        }
        if let Some(rate) = from.upload_rate {
            spec = spec.upload_rate(number("upload_rate", rate)?);
        }
        if let Some(parts) = from.upload_parts {
            spec = spec.upload_parts(number("upload_parts", parts)?);
        }
        Ok(match from.revalidate_after {
            None => spec,
            Some(0.0) => spec.revalidate_after(std::time::Duration::ZERO),
            Some(period) => spec.revalidate_after(seconds("revalidate_after", period)?),
        })
    }
}

/// The attributes of `quarry_store._objects.options.Terms`.
#[derive(FromPyObject)]
pub(super) struct Terms {
    copies: Option<i128>,
    upload: Option<String>,
    ttl: Option<f64>,
    content_type: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
    if_absent: bool,
    if_version: Option<String>,
    if_etag: Option<String>,
    after: Vec<(String, String)>,
    wait_for_origin: Option<f64>,
    expected_length: Option<i128>,
    read_once: bool,
    timeout: Option<f64>,
    cluster_only: bool,
    include_origin_only: bool,
}

impl TryFrom<Terms> for ObjectOptions {
    type Error = Exception;

    fn try_from(terms: Terms) -> Result<Self, Exception> {
        let mut options = Self::new()
            .content_type(terms.content_type.unwrap_or_default())
            .metadata(Metadata::new(terms.metadata.unwrap_or_default()).map_err(Exception::invalid)?)
            .read_once(terms.read_once)
            .cluster_only(terms.cluster_only)
            .include_origin_only(terms.include_origin_only);
        if let Some(copies) = terms.copies {
            options = options.copies(number("copies", copies)?);
        }
        if let Some(upload) = terms.upload {
            options = options.upload(upload_mode(&upload)?);
        }
        if let Some(ttl) = terms.ttl {
            options = options.ttl(seconds("ttl", ttl)?);
        }
        if let Some(bytes) = terms.expected_length {
            options = options.expected_length(number("expected_length", bytes)?);
        }
        options = options.after(terms.after.into_iter().map(named).collect::<Result<Vec<_>, _>>()?);
        if let Some(wait) = terms.wait_for_origin {
            options = options.wait_for_origin(seconds("wait_for_origin", wait)?);
        }
        if let Some(timeout) = terms.timeout {
            options = options.timeout(seconds("timeout", timeout)?);
        }
        if let Some(etag) = terms.if_etag {
            if terms.if_version.is_some() {
                return Err(Exception::invalid("if_etag and if_version exclude each other"));
            }
            options = options.if_etag(etag);
        }
        match (terms.if_absent, terms.if_version) {
            (true, Some(_)) => Err(Exception::invalid("if_absent and if_version exclude each other")),
            (true, None) => Ok(options.if_absent()),
            (false, Some(text)) => Ok(options.if_version(version(&text)?)),
            (false, None) => Ok(options),
        }
    }
}

fn named((key, text): (String, String)) -> Result<(ObjectKey, Version), Exception> {
    Ok((ObjectKey::new(key).map_err(Exception::invalid)?, version(&text)?))
}

pub(crate) fn upload_mode(name: &str) -> Result<UploadMode, Exception> {
    match name {
        "auto" => Ok(UploadMode::Auto),
        "manual" => Ok(UploadMode::Manual),
        "never" => Ok(UploadMode::Never),
        _ => Err(Exception::invalid(format!("upload must be auto, manual or never, found {name:?}"))),
    }
}
