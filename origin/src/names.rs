//! Sorts the names of a listing into keys and names that are left out, so that no object goes unmentioned.

use crate::{Entry, LeftOut, Listing, OriginTime};
use quarry_wire::object::{ObjectKey, ObjectKeyError};

/// The folder of Quarry's own files.
const OWN: &str = ".quarry/";

pub(crate) type Listed = Result<Entry, LeftOut>;

/// What a listing says about an object.
pub(crate) struct Properties {
    pub(crate) etag: String,
    pub(crate) length: u64,
    pub(crate) modified: Option<OriginTime>,
    pub(crate) is_archived: bool,
}

/// `None` for the stub of a folder, and for Quarry's own files.
pub(crate) fn classify(name: &str, Properties { etag, length, modified, is_archived }: Properties) -> Option<Listed> {
    let is_stub = length == 0 && (name.is_empty() || name.ends_with('/'));
    if is_stub || is_own(name) {
        return None;
    }
    Some(
        ObjectKey::new(name)
            .map(|key| Entry { key, etag, length, modified, is_archived })
            .map_err(|error| invalid(name, error)),
    )
}

pub(crate) fn is_own(name: &str) -> bool {
    name.starts_with(OWN)
}

pub(crate) fn invalid(name: &str, error: ObjectKeyError) -> LeftOut {
    let why = match error {
        ObjectKeyError::Segment => "its name has a leading, trailing or double slash, or a segment . or ..".to_owned(),
        ObjectKeyError::Character(found) => format!("its name has the character {found:?}"),
        other => other.to_string(),
    };
    LeftOut { name: name.to_owned(), why }
}

pub(crate) fn name_of(listed: &Listed) -> &str {
    listed.as_ref().map_or_else(|left_out| left_out.name.as_str(), |entry| entry.key.as_str())
}

pub(crate) fn listing(names: Vec<Listed>, resume: Option<String>) -> Listing {
    let mut listing = Listing { resume, ..Listing::default() };
    for listed in names {
        match listed {
            Ok(entry) => listing.entries.push(entry),
            Err(left_out) => listing.left_out.push(left_out),
        }
    }
    listing
}
