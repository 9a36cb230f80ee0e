//! Objects: sessions, manifests and tombstones. Their pages are durable values, which each of them owns.
//!
//! The shard never contacts an origin. It records what the leader states about one, and decides when pages may go.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command`, `apply` | the commands, and their dispatch |
//! | `store` | storing and removing a record with its pages |
//! | `sessions` | opening and publishing, and which pages may be committed |
//! | `multipart` | sessions whose pages arrive in parts |
//! | `attempts`, `completion` | which attempt becomes a part, and how a completion names it |
//! | `record`, `table` | manifests and tombstones, with their indexes |
//! | `extras` | the fields that state version 9 adds to sessions and records |
//! | `digests` | the fields that state version 10 adds |
//! | `uploads` | the states of an upload, holds and eviction |
//! | `overwrite` | the conditions of a put, and what a version inherits from earlier ones |
//! | `replaced` | earlier versions whose uploads finish before the next begins |
//! | `markers` | the lists of objects that are uploaded before another |
//! | `keeps` | the holds that wait for the upload of a marker |
//! | `tombstones` | deletes |
//! | `purge` | dropping objects without a delete in the origin |
//! | `leases` | requests that may still reach the origin |
//! | `judge` | the leader's decisions after a HEAD request to the origin |
//! | `restore` | new generations and resharding |
//! | `usage` | the memory that sessions and records take |
//! | `read` | queries |
//!
//! Keeps *Nothing leaks*: every page has a session or a manifest. Keeps *Durable means durable*: an object loses its
//! pages only after its upload, its hold, its delete, an overwrite or a purge.

mod apply;
mod attempts;
mod check;
mod command;
mod completion;
mod digests;
mod extras;
mod judge;
mod keeps;
mod leases;
mod markers;
mod multipart;
mod overwrite;
mod purge;
mod read;
mod record;
mod replaced;
mod restore;
mod sessions;
mod store;
mod table;
mod tombstones;
mod uploads;
mod usage;

pub use attempts::{Comparison, PartExtras};
pub use command::{
    DETAIL_BYTES_MAX, Detail, ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult, ObjectTerms,
    UploadEnd,
};
pub use completion::{Completion, CompletionTerms, NamedPart};
pub use digests::Stated;
pub(super) use digests::StoredDigests;
pub(super) use extras::StoredExtras;
pub use extras::{ExtraTerms, Extras};
pub use judge::{NextStep, Seen, SeenObject, foreign_version};
pub use keeps::Keeper;
pub(super) use keeps::StoredKeeps;
pub use leases::{LeaseId, OriginRequest, OriginRules};
pub use markers::{NameList, NamedStatus};
pub use multipart::{MULTIPARTS_MAX, MultipartStep, OpenUpload, RecordedPart};
pub use overwrite::{Condition, Overwrite};
pub use read::{ObjectCount, ObjectTotals};
pub use record::{Manifest, ObjectRecord};
pub(super) use replaced::StoredReplaced;
pub use tombstones::TOMBSTONE_QUOTA_BYTES;

use crate::requests::Requests;
use keeps::Keeps;
use leases::Leases;
use quarry_wire::ids::NamespaceId;
use serde::{Deserialize, Serialize};
use sessions::Sessions;
use std::collections::BTreeSet;
use table::Table;

/// The part of a shard's state that version 8 adds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Objects {
    /// Set by the first [`ObjectCommand`]. Until then, all other fields are empty and snapshots omit them.
    pub(super) enabled: bool,
    pub(super) namespaces: BTreeSet<NamespaceId>,
    sessions: Sessions,
    table: Table,
    /// Snapshots store this field separately, and only from version 10.
    #[serde(skip)]
    replaced: Table,
    /// The outcomes of opens and deletes.
    requests: Requests<ObjectOutcome>,
    counters: Counters,
}

/// Events since the shard was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Counters {
    /// Records removed.
    removals: u64,
    uploads: u64,
    expiries: u64,
    conflicts: u64,
}
