//! The object stores behind a namespace, behind the trait [`Origin`].
//!
//! This crate sends single requests. The shard leader decides what to send and when to retry. An upload stages parts and
//! then commits them, because only a short request can be made to expire. A small object takes one such request.
#![warn(missing_docs)]

mod api;
mod azure;
mod check;
mod cloud;
mod common;
mod folder;
mod names;
mod page_checksums;
mod s3;
mod settings;

pub use api::*;
pub use check::{Step, check, has_objects};
pub use folder::identity::{Expected, FolderReport};
pub use page_checksums::{ChecksumFile, PageChecksums};
pub use settings::Settings;

use quarry_wire::object::{OriginKind, OriginUrl};
use std::sync::Arc;

/// Makes the origin of a URL, without a request. It caches connections and credentials, so the caller should keep it.
///
/// # Errors
/// The settings lack something that this kind of origin needs, or are malformed.
pub fn open(url: &OriginUrl, settings: &Settings) -> Result<Arc<dyn Origin>, OriginError> {
    Ok(match url.kind() {
        OriginKind::Folder => Arc::new(folder::Folder::new(url, settings)?),
        OriginKind::S3 => Arc::new(s3::S3::new(url, settings)?),
        OriginKind::Azure => Arc::new(azure::Azure::new(url, settings)?),
        _ => return Err(FailureKind::Refused.because(format!("this release does not support the origin {url}"))),
    })
}
