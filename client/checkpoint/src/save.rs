//! The steps that make a save appear whole or not at all. A driver runs each [`Action`], and reports what it has found.
//!
//! A save puts its parts under names that no other save uses, and then creates their marker. So it never replaces a file
//! of another save, not even one that it cannot see because the origin is away.
//!
//! A save may delete the parts of an earlier one, which may be dead or only slow. It first puts a *notice* for each part
//! and then looks for a marker. A save first puts its marker and then looks for notices and for its parts. So one of the
//! two sees the other. A notice stays until a save of its folder is complete.
//!
//! All names are paths within the save's folder. Keeps *A save that returns has its parts*.

use crate::{
    marks::{BEST_STEP_PREFIX, MILESTONE},
    names::{METADATA, NOTICE_SUFFIX, PART_SUFFIX, parts_prefix},
};
use quarry_wire::{object::UploadState, version::Version};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

/// What a stat or a listing shows of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seen {
    /// `None` unless Quarry wrote the object.
    pub version: Option<Version>,
    /// `None` if only the origin knows the object.
    pub state: Option<UploadState>,
}

/// Objects by their names.
pub type Found = BTreeMap<String, Seen>;

/// What the driver does next. `List` and `Stat` ask only the cluster, and their result is the next event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Put an empty object under each name, unless it exists. These are never uploaded.
    PutNotices(Vec<String>),
    /// Put the marker, with the list of its parts.
    PutMarker,
    /// List the objects whose names begin with this text.
    List(String),
    Stat(Vec<String>),
    /// Delete the marker if it still has the version of the put.
    WithdrawMarker,
    /// The end: no marker can refer to these files any more, so the driver may delete them.
    Succeed(Vec<String>),
    /// The end: another save is in the way, or a part is gone.
    Fail,
}

/// One of the two exchanges of a save: clearing the folder before it puts a part, or its commit after the last.
#[derive(Debug)]
pub struct Save(State);

/// Each state is named after the action that is running.
#[derive(Debug)]
enum State {
    PuttingNotices(Clearing),
    CheckingMarkers(Clearing),
    PuttingMarker(Commit),
    Listing(Commit),
    CheckingParts { parts: Found, leftovers: Vec<String> },
    Withdrawing,
    Ended,
}

#[derive(Debug)]
struct Clearing {
    doomed: Vec<String>,
    replaced: Option<Version>,
}

#[derive(Debug)]
struct Commit {
    marker: String,
    parts: Found,
    may_replace: bool,
}

impl Save {
    /// Frees the room that `leftovers` take. It fails if the folder has a marker other than the version `replaced`,
    /// which must not refer to them.
    pub fn clear(leftovers: &Found, replaced: Option<Version>) -> (Self, Action) {
        // The cluster frees uploaded parts when it needs their room, and the origin may have a marker for them.
        let takes_room = |name: &str, seen: &Seen| seen.state != Some(UploadState::Uploaded) && !is_notice(name);
        let doomed: Vec<String> =
            leftovers.iter().filter(|(name, seen)| takes_room(name, seen)).map(|(name, _)| name.clone()).collect();
        if doomed.is_empty() {
            return (Self(State::Ended), Action::Succeed(doomed));
        }
        let notices: BTreeSet<String> = doomed.iter().filter_map(|name| notice_for(name)).collect();
        (Self(State::PuttingNotices(Clearing { doomed, replaced })), Action::PutNotices(Vec::from_iter(notices)))
    }

    /// Puts `marker` for `parts`, and finds the leftovers beside it.
    ///
    /// With `may_replace`, the origin may have another marker until this one arrives, so uploaded leftovers stay.
    pub fn commit(marker: String, parts: Found, may_replace: bool) -> (Self, Action) {
        (Self(State::PuttingMarker(Commit { marker, parts, may_replace })), Action::PutMarker)
    }

    /// Takes the objects that the last action has found. A driver whose action has failed stops, like one that dies.
    pub fn step(&mut self, found: &Found) -> Action {
        let (state, action) = mem::replace(&mut self.0, State::Ended).after(found);
        self.0 = state;
        action
    }
}

