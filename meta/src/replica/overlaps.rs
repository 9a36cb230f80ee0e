//! Finds namespaces whose origins overlap, so that one file has a name in both. No I/O.
//!
//! The directory's leader refuses the second namespace before it enters the log (*One name per file*). The state
//! machine accepts it, because existing logs must replay unchanged. A cluster can therefore have such a pair.

use quarry_meta_state::Directory;
use quarry_proto::refusal::Refusal;
use quarry_wire::{
    ids::NamespaceId,
    object::{ObjectKey, OriginUrl},
};

/// The most pairs that health names.
const PAIRS_SHOWN_MAX: usize = 10;

/// The name of a namespace, and its origin.
pub(super) type Named<'a> = (&'a str, &'a OriginUrl);

/// Checks the origin of a new namespace against the directory, and against the `planned` ones of the same log entry.
pub(super) fn check_new(directory: &Directory, planned: &[Named<'_>], (name, url): Named<'_>) -> Result<(), Refusal> {
    // The state machine answers a repeated request, and refuses any other for a name that is taken.
    if directory.namespace_named(name).is_some() {
        return Ok(());
    }
    let overlaps = |theirs: &OriginUrl| contains(url, theirs, "") || contains(theirs, url, "");
    let mut others = origins(directory).chain(planned.iter().copied());
    match others.find(|(other, theirs)| *other != name && overlaps(theirs)) {
        Some((other, theirs)) => Err(Refusal::malformed(
            "origin",
            "a bucket or prefix that no other namespace uses",
            format_args!("{url}, which overlaps {theirs} of the namespace {other:?}"),
        )),
        None => Ok(()),
    }
}

/// Checks the delete of an object that only the origin has. In a shared range, it may be another namespace's.
pub(crate) fn check_delete(directory: &Directory, namespace: NamespaceId, key: &ObjectKey) -> Result<(), Refusal> {
    let Some(own) = directory.object_policy(namespace).and_then(|policy| policy.origin.as_ref()) else { return Ok(()) };
    // The namespace's own origin counts too.
    if origins(directory).filter(|(_, url)| contains(url, own, key.as_str())).count() < 2 {
        return Ok(());
    }
    Err(Refusal::malformed(
        "the key of a delete that only the origin knows",
        "outside the origins of other namespaces",
        format_args!("{own}/{key}, which two namespaces share; raft-admin health names them"),
    ))
}

/// A sentence for each namespace whose origin lies in that of another.
pub(crate) fn warnings(directory: &Directory) -> Vec<String> {
    let mut all: Vec<_> = origins(directory).collect();
    // In this order, the origins that lie in another follow it directly.
    all.sort_by_cached_key(|(_, url)| format!("{url}/"));
    let mut warnings = Vec::new();
    let mut rest = &all[..];
    while let [(outer_name, outer), later @ ..] = rest {
        let inside;
        (inside, rest) = later.split_at(later.iter().take_while(|(_, url)| contains(outer, url, "")).count());
        warnings.extend(inside.iter().take(PAIRS_SHOWN_MAX - warnings.len()).map(|(name, url)| {
            format!(
                "the origins of namespaces {outer_name} ({outer}) and {name} ({url}) overlap, so each can read and \
                 remove the other's files; delete one of the two namespaces, which leaves its files in the origin"
            )
        }));
    }
    warnings
}

/// The origins of the namespaces that are not deleted.
fn origins(directory: &Directory) -> impl Iterator<Item = Named<'_>> {
    let policies = directory.object_policies();
    policies.filter_map(|(id, policy)| Some((directory.namespace(id)?.name.as_str(), policy.origin.as_ref()?)))
}

/// Whether `path` of the origin `url` lies in the origin `outer`. The empty path is all of `url`.
fn contains(outer: &OriginUrl, url: &OriginUrl, path: &str) -> bool {
    (outer.kind(), outer.account(), outer.container()) == (url.kind(), url.account(), url.container())
        && [url.prefix(), path].concat().starts_with(outer.prefix())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_name_with_an_equal_inner_or_outer_origin_is_refused() {
        let first: OriginUrl = "s3://bucket/run".parse().unwrap();
        let is_refused = |name: &str, url: &str| {
            check_new(&Directory::new(), &[("first", &first)], (name, &url.parse().unwrap())).is_err()
        };
        for url in ["s3://bucket", "s3://bucket/run/", "s3://bucket/run/1"] {
            assert!(is_refused("second", url) && !is_refused("first", url), "{url}");
        }
        for url in ["s3://bucket/run-2", "s3://bucket/ru", "s3://bucket-2", "folder://bucket/run"] {
            assert!(!is_refused("second", url), "{url}");
        }
    }
}
