//! The conditions of reads and puts, in the order of RFC 9110.

use super::{
    errors::{failed, invalid, precondition_failed, unsupported},
    headers::text,
};
use http::HeaderMap;
use quarry_client::ObjectError;
use s3s::{
    S3Error, S3Result,
    dto::{ETag, ETagCondition, Timestamp, TimestampFormat},
};

/// What the conditions of a read decide.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Proceed,
    NotModified,
    Failed,
}

/// Judges the headers `if-match` and so on, whose names follow `prefix`.
pub(crate) fn judge(headers: &HeaderMap, prefix: &str, etag: &ETag, modified: &Timestamp) -> S3Result<Verdict> {
    let header = |name: &str| text(headers, &format!("{prefix}{name}"));
    let time = |name: &str| -> S3Result<Option<Timestamp>> {
        Ok(header(name)?.and_then(|text| Timestamp::parse(TimestampFormat::HttpDate, text).ok()))
    };
    let holds = match header("if-match")? {
        Some(wanted) => names(wanted, |it| it.strong_cmp(etag))?,
        None => time("if-unmodified-since")?.is_none_or(|since| *modified <= since),
    };
    let is_new = match header("if-none-match")? {
        Some(known) => !names(known, |it| it.weak_cmp(etag))?,
        None => time("if-modified-since")?.is_none_or(|since| *modified > since),
    };
    Ok(match (holds, is_new) {
        (false, _) => Verdict::Failed,
        (true, false) => Verdict::NotModified,
        (true, true) => Verdict::Proceed,
    })
}

/// Whether a list of ETags, or `*`, includes the object's.
fn names(list: &str, is_its: impl Fn(&ETag) -> bool) -> S3Result<bool> {
    let items = list.split(',').map(|item| parse(item.trim())).collect::<S3Result<Vec<_>>>()?;
    Ok(items.iter().any(|item| item.as_etag().is_none_or(&is_its)))
}

fn parse(text: &str) -> S3Result<ETagCondition> {
    text.parse().map_err(|_| invalid("a condition needs * or ETags"))
}

/// What a put expects of its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Expected {
    Anything,
    Absent,
    Present(ETagCondition),
}

impl Expected {
    pub(crate) fn of(headers: &HeaderMap) -> S3Result<Self> {
        match (text(headers, "if-match")?, text(headers, "if-none-match")?) {
            (None, None) => Ok(Self::Anything),
            (None, Some("*")) => Ok(Self::Absent),
            (Some(wanted), None) => parse(wanted).map(Self::Present),
            (_, Some(_)) => Err(unsupported("If-None-Match with an ETag or beside If-Match, on a put,")),
        }
    }

    /// The reply to a failed put.
    pub(crate) fn explain(&self, error: ObjectError) -> S3Error {
        match (self, error) {
            (Self::Absent, ObjectError::Exists { .. }) => precondition_failed(),
            (_, error) => failed(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};

    const EARLIER: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
    const THEN: &str = "Thu, 01 Jan 2026 00:00:01 GMT";

    #[test]
    fn an_etag_takes_precedence_over_a_time_and_a_failure_over_not_modified() {
        let (etag, modified) = (ETag::Strong("a".into()), Timestamp::parse(TimestampFormat::HttpDate, THEN).unwrap());
        let verdict = |pairs: &[(&str, &str)]| judge(&headers(pairs), "", &etag, &modified).unwrap();
        assert_eq!(verdict(&[("if-match", "\"a\""), ("if-unmodified-since", EARLIER)]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-none-match", "b"), ("if-modified-since", THEN)]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-unmodified-since", THEN), ("if-modified-since", EARLIER)]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-match", "\"b\", \"a\"")]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-modified-since", THEN)]), Verdict::NotModified);
        assert_eq!(verdict(&[("if-match", "*"), ("if-none-match", "W/\"a\"")]), Verdict::NotModified);
        assert_eq!(verdict(&[("if-match", "W/\"a\""), ("if-none-match", "*")]), Verdict::Failed);
        assert_eq!(verdict(&[("if-unmodified-since", EARLIER)]), Verdict::Failed);
    }

    #[test]
    fn a_put_refuses_a_condition_that_it_cannot_keep() {
        assert_eq!(Expected::of(&headers(&[("if-none-match", "*")])).unwrap(), Expected::Absent);
        assert_eq!(code(Expected::of(&headers(&[("if-none-match", "a")]))), "NotImplemented");
    }
}
