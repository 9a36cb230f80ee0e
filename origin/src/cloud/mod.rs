//! What the S3 and Azure origins share: HTTP, XML and the surroundings of the credential library.

mod chain;
mod context;
mod reply;
mod request;
mod skew;
mod transport;
mod xml;

pub(crate) use chain::{Chain, credential_error};
pub(crate) use context::{Ring, context};
pub(crate) use reply::Response;
pub(crate) use request::{Request, endpoint, escape_path, quoted, unquoted};
pub(crate) use skew::{SKEW_MAX, Skew};
pub(crate) use transport::{Delivery, NoReply, Transport};
pub(crate) use xml::{Element, escape_xml};

use crate::{Entry, FailureKind, ListRequest, Origin, OriginError};
use bytes::Bytes;
use quarry_wire::object::ObjectKey;

/// The name, below an origin's prefix, of requests that test the right to write. No object gets it.
pub(crate) const PROBE_NAME: &str = ".quarry/probe";

/// Converts a listed name; `None` if the request does not select it or it is not a valid key.
pub(crate) fn entry(request: &ListRequest<'_>, key: &str, etag: &str, length: &str) -> Option<Entry> {
    let key = ObjectKey::new(key).ok().filter(|_| key.starts_with(request.prefix) && key > request.after)?;
    Some(Entry { key, etag: unquoted(etag).to_owned(), length: length.parse().ok()? })
}

/// Reads an empty range, which HTTP cannot express.
pub(crate) async fn read_nothing(origin: &dyn Origin, key: &ObjectKey, etag: &str) -> Result<Bytes, OriginError> {
    let found = origin.head(key).await?.object.filter(|found| found.etag == etag);
    found.map(|_| Bytes::new()).ok_or_else(|| FailureKind::Changed.because(format!("{key} has changed or is gone")))
}

pub(crate) fn malformed(what: &str) -> OriginError {
    FailureKind::Unavailable.because(format!("the origin's reply has no valid {what}; check the endpoint"))
}
