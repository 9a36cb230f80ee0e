//! The user's metadata of an object: names and values that every origin can store as headers.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most bytes in the names and values of one object. S3 allows 2 KiB, of which Quarry's own metadata take the rest.
pub const METADATA_BYTES_MAX: usize = 1960;
/// Most names of one object. HTTP servers refuse about 100 headers.
pub const METADATA_NAMES_MAX: usize = 48;
/// The start of the names that Quarry uses in an origin.
const RESERVED: &str = "quarry";

/// Names in lower case, and their values.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Metadata(BTreeMap<String, String>);

/// Why pairs are no valid [`Metadata`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// A name is empty or has another character.
    #[error("a metadata name has ASCII letters, digits, '-', '_' and '.', found {0:?}")]
    Name(String),
    /// A name starts like those of Quarry's own metadata.
    #[error("metadata names that start with {RESERVED:?} are reserved, found {0:?}")]
    Reserved(String),
    /// Two names differ at most in their case.
    #[error("the metadata name {0:?} is given twice; names ignore case")]
    Twice(String),
    /// The value of this name would not survive as a header.
    #[error(
        "the metadata value of {0:?} must be printable ASCII without outer or double spaces: encode it, as in a URL"
    )]
    Value(String),
    /// The pairs exceed a limit.
    #[error("metadata are limited to {METADATA_NAMES_MAX} names, and {METADATA_BYTES_MAX} bytes in names and values")]
    TooLarge,
}

impl Metadata {
    /// Validates pairs of name and value. Names are folded to lower case.
    ///
    /// # Errors
    /// [`MetadataError`].
    pub fn new(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self, MetadataError> {
        let mut metadata = Self::default();
        for (name, value) in pairs {
            metadata.insert(name.as_ref(), value.as_ref())?;
        }
        Ok(metadata)
    }

    /// The valid pairs among those that another program has stored, as far as they fit.
    pub fn of_foreign(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Self {
        let mut metadata = Self::default();
        for (name, value) in pairs {
            metadata.insert(name.as_ref(), value.as_ref()).ok();
        }
        metadata
    }

    fn insert(&mut self, name: &str, value: &str) -> Result<(), MetadataError> {
        if self.0.len() == METADATA_NAMES_MAX || self.bytes() + name.len() + value.len() > METADATA_BYTES_MAX {
            return Err(MetadataError::TooLarge);
        }
        let name = name.to_ascii_lowercase();
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            return Err(MetadataError::Name(name));
        }
        if name.starts_with(RESERVED) {
            return Err(MetadataError::Reserved(name));
        }
        // Signatures of requests collapse runs of spaces.
        if !super::limits::is_header_value(value) || value.contains("  ") {
            return Err(MetadataError::Value(name));
        }
        if self.0.contains_key(&name) {
            return Err(MetadataError::Twice(name));
        }
        self.0.insert(name, value.to_owned());
        Ok(())
    }

    /// The value of `name`, in any case.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(&name.to_ascii_lowercase()).map(String::as_str)
    }

    /// The pairs in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Whether there is no pair.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The bytes in all names and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

impl From<Metadata> for BTreeMap<String, String> {
    fn from(metadata: Metadata) -> Self {
        metadata.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_ignore_case() {
        let metadata = Metadata::new([("Run-Id", "A 7"), ("empty", "")]).unwrap();
        assert_eq!(metadata.iter().collect::<Vec<_>>(), [("empty", ""), ("run-id", "A 7")]);
        assert_eq!(metadata.get("RUN-ID"), Some("A 7"));
        assert_eq!(Metadata::new([("a", "1"), ("A", "2")]), Err(MetadataError::Twice("a".to_owned())));
    }

    #[test]
    fn what_a_header_cannot_carry_is_refused() {
        for name in ["", "a b", "a:b", "größe"] {
            assert_eq!(Metadata::new([(name, "")]), Err(MetadataError::Name(name.to_owned())));
        }
        for value in [" a", "a  b", "a\r\nb: c", "ü"] {
            assert_eq!(Metadata::new([("a", value)]), Err(MetadataError::Value("a".to_owned())));
        }
        assert!(matches!(Metadata::new([("Quarry-Version", "1")]), Err(MetadataError::Reserved(_))));
    }

    #[test]
    fn the_limits_are_exact() {
        let long = |bytes: usize| Metadata::new([("a", "x".repeat(bytes - 1))]).err();
        assert_eq!((long(METADATA_BYTES_MAX), long(METADATA_BYTES_MAX + 1)), (None, Some(MetadataError::TooLarge)));
        let many = |names: usize| Metadata::new((0..names).map(|it| (it.to_string(), ""))).err();
        assert_eq!((many(METADATA_NAMES_MAX), many(METADATA_NAMES_MAX + 1)), (None, Some(MetadataError::TooLarge)));
    }
}
