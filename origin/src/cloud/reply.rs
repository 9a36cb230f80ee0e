//! Reads replies, and their outcomes. A message names the status and the error code but never quotes the body,
//! which can repeat a signature or a token.

use super::{
    Element, SKEW_MAX, Skew,
    codes::{classify, is_throttling},
    malformed,
    transport::causes,
    unquoted,
};
use crate::{
    Change, FailureKind, OriginError, OriginTime, Stored, common::uploaded_as, page_checksums::FILE_BYTES_MAX,
};
use bytes::{Bytes, BytesMut};
use http::{StatusCode, response::Parts};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use quarry_wire::{
    object::{ORIGIN_TOKEN_BYTES_MAX, is_content_type},
    units::millis,
};
use std::{ops::Range, time::Duration};

/// The longest reply is a page of 5,000 blobs, each with an escaped name and 8 KiB of metadata.
const DOCUMENT_BYTES_MAX: u64 = 80 << 20;

pub(crate) struct Response {
    head: Parts,
    body: Incoming,
    round_trip: Duration,
    /// Zero if the reply has no date.
    pub(super) skew: Skew,
    /// The origin's error code; empty unless the request failed.
    pub(crate) code: String,
    /// The region that S3 names for the bucket; often empty.
    pub(crate) region: String,
}

impl Response {
    /// Reads the body only if it describes a failure.
    pub(super) async fn new(response: http::Response<Incoming>, round_trip: Duration) -> Self {
        let (head, body) = response.into_parts();
        let code = String::new();
        let region = String::new();
        let mut response = Self { head, body, round_trip, skew: Skew::default(), code, region };
        response.skew = response.date().map(Skew::of).unwrap_or_default();
        if !response.status().is_success() {
            let document = response.bytes().await.ok().and_then(|bytes| Element::parse(&bytes));
            response.note_error(&document.unwrap_or_default());
        }
        response
    }

