//! The rules for copying, moving and deleting checkpoints. The commands, the Python package and the gateway all call
//! them, so that a guard holds in each. [`Run`](crate::Run) applies them itself.
//!
//! | rule | kept by |
//! | --- | --- |
//! | A move deletes a source only when its own, distinct target holds its bytes. | [`check_targets`], [`check_overlap`], [`secure_copy`] |
//! | The files of a step share one fate. | [`MarkerPlan`], [`RequiredPart`], [`marker_ttl`], and the cluster's markers |
//! | No file of a save has the name of another save's. | [`with_files_renamed`] |
//! | The files of a replaced save stay until the origin has the new marker. | [`remove_unused_files`] |
//! | A marker's parts are the ones that it was saved with. | [`find_replaced_part`] |
//! | No call silently leaves a run without a checkpoint that lasts. | [`await_successors`], [`RunWatch`] |
//! | A delete follows the uploads beside it, and a pointer its weights. | [`UploadWait`], [`is_pointer`], [`COMMIT_FILE`] |
//! | A copy keeps the milestones and the best model from a prune. | [`missing_marks`], [`is_mark`] |
//! | Only a run without a checkpoint is reported as new. | [`Resume::refusal`](crate::Resume::refusal) |
//!
//! A rule that lets a call go on returns warnings, which the caller must show.

pub use super::{
    replaced::find_replaced_part,
    rotation::{REMOVAL_TIMEOUT, UploadWait},
    successors::await_successors,
    unused::remove_unused_files,
    watch::RunWatch,
};
pub use crate::objects::moves::{Clash, ObjectLocation, SecuredCopy, check_overlap, check_targets, secure_copy};
pub use quarry_checkpoint::{
    contents::with_files_renamed,
    marks::{BEST_STEP, MILESTONE, is_mark, missing_marks},
    names::{
        COMMIT_FILE, METADATA, PART_SUFFIX, SAVED_MS, is_marker_by_name, is_pointer, parts_prefix, save_time,
        with_save_time,
    },
    parts::{FoundPart, PartFault, RequiredPart, marker_ttl},
    plan::{MarkerPlan, PathIndex},
};
