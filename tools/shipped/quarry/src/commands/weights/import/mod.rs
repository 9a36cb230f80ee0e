//! `quarry weights import`: publishes the files of a model as a version, whole or not at all.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command` | the steps of an import |
//! | `source`, `folder` | which files are the model, and whether they are complete |
//! | `place`, `file`, `header`, `entries` | a folder, one file, and its JSON in bounded memory |
//! | `finite` | the check of the tensors' values |
//! | `guard`, `receipt` | whether the import may replace the current version, and the record by which it knows a repeat |

mod command;
mod entries;
mod file;
mod finite;
mod folder;
mod guard;
mod header;
mod place;
mod receipt;
mod source;

pub(super) use command::{Outcome, import};
pub(super) use guard::Request;
pub(super) use receipt::Receipt;
