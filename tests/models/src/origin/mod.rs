//! *Create-once*, *Deleted stays deleted* and *Pinned until uploaded*: one key through several lives, its shard, two
//! leaders, and one name in an origin that a stranger also uses.
//!
//! The shard is one atomic state machine. It accepts commands from both leaders at any time, which covers a deposed
//! leader, one that is elected again, and two tasks of one leader. A leader may stop between any two steps. A commit or
//! delete that it leaves unanswered may arrive at any time until the origin's clock passes the end of its lease.
//!
//! With overwrites, a life may begin before the last one has ended (*Overwritten stays overwritten*). The model keeps the
//! inherited leases with the record's own, and omits the aborts of inherited uploads, which fence nothing.
//!
//! An overwrite may also let the replaced upload finish. The record then goes on describing the replaced life, and only
//! counts the later ones, which have pages and get no request until they take over.
//!
//! An object has one part. That is the worst case, because one late part then suffices for a late commit. The model
//! omits the states `never` and `failed`, and a restore to a backup from before the current life.

mod invariants;
mod leader;
mod scenario;
mod shard;
mod store;
mod system;
mod tests;

const LEADERS: usize = 2;
/// The number of upload IDs.
const UPLOADS: usize = 4;

/// Counts the puts of the key from 1, and serves as the object's version.
type Life = u8;
/// On S3 the origin chooses it. Elsewhere it is the life.
type UploadId = u8;

/// A request that changes what the origin stores under the name.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Request {
    /// `replaces` is the life whose ETag is the condition, or 0 for a free name.
    Commit { life: Life, upload: UploadId, replaces: Life },
    /// `found` is the life whose ETag is the condition.
    Delete { life: Life, found: Life },
    /// Like a commit, for a small object without parts. No abort affects it.
    Put { life: Life, replaces: Life },
}
