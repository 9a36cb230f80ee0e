//! Connects the journal to the node's memory and to the cluster.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `folder` | opening and closing the journal under the folder lock |
//! | `offer` | deciding what to report to a shard, without I/O |
//! | `reporter` | driving the offer dialogues |
//! | `positions` | storing a position in each shard's history |
//! | `writes` | journaling the frames of a commit |
//! | `chunks` | splitting a page into a stream |
//! | `queued` | keeping a read waiting while its queue advances |
//! | `fetch` | receiving a page from another holder |
//! | `repairs` | copying pages from other nodes |
//! | `upkeep` | status, fault reports and the scrub |
//! | `budget` | bounding the memory of pages in transit |

pub(crate) mod budget;
pub(crate) mod chunks;
pub(crate) mod fetch;
pub(crate) mod folder;
pub mod offer;
pub(crate) mod positions;
pub(crate) mod queued;
pub(crate) mod repairs;
pub(crate) mod reporter;
pub(crate) mod upkeep;
pub(crate) mod writes;
