//! The directory (Raft group 0): nodes, certificates, namespaces, regions and extent lendings.
//!
//! Decides which keys are trusted, each region's incarnation and which shard holds an extent. The service handles
//! heartbeats, failure detection, when to lend, and delivery of the [`feed`] to shards.
//!
//! Keeps *Nothing unsigned*, *Epochs are monotonic* and part of *Nothing leaks*: an extent is lent to one shard at a
//! time.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command`, `state`, `stored` | the commands, the fields of [`Directory`], and snapshots |
//! | [`nodes`], [`labels`], [`members`] | certificates, nodes, failure domains, and changes of the meta nodes |
//! | [`namespaces`], `lifecycle`, `objects` | creating, changing and deleting namespaces, and their origins |
//! | `heads` | the records that name the versions of live weights |
//! | [`regions`], [`extents`] | the data nodes' memory, and its lending |
//! | `stops` | the drain of a data node that stops |
//! | [`feed`] | the numbered changes that shards, data nodes and clients follow |
//! | `index`, `check` | the derived indexes, and the checks of all invariants |

mod check;
mod command;
pub mod extents;
pub mod feed;
mod heads;
mod index;
pub mod labels;
mod lifecycle;
pub mod members;
pub mod namespaces;
pub mod nodes;
mod objects;
pub mod regions;
mod state;
mod stops;
mod stored;

pub use command::{Cluster, DirectoryCommand, DirectoryOutcome, GenerationRefusal, InitRefusal, SHARDS_MAX};
pub use feed::{Changes, FEED_SLICE_ENTRIES_MAX, FeedChange, FeedEntry, FeedSlice, RegionState};
pub use heads::{Head, HeadRefusal, HeadSwap};
pub use labels::{Labels, SharedDomain};
pub use lifecycle::{NamespaceCommand, Remains, Removal, SettingsChange};
pub use members::{MemberChange, NumberedChange};
pub use namespaces::{Namespace, NamespaceClass, Policy};
pub use nodes::{Node, Standing};
pub use state::Directory;
