//! Chooses the checkpoint that a run resumes from, and reports what that choice passes over.

use super::{
    folder::{Checkpoint, CheckpointState},
    survey::Survey,
};
use crate::{
    boxed,
    objects::{Objects, error::ObjectError},
};

/// The result of [`Run::resume`](super::Run::resume).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Resume {
    /// The complete checkpoint with the highest step.
    pub checkpoint: Option<Checkpoint>,
    /// The broken and unavailable checkpoints of higher steps, from the highest down. If there are some but no
    /// `checkpoint`, the run is not new: it has lost its progress.
    pub passed_over: Vec<Checkpoint>,
    /// A lower step that was saved after `checkpoint`, as after a rollback without a [rewind](super::Run::rewind).
    pub saved_later: Option<u64>,
    /// Why the origin's own checkpoints were not considered.
    pub origin_failure: Option<ObjectError>,
}

impl Resume {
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
         if it was rolled back, rewind it to step {saved_last}"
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

async fn search(objects: Objects, prefix: &str) -> Result<Resume, ObjectError> {
    let survey = Survey::new(objects);
    let mut folders = survey.folders(prefix).await?;
    let mut found = Resume::default();
    while let Some((step, key)) = folders.pop() {
        let folder = Box::pin(survey.folder(step, key)).await?;
        match folder.checkpoint.state {
            CheckpointState::Complete => {
                folders.retain(|(lower, _)| *lower < step);
                let last = survey.saved_last(&folders).await?;
                found.saved_later =
                    last.filter(|(at, _)| folder.saved.is_some_and(|saved| saved < *at)).map(|(_, lower)| lower);
                found.checkpoint = Some(folder.checkpoint);
                break;
            }
            CheckpointState::Incomplete => {}
            CheckpointState::Broken | CheckpointState::Unavailable => found.passed_over.push(folder.checkpoint),
        }
    }
    Ok(Resume { origin_failure: survey.origin_failure(), ..found })
}
