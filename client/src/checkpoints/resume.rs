//! Chooses the checkpoint that a run resumes from, and reports what that choice passes over.
//!
//! This implements `Run::resume` and `Run::latest`.

use super::scanner::RunScanner;
use crate::{
    boxed,
    objects::{ObjectError, Objects},
};
use quarry_checkpoint::{
    folder::{Checkpoint, CheckpointState, metadata_key},
    layouts::{is_model_file, is_named_like_a_save},
    names::{is_marker, split},
};
use quarry_wire::object::ObjectKey;

/// The result of [`Run::resume`](super::Run::resume).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Resume {
    /// The complete checkpoint with the highest step.
    pub checkpoint: Option<Checkpoint>,
    /// The broken and unavailable checkpoints of higher steps, from the highest down. If there are some but no
    /// `checkpoint`, the run is not new: it has lost its progress.
    pub passed_over: Vec<Checkpoint>,
    /// A file of a finished save that is passed over because of its layout, such as `step-N/model/.metadata`. If there is
    /// one but no `checkpoint`, the run is not new either.
    pub other_layout: Option<ObjectKey>,
    /// A lower step that was saved after `checkpoint`, as after a rollback without a [rewind](super::Run::rewind).
    pub saved_later: Option<u64>,
    /// Why the origin's own checkpoints were not considered.
    pub origin_failure: Option<ObjectError>,
}

impl Resume {
    /// Why a trainer must not start from step 0, although no checkpoint is complete. `None` if one is, or if the run
    /// is new.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        let is_new = self.passed_over.is_empty() && self.other_layout.is_none();
        if self.checkpoint.is_some() || is_new {
            return None;
        }
        Some(self.warnings().join("; "))
    }

    /// A sentence for each reason why the trainer may not continue where its user expects.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(Checkpoint { key, state, detail, .. }) = self.passed_over.first() {
            let more = match self.passed_over.len() - 1 {
                0 => String::new(),
                count => format!(", and {count} more cannot be loaded"),
            };
            let result = self.checkpoint.as_ref().map_or_else(
                || "no checkpoint of the run is complete".to_owned(),
                |checkpoint| format!("the run resumes from step {}", checkpoint.step),
            );
            warnings.push(format!("{result}: {key} is {} ({detail}){more}", state.name()));
        }
        if let Some(key) = self.other_layout.clone() {
            warnings.push(ObjectError::UnknownLayout { key }.to_string());
        }
        if let Some(Checkpoint { step, .. }) = self.checkpoint {
            warnings.extend(self.saved_later.map(|lower| rollback_warning(lower, step)));
            let outage = |error| format!("the origin did not answer, and may have a later step than {step}: {error}");
            warnings.extend(self.origin_failure.as_ref().map(outage));
        }
        warnings
    }
}

pub(super) fn rollback_warning(saved_last: u64, highest: u64) -> String {
    format!(
        "step {saved_last} was saved after step {highest}, but the run resumes from {highest}; \
         if it was rolled back, rewind it to step {saved_last}, but not if another tool has only copied it"
    )
}

#[boxed]
pub(super) async fn resume(objects: &Objects, prefix: &str) -> Result<Resume, ObjectError> {
    let mut found = search(objects.clone(), prefix).await?;
    // Only the origin can show that a run is new.
    if found.checkpoint.is_none() && objects.options.cluster_only && objects.policy().origin.is_some() {
        found = search(objects.with_options((*objects.options).clone().cluster_only(false)), prefix).await?;
    }
    match found {
        Resume { checkpoint: None, origin_failure: Some(error), .. } => Err(error),
        found => Ok(found),
    }
}

/// Examines the steps from the highest down to the first complete one, and notes those that it passes over.
async fn search(objects: Objects, prefix: &str) -> Result<Resume, ObjectError> {
    let scanner = RunScanner::new(objects);
    let mut folders = scanner.folders(prefix).await?;
    let mut found = Resume::default();
    while let Some((step, key)) = folders.pop() {
        let folder = Box::pin(scanner.folder(step, key)).await?;
        found.other_layout = found.other_layout.or(folder.other_layout);
        match folder.checkpoint.state {
            CheckpointState::Complete => {
                folders.retain(|(lower, _)| *lower < step);
                let last = scanner.saved_last(&folders).await?;
                found.saved_later =
                    last.filter(|(at, _)| folder.saved.is_some_and(|saved| saved < *at)).map(|(_, lower)| lower);
                found.checkpoint = Some(folder.checkpoint);
                break;
            }
            CheckpointState::Incomplete => {}
            _ => found.passed_over.push(folder.checkpoint),
        }
    }
    if found.checkpoint.is_none() && found.other_layout.is_none() {
        found.other_layout = Box::pin(find_save_outside_steps(&scanner, prefix)).await?;
    }
    Ok(Resume { origin_failure: scanner.origin_failure(), ..found })
}

/// A file of a finished save in the run's own folder, or in one whose name a run does not take for a step.
async fn find_save_outside_steps(scanner: &RunScanner, prefix: &str) -> Result<Option<ObjectKey>, ObjectError> {
    let children = scanner.children(prefix).await?;
    for file in children.entries {
        let name = split(file.key.as_str()).1;
        if is_marker(name) || (is_named_like_a_save(name) && is_model_file(name)) {
            return Ok(Some(file.key));
        }
    }
    for key in children.folders.iter().rev().map(|folder| folder.trim_end_matches('/')) {
        if Checkpoint::step_of(key).is_some() || !is_named_like_a_save(split(key).1) {
            continue;
        }
        // The step is only a label here.
        let folder = scanner.folder(0, key.to_owned()).await?;
        if folder.is_complete() {
            return Ok(Some(metadata_key(key)?));
        }
        if folder.other_layout.is_some() {
            return Ok(folder.other_layout);
        }
    }
    Ok(None)
}
