//! Reads and writes single headers.

use super::errors::invalid;
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::{
    S3Result,
    dto::{Timestamp, TimestampFormat},
};
use std::{borrow::Cow, str::FromStr};

pub(crate) const CONTENT_SHA256: &str = "x-amz-content-sha256";
pub(crate) const DECODED_LENGTH: &str = "x-amz-decoded-content-length";

/// The only value of `name`.
pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> S3Result<Option<&'a str>> {
    let mut values = headers.get_all(name).into_iter();
    match (values.next().map(HeaderValue::to_str), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(text)), None) => Ok(Some(text)),
        (Some(_), _) => Err(invalid(format!("the header {name} must occur once, and be printable ASCII"))),
    }
}

pub(crate) fn number<T: FromStr>(headers: &HeaderMap, name: &str) -> S3Result<Option<T>> {
    let parse = |text: &str| text.parse().map_err(|_| invalid(format!("the header {name} is no number in its range")));
    text(headers, name)?.map(parse).transpose()
}

/// The text of a value in UTF-8, or else in Latin-1.
pub(crate) fn decode(value: &[u8]) -> Cow<'_, str> {
    str::from_utf8(value).map_or_else(|_| value.iter().copied().map(char::from).collect(), Cow::Borrowed)
}

/// Reads the three forms of HTTP, and those that clients send instead: a day of one digit, and other names of GMT.
pub(crate) fn date(text: &str) -> Option<Timestamp> {
    let time = match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
        [weekday, day, month, year, time, "GMT" | "UTC" | "+0000" | "-0000"] => {
            httpdate::parse_http_date(&format!("{weekday} {day:0>2} {month} {year} {time} GMT"))
        }
        _ => httpdate::parse_http_date(text),
    };
    time.ok().map(Into::into).or_else(|| Timestamp::parse(TimestampFormat::HttpDate, text).ok())
}

/// Sets a header to any bytes, as far as a header can carry them.
pub(crate) fn set_bytes(headers: &mut HeaderMap, name: &str, value: &[u8]) {
    match (HeaderName::from_str(name), HeaderValue::from_bytes(value)) {
        (Ok(name), Ok(value)) => drop(headers.insert(name, value)),
        _ => set(headers, name, decode(value)),
    }
}

/// Sets a header, and replaces the characters that it cannot carry.
pub(crate) fn set(headers: &mut HeaderMap, name: &str, value: impl ToString) {
    let value = value.to_string().replace(|it: char| it != ' ' && !it.is_ascii_graphic(), "?");
    if let (Ok(name), Ok(value)) = (HeaderName::from_str(name), HeaderValue::from_str(&value)) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_may_have_any_form_that_clients_send() {
        let time = date("Sun, 06 Nov 1994 08:49:37 GMT");
        for form in ["Sun, 6 Nov 1994 08:49:37 +0000", "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"] {
            assert_eq!(date(form), time, "{form}");
        }
        assert!(time.is_some() && date("Mon, 01 Jan 0001 00:00:00 GMT").is_some());
        assert_eq!([date("0"), date("Sun, 6 Nov 1994 08:49:37 +0100")], [None, None]);
    }
}
