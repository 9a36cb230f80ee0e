//! What the S3 and Azure origins share: HTTP, XML and the surroundings of the credential library.

mod aws_files;
mod chain;
mod codes;
mod context;
mod listing;
pub(crate) mod metadata;
mod reply;
mod request;
mod skew;
mod tls;
mod transport;
mod xml;

pub(crate) use chain::{Chain, credential_error};
pub(crate) use context::{Ring, context};
pub(crate) use listing::{Page, PageRequest, Pager, list, marker_of, token_at};
pub(crate) use reply::Response;
pub(crate) use request::{Request, endpoint, escape_path, quoted, unquoted};
pub(crate) use skew::{SKEW_MAX, Skew};
pub(crate) use transport::{Delivery, NoReply, Transport};
pub(crate) use xml::{Element, escape_xml};

use crate::{Change, FailureKind, HeadReply, Origin, OriginError, OriginTime, PutReply};
use bytes::Bytes;
use quarry_wire::object::ObjectKey;

/// The name, below an origin's prefix, of requests that test the right to write. No object gets it.
pub(crate) const PROBE_NAME: &str = ".quarry/probe";

/// What a store has under a key.
pub(crate) struct Lookup {
    pub(crate) head: HeadReply,
    /// A directory, or an empty object that stands for one, has the name. It is no object, but it fails a commit.
    pub(crate) is_directory: bool,
}

/// Turns a failed condition into a refusal if a directory has the name `key`, because no HEAD will show that.
pub(crate) async fn refuse_directory<F>(reply: PutReply, key: &ObjectKey, look_up: impl FnOnce() -> F) -> PutReply
where
    F: Future<Output = Result<Lookup, OriginError>>,
{
    if reply.change != Change::ConditionFailed || !look_up().await.is_ok_and(|lookup| lookup.is_directory) {
        return reply;
    }
    let why = format!("the origin has a directory named {key}; use another key");
    Change::Failed(FailureKind::Refused.because(why)).into()
}

/// The result of a conditional PUT to `origin` that was valid until `not_after`.
pub(crate) fn put_reply(sent: Result<Response, NoReply>, origin: &str, not_after: OriginTime) -> PutReply {
    match sent {
        Ok(reply) if reply.is_missing_object() => Change::ConditionFailed.into(),
        Ok(reply) => {
            let change = reply.change(origin, not_after);
            let etag = if change == Change::Done { reply.etag().ok() } else { None };
            PutReply { etag, change }
        }
        Err(no_reply) => Change::from(no_reply).into(),
    }
}

/// Reads an empty range, which HTTP cannot express.
pub(crate) async fn read_nothing(origin: &dyn Origin, key: &ObjectKey, etag: &str) -> Result<Bytes, OriginError> {
    let found = origin.head(key).await?.object.filter(|found| found.etag == etag);
    if found.is_none() {
        return Err(FailureKind::Changed.because(format!("{key} has changed or is gone")));
    }
    Ok(Bytes::new())
}

pub(crate) fn malformed(what: &str) -> OriginError {
    FailureKind::Unavailable.because(format!("the origin's reply has no valid {what}; check the endpoint"))
}
