//! The conditions of reads, puts and deletes, in the order of RFC 9110.

use super::{
    attributes,
    errors::{failed, invalid, precondition_failed, refuse},
    etag,
    headers::{date, number, text},
};
use http::HeaderMap;
use quarry_client::{ObjectError, ObjectStat, Version};
use s3s::{
    S3Error, S3Result,
    dto::{self, Timestamp},
};

/// What conditions ask about an object.
#[derive(Debug)]
pub(crate) struct Validators {
    /// Each ETag that names the object.
    etags: Vec<String>,
    modified: Timestamp,
    length: u64,
}

impl Validators {
    pub(crate) fn of(stat: &ObjectStat) -> Self {
        Self { etags: etag::all(stat), modified: attributes::modified_second(stat), length: stat.length }
    }

    /// Whether a list of ETags, or `*`, includes the object's. A weak ETag does not count.
    pub(crate) fn is_in(&self, list: &str) -> bool {
        let is_its = |item: &str| item == "*" || self.etags.iter().any(|etag| etag == item);
        list.split(',').any(|item| is_its(item.trim().trim_matches('"')))
    }

    fn is_weakly_in(&self, list: &str) -> bool {
        self.is_in(&list.replace("W/\"", "\""))
    }

    /// Whether `If-Range` names the object, by an ETag or by its time.
    pub(crate) fn is_current(&self, known: &str) -> bool {
        self.is_in(known) || date(known).is_some_and(|time| time == self.modified)
    }
}

/// What the conditions of a read decide.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Proceed,
    NotModified,
    Failed,
}

/// Judges the headers `if-match` and so on, whose names follow `prefix`.
pub(crate) fn judge(headers: &HeaderMap, prefix: &str, object: &Validators) -> S3Result<Verdict> {
    let header = |name: &str| condition(headers, &format!("{prefix}{name}"));
    let holds = match header("if-match")? {
        Some(wanted) => object.is_in(wanted),
        None => time(headers, &format!("{prefix}if-unmodified-since"))?.is_none_or(|since| object.modified <= since),
    };
    let is_new = match header("if-none-match")? {
        Some(known) => !object.is_weakly_in(known),
        // Ignoring this date only costs a transfer.
        None => header("if-modified-since")?.and_then(date).is_none_or(|since| object.modified > since),
    };
    Ok(match (holds, is_new) {
        (false, _) => Verdict::Failed,
        (true, false) => Verdict::NotModified,
        (true, true) => Verdict::Proceed,
    })
}

/// An empty header is what remains of an ETag that its client has lost. It must not turn into no condition.
fn condition<'a>(headers: &'a HeaderMap, name: &str) -> S3Result<Option<&'a str>> {
    match text(headers, name)? {
        Some("") => Err(invalid(format!("the header {name} is empty"))),
        value => Ok(value),
    }
}

fn time(headers: &HeaderMap, name: &str) -> S3Result<Option<Timestamp>> {
    let parse = |text| date(text).ok_or_else(|| invalid(format!("the header {name} is no HTTP date")));
    text(headers, name)?.map(parse).transpose()
}

/// What a put expects of its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Expected {
    Anything,
    Absent,
    /// The lists of `If-Match` and `If-None-Match`.
    Tagged {
        one_of: Option<String>,
        none_of: Option<String>,
    },
}

impl Expected {
    pub(crate) fn of(headers: &HeaderMap) -> S3Result<Self> {
        Ok(match (condition(headers, "if-match")?, condition(headers, "if-none-match")?) {
            (None, None) => Self::Anything,
            (None, Some("*")) => Self::Absent,
            (one_of, none_of) => Self::Tagged { one_of: one_of.map(Into::into), none_of: none_of.map(Into::into) },
        })
    }

    /// The version to replace, if the condition itself spells it.
    pub(crate) fn version(&self) -> Option<Version> {
        match self {
            Self::Tagged { one_of: Some(etag), none_of: None } => etag::version(etag),
            _ => None,
        }
    }

    pub(crate) const fn needs_object(&self) -> bool {
        matches!(self, Self::Tagged { one_of: Some(_), .. })
    }

    pub(crate) fn admits(&self, object: &Validators) -> bool {
        match self {
            Self::Anything => true,
            Self::Absent => false,
            Self::Tagged { one_of, none_of } => {
                one_of.as_ref().is_none_or(|list| object.is_in(list))
                    && !none_of.as_ref().is_some_and(|list| object.is_weakly_in(list))
            }
        }
    }

