//! `sync`: lists both folders, copies like `cp`, and deletes only if everything before has succeeded.
//!
//! Where a file has become a folder or the reverse, the old one is deleted after all other copies, and before its
//! successor's.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command` | the listings, copies and deletes |
//! | `plan` | comparing the two listings |
//! | `exclude` | the patterns of `--exclude` |
//! | `consent` | the guards against deleting too much |

mod command;
mod consent;
mod exclude;
mod plan;

pub(crate) use command::sync;
