//! The keys of objects and of their pages.
//!
//! ```text
//! page key = "{" ‖ anchor (16) ‖ "}" ‖ version clock (16) ‖ version writer (32) ‖ "/" ‖ page number (8)
//! ```
//! All fields are lower-case hexadecimal. The anchor is the key's `{tag}`, so an object's manifest and pages share a
//! shard at any shard count.

use super::OriginKind;
use crate::{
    ids::{NamespaceId, ShardId, WriterId},
    key::{Key, KeyLengthError},
    version::{HybridClock, Version},
};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use sha2::{Digest, Sha256};
use std::{fmt, str};

/// File systems limit a name to this many bytes.
const SEGMENT_BYTES_MAX: usize = 255;
/// A folder origin keeps its own files under this name.
const RESERVED: &str = ".quarry";

/// The key of an object: a relative path without the segments `.` and `..`.
///
/// Some origins [cannot hold](Self::check_for) every key. The key of a [folder](Self::or_folder) ends with a slash.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(into = "Key")]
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
    /// The character would break a line of output, or the XML of a listing.
    #[error("an object's key has no control character, found {0:?}")]
    Character(char),
    /// The key is not a plain relative path.
    #[error("an object's key has no leading, trailing or double slash, and no segment . or ..")]
    Segment,
    /// A segment is too long for a file name.
    #[error("a key in a folder origin has at most {SEGMENT_BYTES_MAX} bytes between slashes, found {0}")]
    LongSegment(usize),
    /// The first segment is reserved.
    #[error("the name {RESERVED} is reserved at the start of an object's key")]
    Reserved,
    /// Azure may take a backslash for a slash and drop a final dot, and would then store another name.
    #[error("a key in an Azure origin has no backslash, and no segment that ends with a dot")]
    RenamedByAzure,
}

impl ObjectKey {
    /// Validates a key.
    ///
    /// # Errors
    /// [`ObjectKeyError`] names the rule that it breaks.
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<Self, ObjectKeyError> {
        Key::new(bytes)?.try_into()
    }

    /// The same as [`new`](Self::new): Quarry can write every name that it can read.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn for_reading(bytes: impl AsRef<[u8]>) -> Result<Self, ObjectKeyError> {
        Self::new(bytes)
    }

    /// Like [`new`](Self::new), but also accepts a key followed by a slash. S3 tools mark a folder by an empty object of
    /// such a name.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn or_folder(bytes: impl AsRef<[u8]>) -> Result<Self, ObjectKeyError> {
        Self::checked_or_folder(Key::new(bytes)?)
    }

    fn checked_or_folder(key: Key) -> Result<Self, ObjectKeyError> {
        let bytes = key.as_bytes();
        check_path(bytes.strip_suffix(b"/").unwrap_or(bytes))?;
        Ok(Self(key))
    }

    /// Whether the key ends with a slash.
    #[must_use]
    pub fn is_folder(&self) -> bool {
        self.0.as_bytes().ends_with(b"/")
    }

    /// Whether [`new`](Self::new) accepts this key.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        !self.is_folder()
    }

    /// Whether every origin can hold this key.
    #[must_use]
    pub fn is_portable(&self) -> bool {
        !self.is_folder() && [OriginKind::Azure, OriginKind::Folder].into_iter().all(|it| self.check_for(it).is_ok())
    }

    /// Checks that an origin of this kind stores the key under exactly this name.
    ///
    /// # Errors
    /// [`ObjectKeyError::RenamedByAzure`] or [`ObjectKeyError::LongSegment`].
    pub fn check_for(&self, origin: OriginKind) -> Result<(), ObjectKeyError> {
        self.as_str().split('/').try_for_each(|segment| match origin {
            OriginKind::Azure if segment.contains('\\') || segment.ends_with('.') => {
                Err(ObjectKeyError::RenamedByAzure)
            }
            OriginKind::Folder if segment.len() > SEGMENT_BYTES_MAX => Err(ObjectKeyError::LongSegment(segment.len())),
            OriginKind::Azure | OriginKind::Folder | OriginKind::S3 => Ok(()),
        })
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
        check_path(key.as_bytes())?;
        Ok(Self(key))
    }
}

impl<'de> Deserialize<'de> for ObjectKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::checked_or_folder(Key::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// The rules that keep a name on one line of output, and a download inside its folder.
fn check_path(bytes: &[u8]) -> Result<(), ObjectKeyError> {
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
    fn a_name_that_could_leave_a_folder_or_a_line_is_refused() {
        for key in ["a", "step 1/part+0.bin", "größe/%2F?#", ".hidden/x", "a/.quarry", "{tag}/x"] {
            assert!(ObjectKey::new(key).unwrap().is_portable(), "{key}");
        }
        for key in ["/", "/a", "a//", "a//b", ".", "..", "./", "../a", "a/../", "a/../../b", "a/./b"] {
            assert_eq!(ObjectKey::new(key), Err(ObjectKeyError::Segment), "{key}");
            assert_eq!(ObjectKey::or_folder(key), Err(ObjectKeyError::Segment), "{key}");
        }
        assert_eq!(ObjectKey::new("a\r"), Err(ObjectKeyError::Character('\r')));
        assert_eq!(ObjectKey::new([0xff]), Err(ObjectKeyError::NotText));
        assert_eq!(ObjectKey::new(".quarry/lock"), Err(ObjectKeyError::Reserved));
    }

    #[test]
    fn a_key_is_refused_only_for_the_origins_that_cannot_hold_it() {
        let fits = |key: &str| {
            let key = ObjectKey::new(key).unwrap();
            assert!(!key.is_portable());
            [OriginKind::S3, OriginKind::Folder, OriginKind::Azure].map(|origin| key.check_for(origin).is_ok())
        };
        assert_eq!(["k=Acme Inc./0.parquet", "notes.", ".../x", "a\\b"].map(fits), [[true, true, false]; 4]);
        assert_eq!(fits(&"x".repeat(256)), [true, false, true]);
    }

    #[test]
    fn a_folder_is_a_key_only_on_request() {
        let folder = ObjectKey::or_folder("a/b/").unwrap();
        assert!(folder.is_folder() && !folder.is_portable());
        assert_eq!(ObjectKey::new(&folder), Err(ObjectKeyError::Segment));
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
