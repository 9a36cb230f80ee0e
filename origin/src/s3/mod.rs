//! The origin in a bucket of S3 or a compatible store.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `operations` | the implementation of `Origin` |
//! | `list` | pages of a listing |
//! | `client` | finding the endpoint, and signing requests |
//! | `encryption`, `md5` | the headers for server-side encryption and for an object's MD5 |

mod client;
mod encryption;
mod list;
mod md5;
mod operations;

pub(crate) use operations::S3;

use operations::FOLDER_SUFFIX;
