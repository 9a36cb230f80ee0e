//! A shard: grants, slots, values, the lease horizon and quarantine of the keys that hash to it.
//!
//! The shard decides which remote bytes form a value but never accesses them. The service proposes commands (see
//! [`plan`]), signs grants, verifies signatures before a Publish, issues leases and advances log time (see
//! [`Shard::next_deadline`]).
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `state`, `stored` | the fields of [`Shard`], the dispatch of commands, and snapshots | |
//! | `command`, `version_9`, `refusal` | the commands, their outcomes and their errors | |
//! | `memory` | extents, free ranges, quarantine and all other deadlines | *Fresh space*, *Nothing leaks* |
//! | [`plan`] | placing slabs | |
//! | [`home`] | the nodes that a writer's slabs go to | |
//! | `writes` | grants, commits and deletes | *Fresh space*, *No partial copies*, *Idempotent commits* |
//! | `read`, `cursor` | queries | |
//! | `leases` | the lease horizon | *Leases hold* |
//! | `pins` | keeping values in place for long reads | *Leases hold*, *Nothing leaks* |
//! | `pin_table` | the pins and their counts | |
//! | `policies` | what planners know of namespaces and quotas | |
//! | `pin_runs` | the pins of lookups | *Leases hold*, *Nothing leaks* |
//! | `pin_share` | the memory that pins hold, and its limit | |
//! | `footprint`, `namespace_totals` | what each namespace occupies | |
//! | `eviction` | choosing and evicting whole slabs | *Fresh space*, *Leases hold* |
//! | `copies` | moving, adding, re-signing and removing copies | *No wrong value*, *Nothing unsigned* |
//! | [`tier`] | copies of `cache` values on disk | *Deleted stays deleted*, *No wrong value* |
//! | [`metadata`] | the memory that the records take on a meta node, and its budget | *Metadata is bounded* |
//! | `purge` | clearing and deleting namespaces | *Nothing leaks* |
//! | `check` | the checks of all invariants | |
//! | [`durable`] | values in journals | *Durable means durable*, *Nothing leaks* |
//! | [`objects`] | sessions, manifests and tombstones of objects | *Durable means durable*, *Nothing leaks* |

mod check;
mod command;
mod copies;
mod cursor;
pub mod durable;
mod eviction;
mod footprint;
pub mod home;
mod leases;
mod memory;
pub mod metadata;
mod namespace_totals;
pub mod objects;
mod pin_runs;
mod pin_share;
mod pin_table;
mod pins;
pub mod plan;
mod policies;
mod purge;
mod read;
mod refusal;
mod state;
mod stored;
pub mod tier;
mod value_index;
mod value_key;
mod version_9;
mod writes;

pub use command::{
    Attested, CheckedCopy, CommitEntry, CommitOutcome, Committed, Covers, DeleteKey, Deleted, DroppedCopy, Evicted,
    GrantRequest, Mode, MoveRequest, PinRequest, PinTerm, Pinned, Proposed, Publish, ShardCommand, ShardOutcome,
    SlotRef,
};
pub use copies::drain;
pub use copies::moves::{CompactionRequest, PlannedMove, Sparse};
pub use copies::re_sign::ReSignedBatch;
pub use copies::replenish;
pub use copies::revoked::RevokedValue;
pub use cursor::{Cursor, ResidentValue};
pub use eviction::ages::Ages;
pub use eviction::candidates::SlabUse;
pub use eviction::cold::ColdVictim;
pub use eviction::demand::Advance;
pub use eviction::headroom::{Pace, REACTION};
pub use eviction::victims::{Need, Room, Shortage, Victim, Watermarks};
pub use footprint::{Footprint, Footprints};
pub use memory::space::{Space, SpaceOf};
pub use pin_runs::{KeepPins, PinRuns, PinnedRuns, SlotRun};
pub use pin_share::PinShare;
pub use purge::{PURGE_BATCH, PurgeCommand, Purged};
pub use read::{Listed, Resolved, ResolvedCopy, SignedBatch};
pub use refusal::{
    CommitRefusal, CopyRefusal, DeleteRefusal, DropRefusal, EvictRefusal, FeedRefusal, GrantRefusal, PinMiss,
    PinRefusal, RenewRefusal, SealRefusal,
};
use state::{RequestOutcome, ValueRef};
pub use state::{Settings, Shard};
use value_key::ValueKey;
pub use version_9::Version9Command;
pub use writes::commits::{BatchRef, leaves};
pub use writes::grants::{GrantPhase, GrantView};
use writes::grants::{Phase, Slab};
