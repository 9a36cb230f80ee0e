//! Reads a request's body on behalf of `s3s`, which sets no limit on its pace and verifies few checksums.
//!
//! Nothing is read until `s3s` polls, which it does only for an admitted request.

use super::{Progress, chunks::Chunks};
use crate::rules::{
    digests::Verifier,
    errors::refuse,
    headers::{CONTENT_SHA256, DECODED_LENGTH, number, text},
    plain::Plain,
};
use bytes::Bytes;
use futures::stream;
use http::Method;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use quarry_client::OBJECT_BYTES_MAX;
use s3s::{Body, S3Error, S3Result};
use std::{
    collections::VecDeque,
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Enough for the XML of 10,000 parts with their checksums.
pub(super) const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// A client must send this much within each timeout.
const PACE_BYTES: usize = 64 << 10;

/// Wraps a body in the checks for its form. Only a PUT of a key carries an object's bytes; any other body is XML.
pub(super) fn guard(
    method: &Method,
    plain: &Plain,
    incoming: Incoming,
    progress: Arc<Progress>,
    timeout: Duration,
) -> S3Result<Body> {
    if incoming.is_end_stream() {
        return Ok(Body::empty());
    }
    let headers = &plain.headers;
    let form = if method != Method::PUT || !plain.has_key() {
        if incoming.size_hint().lower() > DOCUMENT_BYTES_MAX {
            return Err(too_long());
        }
        // The checksum headers of CompleteMultipartUpload describe the object, and not this body.
        let checksums = plain.query.get("uploadId").is_none();
        Form::Document(Vec::new(), Verifier::new(headers, checksums, true)?)
    } else if let Some(kind) = text(headers, CONTENT_SHA256)?.and_then(|it| it.strip_prefix("STREAMING-")) {
        let bytes_max = number(headers, DECODED_LENGTH)?.unwrap_or(OBJECT_BYTES_MAX);
        Form::Chunked(Chunks::new(!kind.starts_with("UNSIGNED-"), bytes_max))
    } else {
        Form::Plain
    };
    let pace = Pace { period: timeout, waited: Duration::ZERO, bytes: 0 };
    let reader = Reader { incoming, pace, form: Some(form), ready: VecDeque::new(), progress };
    let frames = stream::try_unfold(reader, |mut reader| async move {
        match reader.next().await {
            Ok(bytes) => Ok(bytes.map(|bytes| (Frame::data(bytes), reader))),
            Err(error) => {
                *reader.progress.fault.lock() = Some(error);
                Err(io::Error::other("the body was refused"))
            }
        }
    });
    Ok(Body::http_body_unsync(StreamBody::new(futures::StreamExt::fuse(frames))))
}

enum Form {
    Plain,
    Chunked(Chunks),
    /// XML. It is passed on in one piece, because each small piece would keep a read buffer alive.
    Document(Vec<u8>, Verifier),
}

struct Reader {
    incoming: Incoming,
    pace: Pace,
    /// `None` after the end.
    form: Option<Form>,
    ready: VecDeque<Bytes>,
    progress: Arc<Progress>,
}

impl Reader {
    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        while self.ready.is_empty() && self.form.is_some() {
            match self.receive().await? {
                Some(bytes) => self.push(bytes)?,
                None => self.end()?,
            }
        }
        Ok(self.ready.pop_front())
    }

    async fn receive(&mut self) -> S3Result<Option<Bytes>> {
        let began = Instant::now();
        let slow = |_| refuse(400, "RequestTimeout", "the body arrives too slowly");
        let Some(frame) = timeout(self.pace.left(), self.incoming.frame()).await.map_err(slow)? else {
            return Ok(None);
        };
        let frame = frame.map_err(|error| refuse(400, "IncompleteBody", error))?;
        let bytes = frame.into_data().map_err(|_| refuse(501, "NotImplemented", "trailers need aws-chunked"))?;
        self.pace.record(began.elapsed(), bytes.len());
        Ok(Some(bytes))
    }

    fn push(&mut self, bytes: Bytes) -> S3Result {
        match &mut self.form {
            Some(Form::Chunked(chunks)) => chunks.push(bytes, &mut self.ready)?,
            Some(Form::Document(text, _)) if (text.len() + bytes.len()) as u64 > DOCUMENT_BYTES_MAX => {
                return Err(too_long());
            }
            Some(Form::Document(text, _)) => text.extend_from_slice(&bytes),
            Some(Form::Plain) | None => self.ready.push_back(bytes),
        }
        Ok(())
    }

    fn end(&mut self) -> S3Result {
        self.progress.is_body_read.store(true, Ordering::Relaxed);
        match self.form.take() {
            Some(Form::Chunked(chunks)) => chunks.end()?,
            Some(Form::Document(text, mut verifier)) => {
                verifier.update(&text);
                verifier.finish(None)?;
                self.ready.push_back(text.into());
            }
            Some(Form::Plain) | None => {}
        }
        Ok(())
    }
}

fn too_long() -> S3Error {
    refuse(400, "MaxMessageLengthExceeded", format!("the XML of a request has at most {DOCUMENT_BYTES_MAX} bytes"))
}

/// Counts only the time spent waiting for the client, so that a slow cluster is not blamed on it.
struct Pace {
    period: Duration,
    waited: Duration,
    bytes: usize,
}

impl Pace {
    const fn left(&self) -> Duration {
        self.period.saturating_sub(self.waited)
    }

    fn record(&mut self, waited: Duration, bytes: usize) {
        self.waited += waited;
        self.bytes += bytes;
        if self.bytes >= PACE_BYTES {
            self.waited = Duration::ZERO;
            self.bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trickle_does_not_renew_the_timeout() {
        let second = Duration::from_secs(1);
        let mut pace = Pace { period: 3 * second, waited: Duration::ZERO, bytes: 0 };
        pace.record(second, 1);
        pace.record(second, 1);
        assert_eq!(pace.left(), second);
        pace.record(second, PACE_BYTES);
        assert_eq!(pace.left(), 3 * second);
    }
}
