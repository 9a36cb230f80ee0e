//! Decides from two listings what a sync copies and deletes. No I/O.

use crate::commands::{
    objects::{copy::Entry, location::path_of, sync::exclude::Excludes},
    values::destination::is_temporary,
};
use quarry_client::rules::{METADATA, is_mark};
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Plan {
    /// The entries of the source that the destination's listing lacks, and those that failed.
    pub(super) new: Vec<Entry>,
    /// The entries of the source that the destination has too. They are copied only if their bytes differ.
    pub(super) common: Vec<Entry>,
    /// The entries to delete from the destination. Empty if a listing is incomplete.
    pub(super) surplus: Vec<Entry>,
    /// With `delete`: the entries of the destination that could not be listed, each with its failure.
    pub(super) unlisted: Vec<Entry>,
    /// The temporary files of earlier downloads into the destination.
    pub(super) leftovers: Vec<Entry>,
}

pub(super) fn plan(mut source: Vec<Entry>, destination: Vec<Entry>, excludes: &Excludes, delete: bool) -> Plan {
    let is_leftover =
        |entry: &Entry| entry.stat.is_none() && entry.source.is_ok() && is_temporary(path_of(&entry.relative));
    source.retain(|entry| !is_leftover(entry) && !excludes.covers(&entry.relative));
    let wanted: BTreeSet<&[u8]> = source.iter().map(|entry| &entry.relative[..]).collect();
    let mut plan = Plan::default();
    let mut present = BTreeSet::new();
    for entry in destination {
        let is_listed = entry.source.is_ok() || entry.stat.is_some();
        if is_listed && wanted.contains(&entry.relative[..]) {
            present.insert(entry.relative);
        } else if is_leftover(&entry) {
            plan.leftovers.push(entry);
        } else if delete && !excludes.covers(&entry.relative) && !is_wanted_mark(&entry, &wanted) {
            if is_listed { &mut plan.surplus } else { &mut plan.unlisted }.push(entry);
        }
    }
    if !plan.unlisted.is_empty() || source.iter().any(|entry| entry.source.is_err()) {
        plan.surplus.clear();
    }
    (plan.common, plan.new) = source.into_iter().partition(|it| it.source.is_ok() && present.contains(&it.relative));
    plan
}

/// Whether `entry` is a file that a download creates for the user metadata of a `.metadata` among the `wanted` paths.
fn is_wanted_mark(entry: &Entry, wanted: &BTreeSet<&[u8]>) -> bool {
    let start = entry.relative.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    let (folder, name) = entry.relative.split_at(start);
    entry.stat.is_none()
        && str::from_utf8(name).is_ok_and(|name| name.starts_with('.') && is_mark(name))
        && wanted.contains(&[folder, METADATA.as_bytes()].concat()[..])
}

/// The indices of the `entries` that are a folder among the `others`, or lie in a folder that is a file there.
pub(super) fn clashing(entries: &[Entry], others: &[Entry]) -> Vec<usize> {
    let others: BTreeSet<&[u8]> = others.iter().map(|entry| &entry.relative[..]).collect();
    let clashes = |path: &[u8]| {
        let folder = [path, b"/"].concat();
        let is_folder = others.range::<&[u8], _>(&folder[..]..).next().is_some_and(|next| next.starts_with(&folder));
        is_folder || (0..path.len()).any(|at| path[at] == b'/' && others.contains(&path[..at]))
    };
    (0..entries.len()).filter(|index| clashes(&entries[*index].relative)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::objects::input::Source;
    use quarry_tools_common::exit::Failure;

    /// Plans for listings of files, in which `!` marks an entry that failed.
    fn planned(source: &str, destination: &str, exclude: &str, delete: bool) -> [String; 5] {
        let entry = |name: &str| Entry {
            name: name.to_owned(),
            relative: name.trim_start_matches('!').into(),
            source: if name.starts_with('!') {
                Err(Failure::error("unreadable"))
            } else {
                Ok(Source::File(name.into()))
            },
            stat: None,
        };
        let listing = |names: &str| names.split_whitespace().map(entry).collect();
        let excludes = Excludes::parse(&[exclude.to_owned()]).unwrap();
        let Plan { new, common, surplus, unlisted, leftovers } =
            plan(listing(source), listing(destination), &excludes, delete);
        [new, common, surplus, unlisted, leftovers]
            .map(|entries| entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn excluded_paths_are_neither_copied_nor_deleted() {
        assert_eq!(planned("a b x.log", "b c y.log", "*.log", true), ["a", "b", "c", "", ""]);
        assert_eq!(planned("a b", "b c !d", "none", false), ["a", "b", "", "", ""]);
    }

    #[test]
    fn nothing_is_deleted_after_an_incomplete_listing() {
        assert_eq!(planned("a !sub", "a sub/x old", "none", true), ["!sub", "a", "", "", ""]);
        assert_eq!(planned("a", "!sub old", "none", true), ["a", "", "", "!sub", ""]);
        assert_eq!(planned("! a", "old", "*", true), ["!", "", "", "", ""]);
        assert_eq!(planned("a !sub", "a !sub old", "sub", true), ["", "a", "old", "", ""]);
    }

    #[test]
    fn temporary_files_are_not_copied_and_go_even_without_delete() {
        let (ours, theirs) = (".quarry-get-1-0.partial", "sub/.quarry-get-2-0.partial");
        assert_eq!(planned(ours, theirs, "none", false), ["", "", "", "", theirs]);
    }
}
