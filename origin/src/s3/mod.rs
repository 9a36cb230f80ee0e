//! The origin in a bucket of S3 or a compatible store.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `operations` | the implementation of `Origin` |
//! | `list` | pages of a listing |
//! | `client` | signing and sending requests |
//! | `place` | the bucket's endpoint and region |
//! | `credentials` | the sources of credentials |
//! | `config_file` | the settings of a profile that the credential library does not offer |
//! | `encryption`, `md5` | the headers for server-side encryption and for an object's MD5 |

mod client;
mod config_file;
mod credentials;
mod encryption;
mod list;
mod md5;
mod operations;
mod place;

pub(crate) use operations::S3;

use operations::FOLDER_SUFFIX;