impl State {
    fn after(self, found: &Found) -> (Self, Action) {
        match self {
            Self::PuttingNotices(clearing) => {
                let of_ranks: BTreeSet<String> = clearing.doomed.iter().filter_map(|name| rank_marker(name)).collect();
                let markers = [METADATA.to_owned()].into_iter().chain(of_ranks).collect();
                (Self::CheckingMarkers(clearing), Action::Stat(markers))
            }
            Self::CheckingMarkers(Clearing { doomed, replaced }) => {
                let is_free = found.values().all(|marker| marker.version == replaced);
                (Self::Ended, if is_free { Action::Succeed(doomed) } else { Action::Fail })
            }
            Self::PuttingMarker(commit) => {
                let start = parts_prefix(&commit.marker).unwrap_or_default();
                (Self::Listing(commit), Action::List(start))
            }
            Self::Listing(Commit { marker: _, parts, may_replace }) => {
                if parts.keys().filter_map(|part| notice_for(part)).any(|notice| found.contains_key(&notice)) {
                    return (Self::Withdrawing, Action::WithdrawMarker);
                }
                let mut leftovers = leftovers(found, |name| parts.contains_key(name));
                if may_replace {
                    leftovers.retain(|name| found[name].state != Some(UploadState::Uploaded));
                }
                // A listing is no snapshot, so only a later stat shows that no part went before its notice did.
                let names = parts.keys().cloned().collect();
                (Self::CheckingParts { parts, leftovers }, Action::Stat(names))
            }
            Self::CheckingParts { parts, leftovers } => {
                if parts.iter().all(|(name, part)| found.get(name).and_then(|now| now.version) == part.version) {
                    (Self::Ended, Action::Succeed(leftovers))
                } else {
                    (Self::Withdrawing, Action::WithdrawMarker)
                }
            }
            Self::Withdrawing | Self::Ended => (Self::Ended, Action::Fail),
        }
    }
}

/// The files of saves among `files`, without those that are used or belong to the marker of a single rank.
pub fn leftovers<T>(files: &BTreeMap<String, T>, is_used: impl Fn(&str) -> bool) -> Vec<String> {
    let has_rank_marker = |name: &str| rank_marker(name).is_some_and(|marker| files.contains_key(&marker));
    files.keys().filter(|name| owner(name).is_some() && !is_used(name) && !has_rank_marker(name)).cloned().collect()
}

/// The name of the notice that precedes the delete of a file. `None` unless a save gives such a name.
pub fn notice_for(name: &str) -> Option<String> {
    Some(format!("{}{NOTICE_SUFFIX}", owner(name)?))
}

fn is_notice(name: &str) -> bool {
    notice_for(name).as_deref() == Some(name)
}

/// The marker that a shard has if its rank has saved on its own.
fn rank_marker(name: &str) -> Option<String> {
    let (rank, _) = owner(name)?.strip_prefix("__")?.split_once('_')?;
    Some(format!("__{rank}{METADATA}"))
}

/// The start of a name up to its `save-ID`, if it is that of a shard (`__RANK_NUMBER.save-ID.distcp`), of a file of the
/// Trainer (`save-ID/FILE`), of a mark, or of the notice for one of these.
fn owner(name: &str) -> Option<&str> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let (stem, rest) = name.split_once("save-")?;
    let (id, end) = rest.split_at_checked(16)?;
    let shard = stem.strip_prefix("__").and_then(|it| it.strip_suffix('.')?.split_once('_'));

    let has_stem = stem.is_empty() || shard.is_some_and(|(rank, number)| is_number(rank) && is_number(number));
    let has_id = id.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let is_mark = |mark: &str| mark == MILESTONE || mark.strip_prefix(BEST_STEP_PREFIX).is_some_and(is_number);
    let has_end = [PART_SUFFIX, NOTICE_SUFFIX].contains(&end)
        || end.strip_prefix('/').is_some_and(|file| !file.is_empty())
        || end.strip_prefix('.').is_some_and(is_mark);
    if has_stem && has_id && has_end { name.strip_suffix(end) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "save-0123456789abcdef";

    #[test]
    fn the_files_of_a_save_have_notices_and_no_others() {
        for end in [".distcp", "/inner/weights", ".milestone", ".best-step-7", ".removed"] {
            assert_eq!(notice_for(&format!("{ID}{end}")), Some(format!("{ID}.removed")));
        }
        assert_eq!(notice_for(&format!("__12_0.{ID}.distcp")), Some(format!("__12_0.{ID}.removed")));
        for name in ["__0_0.distcp", "ID", "ID/", "ID.json", "ID0.distcp", "a/ID.distcp", "__0.ID.distcp"] {
            assert_eq!(notice_for(&name.replace("ID", ID)), None, "{name}");
        }
    }

    #[test]
    fn the_shard_of_a_rank_with_its_own_marker_is_no_leftover() {
        let names = ["__1.metadata", "__1_0.ID.distcp", "__10_0.ID.distcp", "eval.json"];
        let files = BTreeMap::from(names.map(|name| (name.replace("ID", ID), ())));
        assert_eq!(leftovers(&files, |_| false), [format!("__10_0.{ID}.distcp")]);
    }
}
