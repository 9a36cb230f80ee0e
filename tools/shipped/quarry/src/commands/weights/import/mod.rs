//! `quarry weights import`: publishes the files of a model as a version, whole or not at all.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command` | the steps of an import |
//! | `source`, `folder` | which files are the model, and whether they are complete |
//! | `file`, `header`, `entries` | one file, and its JSON in bounded memory |
//! | `pieces`, `finite` | the parts in which tensors are read, and the check of their values |
//! | `guard`, `receipt` | whether the import may replace the current version, and the record by which it knows a repeat |

mod command;
mod entries;
mod file;
mod finite;
mod folder;
mod guard;
mod header;
mod pieces;
mod receipt;
mod source;

pub(super) use command::{Outcome, import};
pub(super) use guard::Request;
pub(super) use receipt::Receipt;