    pub(crate) fn note_error(&mut self, document: &Element) {
        // STS wraps the error in another element.
        let document = document.child("Error").unwrap_or(document);
        let word = |header, name, marks: &[u8]| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || marks.contains(&byte);
            let is_word = |text: &&str| (1..=64).contains(&text.len()) && text.bytes().all(is_allowed);
            [self.header(header), document.get(name)].into_iter().find(is_word).map(str::to_owned)
        };
        let code = word("x-ms-error-code", "Code", b"-._");
        // The region becomes one label of a host name.
        let region = word("x-amz-bucket-region", "Region", b"-");
        self.code = code.unwrap_or_default();
        self.region = region.unwrap_or_default();
    }

    pub(crate) const fn status(&self) -> StatusCode {
        self.head.status
    }

    /// Empty if it is missing or is not ASCII.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    pub(crate) fn etag(&self) -> Result<String, OriginError> {
        let etag = unquoted(self.header("etag"));
        if !(1..=ORIGIN_TOKEN_BYTES_MAX).contains(&etag.len()) {
            return Err(malformed("ETag"));
        }
        Ok(etag.to_owned())
    }

    /// The object that the headers describe. `version` and `checksum` name the headers of Quarry's metadata.
    pub(crate) fn stored(&self, version: &str, checksum: &str) -> Result<Stored, OriginError> {
        Ok(Stored {
            etag: self.etag()?,
            length: self.object_length()?,
            content_type: self.content_type(),
            is_rewritten: false,
            uploaded_as: uploaded_as(self.header(version), self.header(checksum)),
            md5: None,
            metadata: super::metadata::of_headers(&self.head.headers),
            modified: OriginTime::of_http_date(self.header("last-modified")),
        })
    }

    /// Empty if another program stored one that Quarry cannot pass on.
    fn content_type(&self) -> String {
        Some(self.header("content-type")).filter(|text| is_content_type(text)).unwrap_or_default().to_owned()
    }

    /// The length of the whole object.
    fn object_length(&self) -> Result<u64, OriginError> {
        let total = self.header("content-range").rsplit_once('/').map(|(_, total)| total);
        total.unwrap_or_else(|| self.header("content-length")).parse().map_err(|_| malformed("length"))
    }

    pub(crate) fn date(&self) -> Option<OriginTime> {
        OriginTime::of_http_date(self.header("date"))
    }

    /// A time before the origin handled the request. The date of a reply may be later, but not by more than the round
    /// trip.
    pub(crate) fn handled_after(&self) -> Result<OriginTime, OriginError> {
        let date = self.date().ok_or_else(|| malformed("date"))?;
        Ok(OriginTime(date.0.saturating_sub(millis(self.round_trip) + 1)))
    }

    pub(crate) async fn bytes(&mut self) -> Result<Bytes, OriginError> {
        self.collect(0, DOCUMENT_BYTES_MAX).await
    }

    /// The document of a successful reply, whose root must start with `name`. Stores differ in the rest.
    pub(crate) async fn document(mut self, name: &str) -> Result<Element, OriginError> {
        Element::parse(&self.bytes().await?)
            .filter(|root| root.name.starts_with(name))
            .ok_or_else(|| malformed("document"))
    }

    /// The bytes that a conditional read of `range` returned.
    pub(crate) async fn range(mut self, etag: &str, range: Range<u64>, origin: &str) -> Result<Bytes, OriginError> {
        let changed = || FailureKind::Changed.because(format!("the object in {origin} has changed or is gone"));
        if self.status() == StatusCode::PRECONDITION_FAILED || self.is_missing_object() {
            return Err(changed());
        }
        self = self.success(origin)?;
        // This also covers a server that ignores the condition.
        if self.etag()? != etag {
            return Err(changed());
        }
        let total = self.object_length()?;
        if range.end > total {
            return Err(FailureKind::Refused.because(format!("the object in {origin} ends before byte {}", range.end)));
        }
        let is_whole = self.status() == StatusCode::OK && range == (0..total);
        if !is_whole && self.header("content-range") != format!("bytes {}-{}/{total}", range.start, range.end - 1) {
            return Err(malformed("range"));
        }
        let length = range.end - range.start;
        self.collect(length, length).await
    }

    /// The body of a hidden file; `None` if it is missing.
    pub(crate) async fn hidden_file(self, origin: &str) -> Result<Option<Bytes>, OriginError> {
        if self.is_missing_object() {
            return Ok(None);
        }
        self.success(origin)?.collect(0, FILE_BYTES_MAX).await.map(Some)
    }

    /// The outcome of a request that removes a hidden file.
    pub(crate) fn removed(self, origin: &str) -> Result<(), OriginError> {
        if self.is_missing_object() { Ok(()) } else { self.success(origin).map(drop) }
    }

    async fn collect(&mut self, least: u64, most: u64) -> Result<Bytes, OriginError> {
        let mut bytes = BytesMut::with_capacity(usize::try_from(least).expect("usize has 64 bits"));
        while let Some(frame) = self.body.frame().await {
            let cut = |error| FailureKind::Unavailable.because(format!("a reply was cut short: {}", causes(&error)));
            bytes.extend_from_slice(&frame.map_err(cut)?.into_data().unwrap_or_default());
            if bytes.len() as u64 > most {
                return Err(malformed("length"));
            }
        }
        if (bytes.len() as u64) < least { Err(malformed("length")) } else { Ok(bytes.freeze()) }
    }

    /// Whether the key has no object. A 404 alone may also mean a missing container, or a wrong endpoint.
    pub(crate) fn is_missing_object(&self) -> bool {
        matches!(self.code.as_str(), "NoSuchKey" | "NoSuchVersion" | "BlobNotFound")
    }

    pub(crate) fn is_denied(&self) -> bool {
        classify(self.status().as_u16(), &self.code).0 == FailureKind::Denied
    }

    pub(crate) fn success(self, origin: &str) -> Result<Self, OriginError> {
        if self.status().is_success() { Ok(self) } else { Err(self.error(origin)) }
    }

    pub(crate) fn error(&self, origin: &str) -> OriginError {
        let (kind, advice) = classify(self.status().as_u16(), &self.code);
        let reply = format!("{} {}", self.status().as_u16(), self.code);
        let answer = format!("{origin} answered {}", reply.trim_end());
        let skew = self.skew;
        match self.code.as_str() {
            // Azure has one code for a wrong date and a wrong key.
            "RequestTimeTooSkewed" | "AuthenticationFailed" if skew.size() >= SKEW_MAX => {
                FailureKind::Unavailable.because(format!("{answer}: {skew}"))
            }
            // A wrong clock also makes the node use temporary credentials after their expiry.
            _ if self.is_denied() && skew.is_measurable() => kind.because(format!("{answer}{advice}; also, {skew}")),
            _ => kind.because(format!("{answer}{advice}")),
        }
    }

    /// The outcome of a commit or a delete that was valid until `not_after`.
    pub(crate) fn change(&self, origin: &str, not_after: OriginTime) -> Change {
        // Signatures end at a whole second, and dates are rounded down.
        let is_late = self.date().is_some_and(|date| date.0 + 2_000 >= not_after.0);
        match (self.status().as_u16(), self.code.as_str()) {
            (200 | 201 | 202 | 204, "") => Change::Done,
            (412, _) | (_, "BlobAlreadyExists" | "PreconditionFailed") => Change::ConditionFailed,
            // The signature has expired, so the credentials are not at fault.
            (403, _) if is_late => Change::Failed(crate::common::too_late()),
            // Decision 0029 assumes that a store does not act after it has throttled a request. A 503 without such a code
            // may come from a proxy that has passed the request on.
            (200 | 503 | 509, code) if is_throttling(code) => Change::Failed(self.error(origin)),
            // These replies leave open whether the request took effect.
            (..=299 | 408 | 500.., _) => Change::Unanswered(self.error(origin)),
            _ => Change::Failed(self.error(origin)),
        }
    }
}
