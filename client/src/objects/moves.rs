//! Decides when the source of a move may be deleted. The caller copies the bytes and deletes the source.
//!
//! A *move* here is a user's move of an object or file, as by `mv`, and its *copy* is the new object. An object whose
//! `state` is `None` is known only to the origin, and one that is `cached` has its pages in the journals.

use super::{Objects, error::ObjectError, types::ObjectStat};
use quarry_wire::object::{ObjectKey, UploadState};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fmt,
    path::Path,
    slice,
    time::Duration,
};

/// Where an object or a file is stored. Namespaces whose origins overlap give one file of the origin the same location.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ObjectLocation(OsString);

impl ObjectLocation {
    /// The location of a local file. Links are not resolved.
    #[must_use]
    pub fn of_file(path: &Path) -> Self {
        Self(path.into())
    }

    /// Whether the two are equal, or one is a folder that contains the other.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        Path::new(&self.0).starts_with(&other.0) || Path::new(&other.0).starts_with(&self.0)
    }
}

impl fmt::Display for ObjectLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

impl Objects {
    /// Where the object `key` is stored, whether or not it exists.
    #[must_use]
    pub fn location(&self, key: &ObjectKey) -> ObjectLocation {
        self.location_of_path(key.as_str())
    }

    /// Like [`location`](Self::location), also for a folder. The empty path is the whole namespace.
    #[must_use]
    pub fn location_of_path(&self, path: &str) -> ObjectLocation {
        let url = match &self.policy().origin {
            Some(origin) => format!("{origin}/{path}"),
            None => format!("quarry://{}/{path}", self.info().name),
        };
        ObjectLocation(url.into())
    }
}

/// Why a set of copies would lose bytes.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Clash {
    /// One copy would replace the other.
    #[error("two sources for {target}: {first} and {second}")]
    TwoSources {
        /// The common target.
        target: ObjectLocation,
        /// The name of one source.
        first: String,
        /// The name of the other.
        second: String,
    },
    /// A source would be replaced before it is read, or count as its own copy and then be deleted.
    #[error("{0} is both a source and a target")]
    SourceIsTarget(ObjectLocation),
}

/// Checks that each source has a target of its own. An item is the name of a source and its target.
///
/// # Errors
/// [`Clash::TwoSources`].
pub fn check_targets(copies: impl IntoIterator<Item = (String, ObjectLocation)>) -> Result<(), Clash> {
    let mut sources = BTreeMap::new();
    for (source, target) in copies {
        if let Some(first) = sources.remove(&target) {
            return Err(Clash::TwoSources { target, first, second: source });
        }
        sources.insert(target, source);
    }
    Ok(())
}

/// Checks that no target is also a source.
///
/// # Errors
/// [`Clash::SourceIsTarget`].
pub fn check_overlap(
    sources: impl IntoIterator<Item = ObjectLocation>,
    targets: impl IntoIterator<Item = ObjectLocation>,
) -> Result<(), Clash> {
    let sources = BTreeSet::from_iter(sources);
    match targets.into_iter().find(|target| sources.contains(target)) {
        Some(both) => Err(Clash::SourceIsTarget(both)),
        None => Ok(()),
    }
}

/// A copy that is as safe as its namespace and its options allow.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SecuredCopy {
    /// The copy, after its upload if that was needed.
    pub stat: ObjectStat,
    /// Whether an origin has the source, and the copy is never uploaded.
    pub leaves_origin: bool,
    /// Whether a TTL will remove the copy, and would not have removed the source.
    pub gains_ttl: bool,
}

impl SecuredCopy {
    /// A sentence for the user, if the copy is less safe than its source.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let key = &self.stat.key;
        if self.gains_ttl {
            Some(format!("unlike its source, {key} will be gone when its TTL ends, because it is never uploaded"))
        } else if self.leaves_origin {
            Some(format!("an origin had the source of {key}, but the copy is never uploaded"))
        } else {
            None
        }
    }
}

/// Waits until the source of `copy`, an object of `target`, may be deleted. `source` is `None` for a local file.
///
/// # Errors
/// As for [`Objects::persist`], which is called with `timeout`; [`ObjectError::VersionMismatch`] if the copy has been
/// replaced. The source must then stay.
pub async fn secure_copy(
    source: Option<&ObjectStat>,
    target: &Objects,
    copy: ObjectStat,
    timeout: Duration,
) -> Result<SecuredCopy, ObjectError> {
    let mut secured = compare(source, copy);
    if needs_upload(source, &secured.stat) {
        let copy = &secured.stat;
        let found = target.persist(slice::from_ref(&copy.key), timeout).await.remove(0)?;
        let is_same = found.version == copy.version && (found.version.is_some() || found.etag == copy.etag);
        if !is_same {
            return Err(ObjectError::VersionMismatch { key: found.key, found: found.version });
        }
        secured.stat = found;
    }
    Ok(secured)
}

