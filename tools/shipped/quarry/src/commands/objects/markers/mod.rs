//! Keeps the promise of a marker through copies and deletes: where it exists, so do its parts.
//!
//! A marker is an object that names others, or a file or object called `.metadata` or `__RANK.metadata`. Its parts are
//! those on its list and those that its bytes refer to. Only in the folder of a step, a `.metadata` with neither needs
//! everything beside it. A marker is copied after its parts and deleted before them.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `scan` | reading each marker, and refusing a broken one before any byte moves |
//! | `earlier` | the parts that a command leaves out, and that the destination must have already |
//! | `faults` | the messages about a broken marker |
//! | `removal` | running deletes in the order of the client's `MarkerPlan` |
//! | `copying` | running copies in that order |

mod copying;
mod earlier;
mod faults;
mod removal;
mod scan;

pub(super) use copying::{Markers, delete_marker};
pub(super) use removal::{Left, Removal};

use crate::commands::objects::{input::Stamp, transfer::Target};
use quarry_client::{ObjectKey, ObjectStat, Version};
use quarry_tools_common::exit::Failure;
use std::{
    cell::Cell,
    collections::BTreeMap,
    time::{Duration, SystemTime},
};
use tokio::sync::OnceCell;

/// Where a job stands among the others, even if it cannot start.
pub(super) struct Place {
    /// The path or URL of its target.
    pub(super) target: String,
    /// What a listing says about its source.
    pub(super) listed: Option<ObjectStat>,
    /// Whether the command line names its source, and not a folder above it.
    pub(super) is_named: bool,
}

/// What the scan has found out about one marker.
#[derive(Default)]
struct Marker {
    /// The jobs that copy its parts, with the versions that it names.
    parts: BTreeMap<usize, Option<Version>>,
    /// Its parts that the destination has already.
    others: Vec<(ObjectKey, Version)>,
    /// The state of its source during the scan, by which the copy detects a change.
    stamp: Option<Stamp>,
    saved: Option<SystemTime>,
    target: Option<Target>,
    /// Why it must not be copied.
    fault: Option<Failure>,
    /// Whether the destination had such a marker, which was removed so that a part could be replaced.
    retracted: OnceCell<Result<bool, Failure>>,
    /// The checksum of the object that the command has removed or overwritten in the marker's place.
    earlier_checksum: Cell<Option<u32>>,
    /// Whether its copy has taken the place of another save's marker.
    has_replaced: Cell<bool>,
}

/// What the copy of a marker needs besides its bytes.
pub(super) struct Naming {
    pub(super) parts: BTreeMap<ObjectKey, Version>,
    /// The source to which the parts belong.
    pub(super) stamp: Option<Stamp>,
    /// When the checkpoint was saved.
    pub(super) saved: Option<SystemTime>,
    /// The TTL with which it ends before its parts, if those expire.
    pub(super) ttl: Option<Duration>,
}
