//! The names in a run: those of its steps, and those that only a save of Quarry or PyTorch leaves.
//!
//! A checkpoint's *parts* are its data files. PyTorch writes a *marker* after them: `.metadata`, or one for each rank
//! (process). This module recognises markers by name, whether or not they were put with a list of objects.

use crate::marks::{is_mark, is_save_id};
use quarry_wire::{object::Metadata, units::millis};
use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

/// The object that makes its folder a checkpoint.
pub const METADATA: &str = ".metadata";
/// An empty object that records the delete of its folder, for the time after `.metadata` is gone.
pub const DELETING: &str = ".deleting";
/// The end of the folder in which a persist of release 0.4.0 kept a copy. After an interruption, it may be the only one.
pub const STAGE_SUFFIX: &str = ".persisting";
/// The end of the name of a data file of PyTorch.
pub const PART_SUFFIX: &str = ".distcp";
/// The end of the empty file by which a save announces the delete of a leftover.
pub(crate) const NOTICE_SUFFIX: &str = ".removed";
/// The file by which Orbax declares its folder complete. It is deleted before the rest of that folder.
pub const COMMIT_FILE: &str = "commit_success.txt";

/// In the user metadata of `.metadata`: the time of the save in milliseconds since 1970, if it was copied later.
pub const SAVED_MS: &str = "saved_ms";

/// The step of a folder with one of the usual names.
pub fn step_of(name: &str) -> Option<u64> {
    let name = name.strip_suffix(STAGE_SUFFIX).unwrap_or(name);
    let digits = ["step-", "step_", "checkpoint-", ""].iter().find_map(|start| name.strip_prefix(start))?;
    if digits.starts_with('+') { None } else { digits.parse().ok() }
}

/// Splits a path after its last slash.
pub fn split(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |slash| slash + 1))
}

/// The path that leads from `folder` to `key`. A folder is empty or ends with a slash.
pub fn relative(mut folder: &str, key: &str) -> String {
    let mut ups = 0;
    loop {
        if let Some(rest) = key.strip_prefix(folder) {
            return "../".repeat(ups) + rest;
        }
        (folder, ups) = (split(&folder[..folder.len() - 1]).0, ups + 1);
    }
}

/// The reverse of [`relative`]; `None` if the path leads above the top.
pub fn resolve(mut folder: &str, mut relative: &str) -> Option<String> {
    while let Some(rest) = relative.strip_prefix("../") {
        (folder, relative) = (split(folder.strip_suffix('/')?).0, rest);
    }
    Some(format!("{folder}{relative}"))
}

/// The innermost folder above `key` that is named like a step, without a slash at its end.
pub fn step_folder_of(key: &str) -> Option<&str> {
    key.rmatch_indices('/').map(|(slash, _)| &key[..slash]).find(|folder| step_of(split(folder).1).is_some())
}

/// How the paths of the parts begin, if `path` is PyTorch's `.metadata`, or the `__RANK.metadata` of one rank.
///
/// Such a file is copied after its parts, and deleted before them.
#[must_use]
pub fn parts_prefix(path: &str) -> Option<String> {
    let (folder, name) = split(path);
    let rank = name.strip_suffix(METADATA)?;
    if rank.is_empty() {
        return Some(folder.to_owned());
    }
    let digits = rank.strip_prefix("__")?;
    if digits.is_empty() || !digits.bytes().all(|it| it.is_ascii_digit()) {
        return None;
    }
    Some(format!("{folder}{rank}_"))
}

/// Whether `prefixes` has the [`parts_prefix`] of the marker of a part's folder or rank.
pub fn is_covered(part: &str, prefixes: &BTreeSet<String>) -> bool {
    prefixes.contains(split(part).0) || part.rfind('_').is_some_and(|at| prefixes.contains(&part[..=at]))
}

/// Whether `path` is named like the file that DeepSpeed, Megatron or Orbax writes to announce a finished save.
#[must_use]
pub fn is_pointer(path: &str) -> bool {
    ["latest", "latest_checkpointed_iteration.txt", COMMIT_FILE].contains(&split(path).1)
}

pub fn is_marker(path: &str) -> bool {
    parts_prefix(path).is_some()
}

/// Whether the name of `path` suffices to make a marker: that of a rank, or `.metadata` in the folder of a step.
///
/// If neither its list nor its bytes name parts, all files with its [`parts_prefix`] are its parts.
#[must_use]
pub fn is_marker_by_name(path: &str) -> bool {
    match split(path) {
        (folder, METADATA) => step_of(split(folder.trim_end_matches('/')).1).is_some(),
        _ => is_marker(path),
    }
}

