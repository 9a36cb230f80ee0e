//! The marks by which a checkpoint tells a prune what to keep: itself as a milestone, and the best model.
//!
//! A mark is stated in the user metadata of `.metadata`, which a copy to a disk loses. An empty file beside it therefore
//! repeats the mark in its name: `.milestone` or `.best-step-N`, which a save prefixes with its `save-ID`. Either form
//! suffices.

use quarry_wire::object::Metadata;

/// In the user metadata of `.metadata`: `true` marks a checkpoint that a prune keeps by default.
pub const MILESTONE: &str = "milestone";
/// In the user metadata of `.metadata`: the step of the best model so far, which a trainer that resumes needs too.
pub const BEST_STEP: &str = "best_step";
pub(crate) const BEST_STEP_PREFIX: &str = "best-step-";

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Marks {
    pub is_milestone: bool,
    pub best_step: Option<u64>,
}

impl Marks {
    pub fn of_metadata(metadata: &Metadata) -> Self {
        Self {
            is_milestone: metadata.get(MILESTONE) == Some("true"),
            best_step: metadata.get(BEST_STEP).and_then(|text| text.parse().ok()),
        }
    }

    /// `names` are the paths within the checkpoint's folder.
    pub fn of_files<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut marks = Self::default();
        for (owner, mark) in names.into_iter().filter_map(|name| name.split_once('.')) {
            if owner.is_empty() || is_save_id(owner) {
                marks.is_milestone |= mark == MILESTONE;
                let best_step = mark.strip_prefix(BEST_STEP_PREFIX).and_then(|text| text.parse().ok());
                marks.best_step = marks.best_step.max(best_step);
            }
        }
        marks
    }
}

/// Whether `name` is the `save-ID` that tells the saves of Quarry's Python package apart.
pub fn is_save_id(name: &str) -> bool {
    name.strip_prefix("save-").is_some_and(|id| id.len() == 16 && id.bytes().all(|it| it.is_ascii_hexdigit()))
}

/// Whether a file of this name beside a `.metadata` marks a milestone or the best model.
#[must_use]
pub fn is_mark(name: &str) -> bool {
    Marks::of_files([name]) != Marks::default()
}

/// The empty files that a folder with the files `names` needs, to keep the marks in the user metadata of its `.metadata`.
#[must_use]
pub fn missing_marks(metadata: &Metadata, names: &[String]) -> Vec<String> {
    let stated = Marks::of_metadata(metadata);
    let found = Marks::of_files(names.iter().map(String::as_str));
    let mut missing = Vec::new();
    if stated.is_milestone && !found.is_milestone {
        missing.push(format!(".{MILESTONE}"));
    }
    if let Some(step) = stated.best_step.filter(|step| found.best_step != Some(*step)) {
        missing.push(format!(".{BEST_STEP_PREFIX}{step}"));
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_marks_say_what_the_metadata_says() {
        let metadata = Metadata::new([(MILESTONE, "true"), (BEST_STEP, "7")]).unwrap();
        let names = missing_marks(&metadata, &[]);
        assert_eq!(Marks::of_files(names.iter().map(String::as_str)), Marks::of_metadata(&metadata));
        assert_eq!(missing_marks(&metadata, &["save-0123456789abcdef.milestone".to_owned()]), [".best-step-7"]);
        assert!(!["eval.milestone", "inner/.milestone", ".milestones", ".best-step-"].into_iter().any(is_mark));
    }
}
