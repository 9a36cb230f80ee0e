//! The S3 operations, as calls of the client. `front` has admitted each request to its bucket.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `dispatch` | the function for each operation |
//! | `store` | the state that all operations share |
//! | `buckets`, `list`, `get`, `describe`, `put`, `multipart`, `delete` | the operations |
//! | `input` | the bytes of a put or part |
//! | `hashing` | computing the digests of those bytes beside their transfer |
//! | `folders` | the empty objects that mark folders |
//! | `marker` | finding the objects that a marker names |
//! | `md5` | computing and storing the MD5s that writers have not stated |

mod buckets;
mod delete;
mod describe;
mod dispatch;
mod folders;
mod get;
mod hashing;
mod input;
mod list;
mod marker;
mod md5;
mod multipart;
mod put;
mod store;

pub(crate) use store::Store;

use store::{Reply, owner, require, s3_number};
