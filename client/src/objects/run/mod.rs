//! The checkpoints of one training run. Each is a folder, which is complete once it has `.metadata`.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | `Run` and its calls |
//! | `names` | the steps in folder names, and the names that a save leaves |
//! | `marks` | the marks of milestones and of the best model |
//! | `contents` | the files that the bytes of a `.metadata` refer to |
//! | `parts` | deciding whether an object is the part that a marker requires |
//! | `replaced` | the same for a marker that only the origin has, which names no versions |
//! | `plan` | the order of the copies or deletes of one call |
//! | `layouts` | recognising finished saves that have no `.metadata` |
//! | `scanner` | collecting what the shards and the origin have in a folder |
//! | `folder` | deciding from those facts whether a checkpoint loads, and from where |
//! | `durability` | ranking checkpoints by what they survive |
//! | `resume` | choosing the checkpoint to continue from |
//! | `retention` | choosing the folders to keep |
//! | `prune` | deleting the others |
//! | `foreign` | the files in a step's folder that a prune leaves |
//! | `successors`, `watch` | protecting a run from copies and deletes by key |
//! | `rotation` | making a delete wait for the uploads beside it, in any layout |
//! | `unused` | deleting the files of a save that another has replaced |
//! | `rewind` | deleting the steps that the caller names |
//! | `persist` | uploading one checkpoint on request |
//! | `markers` | the list of objects that must be uploaded before a marker |

pub(super) mod contents;
mod durability;
mod folder;
mod foreign;
mod handle;
mod layouts;
pub(super) mod markers;
pub(super) mod marks;
pub(super) mod names;
pub(super) mod parts;
mod persist;
pub(super) mod plan;
mod prune;
pub(super) mod replaced;
mod resume;
mod retention;
mod rewind;
pub(super) mod rotation;
mod scanner;
pub(super) mod successors;
pub(super) mod unused;
pub(super) mod watch;

pub use folder::{Checkpoint, CheckpointState};
pub use handle::{Run, Steps};
pub use prune::{Pruned, Pruning};
pub use resume::Resume;
pub use retention::Retention;
pub use rewind::Removal;

use handle::{pause_after, url_of};
