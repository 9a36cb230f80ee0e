//! Recognises finished saves that a run cannot resume from, so that it does not report itself as new.
//!
//! Only names are known here. A wrong guess causes an error or a warning, and never a delete.
//!
//! A *part* is a `.distcp` file, which one rank (process) of PyTorch writes. A *marker* here is the `.metadata` of a
//! folder or the `__RANK.metadata` of one rank, which is written after its parts.

use crate::names::{COMMIT_FILE, PART_SUFFIX, is_covered, is_marker, is_written_by_save, parts_prefix, split};
use std::collections::BTreeSet;

/// The ends of the files that hold a whole model, or that Transformers writes after its weights.
const MODEL_SUFFIXES: [&str; 7] =
    [".pt", ".pth", ".ckpt", ".safetensors", "model.bin", ".index.json", "trainer_state.json"];
/// The files at the top of a step of Orbax. On a local disk it renames the finished folder, and needs no commit file.
const ORBAX_FILES: [&str; 2] = [COMMIT_FILE, "_CHECKPOINT_METADATA"];
/// The words that trainers put beside the number of a save.
const STEP_WORDS: [&str; 6] = ["step", "iter", "epoch", "checkpoint", "ckpt", "model"];
/// The names of saves without a number, and of the folders that trainers make for their saves.
const SAVE_NAMES: [&str; 6] = ["last", "latest", "best", "final", "checkpoint", "checkpoints"];

/// The file that shows a finished save in a folder without `.metadata`. `names` are the paths within the folder.
pub fn finished_save<'a>(names: &[&'a str]) -> Option<&'a str> {
    if let Some(marker) = names.iter().find(|name| is_marker(name)) {
        return if lacks_a_marker(names) { None } else { Some(marker) };
    }
    if names.iter().any(|name| is_written_by_save(name) || name.ends_with(PART_SUFFIX)) {
        return None;
    }
    names.iter().copied().find(|name| is_model_file(name) || ORBAX_FILES.contains(name))
}

/// Whether a rank or a subfolder has written a part and no marker, while another one has finished.
fn lacks_a_marker(names: &[&str]) -> bool {
    let covered: BTreeSet<String> = names.iter().filter_map(|name| parts_prefix(name)).collect();
    let has_marker_at_top = covered.iter().any(|prefix| !prefix.contains('/'));
    names.iter().filter(|name| name.ends_with(PART_SUFFIX)).any(|part| {
        // A failed save in the usual layout may have left this part, before the step was saved in subfolders.
        let is_of_other_save = split(part).0.is_empty() && !has_marker_at_top;
        !is_of_other_save && !is_covered(part, &covered)
    })
}

pub fn is_model_file(name: &str) -> bool {
    MODEL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Whether a file or folder is named as other trainers name a save, like `global_step100` or `last.ckpt`.
pub fn is_named_like_a_save(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let stem = MODEL_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(&name);
    let mut after_words = STEP_WORDS.iter().filter_map(|word| Some(stem.rsplit_once(word)?.1));
    SAVE_NAMES.contains(&stem) || after_words.any(starts_with_number)
}

/// A size such as `7b` is no number.
fn starts_with_number(text: &str) -> bool {
    let first_word = text.split(['-', '_', '=']).find(|word| !word.is_empty());
    first_word.is_some_and(|word| word.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finished(names: &str) -> Option<&str> {
        finished_save(&Vec::from_iter(names.split(' ')))
    }

    #[test]
    fn markers_of_ranks_or_subfolders_and_whole_models_show_a_finished_save() {
        assert_eq!(finished("__0.metadata __0_0.distcp __1.metadata __1_0.distcp"), Some("__0.metadata"));
        assert_eq!(finished("__0_0.distcp model/.metadata model/__0_0.distcp"), Some("model/.metadata"));
        assert_eq!(finished("config.json model.safetensors"), Some("model.safetensors"));
    }

    #[test]
    fn a_shard_without_its_marker_shows_an_unfinished_save() {
        for names in [
            "__0_0.distcp .metadata.tmp extra.pt",
            "__1.metadata __1_0.distcp __10_0.distcp",
            "__0.metadata __0_0.save-0123456789abcdef.distcp __1_0.save-fedcba9876543210.distcp",
            "model/.metadata model/__0_0.distcp optimizer/__0_0.distcp",
            "save-0123456789abcdef/model.safetensors",
            "eval.json",
        ] {
            assert_eq!(finished(names), None, "{names}");
        }
    }

    #[test]
    fn the_names_of_saves_differ_from_those_of_base_models() {
        assert!(
            ["global_step100", "iter_0000100", "epoch=3-step=40.ckpt", "last.ckpt"]
                .into_iter()
                .all(is_named_like_a_save)
        );
        assert!(!["pretrained", "llama-3", "init-7b.ckpt", "model-7b"].into_iter().any(is_named_like_a_save));
    }
}
