//! Uploads objects, deletes them from their origin, and evicts their pages.
//!
//! Each shard has one [`Uploader`], active only on its leader. The shard lists the objects that are due, so a new
//! leader simply continues.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `uploader` | the leader's loop, which starts the attempts |
//! | `queue` | which due objects get an attempt |
//! | `attempt` | the steps for one object |
//! | `markers` | waiting for the objects that a marker names |
//! | `keeps` | suspending their holds meanwhile |
//! | `leaders` | calls to the leaders of their shards |
//! | `io`, `leader_io` | the effects of an attempt, and how a leader performs them |
//! | `staging` | distributing its parts over the holders |
//! | `origins` | calls to the data nodes |
//! | `contacts` | which nodes may upload a small object without a HEAD |
//! | `folders`, `identity` | verifying that folder origins are mounted |
//! | `create_once` | finding stores without conditional writes |
//! | `proven` | which origins have accepted an upload |
//! | `error` | causes and delays |
//! | `eviction` | freeing the pages of uploaded objects |
//! | `alarms` | warnings in the log |
//! | `stalls` | warnings for health |

mod alarms;
mod attempt;
mod contacts;
mod create_once;
#[cfg_attr(not(feature = "sim"), expect(unreachable_pub, reason = "only `sim` exports it"))]
pub(crate) mod error;
mod eviction;
mod folders;
mod identity;
#[cfg_attr(not(feature = "sim"), expect(unreachable_pub, reason = "only `sim` exports it"))]
pub(crate) mod io;
mod keeps;
mod leader_io;
mod leaders;
mod markers;
mod origins;
mod proven;
mod queue;
mod staging;
mod stalls;
mod uploader;

pub(crate) use error::{Cause, OriginError};
pub(crate) use eviction::{evict_for_quota, run_journal_evictor};
pub(crate) use keeps::{KeepTerms, Keeps, check_keeper, keep_named};
pub(crate) use leaders::Leaders;
pub(crate) use markers::{Markers, Urge, persist_named};
pub(crate) use origins::{Access, Origins};
pub(crate) use stalls::stalled_keys;
#[cfg(feature = "sim")]
pub use uploader::run_attempt;
pub(crate) use uploader::{Uploader, origin_rules};
