//! Stores header values that are not printable ASCII as encoded words of RFC 2047, which every origin can hold.
//!
//! An encoded word is `=?CHARSET?b?BASE64?=`. `attributes` wraps the headers of a put, and unwraps them for a reply.

use super::{digests, headers::decode};

/// The starts of words that a reply decodes again. The unusual case tells them from words that a client has sent.
const UTF_8: &str = "=?Utf-8?b?";
const LATIN_1: &str = "=?Latin1?b?";
const END: &str = "?=";

/// The stored form of a value that [`unwrap`] restores byte for byte.
pub(crate) fn wrap(value: &[u8]) -> String {
    match str::from_utf8(value) {
        Ok(text) if is_storable(text) => text.to_owned(),
        Ok(_) => word(UTF_8, value),
        Err(_) => word(LATIN_1, value),
    }
}

/// The stored form of the user's metadata. As in S3, a value with accents also returns as a word, because SDKs refuse to
/// send it on in any other form.
pub(crate) fn wrap_metadata(value: &[u8]) -> String {
    if value.is_ascii() { wrap(value) } else { word("=?UTF-8?B?", decode(value).as_bytes()) }
}

pub(crate) fn unwrap(stored: &str) -> Vec<u8> {
    let encoded = [UTF_8, LATIN_1].iter().find_map(|start| stored.strip_prefix(start)?.strip_suffix(END));
    encoded.and_then(|text| digests::decode(text).ok()).unwrap_or_else(|| stored.into())
}

fn is_storable(text: &str) -> bool {
    text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic())
        && !text.contains("  ")
        && !text.starts_with(UTF_8)
        && !text.starts_with(LATIN_1)
}

fn word(start: &str, bytes: &[u8]) -> String {
    format!("{start}{}{END}", digests::encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_client::Metadata;

    #[test]
    fn every_value_can_be_stored_and_returns_unchanged() {
        for value in [&b"a b"[..], b"a  b\tc", "é".as_bytes(), b"\xe9", b"=?UTF-8?B?w6k=?=", b"=?Utf-8?b?w6k=?="] {
            Metadata::new([("name", wrap(value))]).unwrap();
            assert_eq!(unwrap(&wrap(value)), value);
        }
        assert_eq!([wrap_metadata("é".as_bytes()), wrap_metadata(b"\xe9")], ["=?UTF-8?B?w6k=?="; 2]);
    }
}
