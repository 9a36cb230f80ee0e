//! The names in a run: those of its steps, and those that only a save of Quarry or PyTorch leaves. No I/O.

/// The object that makes its folder a checkpoint.
pub(super) const METADATA: &str = ".metadata";
/// An empty object that records the delete of its folder, for the time after `.metadata` is gone.
pub(super) const DELETING: &str = ".deleting";
/// The end of the folder that holds a checkpoint while a persist writes it again.
pub(super) const STAGE_SUFFIX: &str = ".persisting";
pub(super) const PART_SUFFIX: &str = ".distcp";

/// The names in the user metadata of `.metadata`. The first marks a checkpoint that a prune keeps by default.
pub(super) const MILESTONE: &str = "milestone";
/// The step of the best model so far, which a trainer that resumes from this checkpoint needs too.
pub(super) const BEST_STEP: &str = "best_step";
/// The time of the save in milliseconds since 1970, if the checkpoint was written again later.
pub(super) const SAVED_MS: &str = "saved_ms";

/// The step of a folder with one of the usual names.
pub(super) fn step_of(name: &str) -> Option<u64> {
    let name = name.strip_suffix(STAGE_SUFFIX).unwrap_or(name);
    let digits = ["step-", "step_", "checkpoint-", ""].iter().find_map(|start| name.strip_prefix(start))?;
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

/// Whether PyTorch or Quarry's Python package writes a file of this relative name before `.metadata`.
pub(super) fn is_written_by_save(name: &str) -> bool {
    match name.split_once('/') {
        Some((folder, _)) => {
            folder.strip_prefix("save-").is_some_and(|id| id.len() == 16 && id.bytes().all(|it| it.is_ascii_hexdigit()))
        }
        None => [PART_SUFFIX, ".metadata.tmp", ".metadata.waiting"].iter().any(|end| name.ends_with(end)),
    }
}

/// Whether `prefix` is the result of [`Run::key`](super::Run::key), and `key` lies in the folder of another step.
pub(crate) fn is_of_other_step(prefix: &[u8], key: &str) -> bool {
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
}