/// The time of the save, if the user metadata of a `.metadata` states it.
#[must_use]
pub fn save_time(metadata: &Metadata) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(metadata.get(SAVED_MS)?.parse().ok()?))
}

/// Adds the time of the save to the user metadata of a copy, unless that has one or is full. A run orders its
/// checkpoints by this time, in whatever order they were copied.
#[must_use]
pub fn with_save_time(metadata: Metadata, saved: SystemTime) -> Metadata {
    let Ok(since_1970) = saved.duration_since(SystemTime::UNIX_EPOCH) else { return metadata };
    if metadata.get(SAVED_MS).is_some() {
        return metadata;
    }
    let text = millis(since_1970).to_string();
    Metadata::new(metadata.iter().chain([(SAVED_MS, text.as_str())])).unwrap_or(metadata)
}

/// Whether PyTorch or Quarry's Python package writes a file of this relative name before `.metadata`.
pub fn is_written_by_save(name: &str) -> bool {
    match name.split_once('/') {
        Some((folder, _)) => is_save_id(folder),
        None if is_mark(name) || is_notice(name) => true,
        None => [PART_SUFFIX, ".metadata.tmp", ".metadata.waiting"].iter().any(|end| name.ends_with(end)),
    }
}

/// Whether `name` is that of the empty file by which a save announces the delete of a leftover.
fn is_notice(name: &str) -> bool {
    name.strip_suffix(NOTICE_SUFFIX).and_then(|part| part.rsplit('.').next()).is_some_and(is_save_id)
}

/// Whether `prefix` is the result of `Run::key`, and `key` lies in the folder of another step.
pub fn is_of_other_step(prefix: &[u8], key: &str) -> bool {
    let Ok(prefix) = str::from_utf8(prefix) else { return false };
    let name = prefix.rsplit_once('/').map_or(prefix, |(_, name)| name);
    let rest = key.strip_prefix(prefix).and_then(|rest| rest.split_once('/')).map(|(rest, _)| rest);
    step_of(name).is_some_and(|step| name == format!("step-{step}"))
        && rest.is_some_and(|rest| rest.starts_with(|it: char| it.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_usual_names_have_a_step() {
        assert_eq!(["step-7", "step_007", "checkpoint-7", "7", "step-7.persisting"].map(step_of), [Some(7); 5]);
        for other in ["", "step-", "step-+7", "step--7", "step-7.tmp", "logs", "step-99999999999999999999"] {
            assert_eq!(step_of(other), None, "{other}");
        }
    }

    #[test]
    fn only_shards_drafts_and_the_callbacks_folders_are_written_by_a_save() {
        for name in ["__0_0.distcp", ".metadata.tmp", "__3.metadata.tmp", "save-0123456789abcdef/inner/weights"] {
            assert!(is_written_by_save(name), "{name}");
        }
        assert!(is_written_by_save("__0_0.save-0123456789abcdef.removed") && !is_written_by_save("rows.removed"));
        for name in ["model.safetensors", "__0.metadata", "save-final/weights", "other/step-1/__0_0.distcp"] {
            assert!(!is_written_by_save(name), "{name}");
        }
    }

    #[test]
    fn the_key_of_a_step_covers_no_other_step() {
        assert!(is_of_other_step(b"run/step-10", "run/step-1000/a") && is_of_other_step(b"step-1", "step-10/a/b"));
        for (prefix, key) in [
            ("run/step-10", "run/step-10/0/a"),
            ("run/step-10", "run/step-10.tmp/a"),
            ("run/step-10", "run/step-100.pt"),
            ("run/step-", "run/step-10/a"),
            ("run/step-001", "run/step-00100/a"),
            ("run/1", "run/10/a"),
        ] {
            assert!(!is_of_other_step(prefix.as_bytes(), key), "{prefix} {key}");
        }
    }

    #[test]
    fn a_part_keeps_its_place_in_relation_to_its_marker() {
        assert_eq!([relative("run/2/", "run/2/a"), relative("run/2/", "run/20/a")], ["a", "../20/a"]);
        assert_eq!(resolve("copy/", "../20/a").unwrap(), "20/a");
        assert_eq!(resolve("copy/", &relative("run/2/", "a")), None);
    }
}
