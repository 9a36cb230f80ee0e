//! Converts Python's settings of a namespace of objects, and the options of its calls, for the Rust client.

use crate::{
    arguments::{number, seconds, version},
    failure::Exception,
    given::{Given, Limit},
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

impl Spec {
    /// Fails unless `objects` has those of these settings that are `named`. A `None` that selects a default fits any.
    pub(super) fn check(self, named: &[String], objects: &quarry_client::Objects) -> Result<(), Exception> {
        fn if_named<T>(named: &[String], name: &str, value: T) -> Option<T> {
            named.iter().any(|it| it == name).then_some(value)
        }
        let (info, policy) = (objects.info(), objects.policy());
        let wide = |number: Option<u64>| Limit(number.map(i128::from));
        // The cluster stores whole milliseconds.
        let rounded = |seconds: f64| (seconds * 1e3).round() / 1e3;
        let origin = self.origin.map(|it| it.parse()).transpose().map_err(Exception::invalid)?;
        let ttl = Limit(self.ttl.map(rounded));

        let mut given = Given::of(&self.name);
        given.compare("origin", if_named(named, "origin", Limit(origin)), Limit(policy.origin.clone()));
        given.compare("copies", if_named(named, "copies", self.copies), info.copies.into());
        given.compare("min_copies", self.min_copies, info.least.into());
        given.compare("quota_bytes", if_named(named, "quota_bytes", Limit(self.quota_bytes)), wide(info.quota_bytes));
        given.compare("upload", self.upload, format!("{:?}", policy.upload).to_lowercase());
        given.compare("ttl", if_named(named, "ttl", ttl), Limit(policy.hold.map(|it| rounded(it.as_secs_f64()))));
        let rate = wide(policy.upload_bytes_per_second);
        given.compare("upload_rate", if_named(named, "upload_rate", Limit(self.upload_rate)), rate);
        given.compare("upload_parts", self.upload_parts, policy.upload_parts.into());
        let period = rounded(policy.revalidate_after.as_secs_f64());
        given.compare("revalidate_after", self.revalidate_after.map(rounded), period);
        given.compare("overwrite", if_named(named, "overwrite", self.overwrite), objects.overwrites());
        given.check()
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
    create_once: bool,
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
            (false, None) if terms.create_once => Ok(options.create_once()),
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
