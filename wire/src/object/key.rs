//! The keys of objects and of their pages.
//!
//! ```text
//! page key = "{" ‖ anchor (16) ‖ "}" ‖ version clock (16) ‖ version writer (32) ‖ "/" ‖ page number (8)
//! ```
//! All fields are lower-case hexadecimal. The anchor is the key's `{tag}`, so an object's manifest and pages share a
//! shard at any shard count.

use crate::{
    ids::{NamespaceId, ShardId, WriterId},
    key::{Key, KeyLengthError},
    version::{HybridClock, Version},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::{fmt, str};

/// File systems limit a name to this many bytes.
const SEGMENT_BYTES_MAX: usize = 255;
/// A folder origin keeps its own files under this name.
const RESERVED: &str = ".quarry";

/// The key of an object: a relative path without the segments `.` and `..`.
///
/// Quarry writes only keys that every origin stores under exactly this name. Other programs' objects may have
/// [more names](Self::for_reading).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Key", into = "Key")]
pub struct ObjectKey(Key);

/// Why bytes are not the key of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectKeyError {
    /// The key is empty or too long.
    #[error(transparent)]
    Length(#[from] KeyLengthError),
    /// The key is not text.
    #[error("an object's key is UTF-8 text")]
    NotText,
    /// Origins drop or rewrite this character.
    #[error("an object's key has no backslash or control character, found {0:?}")]
    Character(char),
    /// Origins would store the object under another name.
    #[error("an object's key has no leading, trailing or double slash, and no segment that ends with a dot")]
    Segment,
    /// A segment is too long for a file name.
    #[error("an object's key has at most {SEGMENT_BYTES_MAX} bytes between slashes, found {0}")]
    LongSegment(usize),
    /// The first segment is reserved.
    #[error("the name {RESERVED} is reserved at the start of an object's key")]
    Reserved,
}

impl ObjectKey {
    /// Validates a key.
    ///
    /// # Errors
    /// [`ObjectKeyError`] names the rule that it breaks.
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<Self, ObjectKeyError> {
        Key::new(bytes)?.try_into()
    }

    /// Validates the name of an object to read. Unlike [`new`](Self::new), it allows backslashes, long segments and
    /// segments that end with a dot. Only an origin can have such an object.
    ///
    /// # Errors
    /// [`ObjectKeyError`] names the rule that it breaks.
    pub fn for_reading(bytes: impl AsRef<[u8]>) -> Result<Self, ObjectKeyError> {
        let key = Key::new(bytes)?;
        check_readable(key.as_bytes())?;
        Ok(Self(key))
    }

    /// Whether [`new`](Self::new) accepts this key.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        check_writable(self.as_str()).is_ok()
    }

    /// The key as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        str::from_utf8(self.0.as_bytes()).expect("the key was validated")
    }

    /// The anchor of the object's pages. Keys with the same `{tag}` have the same anchor.
    #[must_use]
    pub fn anchor(&self) -> Anchor {
        let digest = Sha256::new().chain_update(b"quarry-object-v1").chain_update(self.0.routing_bytes()).finalize();
        Anchor(u64::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes")))
    }

    /// The shard of the object and its pages, from 1 to `shards`.
    #[must_use]
    pub fn shard(&self, namespace: NamespaceId, shards: u32) -> ShardId {
        self.page(Version::default(), 0).to_key().shard(namespace, shards)
    }

    /// One page of a version of this object.
    #[must_use]
    pub fn page(&self, version: Version, number: u32) -> PageKey {
        PageKey { anchor: self.anchor(), version, number }
    }
}

impl TryFrom<Key> for ObjectKey {
    type Error = ObjectKeyError;

    fn try_from(key: Key) -> Result<Self, ObjectKeyError> {
        check_writable(check_readable(key.as_bytes())?)?;
        Ok(Self(key))
    }
}

/// The rules that keep a name on one line of output, and a download inside its folder.
fn check_readable(bytes: &[u8]) -> Result<&str, ObjectKeyError> {
    let text = str::from_utf8(bytes).map_err(|_| ObjectKeyError::NotText)?;
    // U+FFFE and U+FFFF cannot appear in the XML of a listing.
    if let Some(found) = text.chars().find(|it| it.is_control() || matches!(it, '\u{fffe}' | '\u{ffff}')) {
        return Err(ObjectKeyError::Character(found));
    }
    if text.split('/').any(|segment| matches!(segment, "" | "." | "..")) {
        return Err(ObjectKeyError::Segment);
    }
    if text.split('/').next() == Some(RESERVED) {
        return Err(ObjectKeyError::Reserved);
    }
    Ok(text)
}