    /// The reply to a failed put.
    pub(crate) fn explain(&self, error: ObjectError) -> S3Error {
        match (self, error) {
            (Self::Absent, ObjectError::Exists { .. }) => precondition_failed(),
            // Another put came between the check and the publish. Its object may meet the condition too.
            (Self::Tagged { one_of: None, .. }, ObjectError::Exists { .. } | ObjectError::VersionMismatch { .. }) => {
                refuse(409, "ConditionalRequestConflict", "another request has changed the key: try again")
            }
            (_, error) => failed(error),
        }
    }
}

/// What a delete expects of its object.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct DeleteCondition {
    pub(crate) etags: Option<String>,
    length: Option<i64>,
    modified: Option<Timestamp>,
}

impl DeleteCondition {
    pub(crate) fn of_headers(headers: &HeaderMap) -> S3Result<Self> {
        Ok(Self {
            etags: condition(headers, "if-match")?.map(Into::into),
            length: number(headers, "x-amz-if-match-size")?,
            modified: time(headers, "x-amz-if-match-last-modified-time")?,
        })
    }

    pub(crate) fn of_entry(entry: &dto::ObjectIdentifier) -> Self {
        let etags = entry.e_tag.as_ref().map(|etag| etag.as_strong().unwrap_or_default().to_owned());
        Self { etags, length: entry.size, modified: entry.last_modified_time.clone() }
    }

    pub(crate) fn admits(&self, object: &Validators) -> bool {
        self.etags.as_ref().is_none_or(|list| object.is_in(list))
            && self.length.is_none_or(|length| u64::try_from(length) == Ok(object.length))
            && self.modified.as_ref().is_none_or(|time| *time == object.modified)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};

    const EARLIER: &str = "Thu, 1 Jan 2026 00:00:00 GMT";
    const THEN: &str = "Thu, 01 Jan 2026 00:00:01 GMT";

    fn object() -> Validators {
        Validators { etags: vec!["a".into(), "alias".into()], modified: date(THEN).unwrap(), length: 3 }
    }

    #[test]
    fn an_etag_takes_precedence_over_a_time_and_a_failure_over_not_modified() {
        let verdict = |pairs: &[(&str, &str)]| judge(&headers(pairs), "", &object()).unwrap();
        assert_eq!(verdict(&[("if-match", "\"a\""), ("if-unmodified-since", EARLIER)]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-none-match", "b"), ("if-modified-since", THEN)]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-unmodified-since", THEN), ("if-modified-since", EARLIER)]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-match", "\"b\", \"alias\"")]), Verdict::Proceed);
        assert_eq!(verdict(&[("if-modified-since", THEN)]), Verdict::NotModified);
        assert_eq!(verdict(&[("if-match", "*"), ("if-none-match", "W/\"a\"")]), Verdict::NotModified);
        assert_eq!(verdict(&[("if-match", "W/\"a\""), ("if-none-match", "*")]), Verdict::Failed);
        assert_eq!(verdict(&[("if-unmodified-since", EARLIER)]), Verdict::Failed);
    }

    #[test]
    fn an_unreadable_condition_is_refused_if_it_protects_something() {
        let read = |pair| code(judge(&headers(&[pair]), "", &object()));
        assert_eq!(read(("if-modified-since", "soon")), "ok");
        assert_eq!(read(("if-unmodified-since", "soon")), "InvalidArgument");
        assert_eq!(code(Expected::of(&headers(&[("if-match", "")]))), "InvalidArgument");
        assert_eq!(code(DeleteCondition::of_headers(&headers(&[("if-match", "")]))), "InvalidArgument");
    }

    #[test]
    fn a_put_or_delete_needs_all_its_conditions() {
        let put = |pairs: &[(&str, &str)]| Expected::of(&headers(pairs)).unwrap().admits(&object());
        assert!(put(&[("if-none-match", "b")]) && put(&[("if-match", "b, a"), ("if-none-match", "b")]));
        assert!(!put(&[("if-none-match", "alias")]) && !put(&[("if-match", "a"), ("if-none-match", "*")]));
        let delete = |pairs: &[(&str, &str)]| DeleteCondition::of_headers(&headers(pairs)).unwrap().admits(&object());
        let (size, time) = ("x-amz-if-match-size", "x-amz-if-match-last-modified-time");
        assert!(delete(&[("if-match", "a"), (size, "3"), (time, THEN)]));
        assert!(!delete(&[("if-match", "a"), (size, "4")]) && !delete(&[(size, "3"), (time, EARLIER)]));
    }
}
