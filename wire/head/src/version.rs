//! Versions, attempts, and the names that users have for them.

use crate::HeadError;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

pub(crate) const TAG_BYTES_MAX: usize = 32;

/// Names a version: its step and a random number, written as in `100-9f2c41d07a3be655`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct VersionId {
    /// The step that the trainer has given.
    pub step: u64,
    /// Never 0.
    pub random: u64,
}

impl VersionId {
    /// The step that the trainer has given.
    #[must_use]
    pub const fn step(self) -> u64 {
        self.step
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.step, self.random)
    }
}

impl FromStr for VersionId {
    type Err = HeadError;

    fn from_str(text: &str) -> Result<Self, HeadError> {
        let parse = |(step, random): (&str, &str)| {
            Some(Self { step: step.parse().ok()?, random: u64::from_str_radix(random, 16).ok()? })
        };
        let invalid = || HeadError::Invalid(format!("expected a version such as 100-9f2c41d07a3be655, found {text:?}"));
        text.trim().split_once('-').and_then(parse).ok_or_else(invalid)
    }
}

/// How a user names a version. A tag begins with a letter, so no text has two meanings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VersionName {
    /// Such as `100-9f2c41d07a3be655`.
    Id(VersionId),
    /// The only kept version of this step.
    Step(u64),
    /// The version that has this tag now.
    Tag(String),
}

impl VersionName {
    /// The step of a *pin*, which is a name that never moves to another version. `None` for a tag.
    #[must_use]
    pub const fn pinned_step(&self) -> Option<u64> {
        match self {
            Self::Id(VersionId { step, .. }) | Self::Step(step) => Some(*step),
            Self::Tag(_) => None,
        }
    }
}

impl fmt::Display for VersionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Step(step) => step.fmt(f),
            Self::Tag(tag) => tag.fmt(f),
        }
    }
}

impl FromStr for VersionName {
    type Err = HeadError;

    fn from_str(text: &str) -> Result<Self, HeadError> {
        let text = text.trim();
        if check_tag(text).is_ok() {
            return Ok(Self::Tag(text.to_owned()));
        }
        // A shortened ID would name another version.
        let id = text.parse().ok().filter(|id: &VersionId| id.to_string().eq_ignore_ascii_case(text));
        text.parse().ok().map(Self::Step).or_else(|| id.map(Self::Id)).ok_or_else(|| {
            HeadError::Invalid(format!(
                "expected a step, a tag or a whole ID such as 100-9f2c41d07a3be655, found {text:?}"
            ))
        })
    }
}

pub(crate) fn check_tag(tag: &str) -> Result<(), HeadError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if tag.starts_with(|it: char| it.is_ascii_alphabetic()) && tag.len() <= TAG_BYTES_MAX && tag.bytes().all(is_allowed)
    {
        return Ok(());
    }
    let expected =
        format!("begins with a letter, and has up to {TAG_BYTES_MAX} of ASCII letters, digits, '-', '_' and '.'");
    Err(HeadError::Invalid(format!("a tag {expected}, unlike {tag:?}")))
}

/// A publish in progress. The rank that begins it sends it to the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// The version that it publishes.
    pub id: VersionId,
    /// The head's revision when it began. A copy can bring an ID back, but no other attempt has this revision.
    pub revision: u64,
}

/// A published version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VersionInfo {
    /// Its name.
    pub id: VersionId,
    /// The size of its tensors.
    pub bytes: u64,
    /// When it was published, in milliseconds since the Unix epoch on the trainer's clock.
    pub published_ms: u64,
    /// See [`Attempt::revision`].
    pub revision: u64,
    /// The number of its values: packs, and the parts of its manifest and its files.
    pub values: usize,
    /// How many of those hold its manifest.
    pub manifest_parts: usize,
}

impl VersionInfo {
    /// The version that `attempt` has stored.
    #[must_use]
    pub const fn new(attempt: Attempt, bytes: u64, published_ms: u64, values: usize, manifest_parts: usize) -> Self {
        Self { id: attempt.id, bytes, published_ms, revision: attempt.revision, values, manifest_parts }
    }

    /// The attempt that has stored its values.
    #[must_use]
    pub const fn attempt(&self) -> Attempt {
        Attempt { id: self.id, revision: self.revision }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_names_a_step_an_id_or_a_tag() {
        let id = VersionId { step: 40, random: 0xab };
        assert_eq!("40".parse(), Ok(VersionName::Step(40)));
        assert_eq!(format!(" {id}\r\n").parse(), Ok(VersionName::Id(id)));
        assert_eq!("v1.0-ab".parse(), Ok(VersionName::Tag("v1.0-ab".to_owned())));
        for text in ["", "-1", "1.0", "40-", "40-ab", "a b", "a@b", "größe", &"a".repeat(TAG_BYTES_MAX + 1)] {
            assert!(text.parse::<VersionName>().is_err(), "{text}");
        }
    }
}
