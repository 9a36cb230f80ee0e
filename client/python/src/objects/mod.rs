//! The operations on objects. Files, ranges and iteration are left to `quarry_store`.
//!
//! No call has a deadline of its own, because a transfer may take hours. The handle's timeout bounds each step.
//! Futures are boxed, so that `Call` is compiled once per type of result.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | the calls on a namespace of objects |
//! | `reader`, `writer`, `multipart` | reads and puts that take several calls |
//! | `run`, `rules`, `save` | checkpoints |
//! | `terms`, `stat` | options from Python, and metadata for it |

mod handle;
mod multipart;
mod reader;
mod rules;
mod run;
mod save;
mod stat;
mod terms;
mod writer;

pub(crate) use handle::Objects;
pub(crate) use multipart::Multipart;
pub(crate) use reader::Reader;
pub(crate) use rules::{Rules, RunWatch};
pub(crate) use run::{Run, span};
pub(crate) use save::Save;
pub(crate) use terms::{Spec, upload_mode};
pub(crate) use writer::Writer;

use handle::{LIST_LIMIT, object_key};
use stat::Stat;
