//! The description and the result of one transfer of a file or object. Commands such as `cp` build the jobs, and
//! `Transfers` runs them.

use crate::commands::objects::{input::Source, markers::Naming};
use futures::future::LocalBoxFuture;
use quarry_client::{ObjectKey, ObjectStat, Objects, rules::ObjectLocation};
use quarry_tools_common::exit::Failure;
use std::{collections::BTreeSet, path::PathBuf};

#[derive(Clone)]
pub(in crate::commands::objects) enum Target {
    Object(Objects, ObjectKey),
    /// The file that the user named.
    File(PathBuf),
    /// A relative path in the folder that the user named.
    InFolder(PathBuf, PathBuf),
    Stdout,
}

impl Target {
    /// `None` for a file or stream that the user named, which may take several sources.
    pub(crate) fn location(&self) -> Option<ObjectLocation> {
        match self {
            Self::Object(objects, key) => Some(objects.location(key)),
            Self::InFolder(root, relative) => Some(ObjectLocation::of_file(&root.join(relative))),
            Self::File(_) | Self::Stdout => None,
        }
    }
}

/// One transfer, or the reason why it cannot start.
pub(in crate::commands::objects) struct Job {
    /// The name in messages.
    pub(crate) name: String,
    pub(crate) plan: Result<(Source, Target), Failure>,
}

/// The jobs that start only after all others have ended, and after something in their way is deleted.
pub(in crate::commands::objects) struct Blocked<'a> {
    pub(crate) jobs: BTreeSet<usize>,
    pub(crate) clear: LocalBoxFuture<'a, Result<(), Failure>>,
}

/// A job that has started.
#[derive(Clone, Copy)]
pub(super) struct Step<'a> {
    pub(super) job: usize,
    /// Its source, unless a read of that had begun before.
    pub(super) source: Option<&'a Source>,
    /// Set for a marker.
    pub(super) naming: Option<&'a Naming>,
}

/// The result of a transfer.
#[derive(Clone)]
pub(in crate::commands::objects) struct Copied {
    /// The target if that is an object, else the source.
    pub(crate) stat: ObjectStat,
    /// The source, if that is an object.
    pub(crate) source: Option<ObjectStat>,
    pub(crate) bytes: u64,
    /// The target had these bytes before.
    pub(crate) already: bool,
}
