//! Lists the objects of a namespace: those of every shard, and those of the origin.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `query` | the requests for one page |
//! | `bookmarks` | the origin's continuation tokens |
//! | `merge` | merging the replies |
//! | `folders` | reducing a page to one folder |

mod bookmarks;
pub(crate) mod folders;
pub(crate) mod merge;
mod query;

pub(crate) use bookmarks::Bookmarks;
pub(crate) use query::{as_origin_failure, list};