/// The further rules that make every origin store a name unchanged.
fn check_writable(text: &str) -> Result<(), ObjectKeyError> {
    if text.contains('\\') {
        return Err(ObjectKeyError::Character('\\'));
    }
    for segment in text.split('/') {
        if segment.ends_with('.') {
            return Err(ObjectKeyError::Segment);
        }
        if segment.len() > SEGMENT_BYTES_MAX {
            return Err(ObjectKeyError::LongSegment(segment.len()));
        }
    }
    Ok(())
}

impl From<ObjectKey> for Key {
    fn from(key: ObjectKey) -> Self {
        key.0
    }
}
impl AsRef<[u8]> for ObjectKey {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ObjectKey({:?})", self.as_str())
    }
}

/// A hash of an object's key, which selects its shard. With a version it identifies one put.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Anchor(pub u64);

/// The key of the durable value that holds one page. The encoded keys sort like this type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PageKey {
    /// The anchor of the object's key.
    pub anchor: Anchor,
    /// The object's version. The page's value has a version of its own.
    pub version: Version,
    /// The page's position in the object, from 0.
    pub number: u32,
}

impl PageKey {
    /// Encodes the key.
    #[must_use]
    pub fn to_key(self) -> Key {
        let Self { anchor: Anchor(anchor), version: Version { clock: HybridClock(clock), writer }, number } = self;
        Key::new(format!("{{{anchor:016x}}}{clock:016x}{writer}/{number:08x}")).expect("a page key has 75 bytes")
    }

    /// Decodes the result of [`PageKey::to_key`]; `None` for any other key.
    #[must_use]
    pub fn parse(key: &Key) -> Option<Self> {
        let text = str::from_utf8(key.as_bytes()).ok()?;
        let field = |range| u64::from_str_radix(text.get(range)?, 16).ok();
        let mut writer = [0; 16];
        hex::decode_to_slice(text.get(34..66)?, &mut writer).ok()?;
        let version = Version { clock: HybridClock(field(18..34)?), writer: WriterId(writer) };
        let page = Self { anchor: Anchor(field(1..17)?), version, number: field(67..75)?.try_into().ok()? };
        (page.to_key() == *key).then_some(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{frame, object::PAGE_PAYLOAD_BYTES};

    #[test]
    fn a_key_that_an_origin_would_rename_is_refused() {
        for key in ["a", "step 1/part+0.bin", "größe/%2F?#", ".hidden/x", "a/.quarry", "{tag}/x"] {
            assert_eq!(ObjectKey::new(key).unwrap().as_str(), key);
        }
        for key in ["/a", "a/", "a//b", ".", "../a", "a/./b", "a."] {
            assert_eq!(ObjectKey::new(key), Err(ObjectKeyError::Segment), "{key}");
        }
        assert_eq!(ObjectKey::new("a\r"), Err(ObjectKeyError::Character('\r')));
        assert_eq!(ObjectKey::new("a\\b"), Err(ObjectKeyError::Character('\\')));
        assert_eq!(ObjectKey::new([0xff]), Err(ObjectKeyError::NotText));
        assert_eq!(ObjectKey::new("x".repeat(256)), Err(ObjectKeyError::LongSegment(256)));
        assert_eq!(ObjectKey::new(".quarry/lock"), Err(ObjectKeyError::Reserved));
    }

    #[test]
    fn reading_allows_more_names_but_none_that_leaves_a_folder() {
        for key in ["notes.", "a\\b", ".../x", "..\\x", &"x".repeat(256)] {
            assert!(!ObjectKey::for_reading(key).unwrap().is_writable() && ObjectKey::new(key).is_err(), "{key}");
        }
        for key in ["", "/a", "a/", "a//b", ".", "..", "../a", "a/../../b", "a/./b", "a\0", "a\n", ".quarry/lock"] {
            assert!(ObjectKey::for_reading(key).is_err(), "{key}");
        }
    }

    #[test]
    fn a_page_has_one_key_in_its_objects_shard_and_fits_a_slot_of_4_mib() {
        let object = ObjectKey::new("step-100/model").unwrap();
        let page = object.page(Version { clock: HybridClock(0xabc), writer: WriterId([0xde; 16]) }, 0x1f);
        let key = page.to_key();
        assert_eq!(PageKey::parse(&key), Some(page));
        assert_eq!(PageKey::parse(&Key::new(key.as_bytes().to_ascii_uppercase()).unwrap()), None);
        assert_eq!(PageKey::parse(&object.clone().into()), None);
        for shards in 1..20 {
            assert_eq!(key.shard(NamespaceId(3), shards), object.shard(NamespaceId(3), shards));
        }
        assert!(frame::slot_size(key.as_bytes().len(), PAGE_PAYLOAD_BYTES).unwrap().0 <= 4 << 20);
    }
}
