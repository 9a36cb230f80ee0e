//! Keeps a node's folder within its disk. To *compact* a group is to write a snapshot and purge the log before it.
//!
//! openraft compacts each group by its number of entries. This module adds a limit in bytes, which all groups share.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `space` | deciding how large the log may be, and whether the disk is full |
//! | `log_sizes` | the bytes of one group's log, by index |
//! | `compactor` | the task that measures the folder, and starts snapshots and purges |

pub(crate) mod compactor;
pub(crate) mod log_sizes;
pub(crate) mod space;
