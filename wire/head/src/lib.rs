//! The rules of live weights. This crate performs no I/O and uses no clock or randomness.
//!
//! Clients decide each change of a model's [`Head`]. The directory only stores it, and its leader reads it to report on
//! the model's health.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `version` | versions, attempts, and the names that users have for them |
//! | `head` | the versions that a model keeps, and how each step changes them |
//! | `keys` | the keys of a version's values |
#![warn(missing_docs)]

mod error;
mod head;
mod keys;
mod version;

pub use error::HeadError;
pub use head::{Head, Reports, Rewind, TAGS_MAX, Trainer};
pub use keys::Keys;
pub use version::{Attempt, VersionId, VersionInfo, VersionName};