fn compare(source: Option<&ObjectStat>, copy: ObjectStat) -> SecuredCopy {
    let is_never_uploaded = copy.state == Some(UploadState::Never);
    let expires = |stat: &ObjectStat| {
        stat.hold_left.is_some() && matches!(stat.state, Some(UploadState::Never | UploadState::Manual))
    };
    SecuredCopy {
        leaves_origin: is_never_uploaded && source.is_some_and(is_in_origin),
        gains_ttl: is_never_uploaded && expires(&copy) && !source.is_some_and(expires),
        stat: copy,
    }
}

/// Whether the origin must confirm the copy before the source is deleted.
fn needs_upload(source: Option<&ObjectStat>, copy: &ObjectStat) -> bool {
    if copy.state == Some(UploadState::Never) {
        return false;
    }
    // The journals suffice only if they have the copy and will keep it. They may evict an uploaded one.
    let stays_in_journals = copy.cached && copy.hold_left.is_none() && !is_in_origin(copy);
    !stays_in_journals || source.is_some_and(is_in_origin)
}

const fn is_in_origin(stat: &ObjectStat) -> bool {
    matches!(stat.state, None | Some(UploadState::Uploaded))
}

#[cfg(test)]
mod tests {
    use super::*;
    use UploadState::{Expired, Manual, Never, Pending, Uploaded};
    use quarry_proto::v1;

    fn foreign() -> ObjectStat {
        ObjectStat::of_origin(ObjectKey::new("a").unwrap(), v1::OriginObject::default())
    }

    fn object(state: UploadState) -> ObjectStat {
        ObjectStat { state: Some(state), cached: state != Expired, ..foreign() }
    }

    fn with_ttl(state: UploadState) -> ObjectStat {
        ObjectStat { hold_left: Some(Duration::from_secs(1)), ..object(state) }
    }

    fn at(path: &str) -> ObjectLocation {
        ObjectLocation::of_file(Path::new(path))
    }

    #[test]
    fn a_move_waits_for_the_upload_unless_the_journals_are_as_safe_as_the_source() {
        for (source, copy, expected) in [
            (None, object(Pending), false),
            (None, with_ttl(Pending), true),
            (None, with_ttl(Never), false),
            (None, object(Expired), true),
            (None, foreign(), true),
            (Some(object(Manual)), object(Manual), false),
            (Some(object(Uploaded)), object(Pending), true),
            (Some(foreign()), object(Manual), true),
        ] {
            assert_eq!(needs_upload(source.as_ref(), &copy), expected, "{source:?} to {copy:?}");
        }
    }

    #[test]
    fn a_copy_that_is_less_safe_than_its_source_has_a_warning() {
        assert!(compare(Some(&foreign()), object(Never)).leaves_origin);
        assert!(compare(None, with_ttl(Never)).gains_ttl);
        assert!(compare(Some(&with_ttl(Pending)), with_ttl(Never)).gains_ttl);
        assert_eq!(compare(Some(&with_ttl(Never)), with_ttl(Never)).warning(), None);
        assert_eq!(compare(Some(&object(Uploaded)), with_ttl(Pending)).warning(), None);
    }

    #[test]
    fn a_target_of_two_sources_or_one_that_is_also_a_source_is_refused() {
        assert_eq!(check_overlap([at("a/x")], [at("a/b/x")]), Ok(()));
        assert_eq!(check_overlap([at("a"), at("b")], [at("b"), at("c")]), Err(Clash::SourceIsTarget(at("b"))));
        let clash = check_targets([("1/m".into(), at("m")), ("2/n".into(), at("n")), ("3/m".into(), at("m"))]);
        assert_eq!(clash.unwrap_err().to_string(), "two sources for m: 1/m and 3/m");
    }

    #[test]
    fn folders_overlap_only_at_a_slash() {
        assert!(at("s3://b/").overlaps(&at("s3://b/run")) && at("s3://b/run/1").overlaps(&at("s3://b/run")));
        assert!(!at("s3://b/run").overlaps(&at("s3://b/run-2")));
    }
}
